//! Groups the series of a scan into tag sets, in scan order. A *tag set* is the group of series that have the
//! same values for the `GROUP BY` tags.
//!
//! Without `GROUP BY` tags there is one tag set, and its series are streamed. Otherwise they are collected in
//! a [`SeriesList`], in as many passes as memory requires. A tag set that is too large for that is streamed.

use std::ops::Range;

use super::budget::Budget;
use super::context::ReadContext;
use super::label_set;
use super::request::{PartialKind, ScanGroup, ScanOutput, ScanRequest};
use super::rows::TOP_ROWS_MAX;
use super::series_list::SeriesList;
use super::source::{AccessPattern, KeyCondition, SeriesRef, SeriesRun, SeriesStream, Sources};
use super::tag_set_key;
use crate::data::TagFilter;
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::index::tag_filter::MEASUREMENT;
use crate::prefetch::prefetch;

/// Iterates over the tag sets of one scan, and over the series of each.
pub(crate) struct TagSets<D: Disk> {
    /// The current tag set.
    pub group: ScanGroup,
    is_started: bool,
    list: SeriesList,
    /// The current tag set's part of `list`, unless it is streamed.
    listed: Range<usize>,
    stream: Option<Box<SeriesStream<D>>>,
    run: SeriesRun,
    /// The series of `run` or `list` that have not been visited.
    unvisited: Range<usize>,
    streamed_count: u64,
    series_max: u64,
}

/// Evaluates to the next series of the current tag set. It is a macro so that the usual case creates no
/// future.
macro_rules! next_series {
    ($tag_sets:expr, $sources:expr) => {{
        if $sources.yield_budget.is_check_due() {
            $sources.yield_budget.consume(0).await;
        }
        if $tag_sets.needs_run() {
            Box::pin($tag_sets.next_run($sources)).await?;
        }
        $tag_sets.next_in_run($sources)
    }};
}
pub(crate) use next_series;

impl<D: Disk> TagSets<D> {
    pub(crate) fn new(request: &ScanRequest) -> Self {
        Self {
            group: ScanGroup { values: vec![Vec::new(); request.dimensions.len()] },
            is_started: request.time.is_empty(),
            list: SeriesList::default(),
            listed: 0..0,
            stream: None,
            run: SeriesRun::default(),
            unvisited: 0..0,
            streamed_count: 0,
            series_max: request.series_max,
        }
    }

    /// Moves to the next tag set if it is listed, and returns whether it was.
    pub(crate) fn try_next(&mut self) -> bool {
        let start = self.listed.end;
        if start == self.list.len() {
            return false;
        }
        tag_set_key::decode(self.list.key(start), &mut self.group);
        self.listed = start..self.list.tag_set_end(start);
        self.unvisited = self.listed.clone();
        true
    }

    /// Moves to the next tag set, or returns false at the end.
    pub(crate) async fn next(&mut self, context: &ReadContext<'_, D>, request: &ScanRequest) -> Result<bool> {
        while !self.try_next() {
            let SeriesList { last, omits_last, .. } = self.take_list(context.budget);
            let is_first = !std::mem::replace(&mut self.is_started, true);
            if omits_last || (is_first && request.dimensions.is_empty()) {
                tag_set_key::decode(last.as_deref().unwrap_or_default(), &mut self.group);
                self.list.last = last;
                let filter = TagSetFilter::new(request, &self.group);
                self.stream(filter.series(context.sources, access_pattern(request)).await?);
                return Ok(true);
            }
            if !is_first && last.is_none() {
                return Ok(false);
            }
            self.list = SeriesList::collect(context, request, last.as_deref()).await?;
        }
        Ok(true)
    }

    /// Makes these series the current ones.
    pub(crate) fn stream(&mut self, series: SeriesStream<D>) {
        (self.stream, self.streamed_count) = (Some(Box::new(series)), 0);
    }

    fn take_list(&mut self, budget: &Budget) -> SeriesList {
        budget.release(self.list.reserved_bytes);
        (self.listed, self.unvisited, self.stream, self.run) = (0..0, 0..0, None, SeriesRun::default());
        std::mem::take(&mut self.list)
    }

    /// Frees the list if the current tag set is a large part of it. Later tag sets are then collected again.
    pub(crate) fn make_room(&mut self, budget: &Budget) {
        if 16 * self.listed.len() > self.list.len() {
            let current = self.list.key(self.listed.start).to_vec();
            self.take_list(budget);
            self.list.last = Some(current);
        }
        (self.unvisited, self.stream, self.run) = (0..0, None, SeriesRun::default());
    }

