//! Merges the series of all sources into one stream in key order, with each series' locations. A *source* is
//! a TSM file or a shard's cache.
//!
//! A series' *position* is its index among the series of one source. If several files are known to have
//! exactly the same series for the measurement (the same [`SeriesFingerprint`]), only one of them is scanned.
//! The others are its *mirrors*. A series' position in a mirror is computed from its position in the scanned
//! file.

use std::collections::VecDeque;

use tidemark_model::series_key;

use super::{FileSource, MatchedSeries, SeriesInSource, SeriesLocation, SeriesRun, Source, Sources};
use crate::disk::Disk;
use crate::error::Result;
use crate::index::active::SeriesIndex;
use crate::index::tag_filter::{MEASUREMENT, MatchCost, TagMatcher};
use crate::scan::label_set;
use crate::tsm::{FingerprintBuilder, SeriesCursor, SeriesEntry, SeriesFingerprint};

/// A stream of series in key order, returned by [`Sources::series`].
pub(crate) struct SeriesStream<D: Disk> {
    inputs: Vec<SeriesInput<D>>,
    /// For each source, its mirrors.
    mirrors: Vec<Vec<MirrorFile>>,
    matcher: TagMatcher,
    /// The cost of matching one key.
    match_cost: MatchCost,
    heads: Heads,
    /// A buffer that is reused for each index entry read from a file.
    entry: SeriesEntry,
    condition: Option<KeyCondition>,
}

/// A condition on series keys that no tag filter can express.
#[derive(Clone)]
pub(crate) enum KeyCondition {
    /// The value of the stored tag `_name`. In a filter, that name stands for the measurement.
    NameTag(Vec<u8>),
    LabelSet(Vec<u8>),
}

impl KeyCondition {
    fn matches(&self, key: &[u8]) -> bool {
        match self {
            Self::NameTag(value) => *series_key::tag_value(key, MEASUREMENT).unwrap_or_default() == **value,
            Self::LabelSet(expected) => {
                let mut labels = Vec::with_capacity(expected.len());
                label_set::encode_key(key, &mut labels);
                labels == *expected
            }
        }
    }
}

/// A file that has the same series as a scanned file, and so does not need to be scanned.
#[derive(Debug, Clone, Copy)]
pub(super) struct MirrorFile {
    pub source: u32,
    /// The position of the measurement's first series in this file.
    pub first: u32,
    /// The position of the same series in the scanned file.
    pub scanned_first: u32,
}

impl MirrorFile {
    /// Translates a position in the scanned file to a location in this file.
    fn locate(self, position: u32) -> SeriesLocation {
        let position = self.first + (position - self.scanned_first);
        let occurrence = SeriesInSource { source: self.source, position };
        SeriesLocation { occurrence, blocks: None }
    }
}

/// The remaining series of one source.
pub(super) enum SeriesInput<D: Disk> {
    Cache {
        positions: Vec<SeriesIndex>,
        next: usize,
    },
    /// All series of the measurement, streamed from the index pages.
    All {
        cursor: Box<SeriesCursor<D>>,
        /// The key that a series without tags would have: the bare measurement name. `None` once the cursor
        /// has checked whether that series exists.
        untagged_key: Option<Vec<u8>>,
        /// The measurement followed by a comma, which is the prefix of all other keys.
        prefix: Vec<u8>,
        /// Computes the file's series fingerprint during the scan, if it is not known yet.
        fingerprint_builder: Option<Box<FingerprintBuilder>>,
    },
    /// Like `All`, but without a cursor, whose pages would exceed the file's share of the scan's memory.
    Parked {
        /// The position of the next series, or `None` before the first.
        position: Option<u32>,
    },
    /// Series selected through the postings. Their keys are read in batches.
    Selected {
        positions: Vec<u32>,
        next: usize,
        keys: VecDeque<Vec<u8>>,
    },
    End,
}

/// A run ends at this size, so that its index entries are still in the processor's cache when they are used.
const RUN_BYTES: usize = 32 << 10;
/// Approximate cost in nanoseconds of finding a series in one source.
const SERIES_NS: u64 = 100;
/// Approximate cost in nanoseconds of a seek in one source.
const SEEK_NS: u64 = 5_000;

/// Number of keys read per batch for selected positions, roughly the series of one index page.
const KEY_BATCH_SIZE: usize = 128;
/// If memory is short, a batch has one key for this many bytes of the file's share.
const SHARE_BYTES_PER_KEY: usize = 256;

