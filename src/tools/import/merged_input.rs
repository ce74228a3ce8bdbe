//! Merges the TSM files and WALs of an InfluxDB shard group into one stream of series, in InfluxDB's key
//! order. Each series lists its fields and the locations of their values, oldest first.

use std::collections::btree_map;
use std::fs;
use std::path::{Path, PathBuf};

use smallvec::SmallVec;
use tidemark_engine::data::binary::Malformed;
use tidemark_model::{FieldType, TimeRange};

use super::archives::{Origins, has_extension, unpack};
use super::source::{ShardFiles, tombstone_path};
use crate::common::temp_dir::TempDir;
use crate::tsm1::tombstone::{self, DeletedRanges};
use crate::tsm1::tsm_file::{BlockEntry, Keys, TsmFile};
use crate::tsm1::tsm_writer::TsmWriter;
use crate::tsm1::wal::{Cache, SegmentEnd, TimedValues};
use crate::tsm1::{Corruption, key};
use crate::{Error, Result, failed_to};

/// Memory limit for WAL contents. Beyond it, they are spilled to temporary TSM files.
const WAL_BYTES_MAX: usize = 48 << 20;

/// Problems found while reading a source.
#[derive(Debug, Default)]
pub(crate) struct Diagnostics {
    pub corruptions: Vec<Corruption>,
    /// Data loss other than corruption at a known offset.
    pub data_loss_messages: Vec<String>,
    pub notes: Vec<String>,
}

pub(crate) enum Input {
    File { file: TsmFile, deleted: DeletedRanges },
    Wal { dir: PathBuf, cache: Cache },
}

/// The TSM files and WAL contents of a shard group, oldest first.
pub(crate) struct Inputs {
    inputs: Vec<Input>,
    origins: Origins,
    /// Holds the unpacked archives, and the files spilled from the WAL.
    dir: TempDir,
}

impl Inputs {
    /// Opens the files, unpacks the archives and reads the WALs of `shards`. Temporary files go into the
    /// directory `scratch`.
    pub(crate) fn open(shards: &[ShardFiles], scratch: &Path, diagnostics: &mut Diagnostics) -> Result<Self> {
        let mut inputs = Self { inputs: Vec::new(), origins: Origins::new(), dir: TempDir::new_in(scratch)? };
        for (at, shard) in shards.iter().enumerate() {
            let unpacked = unpack(&shard.archives, &inputs.dir.path().join(at.to_string()), diagnostics)?;
            for path in shard.tsm.iter().chain(unpacked.keys().filter(|path| has_extension(path, "tsm"))) {
                match TsmFile::open(path) {
                    Ok(file) => {
                        let deleted = read_tombstones(&tombstone_path(path), diagnostics)?;
                        inputs.inputs.push(Input::File { file, deleted });
                    }
                    Err(corruption) => diagnostics.corruptions.push(corruption),
                }
            }
            inputs.origins.extend(unpacked);
            inputs.add_wal(&shard.wal, diagnostics)?;
        }
        Ok(inputs)
    }

    /// Replaces the temporary paths in a message with the names of the archive and its entry.
    pub(crate) fn name_archives(&self, message: String) -> String {
        self.origins
            .iter()
            .fold(message, |text, (path, origin)| text.replace(&*path.to_string_lossy(), origin))
    }

    /// Reads one shard's WAL segments into memory, spilling to temporary TSM files above `WAL_BYTES_MAX`. A
    /// delete in a later segment also applies to the files already spilled from this WAL.
    fn add_wal(&mut self, segments: &[PathBuf], diagnostics: &mut Diagnostics) -> Result<()> {
        let first_spilled = self.inputs.len();
        let mut cache = Cache::default();
        for path in segments {
            let bytes = fs::read(path).map_err(failed_to("read", path))?;
            let spilled = &mut self.inputs[first_spilled..];
            let added = cache.add(&bytes, |(key, from, to)| {
                for input in spilled.iter_mut() {
                    if let Input::File { deleted, .. } = input {
                        deleted.entry(key.to_vec()).or_default().push((from, to));
                    }
                }
            });
            match added {
                Ok(SegmentEnd::Complete) => {}
                Ok(SegmentEnd::Torn { offset }) => diagnostics.notes.push(format!(
                    "{}: the last entry is truncated at byte {offset}, probably by a crash; it was \
                     not acknowledged",
                    path.display()
                )),
                Err((offset, error)) => {
                    diagnostics.corruptions.push(Corruption::new(path, offset as u64, error.0))
                }
            }
            if cache.bytes > WAL_BYTES_MAX {
                self.spill(std::mem::take(&mut cache))?;
            }
        }
        if !cache.keys.is_empty() {
            let dir = segments.first().and_then(|path| path.parent()).map(Path::to_owned).unwrap_or_default();
            self.inputs.push(Input::Wal { dir, cache });
        }
        Ok(())
    }

