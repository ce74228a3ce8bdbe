//! Writes rows to Tidemark TSM files, at least one for each shard that receives rows.
//!
//! A file needs its series in key order. The source mostly provides that order, but InfluxDB sorts `t=a!b`
//! before `t=a`, and its keys may not be canonical. Out-of-order series go into another file.

use smallvec::SmallVec;
use tidemark_engine::codec::{Encodings, Format};
use tidemark_engine::data::{Column, Version};
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::tsm::{FieldId, TsmWriter};
use tidemark_meta::data::shard_position;
use tidemark_model::FieldType;

use crate::{Result, engine_error};

/// Rows with up to this many fields need no heap allocation.
pub(crate) const INLINE_FIELDS: usize = 8;

/// Maximum open files per shard. If a series sorts before the last key of every open file, the first file is
/// finished and replaced.
const MAX_OPEN_FILES: usize = 4;

/// A file is finished once its writer uses more memory than this, mostly for series tags.
const WRITER_BYTES_MAX: usize = 24 << 20;

pub(crate) struct ShardWriters {
    disk: BlockingDisk,
    format: Format,
    /// Prefix of the file names.
    file_prefix: String,
    /// The open files of each shard, indexed by the shard's position in the shard group.
    shards: Vec<Vec<OpenFile>>,
    /// Indexes of the shard and the open file for the current series.
    current: (usize, usize),
    finished_files: Vec<ShardFile>,
    files_created: usize,
}

struct OpenFile {
    writer: TsmWriter<BlockingDisk>,
    file: ShardFile,
    last_key: Vec<u8>,
}

/// A finished file. `shard` is the position of its shard in the shard group.
#[derive(Debug, Clone)]
pub(crate) struct ShardFile {
    pub shard: usize,
    pub name: String,
    /// Creation order. If two files contain the same point, the later file wins.
    pub number: usize,
}

impl ShardWriters {
    pub(crate) fn new(disk: BlockingDisk, name: &str, shards: usize, format: Format) -> Self {
        let shards = (0..shards).map(|_| Vec::new()).collect();
        Self {
            disk,
            format,
            file_prefix: name.to_owned(),
            shards,
            current: (0, 0),
            finished_files: Vec::new(),
            files_created: 0,
        }
    }

    /// Starts a new series in a file of the shard that `hash`, the hash of the series key, selects.
    pub(crate) async fn begin(&mut self, key: &[u8], hash: u64) -> Result<()> {
        let shard = shard_position(hash, self.shards.len());
        let candidate = self.shards[shard].iter().position(|open_file| open_file.last_key.as_slice() < key);
        let at = match candidate {
            Some(at) if self.shards[shard][at].writer.memory_bytes() <= WRITER_BYTES_MAX => at,
            None if self.shards[shard].len() < MAX_OPEN_FILES => {
                let open_file = self.create_file(shard).await?;
                self.shards[shard].push(open_file);
                self.shards[shard].len() - 1
            }
            full_index => {
                let at = full_index.unwrap_or(0);
                let next = self.create_file(shard).await?;
                let open_file = std::mem::replace(&mut self.shards[shard][at], next);
                self.finish_file(open_file).await?;
                at
            }
        };
        self.current = (shard, at);
        let open_file = &mut self.shards[shard][at];
        key.clone_into(&mut open_file.last_key);
        open_file.writer.begin_series(key).map_err(engine_error)
    }

    /// Appends rows to the current series.
    pub(crate) async fn write(
        &mut self,
        times: &[i64],
        columns: &[(&[u8], FieldType, &Column)],
    ) -> Result<()> {
        let writer = &mut self.shards[self.current.0][self.current.1].writer;
        let columns: SmallVec<(FieldId, &Column), INLINE_FIELDS> = columns
            .iter()
            .map(|(name, field_type, column)| (writer.intern_field(name, *field_type), *column))
            .collect();
        writer.write_rows(times, &columns).await.map_err(engine_error)
    }

    async fn create_file(&mut self, shard: usize) -> Result<OpenFile> {
        let number = self.files_created;
        self.files_created += 1;
        let name = format!("{}-{number}.tsm", self.file_prefix);
        let writer =
            TsmWriter::create(&self.disk, &name, Encodings::hot(self.format)).await.map_err(engine_error)?;
        Ok(OpenFile { writer, file: ShardFile { shard, name, number }, last_key: Vec::new() })
    }

    async fn finish_file(&mut self, open_file: OpenFile) -> Result<()> {
        // Give the file no write versions, so that a point that the server already has takes precedence over
        // the uploaded one.
        let none = Version::default();
        if open_file.writer.finish(none, none).await.map_err(engine_error)?.is_some() {
            self.finished_files.push(open_file.file);
        }
        Ok(())
    }

    /// Finishes all files and returns them newest first. The first upload of a point wins, so uploading in
    /// this order keeps the newest value.
    pub(crate) async fn finish(mut self) -> Result<Vec<ShardFile>> {
        for open_file in std::mem::take(&mut self.shards).into_iter().flatten() {
            self.finish_file(open_file).await?;
        }
        self.finished_files.sort_by_key(|file| std::cmp::Reverse(file.number));
        Ok(self.finished_files)
    }
}