impl<D: Disk> SeriesInput<D> {
    pub(super) fn all_series(
        file: &FileSource<D>,
        measurement: &[u8],
        cached_fingerprint: Option<SeriesFingerprint>,
    ) -> Self {
        let mut prefix = series_key::escape_measurement(measurement);
        let untagged_key = prefix.clone();
        prefix.push(b',');
        let fingerprint_builder =
            (cached_fingerprint.is_none() && file.reader.has_room_for_fingerprint()).then(Box::default);
        Self::All {
            cursor: Box::new(file.reader.cursor(&untagged_key)),
            untagged_key: Some(untagged_key),
            prefix,
            fingerprint_builder,
        }
    }

    /// Passes the next series to `visit` if it is at hand, and returns whether it was.
    #[inline]
    fn try_next(
        &mut self,
        sources: &Sources<D>,
        source: u32,
        visit: impl FnOnce(&[u8], SeriesLocation),
    ) -> bool {
        let locate =
            |position, blocks| SeriesLocation { occurrence: SeriesInSource { source, position }, blocks };
        match (self, &sources.sources[source as usize]) {
            (Self::All { cursor, untagged_key: None, prefix, fingerprint_builder: None }, _) => {
                let Some((key, position, blocks)) = cursor.next_in_page(prefix) else { return false };
                visit(key, locate(position, Some(blocks)));
            }
            (Self::Cache { positions, next }, Source::Cache(cache)) => {
                let Some(&position) = positions.get(*next).filter(|at| cache.row_count(**at) > 0) else {
                    return false;
                };
                cache.prefetch(&positions[*next..]);
                *next += 1;
                cache.with_key(position, |key| visit(key, locate(position, None)));
            }
            _ => return false,
        }
        true
    }

    /// Passes over a file's series that are less than `target`, which must be above all that were read.
    async fn seek(&mut self, file: &FileSource<D>, target: &[u8]) -> Result<()> {
        if matches!(self, Self::End) {
            return Ok(());
        }
        let (mut cursor, mut entry) = (file.reader.cursor(target), SeriesEntry::default());
        if cursor.next_lazy(&mut entry).await?.is_none() {
            *self = Self::End;
        } else if let Self::Selected { positions, next, keys } = self {
            *next += positions[*next..].partition_point(|at| *at < entry.position);
            keys.clear();
        } else {
            *self = Self::Parked { position: Some(entry.position) };
        }
        Ok(())
    }

    #[cold]
    fn resume(file: &FileSource<D>, measurement: &[u8], position: Option<u32>) -> Self {
        let Some(position) = position else {
            return Self::all_series(file, measurement, file.reader.series_fingerprint(measurement));
        };
        let Some(cursor) = file.reader.cursor_at(position) else { return Self::End };
        let mut prefix = series_key::escape_measurement(measurement);
        prefix.push(b',');
        Self::All { cursor: Box::new(cursor), untagged_key: None, prefix, fingerprint_builder: None }
    }
}

impl<D: Disk> SeriesStream<D> {
    /// Creates the stream and looks up the first series of every source.
    pub(super) async fn open(
        sources: &Sources<D>,
        inputs: Vec<SeriesInput<D>>,
        mirrors: Vec<Vec<MirrorFile>>,
        matcher: TagMatcher,
    ) -> Result<Self> {
        let match_cost = matcher.cost();
        let (heads, entry) = Default::default();
        let mut stream = Self { inputs, mirrors, matcher, match_cost, heads, entry, condition: None };
        for source in 0..sources.sources.len() {
            stream.advance(sources, source as u32).await?;
        }
        Ok(stream)
    }

    /// Omits from runs the series that do not meet `condition`.
    pub(crate) fn with_condition(self, condition: Option<KeyCondition>) -> Self {
        Self { condition, ..self }
    }

    /// Returns the next series. Scans use [`next_run`](Self::next_run).
    pub(crate) async fn next(&mut self, sources: &Sources<D>) -> Result<Option<MatchedSeries>> {
        let Some(mut series) = self.heads.series.pop() else { return Ok(None) };
        for location in &series.locations {
            if !self.try_advance(sources, location.occurrence.source) {
                self.advance(sources, location.occurrence.source).await?;
            }
        }
        sources.yield_budget.consume(SERIES_NS * series.locations.len() as u64).await;
        series.locations.sort_unstable_by_key(|location| location.occurrence);
        Ok(Some(series))
    }

