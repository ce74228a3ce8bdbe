//! Computes a shard's digests, one per time range. They depend only on what a query would return, so they are
//! equal on replicas with the same data, however it is divided among files, tombstones and the cache.
//!
//! A digest is the sum of parts that each cover some series. Nothing is held between two parts, so a slow
//! computation keeps neither replaced files nor flushed caches alive. Nothing is written.

use tidemark_model::{TimeRange, series_key};

use super::Store;
use crate::binary_struct;
use crate::compact::content::{Content, ContentReader};
use crate::data::column::{Column, ColumnData};
use crate::data::coverage::Span;
use crate::data::versions::is_version_column;
use crate::data::{Imports, Rows, ShardRef};
use crate::disk::Disk;
use crate::error::Result;
use crate::shard::{DIGEST_RANGES, RangeWrites, Shard};

/// A part ends with the first series after this much CPU time, not counting the time to open the files.
const PART_WORK_NS: u64 = 10_000_000;

/// The number of values in a time range and the wrapping sum of their hashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RangeDigest {
    pub values: u64,
    pub sum: u64,
}

binary_struct!(RangeDigest { values, sum });

/// The state of a replica, as far as it decides whether its digests can be compared.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DigestContext {
    /// The number of batches written to each range since the process first computed a digest of the shard.
    pub writes: Vec<u64>,
    pub watermark: u64,
    /// All writes and deletes in the replica have a lower timestamp.
    pub coverage_end: u64,
    pub imports: Imports,
    /// Whether the replica has rows that coverage cannot vouch for: imported, or from an earlier release.
    pub has_untracked_rows: bool,
    /// Whether the replica is corrupt or being repaired.
    pub is_unsound: bool,
}

binary_struct!(DigestContext { writes, watermark, coverage_end, imports, has_untracked_rows, is_unsound });

/// The digests of consecutive series of a replica.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Digest {
    pub ranges: Vec<RangeDigest>,
    /// The key of the first series that is not included, or `None` if there is none.
    pub next_key: Option<Vec<u8>>,
    /// The replica's state before the first series was read, and after the last.
    pub before: DigestContext,
    pub after: DigestContext,
}

binary_struct!(Digest { ranges, next_key, before, after });

impl Digest {
    /// Adds the part that starts at `next_key`.
    pub fn append(&mut self, part: Self) {
        for (range, added) in self.ranges.iter_mut().zip(part.ranges) {
            range.values = range.values.wrapping_add(added.values);
            range.sum = range.sum.wrapping_add(added.sum);
        }
        (self.next_key, self.after) = (part.next_key, part.after);
    }
}

impl<D: Disk> Store<D> {
    /// Returns the part of a shard's digest that starts at `first_key`, and an estimate of the CPU time that
    /// it took in nanoseconds. `time` is the time range of the shard's group.
    pub async fn digest_part(
        &self,
        shard: ShardRef,
        time: TimeRange,
        first_key: &[u8],
    ) -> Result<(Digest, u64)> {
        self.wait_for_wal_replay().await?;
        let (inner, shard, ranges) = (&*self.0, self.writable_shard(shard)?, RangeWrites::new(time));
        let file_set = shard.file_set(&inner.disk, &inner.block_cache).await?;
        // Do not await before taking the cache, because a snapshot moves its rows to another file set.
        let (cache, before) = (shard.cache(), digest_context(&shard, time));
        let mut content = Content::new(file_set.tombstones.clone());
        for file in file_set.files.iter() {
            content.add_file(file.entry, file.temporary_reader().await, first_key).await?;
        }
        content.add_cache(cache, first_key, &inner.yield_budget).await;
        let until_ns = content.work_ns + PART_WORK_NS;
        let (mut reader, mut digests) =
            (ContentReader(vec![content]), vec![RangeDigest::default(); DIGEST_RANGES]);
        while let Some(key) = reader.next_key().filter(|_| reader.0[0].work_ns < until_ns) {
            while let Some(chunks) = reader.next_rows(&key, &inner.yield_budget).await? {
                add_rows(&mut digests, &ranges, &key, &chunks[0].rows);
            }
        }
        let (next_key, after) = (reader.next_key(), digest_context(&shard, time));
        Ok((Digest { ranges: digests, next_key, before, after }, reader.0[0].work_ns))
    }

    /// Counts time ranges in which anti-entropy has found a replica of this node to need repair.
    pub fn count_differing_ranges(&self, ranges: u64) {
        let mut stats = self.0.stats.borrow_mut();
        stats.differing_ranges = stats.differing_ranges.saturating_add(ranges);
    }
}

fn digest_context<D: Disk>(shard: &Shard<D>, time: TimeRange) -> DigestContext {
    let (state, mut writes) = (shard.replica_state(), shard.range_writes.borrow_mut());
    DigestContext {
        writes: writes.get_or_insert_with(|| Box::new(RangeWrites::new(time))).counts.to_vec(),
        watermark: state.watermark,
        coverage_end: state.coverage.end(),
        has_untracked_rows: !state.imports.is_empty()
            || state.coverage.spans().iter().any(Span::is_untracked),
        is_unsound: state.is_corrupt || state.is_repairing,
        imports: state.imports,
    }
}

fn add_rows(digests: &mut [RangeDigest], ranges: &RangeWrites, key: &[u8], rows: &Rows) {
    let series = series_key::hash(key);
    let row_ranges: Vec<usize> = rows.times.iter().map(|time| ranges.range_of(*time)).collect();
    for (field, column) in rows.fields.iter().zip(&rows.columns) {
        if is_version_column(&field.name) {
            continue;
        }
        let column_hash = mix(series, series_key::hash(&field.name) ^ field.field_type as u64);
        for (at, time) in rows.times.iter().enumerate().filter(|(at, _)| column.is_present(*at)) {
            let digest = &mut digests[row_ranges[at]];
            digest.values += 1;
            digest.sum = digest.sum.wrapping_add(mix(mix(column_hash, *time as u64), value_bits(column, at)));
        }
    }
}

/// Returns the bits of a value, or its hash if it is a string.
pub(super) fn value_bits(column: &Column, at: usize) -> u64 {
    match &column.data {
        ColumnData::Float(values) => values[at].to_bits(),
        ColumnData::Integer(values) => values[at] as u64,
        ColumnData::Unsigned(values) => values[at],
        ColumnData::Boolean(values) => u64::from(values[at]),
        ColumnData::String(values) => series_key::hash(values.get(at)),
    }
}

/// Mixes two hashes so that every input bit affects every output bit.
fn mix(a: u64, b: u64) -> u64 {
    let product = u128::from(a ^ 0x9e37_79b9_7f4a_7c15) * u128::from(b ^ 0xd6e8_feb8_6659_fd93);
    (product as u64) ^ (product >> 64) as u64
}
