//! Converts a Tidemark shard group to the TSM files of one InfluxDB shard.
//!
//! InfluxDB sorts a file by `series#!~#field`, which can differ from Tidemark's series order. Out-of-order
//! series go into another file.

use std::path::{Path, PathBuf};

use hashbrown::HashMap;
use tidemark_engine::disk::blocking::PlainDisk;
use tidemark_engine::model::{Column, FieldType};
use tidemark_engine::tsm::{
    BlockCache, BlockEntry, FieldId, Schema, SeriesCursor, SeriesEntry, TsmReader, Wanted,
};

use crate::tsm1::key;
use crate::tsm1::tsm_writer::TsmWriter;
use crate::tsm1::wal::{Arrived, picked};
use crate::{Result, named};

/// Maximum values held in memory, which determines how many fields are read together.
const VALUES_MAX: u64 = 4 << 20;

/// Leaves space for the index within InfluxDB's file size limit of 2 GB.
const FILE_BYTES_MAX: u64 = 1_500_000_000;

/// Maximum number of output files open at once.
const PILES_MAX: usize = 8;

fn told(error: tidemark_engine::Error) -> String {
    error.to_string()
}

/// An input file, positioned at a series.
struct Lane {
    reader: TsmReader<PlainDisk>,
    schema: std::rc::Rc<Schema>,
    cursor: SeriesCursor<PlainDisk>,
    series: SeriesEntry,
    is_over: bool,
}

impl Lane {
    async fn open(disk: &PlainDisk, path: &str) -> Result<Self> {
        let reader = TsmReader::open(disk, path, BlockCache::new(0)).await.map_err(told)?;
        let schema = reader.schema().await.map_err(told)?;
        let mut lane =
            Self { cursor: reader.walk(), reader, schema, series: SeriesEntry::default(), is_over: false };
        lane.advance().await?;
        Ok(lane)
    }

    async fn advance(&mut self) -> Result<()> {
        self.is_over = !self.cursor.next_into(&mut self.series).await.map_err(told)?;
        Ok(())
    }

    /// Returns the fields of the current series, sorted by name.
    fn fields(&self) -> Result<Vec<FieldId>> {
        let mut fields = Vec::new();
        for block in &self.series.blocks {
            fields.extend(self.reader.summaries(block).map_err(told)?.iter().map(|column| column.field));
        }
        fields.sort_unstable();
        fields.dedup();
        fields.sort_by_key(|field| &self.schema.fields[field.0 as usize].name);
        Ok(fields)
    }
}

/// The types written so far, by measurement and field.
#[derive(Default)]
struct Types(HashMap<Vec<u8>, HashMap<Vec<u8>, FieldType>>);

impl Types {
    /// Fails if one of these fields was written with another type, which an InfluxDB shard cannot hold.
    fn check(&mut self, schema: &Schema, fields: &[FieldId]) -> Result<()> {
        for field in fields.iter().map(|field| &schema.fields[field.0 as usize]) {
            let measurement = &schema.measurements[field.measurement as usize].name;
            let types = self.0.entry_ref(measurement).or_default();
            let known = *types.entry_ref(&field.name).or_insert(field.field_type);
            if known != field.field_type {
                return Err(format!(
                    "field \"{}\" of measurement \"{}\" has {} and {} values in one shard group, and \
                     InfluxDB allows one type per shard; delete the values of one type, or use \
                     `inspect export`",
                    String::from_utf8_lossy(&field.name),
                    String::from_utf8_lossy(measurement),
                    known.name(),
                    field.field_type.name()
                ));
            }
        }
        Ok(())
    }
}

/// The open output files, each with the last key written to it.
struct Piles {
    folder: PathBuf,
    begun: u32,
    open: Vec<(TsmWriter, Vec<u8>)>,
}

impl Piles {
    /// Returns the index of a file that can accept a series starting at `first_key`. Starts a new file if
    /// that one is full or none fits.
    fn find(&mut self, first_key: &[u8]) -> Result<usize> {
        let fitting = self.open.iter().position(|(_, last)| last.as_slice() < first_key);
        match fitting {
            Some(at) if self.open[at].0.bytes() < FILE_BYTES_MAX => Ok(at),
            None if self.open.len() < PILES_MAX => {
                let writer = self.begin()?;
                self.open.push((writer, Vec::new()));
                Ok(self.open.len() - 1)
            }
            full => {
                let at = full.unwrap_or(0);
                self.replace(at)?;
                Ok(at)
            }
        }
    }

    fn begin(&mut self) -> Result<TsmWriter> {
        self.begun += 1;
        let path = self.folder.join(format!("{:09}-000000001.tsm", self.begun));
        TsmWriter::create(&path).map_err(named(&path))
    }

