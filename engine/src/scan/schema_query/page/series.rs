//! Adds the series keys of a file or a cache to a page.

use tidemark_model::series_key;

use super::{ITEM_NS, PageReader};
use crate::disk::Disk;
use crate::error::Result;
use crate::index::active::SeriesIndex;
use crate::scan::source::{FileSource, MatchedSeries, SeriesInSource, SeriesLocation, Sources};
use crate::shard::CacheView;
use crate::tsm::{LazyBlockList, SeriesCursor, SeriesEntry};

/// Approximate cost in nanoseconds of a seek.
const SEEK_NS: u64 = 5_000;

impl PageReader<'_> {
    pub(super) async fn add_file_series<D: Disk>(&mut self, sources: &Sources<D>, name: &[u8]) -> Result<()> {
        let Some((file, _)) = sources.files().next() else { return Ok(()) };
        let (mut series, cost) = (FileSeries::new(file, name), self.query.matcher.cost());
        while let Some(blocks) = series.next().await? {
            let key = &series.current.key;
            if self.window.locate(key).is_eq() {
                let is_listed = self.matches(key) && series.has_live_rows(sources, blocks).await?;
                self.offer(key, is_listed)?;
                cost.charge(self.query.yield_budget, ITEM_NS).await;
            } else {
                let Some(target) = self.skip(key) else { break };
                series.cursor = file.reader.cursor(&target);
                self.query.yield_budget.consume(SEEK_NS).await;
            }
        }
        Ok(())
    }

    /// Adds the series at `positions`, which are in key order.
    pub(super) async fn add_cached_series(
        &mut self,
        cache: &CacheView,
        mut positions: &[SeriesIndex],
    ) -> Result<()> {
        let cost = self.query.matcher.cost();
        while let Some((&position, rest)) = positions.split_first() {
            positions = rest;
            if cache.with_key(position, |key| self.window.locate(key).is_eq()) {
                let has_rows = cache.row_count(position) > 0;
                cache.with_key(position, |key| self.offer(key, has_rows && self.matches(key)))?;
                cost.charge(self.query.yield_budget, ITEM_NS).await;
            } else {
                let Some(target) = cache.with_key(position, |key| self.skip(key)) else { break };
                positions = &rest[rest.partition_point(|&at| cache.with_key(at, |key| *key < *target))..];
                self.query.yield_budget.consume(SEEK_NS).await;
            }
        }
        Ok(())
    }

    /// Returns where to continue after a key outside the page, or `None` if no later key is within it.
    fn skip(&self, key: &[u8]) -> Option<Vec<u8>> {
        let order = self.request.kind.order();
        match self.window.locate(key).is_lt() {
            true => order.skip_to_start(key, &self.request.from),
            false => order.skip_past_end(key, self.window.end()?),
        }
    }
}

/// The series of one measurement in one file, in key order.
pub(super) struct FileSeries<'a, D: Disk> {
    file: &'a FileSource<D>,
    /// The start of all keys with tags.
    prefix: Vec<u8>,
    /// Replacing it seeks.
    pub cursor: SeriesCursor<D>,
    pub current: SeriesEntry,
}

impl<'a, D: Disk> FileSeries<'a, D> {
    pub(super) fn new(file: &'a FileSource<D>, measurement: &[u8]) -> Self {
        let mut prefix = series_key::escape_measurement(measurement);
        let cursor = file.reader.cursor(&prefix);
        prefix.push(b',');
        Self { file, prefix, cursor, current: SeriesEntry::default() }
    }

    /// Moves to the next series, and returns its blocks.
    pub(super) async fn next(&mut self) -> Result<Option<LazyBlockList>> {
        while let Some(blocks) = self.cursor.next_lazy(&mut self.current).await? {
            let key = self.current.key.as_slice();
            if key.starts_with(&self.prefix) || self.prefix.strip_suffix(b",") == Some(key) {
                return Ok(Some(blocks));
            }
            if *key > *self.prefix {
                break;
            }
            // Other measurements can follow the key without tags: `m` < `m!` < `m,a=1`.
            self.cursor = self.file.reader.cursor(&self.prefix);
        }
        Ok(None)
    }

    /// Returns whether the current series has a row that is not deleted. `sources` has only this file.
    pub(super) async fn has_live_rows(&self, sources: &Sources<D>, blocks: LazyBlockList) -> Result<bool> {
        let occurrence = SeriesInSource { source: 0, position: self.current.position };
        if !self.file.is_masked(occurrence.position) {
            return Ok(true);
        }
        let locations = vec![SeriesLocation { occurrence, blocks: Some(blocks) }];
        Box::pin(sources.has_live_rows(&MatchedSeries { key: self.current.key.clone(), locations })).await
    }
}
