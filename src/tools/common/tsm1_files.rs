//! Converts a Tidemark shard group to the TSM files of one InfluxDB shard.
//!
//! InfluxDB sorts a file by `series#!~#field`, which can differ from Tidemark's series order. Out-of-order
//! series go into another file.

use std::path::{Path, PathBuf};

use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::model::Column;
use tidemark_engine::tsm::{
    BlockCache, BlockEntry, ColumnSelection, FieldId, Schema, SeriesCursor, SeriesEntry, TsmReader,
};

use super::field_types::{PREFERENCE, Types};
use crate::tsm1::key;
use crate::tsm1::tsm_writer::TsmWriter;
use crate::tsm1::wal::{TimedValues, select_values};
use crate::{Result, failed_to, to_message};

/// Maximum values held in memory, which determines how many fields are read together.
const VALUES_MAX: u64 = 4 << 20;

/// Leaves space for the index within InfluxDB's file size limit of 2 GB.
const FILE_BYTES_MAX: u64 = 1_500_000_000;

/// Maximum number of output files open at once.
const MAX_OPEN_FILES: usize = 8;

/// An input file, positioned at a series.
struct InputFile {
    reader: TsmReader<BlockingDisk>,
    schema: std::rc::Rc<Schema>,
    cursor: SeriesCursor<BlockingDisk>,
    series: SeriesEntry,
    is_exhausted: bool,
}

impl InputFile {
    async fn open(disk: &BlockingDisk, path: &str) -> Result<Self> {
        let reader = TsmReader::open(disk, path, BlockCache::new(0)).await.map_err(to_message)?;
        let schema = reader.schema().await.map_err(to_message)?;
        let mut input = Self {
            cursor: reader.uncached_cursor(),
            reader,
            schema,
            series: SeriesEntry::default(),
            is_exhausted: false,
        };
        input.advance().await?;
        Ok(input)
    }

    async fn advance(&mut self) -> Result<()> {
        self.is_exhausted = !self.cursor.next_into(&mut self.series).await.map_err(to_message)?;
        Ok(())
    }

    fn definition(&self, id: FieldId) -> FieldDefinition {
        let field = &self.schema.fields[id.0 as usize];
        let measurement = self.schema.measurements[field.measurement as usize].name.to_vec();
        FieldDefinition { measurement, field: field.name.to_vec(), field_type: field.field_type }
    }

    /// Returns the fields of the current series, sorted by name.
    fn fields(&self) -> Result<Vec<FieldId>> {
        let mut fields = Vec::new();
        for block in &self.series.blocks {
            fields
                .extend(self.reader.summaries(block).map_err(to_message)?.iter().map(|column| column.field));
        }
        fields.sort_unstable();
        fields.dedup();
        fields.sort_by_key(|field| &self.schema.fields[field.0 as usize].name);
        Ok(fields)
    }
}

/// Returns the types that queries do not read, of the fields that have several. An InfluxDB shard can hold
/// only one.
async fn hidden_types(disk: &BlockingDisk, files: &[String]) -> Result<Vec<FieldDefinition>> {
    let (mut inputs, mut types) = (Vec::new(), Types::new());
    for file in files {
        let input = InputFile::open(disk, file).await?;
        for FieldDefinition { measurement, field, field_type } in input.schema.field_definitions() {
            types.entry((measurement, field)).or_default().insert(field_type);
        }
        inputs.push(input);
    }
    if types.values().all(|types| types.len() == 1) {
        return Ok(Vec::new());
    }
    // A file also lists the fields whose values are gone.
    types.clear();
    for input in &mut inputs {
        while !input.is_exhausted {
            for id in input.fields()? {
                let FieldDefinition { measurement, field, field_type } = input.definition(id);
                types.entry((measurement, field)).or_default().insert(field_type);
            }
            input.advance().await?;
        }
    }
    let hidden = types.iter().flat_map(|((measurement, field), types)| {
        let hidden = PREFERENCE.into_iter().filter(|it| types.contains(it)).skip(1);
        hidden.map(|field_type| FieldDefinition {
            measurement: measurement.clone(),
            field: field.clone(),
            field_type,
        })
    });
    Ok(hidden.collect())
}

/// The open output files, each with the last key written to it.
struct Tsm1Writers {
    dir: PathBuf,
    files_created: u32,
    open: Vec<(TsmWriter, Vec<u8>)>,
}

impl Tsm1Writers {
    /// Returns the index of an open file whose last key sorts before `first_key`. Starts a new file if there
    /// is no such file or if it is full.
    fn find_or_create(&mut self, first_key: &[u8]) -> Result<usize> {
        let candidate = self.open.iter().position(|(_, last)| last.as_slice() < first_key);
        match candidate {
            Some(at) if self.open[at].0.bytes() < FILE_BYTES_MAX => Ok(at),
            None if self.open.len() < MAX_OPEN_FILES => {
                let writer = self.create_file()?;
                self.open.push((writer, Vec::new()));
                Ok(self.open.len() - 1)
            }
            full_index => {
                let at = full_index.unwrap_or(0);
                self.replace(at)?;
                Ok(at)
            }
        }
    }

    fn create_file(&mut self) -> Result<TsmWriter> {
        self.files_created += 1;
        let path = self.dir.join(format!("{:09}-000000001.tsm", self.files_created));
        TsmWriter::create(&path).map_err(failed_to("create", &path))
    }

