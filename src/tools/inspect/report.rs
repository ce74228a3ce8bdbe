//! `inspect report`: prints sizes and counts.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::fmt::Display;

use futures_lite::future::block_on;
use tidemark_cli::outln;
use tidemark_engine::data::versions::is_version_column;
use tidemark_engine::tsm::SeriesEntry;
use tidemark_model::series_key;

use super::layout::{DataLayout, Shard};
use super::rows::TolerantReader;
use crate::Result;
use crate::common::units::format_size;

/// The titles of [`Totals::columns`].
const NUMBER_TITLES: &str = " files    blocks     series         values       size";

#[derive(Default)]
struct Totals {
    files: u64,
    blocks: u64,
    values: u64,
    bytes: u64,
}

impl Totals {
    fn add_file(&mut self, reader: &TolerantReader<'_>) {
        let meta = reader.file.meta();
        self.files += 1;
        self.blocks += meta.blocks;
        self.values += meta.values;
        self.bytes += meta.bytes;
    }

    /// Formats the numeric columns of the report by group.
    fn columns(&self, series: impl Display) -> String {
        let Self { files, blocks, values, bytes } = self;
        format!("{files:>6} {blocks:>9} {series:>10} {values:>14} {:>10}", format_size(*bytes))
    }
}

/// Prints a summary of the metadata, and a line per measurement or shard group. Returns whether the data is
/// free of corruption.
pub(crate) fn run(layout: &DataLayout, is_by_measurement: bool) -> Result<bool> {
    let (shards, nodes) = (layout.shards()?, layout.metadata.nodes.len());
    outln!(
        "{}: {} of {}, {} databases, {} users\n",
        layout.location.display(),
        if layout.is_backup() { "backup" } else { "data directory" },
        if nodes > 1 { format!("a cluster of {nodes} nodes") } else { "one node".to_owned() },
        layout.metadata.databases.len(),
        layout.metadata.users.len()
    );
    match is_by_measurement {
        true => by_measurement(layout, &shards),
        false => by_group(layout, &shards),
    }
    Ok(layout.corruptions.is_empty())
}

fn by_group(layout: &DataLayout, shards: &[Shard<'_>]) {
    outln!("  group from              to                {NUMBER_TITLES}  policy");
    let mut grand_totals = Totals::default();
    for group_shards in shards.chunk_by(|a, b| a.id.group == b.id.group) {
        let (mut totals, mut series) = (Totals::default(), 0);
        for shard in group_shards {
            let readers = open(layout, shard);
            for reader in &readers {
                totals.add_file(reader);
                grand_totals.add_file(reader);
            }
            series += layout.corruptions.check(block_on(count_series(&readers))).unwrap_or(0);
        }
        let (group, policy) = (group_shards[0].id.group.0, group_shards[0].policy_name());
        let (from, to) = group_shards[0].group.map_or_else(Default::default, |group| {
            let time = |at| chrono::DateTime::from_timestamp_nanos(at).format("%Y-%m-%dT%H:%MZ").to_string();
            (time(group.info.start), time(group.info.end))
        });
        outln!("{group:>7} {from:17} {to:17} {}  {policy}", totals.columns(series));
    }
    // Series have no total, because the same one can occur in several shard groups.
    outln!("{:>43} {}", "total", grand_totals.columns(""));
}

fn by_measurement(layout: &DataLayout, shards: &[Shard<'_>]) {
    outln!("{:>9} {:>14} {:>10}  measurement", "blocks", "values", "size");
    for policy_shards in shards.chunk_by(|a, b| a.policy_name() == b.policy_name()) {
        let mut measurements = BTreeMap::new();
        for reader in policy_shards.iter().flat_map(|shard| open(layout, shard)) {
            layout.corruptions.check(add_measurements(&reader, &mut measurements));
        }
        let policy = policy_shards[0].policy_name();
        for (name, Totals { blocks, values, bytes, .. }) in measurements {
            let (size, name) = (format_size(bytes), String::from_utf8_lossy(&name));
            outln!("{blocks:>9} {values:>14} {size:>10}  {policy}.{name}");
        }
    }
}

/// Opens a shard's files, reporting and skipping those that fail.
fn open<'a>(layout: &'a DataLayout, shard: &Shard<'_>) -> Vec<TolerantReader<'a>> {
    let files = layout.manifest(shard).unwrap_or_default().files;
    files.iter().filter_map(|file| layout.open_file(shard, file)).collect()
}

/// Counts the distinct series in several files.
async fn count_series(readers: &[TolerantReader<'_>]) -> tidemark_engine::Result<u64> {
    if let [reader] = readers {
        return Ok(u64::from(reader.file.meta().series));
    }
    let mut cursors: Vec<_> = readers.iter().map(|reader| reader.file.uncached_cursor()).collect();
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

fn add_measurements(
    reader: &TolerantReader<'_>,
    measurements: &mut BTreeMap<Vec<u8>, Totals>,
) -> tidemark_engine::Result<()> {
    reader.for_each_series(|schema, series| {
        let is_field = |field: u32| !is_version_column(&schema.fields[field as usize].name);
        let totals = measurements.entry(series_key::measurement(&series.key).into_owned()).or_default();
        for block in &series.blocks {
            let (groups, inline) = reader.file.chunks(block)?;
            for group in &groups {
                let fields = group.columns.iter().filter(|column| is_field(column.layout.field.0));
                totals.values += fields.map(|column| (group.rows - column.nulls) as u64).sum::<u64>();
            }
            totals.blocks += 1;
            totals.bytes += if block.is_inline { inline.len() as u64 } else { block.data_length };
        }
        Ok(())
    })
}
