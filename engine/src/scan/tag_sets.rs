//! Groups the series of a scan into tag sets, in scan order. A *tag set* is the group of series that have the
//! same values for the `GROUP BY` tags.
//!
//! Without `GROUP BY` tags there is one tag set, and its series are streamed. Otherwise all series are
//! scanned and collected by tag set, using up to half of the scan's free memory budget. Later tag sets that
//! do not fit are evicted, and are collected by another pass once the earlier ones are done. If a single tag
//! set is too large, its series are looked up and streamed when the scan reaches it.

use std::collections::{BTreeMap, VecDeque};

use super::budget::Budget;
use super::request::{PartialKind, ScanGroup, ScanOutput, ScanRequest};
use super::rows::TOP_ROWS_MAX;
use super::source::{AccessPattern, MatchedSeries, SeriesStream, Sources};
use super::tag_set_key::TagSetKey;
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::index::tag_filter::MEASUREMENT;
use crate::model::{TagFilter, TagNames};

/// Series lists may use `1 / BUDGET_DIVISOR` of the free budget.
const BUDGET_DIVISOR: u64 = 2;

/// The block indexes of the collected series may use `1 / BLOCKS_DIVISOR` of the free budget. Index pages are
/// 16 KiB each.
const BLOCKS_DIVISOR: u64 = 8;

/// Iterates over the tag sets of one scan. See the module documentation.
pub(crate) enum TagSets<D: Disk> {
    /// The series have not been looked up yet.
    Unresolved,
    /// A query without `GROUP BY` tags has a single tag set, whose series are streamed. `None` once it has
    /// been returned, or if the time range is empty.
    One(Option<Box<SeriesStream<D>>>),
    Many {
        /// The tag sets collected by the current pass, keyed by their `GROUP BY` tag values.
        tag_sets: BTreeMap<TagSetKey, SeriesList>,
        /// The last tag set of the current pass, after which the next pass starts. `None` if no further pass
        /// is needed.
        resume_after: Option<TagSetKey>,
    },
}

/// The series of a tag set.
#[derive(Default)]
pub(crate) struct SeriesList {
    /// `None` if there are too many series to hold in memory.
    series: Option<Vec<MatchedSeries>>,
    /// Bytes reserved from the budget.
    bytes: u64,
}

/// The series of the current tag set.
pub(crate) enum TagSetSeries<D: Disk> {
    /// `counts_toward_limit` is true if the series have not yet been counted against the series limit.
    Stream {
        stream: Box<SeriesStream<D>>,
        counts_toward_limit: bool,
    },
    List(VecDeque<MatchedSeries>),
}

/// A tag set, its series, and the bytes reserved for them.
pub(crate) type TagSet<D> = (ScanGroup, TagSetSeries<D>, u64);

impl<D: Disk> TagSets<D> {
    pub(crate) async fn next(
        &mut self,
        sources: &Sources<D>,
        request: &ScanRequest,
        budget: &Budget,
    ) -> Result<Option<TagSet<D>>> {
        loop {
            match self {
                Self::Unresolved => *self = Box::pin(Self::resolve(sources, request, budget, None)).await?,
                Self::One(stream) => {
                    let group = ScanGroup { values: Vec::new() };
                    let stream = stream
                        .take()
                        .map(|stream| TagSetSeries::Stream { stream, counts_toward_limit: true });
                    return Ok(stream.map(|tag_set_series| (group, tag_set_series, 0)));
                }
                Self::Many { tag_sets, resume_after } => {
                    let next = if request.descending { tag_sets.pop_last() } else { tag_sets.pop_first() };
                    let Some((key, SeriesList { series, bytes })) = next else {
                        let Some(after) = resume_after.take() else { return Ok(None) };
                        *self = Box::pin(Self::resolve(sources, request, budget, Some(after))).await?;
                        continue;
                    };
                    let group = ScanGroup { values: key.values(request.dimensions.len()) };
                    let tag_set_series = match series {
                        Some(list) => TagSetSeries::List(list.into()),
                        None => {
                            let filter = TagSetFilter::new(request, &group);
                            let stream = Box::pin(filter.series(sources, access_pattern(request)));
                            TagSetSeries::Stream {
                                stream: Box::new(stream.await?),
                                counts_toward_limit: false,
                            }
                        }
                    };
                    return Ok(Some((group, tag_set_series, bytes)));
                }
            }
        }
    }

    /// Scans all series and collects as many tag sets as fit in memory, starting with the first one that
    /// follows `after` in scan order.
    async fn resolve(
        sources: &Sources<D>,
        request: &ScanRequest,
        budget: &Budget,
        after: Option<TagSetKey>,
    ) -> Result<Self> {
        if request.time.is_empty() {
            return Ok(Self::One(None));
        }
        let mut stream = sources.series(request.series.as_ref(), access_pattern(request)).await?;
        if request.dimensions.is_empty() {
            return Ok(Self::One(Some(Box::new(stream))));
        }
        let bytes_max = budget.free() / BUDGET_DIVISOR;
        let mut collector = TagSetCollector { descending: request.descending, ..TagSetCollector::default() };
        let mut retention = BlockIndexRetention::new(budget);
        let dimensions = TagNames::new(request.dimensions.iter().map(Vec::as_slice));
        let (mut series_count, mut values, mut buffer) = (0, Vec::new(), Vec::new());
        while let Some(mut series) = stream.next(sources).await? {
            series_count += 1;
            check_series_limit(series_count, request.series_max)?;
            retention.retain_or_drop(&mut series);
            sources.yield_budget.consume(500).await;
            dimensions.values_into(&series.key, &mut values);
            let key = TagSetKey::new(&values, &mut buffer);
            if after.as_ref().is_none_or(|after| collector.comes_after(&key, after)) {
                let key_bytes = (buffer.len() + size_of_val(values.as_slice())) as u64;
                collector.add(key, key_bytes, series, bytes_max, budget)?;
            }
        }
        let resume_after = if collector.is_truncated { collector.last().cloned() } else { None };
        Ok(Self::Many { tag_sets: collector.sets, resume_after })
    }
}

