//! Progress and summary output of an import.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tidemark_cli::outln;

use super::estimate::{Estimate, estimate_size};
use super::source::{Source, SourceGroup};
use crate::common::units::{format_duration, format_size};
use crate::common::work_dir::{MeasurementTotals, TaskRecord};

/// A conservative import rate per core, so that the time estimate errs on the long side.
const VALUES_PER_SECOND: u64 = 8_000_000;

/// Approximate size of a value in InfluxDB's TSM files.
const VALUE_BYTES: u64 = 4;

/// The new files are expected to be at least this many times smaller than the source.
const SIZE_RATIO: u64 = 2;

/// Prints the contents of the source, with time and space estimates.
pub(crate) fn print_plan(source: &Source, free_bytes: Option<u64>, workers: usize) {
    let metadata = &source.schema;
    outln!("{} databases, {} users", metadata.databases.len(), metadata.users.len());
    for database in &metadata.databases {
        for policy in &database.policies {
            let in_policy =
                |group: &&SourceGroup| group.database == database.name && group.policy == policy.name;
            let groups = source.groups.iter().filter(in_policy);
            let (count, bytes) =
                groups.fold((0, 0), |(count, bytes), group| (count + 1, bytes + group.bytes()));
            outln!("  {}.{}: {count} shard groups, {}", database.name, policy.name, format_size(bytes));
        }
    }
    let bytes: u64 = source.groups.iter().map(SourceGroup::bytes).sum();
    let Estimate { values, corruptions } = estimate_size(&source.groups);
    // Archives are not scanned, so estimate from their size.
    let values = if values == 0 { bytes / VALUE_BYTES } else { values };
    let seconds = values / VALUES_PER_SECOND / workers.max(1) as u64;
    let free_bytes =
        free_bytes.map_or_else(String::new, |free_bytes| format!(" ({} free)", format_size(free_bytes)));
    outln!(
        "about {values} values in {}; needs up to {} of disk space{free_bytes}; estimated time: {}",
        format_size(bytes),
        format_size(bytes / SIZE_RATIO),
        format_duration(Duration::from_secs(seconds + 1))
    );
    corruptions.iter().for_each(|corruption| outln!("corrupt: {corruption}"));
    source.notes.iter().for_each(|note| outln!("note: {note}"));
}

/// Prints a progress line for a completed task.
pub(crate) fn print_progress(
    completed: usize,
    task_count: usize,
    group: &SourceGroup,
    record: &TaskRecord,
    elapsed: Duration,
) {
    let values: u64 = record.measurements.iter().map(|totals| totals.values).sum();
    outln!("[{completed}/{task_count}] {}: {values} values in {}", group.name(), format_duration(elapsed));
}

/// Prints per-measurement totals, notes and losses. Returns whether anything is missing or was skipped.
pub(crate) fn print_summary(records: &[(SourceGroup, TaskRecord)]) -> bool {
    let mut by_measurement: BTreeMap<(String, String, String), MeasurementTotals> = BTreeMap::new();
    for (group, record) in records {
        for totals in &record.measurements {
            let measurement = String::from_utf8_lossy(&totals.measurement).into_owned();
            let sum = by_measurement
                .entry((group.database.clone(), group.policy.clone(), measurement))
                .or_default();
            sum.values += totals.values;
            sum.skipped += totals.skipped;
            sum.checksum = sum.checksum.wrapping_add(totals.checksum);
        }
    }
    outln!("\n{:>15} {:>15} {:>10}  {:16}  measurement", "source values", "imported", "skipped", "checksum");
    for ((database, policy, measurement), totals) in &by_measurement {
        outln!(
            "{:>15} {:>15} {:>10}  {:016x}  {database}.{policy}.{measurement}",
            totals.values + totals.skipped,
            totals.values,
            totals.skipped,
            totals.checksum
        );
    }
    let values: u64 = by_measurement.values().map(|totals| totals.values).sum();
    let skipped: u64 = by_measurement.values().map(|totals| totals.skipped).sum();
    outln!("{:>15} {values:>15} {skipped:>10}  {:16}  total", values + skipped, "");
    let mut notes: Vec<&String> = records.iter().flat_map(|(_, record)| &record.notes).collect();
    notes.sort();
    notes.dedup();
    notes.iter().for_each(|note| outln!("note: {note}"));
    let mut data_loss_messages: Vec<&String> =
        records.iter().flat_map(|(_, record)| &record.data_loss_messages).collect();
    data_loss_messages.sort();
    data_loss_messages.dedup();
    data_loss_messages.iter().for_each(|data_loss_messages| outln!("MISSING: {data_loss_messages}"));
    skipped > 0 || !data_loss_messages.is_empty()
}

/// Prints why shard groups were not imported, and what to do about it.
pub(crate) fn print_corruptions(corruptions: &BTreeSet<String>) {
    corruptions.iter().for_each(|corruption| outln!("MISSING: {corruption}"));
    if !corruptions.is_empty() {
        outln!(
            "restore these files and run the same command again; to give up their data instead, remove them \
             from a copy of the source and import the copy"
        );
    }
}