    /// Passes over the series whose keys are less than `target`. Files seek; caches go series by series.
    pub(crate) async fn skip_to(&mut self, sources: &Sources<D>, target: &[u8]) -> Result<()> {
        // Other measurements can sort between the key without tags and the rest.
        let mut prefix = series_key::escape_measurement(&sources.measurement);
        prefix.push(b',');
        while let Some(series) = self.heads.series.pop_if(|head| head.key.as_slice() < target) {
            for location in &series.locations {
                let source = location.occurrence.source;
                if let Source::File { file, .. } = &sources.sources[source as usize] {
                    self.inputs[source as usize].seek(file, target.max(prefix.as_slice())).await?;
                }
                self.advance(sources, source).await?;
                sources.yield_budget.consume(SEEK_NS).await;
            }
        }
        Ok(())
    }

    /// Replaces `run` with the next series, until it exceeds `bytes_max`. Returns false at the end.
    pub(crate) async fn next_run(
        &mut self,
        sources: &Sources<D>,
        bytes_max: usize,
        run: &mut SeriesRun,
    ) -> Result<bool> {
        let bytes_max = if sources.page_share.is_some() { 0 } else { bytes_max.min(RUN_BYTES) };
        run.clear();
        while run.bytes() <= bytes_max
            && let Some(mut series) = self.heads.series.pop()
        {
            let (locations, length) = (series.locations.as_mut_slice(), run.len());
            locations.sort_unstable_by_key(|location| location.occurrence);
            if self.condition.as_ref().is_none_or(|condition| condition.matches(&series.key)) {
                let take = |it: &mut SeriesLocation| SeriesLocation { blocks: it.blocks.take(), ..*it };
                run.push(&series.key, locations.iter_mut().map(take));
            }
            // The series of the only remaining source need no merge.
            if let ([only], true) = (&*locations, self.heads.series.is_empty() && self.takes_all(sources)) {
                let source = only.occurrence.source;
                let input = &mut self.inputs[source as usize];
                while run.bytes() <= bytes_max
                    && input.try_next(sources, source, |key, it| run.push(key, [it]))
                {}
            }
            for location in &*locations {
                if !self.try_advance(sources, location.occurrence.source) {
                    self.advance(sources, location.occurrence.source).await?;
                }
            }
            sources.yield_budget.consume(SERIES_NS * (locations.len() + run.len() - length) as u64).await;
            self.heads.spare = Some(series);
        }
        Ok(run.len() > 0)
    }

    /// Returns whether the stream returns every series of its inputs, with its block index.
    fn takes_all(&self, sources: &Sources<D>) -> bool {
        matches!(self.matcher, TagMatcher::Constant(true))
            && sources.page_share.is_none()
            && self.condition.is_none()
    }

    /// Does the work of [`advance`](Self::advance) if that needs no waiting, and returns whether it did.
    #[inline]
    fn try_advance(&mut self, sources: &Sources<D>, source: u32) -> bool {
        let takes_all = self.takes_all(sources);
        let (input, mirrors) = (&mut self.inputs[source as usize], &self.mirrors[source as usize]);
        matches!(input, SeriesInput::End)
            || takes_all && input.try_next(sources, source, |key, it| self.heads.add(key, it, mirrors))
    }