    /// Writes cached WAL data to TSM files. A key whose type changed needs one file per run of the same type.
    fn spill(&mut self, cache: Cache) -> Result<()> {
        let max_runs = cache.keys.values().map(Vec::len).max().unwrap_or(0);
        for run_index in 0..max_runs {
            let path = self.dir.path().join(format!("wal{}", self.inputs.len()));
            let mut writer = TsmWriter::create(&path).map_err(failed_to("create", &path))?;
            for (key, run) in &cache.keys {
                let Some(run) = run.get(run_index) else { continue };
                let TimedValues { times, values } = run.sorted_and_deduplicated();
                if !writer.add(key, &times, &values).map_err(failed_to("write", &path))? {
                    return Err(
                        format!("{}: the WAL has too many values for one series", path.display()).into()
                    );
                }
            }
            writer.finish().map_err(failed_to("write", &path))?;
            let file = TsmFile::open(&path).map_err(Error::other)?;
            self.inputs.push(Input::File { file, deleted: DeletedRanges::new() });
        }
        Ok(())
    }

    pub(crate) fn get(&self, at: usize) -> &Input {
        &self.inputs[at]
    }

    /// Returns the path of a TSM file or of a WAL's directory, for messages.
    pub(crate) fn describe(&self, at: usize) -> String {
        match &self.inputs[at] {
            Input::File { file, .. } => file.path().display().to_string(),
            Input::Wal { dir, .. } => dir.display().to_string(),
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.inputs.len()
    }

    pub(crate) fn series_cursor(&self, diagnostics: &mut Diagnostics) -> MergedSeriesCursor<'_> {
        let cursors = self.inputs.iter().map(|input| match input {
            Input::File { file, .. } => Cursor::File { keys: file.keys(), is_exhausted: false },
            Input::Wal { cache, .. } => Cursor::Wal { rest: cache.keys.iter(), next: None },
        });
        let mut merged = MergedSeriesCursor { inputs: self, cursors: cursors.collect(), key: Vec::new() };
        merged.cursors.iter_mut().for_each(|cursor| cursor.advance(diagnostics));
        merged
    }
}

fn read_tombstones(path: &Path, diagnostics: &mut Diagnostics) -> Result<DeletedRanges> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(DeletedRanges::new()),
        bytes => bytes.map_err(failed_to("read", path))?,
    };
    if tombstone::is_v2(&bytes) {
        diagnostics.notes.push(format!(
            "{}: InfluxDB 1.4 and later ignore this old tombstone format, so the source may still show the \
             deleted values; they are not imported",
            path.display()
        ));
    }
    let report = |error: Malformed| diagnostics.corruptions.push(Corruption::new(path, 0, error.0));
    Ok(tombstone::read(&bytes).map_err(report).unwrap_or_default())
}

enum Cursor<'a> {
    File {
        keys: Keys<'a>,
        is_exhausted: bool,
    },
    Wal {
        rest: btree_map::Iter<'a, Vec<u8>, Vec<TimedValues>>,
        next: Option<(&'a Vec<u8>, &'a Vec<TimedValues>)>,
    },
}

impl<'a> Cursor<'a> {
    fn key(&self) -> Option<&[u8]> {
        match self {
            Self::File { keys, is_exhausted } => (!is_exhausted).then_some(keys.key.as_slice()),
            Self::Wal { next, .. } => next.map(|(key, _)| key.as_slice()),
        }
    }

    /// Advances to the next key. A corrupt index ends the cursor.
    fn advance(&mut self, diagnostics: &mut Diagnostics) {
        match self {
            Self::File { keys, is_exhausted } => match keys.next() {
                Ok(has_key) => *is_exhausted = !has_key,
                Err(corruption) => {
                    *is_exhausted = true;
                    diagnostics.corruptions.push(corruption);
                }
            },
            Self::Wal { rest, next } => *next = rest.next(),
        }
    }

    /// Returns the location of the current key's values. Call it once per key, because it moves a file's
    /// block entries out of the cursor.
    fn take(&mut self) -> Values<'a> {
        match self {
            Self::File { keys, .. } => {
                Values::Blocks { field_type: keys.field_type, entries: std::mem::take(&mut keys.entries) }
            }
            Self::Wal { next, .. } => Values::Wal(next.map_or(&[], |(_, runs)| runs.as_slice())),
        }
    }
}

