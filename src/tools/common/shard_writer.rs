//! Writes rows to Tidemark TSM files, at least one for each shard that receives rows.
//!
//! A file needs its series in key order. The source mostly provides that order, but InfluxDB sorts `t=a!b`
//! before `t=a`, and its keys may not be canonical. Out-of-order series go into another file.

use smallvec::SmallVec;
use tidemark_engine::codec::Temperature;
use tidemark_engine::disk::blocking::PlainDisk;
use tidemark_engine::model::{Column, FieldType};
use tidemark_engine::tsm::{FieldId, TsmWriter};
use tidemark_meta::data::shard_position;

use crate::Result;

/// Rows with up to this many fields need no heap allocation.
pub const FIELDS: usize = 8;

/// Maximum open files per shard. If a series fits none of them, the first is finished and replaced.
const PILES_MAX: usize = 4;

/// A file is finished once its writer uses more memory than this, mostly for series tags.
const WRITER_BYTES_MAX: usize = 24 << 20;

pub struct Slices {
    disk: PlainDisk,
    /// Prefix of the file names.
    name: String,
    shards: Vec<Vec<Pile>>,
    /// Indexes of the shard and the open file for the current series.
    at: (usize, usize),
    files: Vec<SliceFile>,
    begun: usize,
}

struct Pile {
    writer: TsmWriter<PlainDisk>,
    file: SliceFile,
    last_key: Vec<u8>,
}

/// A finished file for a shard, given by its position in the group.
#[derive(Debug, Clone)]
pub struct SliceFile {
    pub shard: usize,
    pub name: String,
    /// Creation order. If two files contain the same point, the later file wins.
    pub number: usize,
}

fn told(error: tidemark_engine::Error) -> String {
    error.to_string()
}

impl Slices {
    pub fn new(disk: PlainDisk, name: &str, shards: usize) -> Self {
        let shards = (0..shards).map(|_| Vec::new()).collect();
        Self { disk, name: name.to_owned(), shards, at: (0, 0), files: Vec::new(), begun: 0 }
    }

    /// Starts a new series.
    pub async fn begin(&mut self, key: &[u8], hash: u64) -> Result<()> {
        let shard = shard_position(hash, self.shards.len());
        let fitting = self.shards[shard].iter().position(|pile| pile.last_key.as_slice() < key);
        let at = match fitting {
            Some(at) if self.shards[shard][at].writer.memory_bytes() <= WRITER_BYTES_MAX => at,
            None if self.shards[shard].len() < PILES_MAX => {
                let pile = self.new_pile(shard).await?;
                self.shards[shard].push(pile);
                self.shards[shard].len() - 1
            }
            full => {
                let at = full.unwrap_or(0);
                let next = self.new_pile(shard).await?;
                let pile = std::mem::replace(&mut self.shards[shard][at], next);
                self.finish_pile(pile).await?;
                at
            }
        };
        self.at = (shard, at);
        let pile = &mut self.shards[shard][at];
        pile.last_key.clear();
        pile.last_key.extend_from_slice(key);
        pile.writer.begin_series(key).map_err(told)
    }

    /// Appends rows to the current series.
    pub async fn write(&mut self, times: &[i64], columns: &[(&[u8], FieldType, &Column)]) -> Result<()> {
        let writer = &mut self.shards[self.at.0][self.at.1].writer;
        let columns: SmallVec<[(FieldId, &Column); FIELDS]> = columns
            .iter()
            .map(|(name, field_type, column)| (writer.field(name, *field_type), *column))
            .collect();
        writer.write_rows(times, &columns).await.map_err(told)
    }

    async fn new_pile(&mut self, shard: usize) -> Result<Pile> {
        let number = self.begun;
        self.begun += 1;
        let name = format!("{}-{number}.tsm", self.name);
        let writer = TsmWriter::create(&self.disk, &name, Temperature::Hot).await.map_err(told)?;
        Ok(Pile { writer, file: SliceFile { shard, name, number }, last_key: Vec::new() })
    }

    async fn finish_pile(&mut self, pile: Pile) -> Result<()> {
        // Write no versions, so that existing points on the server win.
        if pile.writer.finish((0, 0), (0, 0)).await.map_err(told)?.is_some() {
            self.files.push(pile.file);
        }
        Ok(())
    }

    /// Finishes all files and returns them newest first, because an upload never overwrites earlier uploads.
    pub async fn finish(mut self) -> Result<Vec<SliceFile>> {
        for pile in std::mem::take(&mut self.shards).into_iter().flatten() {
            self.finish_pile(pile).await?;
        }
        self.files.sort_by_key(|file| std::cmp::Reverse(file.number));
        Ok(self.files)
    }
}
