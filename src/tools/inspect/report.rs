//! `inspect report`: prints sizes and counts.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use futures_lite::future::block_on;
use tidemark_cli::outln;
use tidemark_engine::compact::file::file_name;
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::model::series_key;
use tidemark_engine::model::versions::is_version_column;
use tidemark_engine::tsm::{BlockCache, SeriesEntry, TsmReader};

use super::layout::{DataLayout, Shard};
use super::output::CorruptionLog;
use crate::Result;
use crate::common::units::format_size;

type Reader = TsmReader<BlockingDisk>;

#[derive(Debug, Default, Clone, Copy)]
struct Totals {
    files: u64,
    blocks: u64,
    series: u64,
    values: u64,
    bytes: u64,
}

impl Totals {
    /// Adds all counts except `series`, because the same series can occur in several files and shard groups.
    fn add(&mut self, other: Self) {
        self.files += other.files;
        self.blocks += other.blocks;
        self.values += other.values;
        self.bytes += other.bytes;
    }
}

/// Prints a line per shard group. Returns whether the data is free of corruption.
pub(crate) fn by_group(layout: &DataLayout, shards: &[Shard]) -> Result<bool> {
    let mut corruptions = print_header(layout);
    outln!(
        "{:>7} {:17} {:17} {:>6} {:>9} {:>10} {:>14} {:>10}  policy",
        "group",
        "from",
        "to",
        "files",
        "blocks",
        "series",
        "values",
        "size"
    );
    let mut grand_totals = Totals::default();
    for group_shards in shards.chunk_by(|a, b| a.group == b.group) {
        let mut totals = Totals::default();
        for shard in group_shards {
            let readers = open(layout, shard, &mut corruptions);
            for reader in &readers {
                let meta = reader.meta();
                let (blocks, values, bytes) = (meta.blocks, meta.values, meta.bytes);
                totals.add(Totals { files: 1, blocks, series: 0, values, bytes });
            }
            match block_on(count_series(&readers)) {
                Ok(series) => totals.series += series,
                Err(error) => corruptions.report(layout.describe_error(&error)),
            }
        }
        let (from, to) = group_shards[0].parents.as_ref().map_or_else(Default::default, |parents| {
            let time = |at| chrono::DateTime::from_timestamp_nanos(at).format("%Y-%m-%dT%H:%MZ").to_string();
            (time(parents.group.start), time(parents.group.end))
        });
        outln!(
            "{:>7} {from:17} {to:17} {:>6} {:>9} {:>10} {:>14} {:>10}  {}",
            group_shards[0].group,
            totals.files,
            totals.blocks,
            totals.series,
            totals.values,
            format_size(totals.bytes),
            group_shards[0].policy_name()
        );
        grand_totals.add(totals);
    }
    outln!(
        "{:>43} {:>6} {:>9} {:>10} {:>14} {:>10}",
        "total",
        grand_totals.files,
        grand_totals.blocks,
        "",
        grand_totals.values,
        format_size(grand_totals.bytes)
    );
    Ok(corruptions.is_empty())
}

/// Prints a line per measurement. Returns whether the data is free of corruption.
pub(crate) fn by_measurement(layout: &DataLayout, shards: &[Shard]) -> Result<bool> {
    let mut corruptions = print_header(layout);
    outln!("{:>9} {:>14} {:>10}  measurement", "blocks", "values", "size");
    for policy_shards in shards.chunk_by(|a, b| a.policy_name() == b.policy_name()) {
        let mut measurements = BTreeMap::new();
        for shard in policy_shards {
            for reader in open(layout, shard, &mut corruptions) {
                if let Err(error) = block_on(add_measurements(&reader, &mut measurements)) {
                    corruptions.report(layout.describe_error(&error));
                }
            }
        }
        let policy = policy_shards[0].policy_name();
        for (name, totals) in measurements {
            outln!(
                "{:>9} {:>14} {:>10}  {policy}.{}",
                totals.blocks,
                totals.values,
                format_size(totals.bytes),
                String::from_utf8_lossy(&name)
            );
        }
    }
    Ok(corruptions.is_empty())
}

/// Prints a summary of the metadata and any corruption in it.
fn print_header(layout: &DataLayout) -> CorruptionLog {
    let (metadata, mut corruptions) = (&layout.metadata, CorruptionLog::default());
    layout.corruptions.iter().for_each(|corruption| corruptions.report(corruption));
    let kind = if layout.is_backup { "backup" } else { "data directory" };
    let nodes = metadata.nodes.len();
    outln!(
        "{}: {kind} of {}, {} databases, {} users\n",
        layout.root.display(),
        if nodes > 1 { format!("a cluster of {nodes} nodes") } else { "one node".to_owned() },
        metadata.databases.len(),
        metadata.users.len()
    );
    corruptions
}

/// Opens a shard's files, reporting and skipping those that fail.
fn open(layout: &DataLayout, shard: &Shard, corruptions: &mut CorruptionLog) -> Vec<Reader> {
    let Some(manifest) = layout.manifest(shard, corruptions) else { return Vec::new() };
    let mut readers = Vec::with_capacity(manifest.files.len());
    for file in &manifest.files {
        let path = format!("{}/{}", shard.dir(), file_name(file.id));
        match block_on(TsmReader::open(&layout.disk, &path, BlockCache::new(0))) {
            Ok(reader) => readers.push(reader),
            Err(error) => corruptions.report(layout.describe_error(&error)),
        }
    }
    readers
}

/// Counts the distinct series in several files.
async fn count_series(readers: &[Reader]) -> tidemark_engine::Result<u64> {
    if let [reader] = readers {
        return Ok(u64::from(reader.meta().series));
    }
    let mut cursors: Vec<_> = readers.iter().map(TsmReader::uncached_cursor).collect();
    let (mut heap, mut entry, mut series) = (BinaryHeap::new(), SeriesEntry::default(), 0);
    for (at, cursor) in cursors.iter_mut().enumerate() {
        if cursor.next_lazy(&mut entry).await?.is_some() {
            heap.push(Reverse((std::mem::take(&mut entry.key), at)));
        }
    }
    let mut last = None;
    while let Some(Reverse((key, at))) = heap.pop() {
        if cursors[at].next_lazy(&mut entry).await?.is_some() {
            heap.push(Reverse((std::mem::take(&mut entry.key), at)));
        }
        if last.as_ref() != Some(&key) {
            series += 1;
            last = Some(key);
        }
    }
    Ok(series)
}

async fn add_measurements(
    reader: &Reader,
    measurements: &mut BTreeMap<Vec<u8>, Totals>,
) -> tidemark_engine::Result<()> {
    let schema = reader.schema().await?;
    let is_field = |field: u32| !is_version_column(&schema.fields[field as usize].name);
    let (mut cursor, mut series) = (reader.uncached_cursor(), SeriesEntry::default());
    let mut name = Vec::new();
    while cursor.next_into(&mut series).await? {
        let measurement = series_key::measurement(&series.key);
        if name != *measurement {
            name = measurement.into_owned();
        }
        if !measurements.contains_key(&name) {
            measurements.insert(name.clone(), Totals::default());
        }
        let Some(totals) = measurements.get_mut(&name) else { continue };
        for block in &series.blocks {
            let (groups, inline) = reader.chunks(block)?;
            for group in &groups {
                let fields = group.columns.iter().filter(|column| is_field(column.layout.field.0));
                totals.values += fields.map(|column| (group.rows - column.nulls) as u64).sum::<u64>();
            }
            totals.blocks += 1;
            totals.bytes += if block.is_inline { inline.len() as u64 } else { block.data_length };
        }
    }
    Ok(())
}
