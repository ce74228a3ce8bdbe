//! Progress and summary output of an import.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tidemark_cli::outln;

use super::convert::ImportTask;
use super::estimate::{Estimate, estimate_size, estimate_space};
use super::importer::worker_count;
use super::source::{Source, SourceGroup};
use crate::common::shard_groups::RequiredRange;
use crate::common::units::{format_duration, format_size};
use crate::common::work_dir::{MeasurementTotals, TaskRecord};

/// A conservative import rate per core, so that the time estimate errs on the long side.
const VALUES_PER_SECOND: u64 = 8_000_000;

/// Approximate size of a value in InfluxDB's TSM files.
const VALUE_BYTES: u64 = 4;

/// What became of the shards and archives of a source.
#[derive(Debug, Default)]
pub(super) struct Totals {
    imported_shards: usize,
    empty_shards: usize,
    skipped_shards: usize,
    missing_shards: usize,
    imported_archives: usize,
    archives: usize,
    pub skipped_values: u64,
    /// Whether the target may lack values that an earlier run imported.
    pub has_deleted_values: bool,
    /// Whether anything other than a whole shard is missing.
    has_other_losses: bool,
    /// The group of each missing shard that the metadata lists.
    pub missing_groups: Vec<RequiredRange>,
}

impl Totals {
    /// `imported` has the ids of the source groups that were imported completely.
    pub(super) fn new(
        source: &Source,
        imported: &BTreeSet<u64>,
        skipped_values: u64,
        has_other_losses: bool,
    ) -> Self {
        let (skipped_shards, missing_shards) = (source.skipped_shards, source.unlisted.len());
        let mut totals =
            Self { skipped_shards, missing_shards, skipped_values, has_other_losses, ..Self::default() };
        for group in &source.groups {
            for shard in &group.shards {
                totals.archives += shard.archives.len();
                if !shard.has_files() && shard.missing.is_empty() {
                    totals.empty_shards += 1;
                } else if imported.contains(&group.id) {
                    totals.imported_shards += 1;
                    totals.imported_archives += shard.archives.len();
                } else {
                    totals.missing_shards += 1;
                    totals.missing_groups.push(group.required_range());
                }
            }
        }
        totals
    }

    /// Returns whether another run may import more.
    pub(super) fn has_missing_data(&self) -> bool {
        self.missing_shards > 0 || self.has_other_losses
    }

    pub(super) fn is_complete(&self) -> bool {
        !self.has_missing_data() && self.skipped_values == 0
    }

    pub(super) fn print(&self) {
        outln!(
            "shards: {} imported, {} without files, {} skipped, {} missing or corrupt",
            self.imported_shards,
            self.empty_shards,
            self.skipped_shards,
            self.missing_shards
        );
        if self.archives > 0 {
            outln!("archives: {} of {} imported", self.imported_archives, self.archives);
        }
    }
}

/// Prints the plan and the problems that show without reading the data. Returns whether there are none.
pub(super) fn print_dry_run(source: &Source) -> bool {
    let (is_intact, missing) = (print_plan(source, None), source.missing());
    missing.iter().for_each(|message| outln!("MISSING: {message}"));
    is_intact && missing.is_empty()
}

/// Prints the contents of the source, with time and space estimates. Returns whether all TSM indexes are
/// readable. `free_bytes` is the target's free disk space.
pub(super) fn print_plan(source: &Source, free_bytes: Option<u64>) -> bool {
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
    let seconds = values / VALUES_PER_SECOND / worker_count() as u64;
    let space = estimate_space(&source.groups, worker_count());
    let may_not_fit = free_bytes.is_some_and(|free_bytes| free_bytes < space.data_bytes);
    let free_bytes =
        free_bytes.map_or_else(String::new, |free_bytes| format!(" ({} free)", format_size(free_bytes)));
    outln!(
        "about {values} values in {}; estimated time: {}",
        format_size(bytes),
        format_duration(Duration::from_secs(seconds + 1))
    );
    outln!(
        "needs up to {} of disk space per replica{free_bytes}, and {} in the work directory",
        format_size(space.data_bytes),
        format_size(space.work_bytes)
    );
    if may_not_fit {
        outln!("note: the target may run out of disk space");
    }
    corruptions.iter().for_each(|corruption| outln!("corrupt: {corruption}"));
    source.notes.iter().for_each(|note| outln!("note: {note}"));
    corruptions.is_empty()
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

/// Prints per-measurement totals, notes and losses. Returns the number of skipped values.
pub(crate) fn print_summary(records: &[(ImportTask, TaskRecord)]) -> u64 {
    let mut by_measurement: BTreeMap<(String, String, String), MeasurementTotals> = BTreeMap::new();
    for (ImportTask { group, .. }, record) in records {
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
    let notes: BTreeSet<&String> = records.iter().flat_map(|(_, record)| &record.notes).collect();
    notes.iter().for_each(|note| outln!("note: {note}"));
    let losses: BTreeSet<&String> =
        records.iter().flat_map(|(_, record)| &record.data_loss_messages).collect();
    losses.iter().for_each(|message| outln!("MISSING: {message}"));
    skipped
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
