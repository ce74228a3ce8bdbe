//! Progress and summary output of an import.

use std::collections::BTreeMap;
use std::time::Duration;

use tidemark_cli::outln;

use super::work_dir::{Moved, Record};
use crate::import::estimate::{Survey, survey};
use crate::import::source::{Source, SourceGroup};

/// A conservative import rate per core, so that the time estimate errs on the long side.
const VALUES_PER_SECOND: u64 = 8_000_000;

/// Approximate size of a value in InfluxDB's TSM files.
const VALUE_BYTES: u64 = 4;

/// The new files are expected to be at least this many times smaller than the source.
const ROOM_PART: u64 = 2;

/// Prints the contents of the source, with time and space estimates.
pub fn plan(source: &Source, room: Option<u64>, workers: usize) {
    let catalogue = &source.catalogue;
    outln!("{} databases, {} users", catalogue.databases.len(), catalogue.users.len());
    for database in &catalogue.databases {
        for policy in &database.policies {
            let of_policy =
                |group: &&SourceGroup| group.database == database.name && group.policy == policy.name;
            let groups = source.groups.iter().filter(of_policy);
            let (count, bytes) =
                groups.fold((0, 0), |(count, bytes), group| (count + 1, bytes + group.bytes()));
            outln!("  {}.{}: {count} shard groups, {}", database.name, policy.name, size(bytes));
        }
    }
    let bytes: u64 = source.groups.iter().map(SourceGroup::bytes).sum();
    let Survey { values, damages } = survey(&source.groups);
    // Archives are not scanned, so estimate from their size.
    let values = if values == 0 { bytes / VALUE_BYTES } else { values };
    let seconds = values / VALUES_PER_SECOND / workers.max(1) as u64;
    let room = room.map_or_else(String::new, |room| format!(" ({} free)", size(room)));
    outln!(
        "about {values} values in {}; needs up to {} of disk space{room}; estimated time: {}",
        size(bytes),
        size(bytes / ROOM_PART),
        time(Duration::from_secs(seconds + 1))
    );
    damages.iter().for_each(|damage| outln!("corrupt: {damage}"));
    source.notes.iter().for_each(|note| outln!("note: {note}"));
}

/// Prints a progress line for a completed task.
pub fn progress(done: usize, all: usize, group: &SourceGroup, record: &Record, took: Duration) {
    let values: u64 = record.measurements.iter().map(|moved| moved.values).sum();
    outln!("[{done}/{all}] {}: {values} values in {}", group.name(), time(took));
}

/// Prints per-measurement totals, notes and losses. Returns whether anything is missing or was skipped.
pub fn table(records: &[(SourceGroup, Record)]) -> bool {
    let mut all: BTreeMap<(String, String, String), Moved> = BTreeMap::new();
    for (group, record) in records {
        for moved in &record.measurements {
            let measurement = String::from_utf8_lossy(&moved.measurement).into_owned();
            let sum = all.entry((group.database.clone(), group.policy.clone(), measurement)).or_default();
            sum.values += moved.values;
            sum.left_out += moved.left_out;
            sum.sum = sum.sum.wrapping_add(moved.sum);
        }
    }
    outln!("\n{:>15} {:>15} {:>10}  {:16}  measurement", "source values", "imported", "skipped", "checksum");
    for ((database, policy, measurement), moved) in &all {
        outln!(
            "{:>15} {:>15} {:>10}  {:016x}  {database}.{policy}.{measurement}",
            moved.values + moved.left_out,
            moved.values,
            moved.left_out,
            moved.sum
        );
    }
    let values: u64 = all.values().map(|moved| moved.values).sum();
    let left_out: u64 = all.values().map(|moved| moved.left_out).sum();
    outln!("{:>15} {values:>15} {left_out:>10}  {:16}  total", values + left_out, "");
    let mut told: Vec<&String> = records.iter().flat_map(|(_, record)| &record.notes).collect();
    told.sort();
    told.dedup();
    told.iter().for_each(|note| outln!("note: {note}"));
    let mut lost: Vec<&String> = records.iter().flat_map(|(_, record)| &record.lost).collect();
    lost.sort();
    lost.dedup();
    lost.iter().for_each(|lost| outln!("MISSING: {lost}"));
    left_out > 0 || !lost.is_empty()
}

/// Formats a byte count with a suitable unit.
pub fn size(bytes: u64) -> String {
    match bytes {
        ..10_000 => format!("{bytes} bytes"),
        10_000..10_000_000 => format!("{} KB", bytes / 1_000),
        10_000_000..10_000_000_000 => format!("{} MB", bytes / 1_000_000),
        _ => format!("{} GB", bytes / 1_000_000_000),
    }
}

fn time(took: Duration) -> String {
    match took.as_secs() {
        ..2 => format!("{:.1} s", took.as_secs_f64()),
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7_200 => format!("{} minutes", seconds / 60),
        seconds => format!("{} hours", seconds / 3_600),
    }
}