    fn replace(&mut self, at: usize) -> Result<()> {
        let next = self.begin()?;
        let (full, _) = std::mem::replace(&mut self.open[at], (next, Vec::new()));
        full.finish().map_err(named(&self.folder))
    }

    fn add(&mut self, at: usize, key: &[u8], arrived: &Arrived) -> Result<()> {
        if !self.open[at].0.add(key, &arrived.times, &arrived.values).map_err(named(&self.folder))? {
            // The file has reached its block limit for this key, so continue in a new one.
            self.replace(at)?;
            self.open[at].0.add(key, &arrived.times, &arrived.values).map_err(named(&self.folder))?;
        }
        self.open[at].1.clear();
        self.open[at].1.extend_from_slice(key);
        Ok(())
    }

    fn finish(self) -> Result<()> {
        for (writer, _) in self.open {
            writer.finish().map_err(named(&self.folder))?;
        }
        Ok(())
    }
}

/// Converts `files`, one per shard, to InfluxDB TSM files in `dir`. Returns the number of values written.
pub async fn write(disk: &PlainDisk, files: &[String], folder: &Path) -> Result<u64> {
    let mut lanes = Vec::new();
    for file in files {
        lanes.push(Lane::open(disk, file).await?);
    }
    let mut piles = Piles { folder: folder.to_owned(), begun: 0, open: Vec::new() };
    let (mut written, mut key, mut types) = (0, Vec::new(), Types::default());
    loop {
        let next =
            lanes.iter_mut().filter(|lane| !lane.is_over).min_by(|a, b| a.series.key.cmp(&b.series.key));
        let Some(lane) = next else { break };
        let fields = lane.fields()?;
        types.check(&lane.schema, &fields)?;
        let rows: u64 = lane.series.blocks.iter().map(|block| u64::from(block.rows)).sum();
        let together = usize::try_from((VALUES_MAX / rows.max(1)).max(1)).unwrap_or(usize::MAX);
        let mut pile = None;
        for fields in fields.chunks(together) {
            let mut blocks = lane.series.blocks.as_slice();
            while !blocks.is_empty() {
                let (columns, read) = read(&lane.reader, blocks, fields).await?;
                blocks = &blocks[read..];
                for (field, arrived) in fields.iter().zip(columns) {
                    if arrived.times.is_empty() {
                        continue;
                    }
                    key::join_into(&lane.series.key, &lane.schema.fields[field.0 as usize].name, &mut key);
                    let at = match pile {
                        Some(at) => at,
                        None => *pile.insert(piles.find(&key)?),
                    };
                    piles.add(at, &key, &arrived)?;
                    written += arrived.times.len() as u64;
                }
            }
        }
        lane.advance().await?;
    }
    piles.finish()?;
    Ok(written)
}

/// Reads `fields` from `blocks`, and returns the columns and the number of blocks read. A single field may
/// stop early to bound memory; several fields are always read completely.
async fn read(
    reader: &TsmReader<PlainDisk>,
    blocks: &[BlockEntry],
    fields: &[FieldId],
) -> Result<(Vec<Arrived>, usize)> {
    let mut wanted = fields.to_vec();
    wanted.sort_unstable();
    let mut columns: Vec<Option<(Vec<i64>, Column)>> = vec![None; fields.len()];
    let (mut count, mut rows) = (0, 0);
    while count < blocks.len() && (rows < VALUES_MAX || fields.len() > 1) {
        let run = reader.read_blocks(&blocks[count..], Wanted::Fields(&wanted)).await.map_err(told)?;
        count += run.len();
        for block in run {
            rows += block.times.len() as u64;
            for (field, column) in block.columns {
                let Some(at) = fields.iter().position(|known| *known == field) else { continue };
                let Arrived { times, values } = present(&block.times, column);
                let column = Column { data: values, present: None };
                match &mut columns[at] {
                    Some((_, known)) if known.field_type() != column.field_type() => {
                        return Err("corrupt file: the blocks of a column differ in type".to_owned());
                    }
                    Some((all, known)) => {
                        all.extend_from_slice(&times);
                        known.append(&column);
                    }
                    none => *none = Some((times, column)),
                }
            }
        }
    }
    let arrived = |column: Option<(Vec<i64>, Column)>| match column {
        Some((times, column)) => Arrived { times, values: column.data },
        None => {
            Arrived { times: Vec::new(), values: tidemark_engine::model::ColumnData::Boolean(Vec::new()) }
        }
    };
    Ok((columns.into_iter().map(arrived).collect(), count))
}

/// Returns the non-null rows of a column.
fn present(times: &[i64], column: Column) -> Arrived {
    match &column.present {
        None => Arrived { times: times.to_vec(), values: column.data },
        Some(bits) => {
            let at: Vec<usize> = bits.ones().collect();
            Arrived { times: at.iter().map(|&at| times[at]).collect(), values: picked(&column.data, &at) }
        }
    }
}
