//! Computes a shard's digest, which is equal on all replicas with the same data, regardless of file layout.

use super::Store;
use crate::binary_struct;
use crate::disk::Disk;
use crate::error::Result;
use crate::model::column::{Column, ColumnData};
use crate::model::versions::is_version_column;
use crate::model::{ShardRef, series_key};
use crate::tsm::{BlockRows, ColumnSelection, Schema, SeriesCursor, SeriesEntry, TsmReader};

/// The number of values in a shard and the wrapping sum of their hashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ShardDigest {
    pub values: u64,
    pub sum: u64,
}

binary_struct!(ShardDigest { values, sum });

/// Computes a shard's digest incrementally. Keeps the shard's file open until dropped.
pub struct DigestReader<D: Disk> {
    /// `None` if the shard is empty.
    file: Option<(TsmReader<D>, SeriesCursor<D>)>,
    series: SeriesEntry,
    /// Number of blocks of the current series that have been read.
    blocks_read: usize,
    digest: ShardDigest,
}

impl<D: Disk> Store<D> {
    /// Starts computing a shard's digest. If the shard still has cached rows, tombstones or more than one
    /// file, requests an early snapshot and full compaction and returns `None`. The caller should retry
    /// later.
    pub async fn start_digest(&self, shard: ShardRef) -> Result<Option<DigestReader<D>>> {
        self.wait_for_wal_replay().await?;
        let (inner, shard) = (&*self.0, self.writable_shard(shard)?);
        let file_set = shard.file_set(&inner.disk, &inner.block_cache).await?;
        let needs_compaction =
            shard.needs_snapshot() || file_set.files.len() > 1 || !file_set.tombstones.is_empty();
        shard.is_digest_requested.set(needs_compaction);
        if needs_compaction {
            inner.background_signal.raise();
            return Ok(None);
        }
        let file = match file_set.files.first() {
            Some(file) => {
                let reader = file.temporary_reader().await?;
                let cursor = reader.cursor(b"");
                Some((reader, cursor))
            }
            None => None,
        };
        Ok(Some(DigestReader {
            file,
            series: SeriesEntry::default(),
            blocks_read: 0,
            digest: ShardDigest::default(),
        }))
    }
}

impl<D: Disk> DigestReader<D> {
    /// Reads the next few blocks. Returns the digest once all blocks have been read.
    pub async fn step(&mut self) -> Result<Option<ShardDigest>> {
        let Some((reader, cursor)) = &mut self.file else { return Ok(Some(self.digest)) };
        if self.blocks_read == self.series.blocks.len() {
            self.blocks_read = 0;
            if !cursor.next_into(&mut self.series).await? {
                return Ok(Some(self.digest));
            }
        }
        let blocks =
            reader.read_blocks(&self.series.blocks[self.blocks_read..], ColumnSelection::All).await?;
        let schema = reader.schema().await?;
        self.blocks_read += blocks.len();
        blocks.iter().for_each(|rows| self.digest.add(&self.series.key, &schema, rows));
        Ok(None)
    }
}

impl ShardDigest {
    fn add(&mut self, key: &[u8], schema: &Schema, rows: &BlockRows) {
        let series = series_key::hash(key);
        for (field, column) in &rows.columns {
            let field = &schema.fields[field.0 as usize];
            if is_version_column(&field.name) {
                continue;
            }
            let column_hash = mix(series, series_key::hash(&field.name) ^ field.field_type as u64);
            for (at, time) in rows.times.iter().enumerate().filter(|(at, _)| column.is_present(*at)) {
                self.values += 1;
                self.sum = self.sum.wrapping_add(mix(mix(column_hash, *time as u64), value_bits(column, at)));
            }
        }
    }
}

fn value_bits(column: &Column, at: usize) -> u64 {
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
