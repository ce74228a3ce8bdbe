//! The lines of a plan that describe the points, and the summary of an import.

use std::collections::{BTreeMap, BTreeSet};

use tidemark_cli::outln;
use tidemark_meta::ClusterMeta;

use super::estimate;
use super::importer::{Completed, tasks_on_target};
use super::source::Source;
use super::state::{MeasurementTotals, State};
use super::step::Pass;
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::plan::{Line, Plan};
use crate::common::shard_groups::RequiredRange;
use crate::common::units::format_size;

/// Adds what the source lacks. What `-ignore-missing` would accept gets lines of this `kind`.
pub(super) fn plan_gaps(source: &Source, kind: Line, plan: &mut Plan) {
    let mut missing = source.missing();
    missing
        .last_mut()
        .into_iter()
        .for_each(|last| last.push_str("\nadd -ignore-missing to do without these files"));
    plan.extend(kind, missing);
    plan.extend(Line::LeftOut, source.left_out.iter().map(|it| it.message.clone()));
    plan.extend(Line::Note, source.notes.iter().cloned());
}

/// Adds the points of each retention policy, and estimates of time and space.
pub(super) fn plan_points(
    source: &Source,
    pass: Pass,
    meta: &ClusterMeta,
    client: Option<&AdminClient>,
    state: &State,
    plan: &mut Plan,
) -> Result<()> {
    let (mut lines, mut groups) = (BTreeMap::<_, (usize, u64)>::new(), Vec::new());
    for group in source.importable_groups() {
        let tasks = tasks_on_target(group, meta, pass == Pass::Replace);
        let records = Vec::from_iter(tasks.iter().filter_map(|task| state.task(task.id)));
        let is_done = !tasks.is_empty() && records.iter().filter(|it| it.is_done).count() == tasks.len();
        let kind = if pass == Pass::Replace && !group.is_partial() { Line::Replace } else { Line::Add };
        let line = match records.first() {
            None => (kind, ""),
            Some(_) if !is_done => (kind, ", imported before; points that were deleted since come back"),
            Some(record) if record.fingerprint == group.fingerprint() => (
                Line::Keep,
                ", which an earlier run imported; -verify checks them, and -reimport repeats them",
            ),
            Some(_) => (kind, ", imported before; if their values have changed, deleted points come back"),
        };
        let (count, bytes) = lines.entry((line, &group.database, &group.policy)).or_default();
        (*count, *bytes) = (*count + 1, bytes.saturating_add(group.bytes()));
        groups.extend((line.0 != Line::Keep).then_some(group));
    }
    for (((kind, detail), database, policy), (count, bytes)) in lines {
        plan.push(kind, format!("{database}.{policy}: {count} shard groups, {}{detail}", format_size(bytes)));
    }
    plan_gaps(source, Line::Missing, plan);
    estimate::plan(&groups, client.map(AdminClient::free_space).transpose()?, plan);
    Ok(())
}

/// What became of the points of a source.
#[derive(Debug, Default)]
pub(super) struct Totals {
    skipped_values: u64,
    /// The number of tasks that were not repeated.
    kept_tasks: usize,
    /// Whether another run may import more.
    pub has_missing_data: bool,
    /// The group of each missing shard that the metadata lists.
    pub missing_groups: Vec<RequiredRange>,
}

impl Totals {
    /// Prints the values and shards that this run imported. `failed` has the IDs of the source groups with a
    /// failed task.
    pub(super) fn print(source: &Source, completed: &[Completed], failed: &BTreeSet<u64>) -> Self {
        print_measurements(completed);
        let skipped_values =
            completed.iter().flat_map(|it| &it.record.measurements).map(|it| it.skipped).sum();
        if skipped_values > 0 {
            outln!(
                "MISSING: {skipped_values} skipped values, which are listed in *-left-out*.txt next to the \
                 work directory; for a field of the wrong type, you can run DROP FIELD, which deletes it in \
                 every retention policy, and import again with -reimport"
            );
        }
        let ids = |is_kept| {
            BTreeSet::from_iter(
                completed.iter().filter(|it| it.is_kept == is_kept).map(|it| it.task.group.id),
            )
        };
        let (new, kept, mut missing_groups) = (ids(false), ids(true), Vec::new());
        let (mut imported, mut empty, mut skipped) = (0, 0, source.skipped_shards);
        for group in &source.groups {
            for shard in &group.shards {
                match failed.contains(&group.id) {
                    _ if !shard.has_files() && shard.missing.is_empty() => empty += 1,
                    false if new.contains(&group.id) => imported += 1,
                    false if kept.contains(&group.id) => skipped += 1,
                    _ => missing_groups.push(group.required_range()),
                }
            }
        }
        let missing = missing_groups.len() + source.unlisted.len();
        outln!(
            "shards: {imported} imported, {empty} without files, {skipped} skipped, {missing} missing or \
             corrupt"
        );
        let kept_tasks = completed.iter().filter(|it| it.is_kept).count();
        Self { skipped_values, kept_tasks, has_missing_data: missing > 0, missing_groups }
    }

    pub(super) fn is_complete(&self) -> bool {
        !self.has_missing_data && self.skipped_values == 0
    }

    /// Prints the last line of `command`.
    pub(super) fn print_result(&self, command: &str, source: &Source, pass: Pass, is_complete: bool) {
        let exception = if source.left_out.is_empty() { "" } else { ", except for what is left out above" };
        let existing = if pass == Pass::Replace { "replaced" } else { "kept" };
        match is_complete {
            true => outln!("{command} complete{exception}; existing values were {existing}"),
            false => {
                outln!("{command} incomplete: fix what is MISSING above, and run the same command again")
            }
        }
        if self.kept_tasks > 0 {
            outln!(
                "{} tasks were already completed, and were not checked; -verify does that",
                self.kept_tasks
            );
        }
    }
}

fn print_measurements(completed: &[Completed]) {
    let mut by_measurement = BTreeMap::<String, MeasurementTotals>::new();
    for Completed { task, record, .. } in completed.iter().filter(|it| !it.is_kept) {
        for totals in &record.measurements {
            let measurement = String::from_utf8_lossy(&totals.measurement);
            let sum =
                by_measurement.entry(format!("{}.{}.{measurement}", task.group.database, task.group.policy));
            let sum = sum.or_default();
            sum.values += totals.values;
            sum.skipped += totals.skipped;
            sum.checksum = sum.checksum.wrapping_add(totals.checksum);
        }
    }
    outln!("\n{:>15} {:>15} {:>10}  {:16}  measurement", "source values", "imported", "skipped", "checksum");
    for (name, MeasurementTotals { values, skipped, checksum, .. }) in &by_measurement {
        outln!("{:>15} {values:>15} {skipped:>10}  {checksum:016x}  {name}", values + skipped);
    }
    let values: u64 = by_measurement.values().map(|totals| totals.values).sum();
    let skipped: u64 = by_measurement.values().map(|totals| totals.skipped).sum();
    outln!("{:>15} {values:>15} {skipped:>10}  {:16}  total", values + skipped, "");
}