/// Limits the memory that collected series use for their block indexes (the list of a series' blocks in each
/// file). Indexes that do not fit are dropped, and are looked up again when the series is read.
pub(crate) struct BlockIndexRetention {
    bytes_left: u64,
}

impl BlockIndexRetention {
    pub(crate) fn new(budget: &Budget) -> Self {
        Self { bytes_left: budget.free() / BLOCKS_DIVISOR }
    }

    /// Accounts for the block indexes of a series, or drops them if they do not fit.
    pub(crate) fn retain_or_drop(&mut self, series: &mut MatchedSeries) {
        match self.bytes_left.checked_sub(series.blocks_bytes() as u64) {
            Some(left) => self.bytes_left = left,
            None => series.drop_blocks(),
        }
    }
}

/// Predicts which blocks of each series the scan will read.
fn access_pattern(request: &ScanRequest) -> AccessPattern {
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
        return Err(Error::Limit { name: "max-select-series".into(), requested: series_count, max });
    }
    Ok(())
}

/// Selects the series of one tag set.
pub(crate) struct TagSetFilter {
    tags: Option<TagFilter>,
    /// The value of the dimension `_name`. It cannot be in `tags`, where it would stand for the measurement.
    name_tag: Option<Vec<u8>>,
}

impl TagSetFilter {
    pub(crate) fn new(request: &ScanRequest, group: &ScanGroup) -> Self {
        if request.dimensions.is_empty() {
            return Self { tags: request.series.clone(), name_tag: None };
        }
        let (mut parts, mut name_tag) = (Vec::from_iter(request.series.clone()), None);
        for (name, value) in request.dimensions.iter().zip(group.values.iter().cloned()) {
            match name.as_slice() {
                MEASUREMENT => name_tag = Some(value),
                _ => parts.push(TagFilter::Equal { name: name.clone(), value }),
            }
        }
        Self { tags: Some(TagFilter::And(parts)), name_tag }
    }

    pub(crate) async fn series<D: Disk>(
        &self,
        sources: &Sources<D>,
        access_pattern: AccessPattern,
    ) -> Result<SeriesStream<D>> {
        Ok(sources.series(self.tags.as_ref(), access_pattern).await?.with_name_tag(self.name_tag.clone()))
    }
}

/// Collects series by tag set, within a memory limit.
#[derive(Default)]
struct TagSetCollector {
    sets: BTreeMap<TagSetKey, SeriesList>,
    descending: bool,
    bytes: u64,
    /// True if tag sets were evicted for lack of memory. They all follow the last entry of `sets` in scan
    /// order.
    is_truncated: bool,
}

impl TagSetCollector {
    /// Returns whether `key` follows `other` in scan order.
    fn comes_after(&self, key: &TagSetKey, other: &TagSetKey) -> bool {
        if self.descending { key < other } else { key > other }
    }

    fn last(&self) -> Option<&TagSetKey> {
        if self.descending { self.sets.keys().next() } else { self.sets.keys().next_back() }
    }

    fn add(
        &mut self,
        key: TagSetKey,
        key_bytes: u64,
        series: MatchedSeries,
        bytes_max: u64,
        budget: &Budget,
    ) -> Result<()> {
        if self.is_truncated && self.last().is_some_and(|last| self.comes_after(&key, last)) {
            return Ok(());
        }
        // Usually a tag set has one series.
        let new_set = || SeriesList { series: Some(Vec::with_capacity(1)), bytes: 0 };
        let series_bytes = series.bytes() as u64;
        let required = |set: &SeriesList| series_bytes + if set.bytes == 0 { key_bytes } else { 0 };
        let set = if self.bytes + key_bytes + series_bytes <= bytes_max {
            self.sets.entry(key).or_insert_with(new_set)
        } else {
            let required = required(self.sets.entry(key.clone()).or_insert_with(new_set));
            while self.bytes + required > bytes_max && self.evict(budget) {}
            // This tag set may itself have been evicted.
            let Some(set) = self.sets.get_mut(&key) else { return Ok(()) };
            set
        };
        let required = required(set);
        if let Some(list) = &mut set.series {
            budget.reserve(required)?;
            list.push(series);
            set.bytes += required;
            self.bytes += required;
        }
        Ok(())
    }

    /// Evicts the last tag set or, if there is only one, its series list. Returns false if there is nothing
    /// to evict.
    fn evict(&mut self, budget: &Budget) -> bool {
        let freed = if self.sets.len() > 1 {
            self.is_truncated = true;
            let last = if self.descending { self.sets.pop_first() } else { self.sets.pop_last() };
            last.map(|(_, set)| set.bytes)
        } else {
            let only = self.sets.values_mut().find(|set| set.series.is_some());
            only.map(|set| {
                set.series = None;
                std::mem::take(&mut set.bytes)
            })
        };
        let bytes = freed.unwrap_or(0);
        budget.release(bytes);
        self.bytes -= bytes;
        freed.is_some()
    }
}