/// The location of a field's values in one input.
pub(crate) enum Values<'a> {
    /// Blocks in a TSM file. At high cardinality, most series have only one.
    Blocks {
        field_type: FieldType,
        entries: SmallVec<BlockEntry, 1>,
    },
    Wal(&'a [TimedValues]),
}

/// The values that one input holds for a field.
pub(crate) struct Part<'a> {
    /// Index of the TSM file or WAL in [`Inputs`].
    pub input: usize,
    pub values: Values<'a>,
}

#[derive(Default)]
pub(crate) struct FieldParts<'a> {
    pub name: Vec<u8>,
    /// The field's values in each input that has any, oldest input first.
    pub parts: Vec<Part<'a>>,
}

#[derive(Default)]
pub(crate) struct Series<'a> {
    /// The series key as InfluxDB stored it, which may not be canonical.
    pub key: Vec<u8>,
    pub fields: Vec<FieldParts<'a>>,
    /// Buffers from earlier series, retained for reuse.
    spare: Vec<FieldParts<'a>>,
}

impl<'a> Series<'a> {
    fn clear(&mut self) {
        self.spare.append(&mut self.fields);
    }

    fn begin_field(&mut self, name: &[u8]) {
        let mut field = self.spare.pop().unwrap_or_default();
        name.clone_into(&mut field.name);
        field.parts.clear();
        self.fields.push(field);
    }
}

/// A cursor over the merged series of all inputs, in key order.
pub(crate) struct MergedSeriesCursor<'a> {
    inputs: &'a Inputs,
    cursors: Vec<Cursor<'a>>,
    key: Vec<u8>,
}

impl<'a> MergedSeriesCursor<'a> {
    /// Reads the next series into `series`. Returns false at the end.
    pub(crate) fn next(&mut self, series: &mut Series<'a>, diagnostics: &mut Diagnostics) -> bool {
        series.clear();
        while let Some(min_key) = self.cursors.iter().filter_map(Cursor::key).min() {
            let split = key::split(min_key);
            let has_field = split.is_some();
            match split {
                Some((key, _)) if !series.fields.is_empty() && series.key != key => return true,
                Some((key, field)) => {
                    if series.fields.is_empty() {
                        key.clone_into(&mut series.key);
                    }
                    series.begin_field(field);
                }
                None => {}
            }
            min_key.clone_into(&mut self.key);
            for (input, cursor) in self.cursors.iter_mut().enumerate() {
                if cursor.key() == Some(self.key.as_slice()) {
                    if let Some(field) = series.fields.last_mut().filter(|_| has_field) {
                        field.parts.push(Part { input, values: cursor.take() });
                    } else {
                        diagnostics.data_loss_messages.push(format!(
                            "{}: key {:?} has no field name",
                            self.inputs.describe(input),
                            String::from_utf8_lossy(&self.key)
                        ));
                    }
                    cursor.advance(diagnostics);
                }
            }
        }
        !series.fields.is_empty()
    }
}

impl Values<'_> {
    /// Returns the blocks in a TSM file. The WAL has none.
    pub(crate) fn blocks(&self) -> &[BlockEntry] {
        if let Self::Blocks { entries, .. } = self { entries } else { &[] }
    }

    /// Returns whether all timestamps are within `span`.
    pub(crate) fn are_within(&self, span: TimeRange) -> bool {
        match self {
            Self::Blocks { entries, .. } => {
                entries.iter().all(|entry| span.contains(entry.min_time) && span.contains(entry.max_time))
            }
            Self::Wal(parts) => parts.iter().flat_map(|part| &part.times).all(|time| span.contains(*time)),
        }
    }

    /// Returns the type of the most recently written values within `span`, if there are any.
    pub(crate) fn type_within(&self, span: TimeRange) -> Option<FieldType> {
        match self {
            Self::Blocks { field_type, entries } => {
                entries.iter().any(|entry| overlaps(entry, span)).then_some(*field_type)
            }
            Self::Wal(parts) => {
                let is_within = |part: &&TimedValues| part.times.iter().any(|time| span.contains(*time));
                parts.iter().rev().find(is_within).map(|part| part.values.field_type())
            }
        }
    }
}

pub(crate) fn overlaps(entry: &BlockEntry, span: TimeRange) -> bool {
    entry.min_time < span.end && entry.max_time >= span.start
}