    /// Adds the next matching series of a source to `heads`.
    async fn advance(&mut self, sources: &Sources<D>, source: u32) -> Result<()> {
        let input = &mut self.inputs[source as usize];
        let mirrors = &self.mirrors[source as usize];
        if let SeriesInput::Parked { position } = *input
            && let Source::File { file, .. } = &sources.sources[source as usize]
        {
            *input = SeriesInput::resume(file, &sources.measurement, position);
        }
        // Set once a series has been added, if the loop continues only to find where to resume.
        let mut is_parking = false;
        match (&sources.sources[source as usize], &mut *input) {
            (Source::Cache(cache), SeriesInput::Cache { positions, next }) => {
                while let Some(&position) = positions.get(*next) {
                    cache.prefetch(&positions[*next..]);
                    *next += 1;
                    self.match_cost.charge(&sources.yield_budget, 300).await;
                    if cache.row_count(position) == 0 {
                        continue;
                    }
                    let occurrence = SeriesInSource { source, position };
                    let location = SeriesLocation { occurrence, blocks: None };
                    let (matcher, heads) = (&self.matcher, &mut self.heads);
                    let is_match = cache.with_key(position, |key| {
                        let is_match = matcher.matches_key(key);
                        if is_match {
                            heads.add(key, location, &[]);
                        }
                        is_match
                    });
                    if is_match {
                        return Ok(());
                    }
                }
            }
            (
                Source::File { file, .. },
                SeriesInput::All { cursor, untagged_key, prefix, fingerprint_builder },
            ) => loop {
                self.match_cost.charge(&sources.yield_budget, 500).await;
                let series = &mut self.entry;
                let next = cursor.next_lazy(series).await?;
                let is_ended = next.is_none() || (untagged_key.is_none() && !series.key.starts_with(prefix));
                let Some(lazy_blocks) = next.filter(|_| !is_ended) else {
                    if let Some(fingerprint) = fingerprint_builder
                        .take()
                        .and_then(|fingerprint_builder| fingerprint_builder.finish())
                    {
                        file.reader.cache_series_fingerprint(&sources.measurement, fingerprint);
                    }
                    break;
                };
                if let Some(bare_key) = untagged_key.take() {
                    // Keys of other measurements can sort between the untagged key and the tagged keys (`m` <
                    // `m!` < `m,a=1`), so seek to the prefix.
                    if series.key != bare_key && !series.key.starts_with(prefix) {
                        **cursor = file.reader.cursor(prefix);
                        continue;
                    }
                    if series.key == bare_key {
                        **cursor = file.reader.cursor(prefix);
                    }
                }
                if let Some(fingerprint_builder) = fingerprint_builder {
                    fingerprint_builder.add(series.position, &series.key);
                }
                if self.matcher.matches_key(&series.key) {
                    if is_parking {
                        *input = SeriesInput::Parked { position: Some(series.position) };
                        return Ok(());
                    }
                    let occurrence = SeriesInSource { source, position: series.position };
                    let mut keeps_blocks = true;
                    if let Some(share) = sources.page_share {
                        is_parking = lazy_blocks.page_bytes() > share;
                        // A series pays for a part of its slice, which is too little if others are skipped.
                        keeps_blocks = !is_parking && matches!(self.matcher, TagMatcher::Constant(true));
                    }
                    let location = SeriesLocation { occurrence, blocks: keeps_blocks.then_some(lazy_blocks) };
                    self.heads.add(&series.key, location, mirrors);
                    if !is_parking {
                        return Ok(());
                    }
                }
            },
            (Source::File { file, .. }, SeriesInput::Selected { positions, next, keys }) => {
                if keys.is_empty() && *next < positions.len() {
                    let size =
                        sources.page_share.map_or(KEY_BATCH_SIZE, |share| 1 + share / SHARE_BYTES_PER_KEY);
                    let batch = &positions[*next..positions.len().min(*next + size)];
                    *keys = file.reader.keys_at(batch).await?.into();
                    sources.yield_budget.consume(100 * batch.len() as u64).await;
                }
                if let Some(key) = keys.pop_front() {
                    let occurrence = SeriesInSource { source, position: positions[*next] };
                    *next += 1;
                    self.heads.add(&key, SeriesLocation { occurrence, blocks: None }, mirrors);
                    return Ok(());
                }
            }
            _ => {}
        }
        *input = SeriesInput::End;
        Ok(())
    }
}

/// The next series of each source, grouped by key because sources usually have the same series.
#[derive(Default)]
struct Heads {
    /// In descending key order.
    series: Vec<MatchedSeries>,
    /// An earlier series, whose buffers are reused.
    spare: Option<MatchedSeries>,
}

impl Heads {
    /// Records a source's next series, along with its location in each mirror of that source.
    fn add(&mut self, key: &[u8], location: SeriesLocation, mirrors: &[MirrorFile]) {
        let position = location.occurrence.position;
        let at = self.series.binary_search_by(|head| key.cmp(&head.key)).unwrap_or_else(|at| {
            let mut series = self.spare.take().unwrap_or_default();
            key.clone_into(&mut series.key);
            series.locations.clear();
            series.locations.reserve_exact(1 + mirrors.len());
            self.series.insert(at, series);
            at
        });
        let locations = &mut self.series[at].locations;
        locations.push(location);
        locations.extend(mirrors.iter().map(|mirror| mirror.locate(position)));
    }
}