    /// Finishes the open file at index `at` and starts a new file in its place.
    fn replace(&mut self, at: usize) -> Result<()> {
        let next = self.create_file()?;
        let (full, _) = std::mem::replace(&mut self.open[at], (next, Vec::new()));
        full.finish().map_err(failed_to("write a TSM file in", &self.dir))
    }

    fn add(&mut self, at: usize, key: &[u8], decoded: &TimedValues) -> Result<()> {
        let add = |writer: &mut TsmWriter, dir: &Path| {
            writer.add(key, &decoded.times, &decoded.values).map_err(failed_to("write a TSM file in", dir))
        };
        if !add(&mut self.open[at].0, &self.dir)? {
            // The file has reached its block limit for this key, so continue in a new one.
            self.replace(at)?;
            add(&mut self.open[at].0, &self.dir)?;
        }
        self.open[at].1.clear();
        self.open[at].1.extend_from_slice(key);
        Ok(())
    }

    fn finish(self) -> Result<()> {
        for (writer, _) in self.open {
            writer.finish().map_err(failed_to("write a TSM file in", &self.dir))?;
        }
        Ok(())
    }
}

/// Converts `files`, one per shard, to InfluxDB TSM files in `dir`. Returns the number of values written,
/// and the [types that were left out](hidden_types).
pub(crate) async fn write(
    disk: &BlockingDisk,
    files: &[String],
    dir: &Path,
) -> Result<(u64, Vec<FieldDefinition>)> {
    let (hidden, mut inputs) = (hidden_types(disk, files).await?, Vec::new());
    for file in files {
        inputs.push(InputFile::open(disk, file).await?);
    }
    let mut writers = Tsm1Writers { dir: dir.to_owned(), files_created: 0, open: Vec::new() };
    let (mut written, mut key) = (0, Vec::new());
    loop {
        let next = inputs
            .iter_mut()
            .filter(|input| !input.is_exhausted)
            .min_by(|a, b| a.series.key.cmp(&b.series.key));
        let Some(input) = next else { break };
        let mut fields = input.fields()?;
        fields.retain(|id| hidden.is_empty() || !hidden.contains(&input.definition(*id)));
        let rows: u64 = input.series.blocks.iter().map(|block| u64::from(block.rows)).sum();
        let fields_per_pass = usize::try_from((VALUES_MAX / rows.max(1)).max(1)).unwrap_or(usize::MAX);
        let mut writer_index = None;
        for fields in fields.chunks(fields_per_pass) {
            let mut blocks = input.series.blocks.as_slice();
            while !blocks.is_empty() {
                let (columns, read) = read(&input.reader, blocks, fields).await?;
                blocks = &blocks[read..];
                for (field, decoded) in fields.iter().zip(columns) {
                    if decoded.times.is_empty() {
                        continue;
                    }
                    key::join_into(&input.series.key, &input.schema.fields[field.0 as usize].name, &mut key);
                    let at = match writer_index {
                        Some(at) => at,
                        None => *writer_index.insert(writers.find_or_create(&key)?),
                    };
                    writers.add(at, &key, &decoded)?;
                    written += decoded.times.len() as u64;
                }
            }
        }
        input.advance().await?;
    }
    writers.finish()?;
    Ok((written, hidden))
}

/// Reads `fields` from `blocks`, and returns the columns and the number of blocks read. With one field,
/// reading stops after about `VALUES_MAX` rows to bound memory. With several fields, all blocks are read.
async fn read(
    reader: &TsmReader<BlockingDisk>,
    blocks: &[BlockEntry],
    fields: &[FieldId],
) -> Result<(Vec<TimedValues>, usize)> {
    let mut sorted_fields = fields.to_vec();
    sorted_fields.sort_unstable();
    let mut columns: Vec<Option<(Vec<i64>, Column)>> = vec![None; fields.len()];
    let (mut count, mut rows) = (0, 0);
    while count < blocks.len() && (rows < VALUES_MAX || fields.len() > 1) {
        let run = reader
            .read_blocks(&blocks[count..], ColumnSelection::Fields(&sorted_fields))
            .await
            .map_err(to_message)?;
        count += run.len();
        for block in run {
            rows += block.times.len() as u64;
            for (field, column) in block.columns {
                let Some(at) = fields.iter().position(|existing| *existing == field) else { continue };
                let TimedValues { times, values } = non_null_values(&block.times, column);
                let column = Column { data: values, present: None };
                match &mut columns[at] {
                    Some((_, existing)) if existing.field_type() != column.field_type() => {
                        return Err("corrupt file: the blocks of a column differ in type".to_owned());
                    }
                    Some((all_times, existing)) => {
                        all_times.extend_from_slice(&times);
                        existing.append(&column);
                    }
                    none => *none = Some((times, column)),
                }
            }
        }
    }
    let decoded = |column: Option<(Vec<i64>, Column)>| match column {
        Some((times, column)) => TimedValues { times, values: column.data },
        None => {
            TimedValues { times: Vec::new(), values: tidemark_engine::model::ColumnData::Boolean(Vec::new()) }
        }
    };
    Ok((columns.into_iter().map(decoded).collect(), count))
}

/// Returns the non-null rows of a column.
fn non_null_values(times: &[i64], column: Column) -> TimedValues {
    match &column.present {
        None => TimedValues { times: times.to_vec(), values: column.data },
        Some(bits) => {
            let at: Vec<usize> = bits.ones().collect();
            TimedValues {
                times: at.iter().map(|&at| times[at]).collect(),
                values: select_values(&column.data, &at),
            }
        }
    }
}
