//! Adds the tag values of a file or a cache to a page.
//!
//! A file's tag pages have the values in order. With a filter or tombstones, a value is listed if its
//! postings meet the file's *selection*: the series that match and have rows. Finding those takes a pass over
//! the measurement, so the selection is kept in the block cache for the following pages.
//!
//! ```text
//! selection   empty if it has no series; else u32 first position, then one bit per position from there
//! ```

use super::series::FileSeries;
use super::{ITEM_NS, PageReader};
use crate::data::binary::encode;
use crate::disk::Disk;
use crate::error::Result;
use crate::index::active::SeriesIndex;
use crate::scan::source::{FileSource, Sources};
use crate::shard::CacheView;
use crate::tsm::{DerivedValue, InputDigest};

/// The selection of a measurement with fewer series is not worth caching.
const MANY_SERIES: usize = 1 << 10;

/// Approximate cost in nanoseconds of decoding and testing a position.
const POSITION_NS: u64 = 3;

impl PageReader<'_> {
    /// `digest` identifies the only file of `sources`, with its tombstones.
    pub(super) async fn add_file_values<D: Disk>(
        &mut self,
        sources: &Sources<D>,
        digest: InputDigest,
        keys: &[Vec<u8>],
    ) -> Result<()> {
        let Some((file, measurement)) = sources.files().next() else { return Ok(()) };
        let selects_all = self.query.filter.is_none() && file.tombstones.is_none();
        let (mut selection, mut positions, mut charge) = (None, Vec::new(), self.query.budget.charge());
        for key in measurement.tag_keys().filter(|key| keys.binary_search_by(|it| it[..].cmp(key)).is_ok()) {
            let mut item = self.request.kind.tag_value_item(&measurement.name, key, b"");
            let prefix_length = item.len();
            let first_value = match self.request.from.strip_prefix(item.as_slice()) {
                Some(value) => value,
                None if self.window.locate(&item).is_eq() => &[],
                None => continue,
            };
            if !selects_all && selection.is_none() {
                selection = Some(Box::pin(self.select(sources, file, &measurement.name, digest)).await?);
            }
            let mut values = file.reader.tag_values_of(measurement, key).await?;
            values.skip_pages_before(first_value);
            while let Some(value) = values.next().await? {
                self.query.yield_budget.consume(ITEM_NS).await;
                if value < first_value {
                    continue;
                }
                item.truncate(prefix_length);
                item.extend_from_slice(value);
                if self.window.locate(&item).is_gt() {
                    break;
                }
                let Some(selection) = &selection else {
                    self.window.add(&item)?;
                    continue;
                };
                positions.clear();
                values.positions(&mut positions)?;
                charge.cover((selection.len() + size_of_val(positions.as_slice())) as u64)?;
                self.offer(&item, positions.iter().any(|position| contains(selection, *position)))?;
                self.query.yield_budget.consume(POSITION_NS * positions.len() as u64).await;
            }
        }
        Ok(())
    }

    /// Returns the selection of a measurement in a file.
    async fn select<D: Disk>(
        &self,
        sources: &Sources<D>,
        file: &FileSource<D>,
        name: &[u8],
        digest: InputDigest,
    ) -> Result<DerivedValue> {
        let inputs: [&[u8]; 3] = [b"selected series", name, &encode(&self.query.request.series)];
        let digest = inputs.into_iter().map(InputDigest::of).fold(digest, InputDigest::followed_by);
        let cache = file.pinned.as_ref().map(|file| file.derived());
        if let Some(selection) = cache.and_then(|cache| cache.get(digest)) {
            return Ok(selection);
        }
        let (mut series, mut count, mut selection) = (FileSeries::new(file, name), 0, Vec::new());
        let (cost, mut charge) = (self.query.matcher.cost(), self.query.budget.charge());
        while let Some(blocks) = series.next().await? {
            if self.matches(&series.current.key) && series.has_live_rows(sources, blocks).await? {
                insert(&mut selection, series.current.position);
            }
            count += 1;
            if count == MANY_SERIES {
                // The index pages of this file must not evict the selections of the others.
                series.cursor = file.reader.uncached_cursor_from(&series.current.key);
            } else if count % MANY_SERIES == 1 {
                charge.cover((selection.capacity() + series.cursor.page_bytes()) as u64)?;
            }
            cost.charge(self.query.yield_budget, ITEM_NS).await;
        }
        Ok(match cache.filter(|cache| count >= MANY_SERIES && selection.len() <= cache.bytes_max()) {
            Some(cache) => cache.put(digest, selection),
            None => DerivedValue::new(digest, selection),
        })
    }

    /// Visits all series at `positions`. That is a fixed multiple of a page, since both grow with the memory.
    pub(super) async fn add_cached_values(
        &mut self,
        cache: &CacheView,
        positions: &[SeriesIndex],
    ) -> Result<()> {
        let cost = self.query.matcher.cost();
        for (at, &position) in positions.iter().enumerate() {
            cost.charge(self.query.yield_budget, ITEM_NS).await;
            cache.prefetch(&positions[at..]);
            if cache.row_count(position) == 0 {
                continue;
            }
            let mut items = cache.with_key(position, |key| self.request.kind.items_of(key));
            items.retain(|item| self.window.locate(item).is_eq());
            if !items.is_empty() && cache.with_key(position, |key| self.matches(key)) {
                items.iter().try_for_each(|item| self.window.add(item))?;
            }
        }
        Ok(())
    }
}

/// Adds a position to a selection that has no higher one.
fn insert(selection: &mut Vec<u8>, position: u32) {
    if selection.is_empty() {
        selection.extend(position.to_le_bytes());
    }
    if let Some((byte, bit)) = locate(selection, position) {
        selection.resize(byte + 1, 0);
        selection[byte] |= bit;
    }
}

fn contains(selection: &[u8], position: u32) -> bool {
    locate(selection, position).is_some_and(|(byte, bit)| selection.get(byte).is_some_and(|it| it & bit != 0))
}

/// Returns the byte offset and the bit of a position, or `None` if it precedes the selection.
fn locate(selection: &[u8], position: u32) -> Option<(usize, u8)> {
    let first = selection.first_chunk()?;
    let at = position.checked_sub(u32::from_le_bytes(*first))? as usize;
    Some((first.len() + at / 8, 1 << (at % 8)))
}