    /// Returns the series of a tag set that is known to have no other.
    pub(crate) fn only_series(&self) -> Option<SeriesRef<'_>> {
        (self.listed.len() == 1).then(|| self.listed_series(self.listed.start))
    }

    fn listed_series(&self, at: usize) -> SeriesRef<'_> {
        // The processor cannot predict the order of tag sets.
        if at + 2 < self.list.len() {
            let SeriesRef { key, locations } = self.list.series(at + 2);
            (0..3).for_each(|line| prefetch(key, 64 * line));
            prefetch(locations, 0);
            let next = self.list.series(at + 1).locations;
            next.iter().rev().take(2).filter_map(|it| it.blocks.as_ref()).for_each(|it| it.prefetch());
        }
        self.list.series(at)
    }

    #[inline]
    pub(crate) fn needs_run(&self) -> bool {
        self.unvisited.is_empty() && self.stream.is_some()
    }

    pub(crate) async fn next_run(&mut self, sources: &Sources<D>) -> Result<()> {
        let Some(stream) = &mut self.stream else { return Ok(()) };
        if !stream.next_run(sources, usize::MAX, &mut self.run).await? {
            (self.stream, self.run) = (None, SeriesRun::default());
        }
        self.unvisited = 0..self.run.len();
        self.streamed_count += self.run.len() as u64;
        check_series_limit(self.streamed_count, self.series_max)
    }

    #[inline]
    pub(crate) fn next_in_run(&mut self, sources: &Sources<D>) -> Option<SeriesRef<'_>> {
        let at = self.unvisited.next()?;
        sources.yield_budget.record(tag_set_key::KEY_NS);
        Some(if self.stream.is_some() { self.run.get(at) } else { self.listed_series(at) })
    }
}

/// Predicts which blocks of each series the scan will read.
pub(super) fn access_pattern(request: &ScanRequest) -> AccessPattern {
    let from_end = |newest| if newest { AccessPattern::Newest } else { AccessPattern::Oldest };
    match &request.output {
        // A row filter can skip any number of blocks, so the limit helps only without one.
        ScanOutput::Rows { limit: 1..=TOP_ROWS_MAX, .. } if request.rows.is_none() => {
            from_end(request.descending)
        }
        ScanOutput::Partials { window: None, calls } => {
            let all_calls_are = |kind| calls.iter().all(|call| call.kind == kind);
            match (all_calls_are(PartialKind::First), all_calls_are(PartialKind::Last)) {
                (false, false) => AccessPattern::All,
                (_, newest) => from_end(newest),
            }
        }
        _ => AccessPattern::All,
    }
}

/// Returns `Error::Limit` if a scan has found more than `max` series. A `max` of 0 means no limit.
pub(crate) fn check_series_limit(series_count: u64, max: u64) -> Result<()> {
    if max > 0 && series_count > max {
        return Err(Error::Limit { name: Error::SERIES_LIMIT.into(), requested: max + 1, max });
    }
    Ok(())
}

/// Selects the series of one tag set.
pub(crate) struct TagSetFilter {
    tags: Option<TagFilter>,
    condition: Option<KeyCondition>,
}

impl TagSetFilter {
    pub(crate) fn new(request: &ScanRequest, group: &ScanGroup) -> Self {
        if request.dimensions.is_empty() {
            return Self { tags: request.series.clone(), condition: None };
        }
        let (mut parts, mut condition) = (Vec::from_iter(request.series.clone()), None);
        for (name, value) in request.dimensions.iter().zip(group.values.iter().cloned()) {
            match name.as_slice() {
                MEASUREMENT => condition = Some(KeyCondition::NameTag(value)),
                label_set::DIMENSION => {
                    parts.extend(label_set::filters(&value));
                    condition = Some(KeyCondition::LabelSet(value));
                }
                _ => parts.push(TagFilter::Equal { name: name.clone(), value }),
            }
        }
        Self { tags: Some(TagFilter::And(parts)), condition }
    }

    pub(crate) async fn series<D: Disk>(
        &self,
        sources: &Sources<D>,
        access_pattern: AccessPattern,
    ) -> Result<SeriesStream<D>> {
        Ok(sources.series(self.tags.as_ref(), access_pattern).await?.with_condition(self.condition.clone()))
    }
}
