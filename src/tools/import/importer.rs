//! Imports the values of a source into retention policies that exist on the target.
//!
//! Values outside their shard group's time range come last and only add, so they never replace an in-range
//! value with the same series, field and timestamp.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use tidemark_cli::outln;
use tidemark_meta::{ClusterMeta, ShardGroupInfo};
use tidemark_model::TimeRange;

use super::convert::{ImportTask, TaskOutcome, convert, stray_ranges};
use super::estimate::worker_count;
use super::hidden_values::InitialTypes;
use super::progress::Totals;
use super::skipped::SkippedFile;
use super::source::{Source, SourceGroup};
use super::state::{State, TaskId, TaskRecord};
use super::target_check::{unreadable_shards, wait_for_deletes};
use super::verify::{self, Mode, Verdict};
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::pinned_names::PinnedNames;
use crate::common::shard_groups::{RequiredRange, ensure_shard_groups, subtract};
use crate::common::units::format_duration;

pub(super) struct Importer<'a> {
    pub source: &'a Source,
    pub target: &'a AdminClient,
    /// A temporary directory.
    pub scratch: &'a Path,
    pub state: &'a mut State,
    pub skipped: SkippedFile,
    pub replace: bool,
    /// Whether to accept that the target keeps values that the source has changed since an earlier import.
    pub ignore_missing: bool,
}

pub(super) struct Completed {
    pub task: ImportTask,
    pub record: TaskRecord,
    /// Whether an earlier run did it. The target may have lost its values since.
    pub is_kept: bool,
}

#[derive(Default)]
struct Results {
    completed: Vec<Completed>,
    /// The IDs of the source groups that have a failed task.
    failed: BTreeSet<u64>,
    missing: BTreeSet<String>,
}

impl Importer<'_> {
    /// Imports all values, and prints what is missing unless the plan has. A group whose retention policy
    /// could not be created counts as missing.
    pub(super) fn import_values(mut self) -> Result<Totals> {
        let (initial_fingerprint, before) = (self.source.fingerprint(), self.target.metadata()?);
        let pinned = PinnedNames::new(&self.source.schema, &before);
        let types = InitialTypes::read(&self.source.schema, self.target, &before);
        if self.replace {
            wait_for_deletes(self.source, self.target)?;
        }
        let mut results = Results::default();
        self.run_tasks(self.in_range_tasks(&pinned)?, &mut results)?;
        if results.failed.is_empty() && self.source.missing_ranges().is_empty() {
            self.run_tasks(self.out_of_range_tasks(&results.completed, &pinned)?, &mut results)?;
        } else {
            // Imported now, they would take precedence over the values of a repaired group.
            for Completed { task, .. } in results.completed.iter().filter(|it| it.record.has_out_of_range) {
                let group = task.group.name();
                results
                    .missing
                    .insert(format!("{group}: values outside its time range wait for the other groups"));
                results.failed.insert(task.group.id);
            }
        }
        let meta = self.target.metadata()?;
        pinned.check(&meta)?;
        for Completed { task, record, .. } in &results.completed {
            let removed = || format!("{} expired or was removed during the import", task.group.name());
            for message in (!is_live(task, &meta)).then(removed).iter().chain(&record.data_loss_messages) {
                results.missing.insert(message.clone());
                results.failed.insert(task.group.id);
            }
        }
        if self.source.fingerprint() != initial_fingerprint {
            results
                .missing
                .insert("the source changed during the import; stop influxd, and import again".into());
        }
        results.missing.extend(unreadable_shards(self.source, self.target, &before)?);
        self.compare_changed_groups(&mut results)?;
        let notes = BTreeSet::from_iter(results.completed.iter().flat_map(|it| &it.record.notes));
        notes.iter().for_each(|note| outln!("note: {note}"));
        types.note_changes(self.target);
        results.missing.iter().for_each(|message| outln!("MISSING: {message}"));
        let mut totals = Totals::print(self.source, &results.completed, &results.failed);
        totals.has_missing_data |= !results.missing.is_empty();
        Ok(totals)
    }

    /// Checks that the target has the new values of the groups that have changed since an earlier import.
    fn compare_changed_groups(&mut self, results: &mut Results) -> Result<()> {
        let changed = results.completed.iter().filter(|it| it.record.may_differ);
        let ids = BTreeSet::from_iter(changed.clone().map(|it| it.task.group.id));
        if ids.is_empty() {
            return Ok(());
        }
        outln!(
            "note: {} shard groups changed after an earlier import; deletes in the source are not repeated",
            ids.len()
        );
        let groups = Vec::from_iter(self.source.groups.iter().filter(|group| ids.contains(&group.id)));
        let verdict = match self.ignore_missing {
            true => Verdict::Verified,
            false => {
                let is_complete = self.source.missing().is_empty();
                verify::files(self.source, &groups, self.target, self.scratch, Mode::Superset, is_complete)?
            }
        };
        let message = match verdict {
            Verdict::Verified => {
                let settled =
                    changed.map(|it| (it.task.id, TaskRecord { may_differ: false, ..it.record.clone() }));
                return self.state.save_tasks(settled.collect());
            }
            Verdict::Different => {
                "Tidemark kept other values than the source has now; add -replace to take the source's, \
                 unless clients already write to Tidemark, or -ignore-missing to keep Tidemark's"
            }
            Verdict::Inconclusive => "some values of the changed shard groups were not compared",
        };
        results.missing.insert(message.to_owned());
        Ok(())
    }

    /// Returns tasks for the values within their shard group's time range, creating target groups as needed.
    fn in_range_tasks(&self, pinned: &PinnedNames) -> Result<Vec<ImportTask>> {
        let meta = self.target.metadata()?;
        let has_policy =
            |group: &&SourceGroup| meta.retention_policy(&group.database, &group.policy).is_some();
        let groups: Vec<&SourceGroup> = self.source.importable_groups().filter(has_policy).collect();
        let ranges = groups.iter().map(|group| group.required_range());
        let meta = ensure_shard_groups(self.target, &Vec::from_iter(ranges))?;
        pinned.check(&meta)?;
        Ok(groups.into_iter().flat_map(|group| tasks_on_target(group, &meta, self.replace)).collect())
    }

    /// Returns tasks for values outside their shard group's time range, creating target groups as needed.
    fn out_of_range_tasks(&self, completed: &[Completed], pinned: &PinnedNames) -> Result<Vec<ImportTask>> {
        let (before, mut tasks, mut seen_groups) = (self.target.metadata()?, Vec::new(), BTreeSet::new());
        let strays =
            completed.iter().filter(|it| it.record.has_out_of_range && seen_groups.insert(it.task.group.id));
        for Completed { task: task @ ImportTask { group, .. }, .. } in strays {
            let policy = before.retention_policy(&group.database, &group.policy);
            let Some(duration) = policy.map(|it| it.shard_group_duration) else { continue };
            let ranges = stray_ranges(task, duration, self.scratch)?;
            let required =
                ranges.iter().map(|time| RequiredRange::new(&group.database, &group.policy, *time));
            let meta = ensure_shard_groups(self.target, &Vec::from_iter(required))?;
            pinned.check(&meta)?;
            let outside = subtract(TimeRange::ALL, [group.time_range()]).into_iter();
            let candidates = outside.flat_map(|time| tasks_within(group, &meta, time, false));
            tasks.extend(candidates.filter(|task| ranges.iter().any(|time| time.overlaps(&task.time))));
        }
        Ok(tasks)
    }

    /// Runs tasks in parallel, except for those that are done and whose source files are the same.
    fn run_tasks(&mut self, tasks: Vec<ImportTask>, results: &mut Results) -> Result<()> {
        let (jobs, job_queue) = flume::unbounded();
        for task in tasks {
            match self.state.task(task.id).cloned() {
                Some(record) if record.is_done && record.fingerprint == task.group.fingerprint() => {
                    results.completed.push(Completed { task, record, is_kept: true });
                }
                earlier => _ = jobs.send((task, earlier)),
            }
        }
        let (target, scratch, count) = (self.target, self.scratch, job_queue.len());
        let (outcomes, finished) = flume::unbounded();
        let mut first_error = None;
        std::thread::scope(|scope| {
            for _ in 0..worker_count().min(count) {
                let (job_queue, outcomes) = (&job_queue, outcomes.clone());
                scope.spawn(move || {
                    for (task, earlier) in job_queue.try_iter() {
                        let (started, outcome) = (Instant::now(), convert(&task, earlier, target, scratch));
                        let _ = outcomes.send((task, outcome, started.elapsed()));
                    }
                });
            }
            drop(outcomes);
            for (number, (task, outcome, elapsed)) in (1..).zip(&finished) {
                let group = task.group.name();
                // After a failed task, the running ones are still recorded. After a failed write, nothing is.
                let recorded = outcome.map(|outcome| self.record(task, outcome, results));
                if let Ok(Ok(result)) = &recorded {
                    outln!("[{number}/{count}] {group}: {result} in {}", format_duration(elapsed));
                } else if let Ok(Err(error)) | Err(error) = &recorded {
                    drop(job_queue.drain());
                    first_error.get_or_insert(
                        error
                            .clone()
                            .context(group)
                            .reword(|it| format!("{it}\nrun the same command again to resume")),
                    );
                    if recorded.is_ok() {
                        break;
                    }
                }
            }
        });
        first_error.map_or(Ok(()), Err)
    }

    /// Saves the outcome of a task, and describes it.
    fn record(&mut self, task: ImportTask, outcome: TaskOutcome, results: &mut Results) -> Result<String> {
        let (record, is_kept) = match outcome {
            TaskOutcome::Imported(record) => (record, false),
            TaskOutcome::Unchanged(record) => (record, true),
            TaskOutcome::Corrupt(messages) => {
                let group = task.group.name();
                results.failed.insert(task.group.id);
                results.missing.extend(messages.iter().map(|it| format!("{group} was not imported: {it}")));
                return Ok("found corruption".to_owned());
            }
        };
        self.skipped.take(&task.skipped_path(self.scratch))?;
        self.state.save_tasks(vec![(task.id, record.clone())])?;
        let values: u64 = record.measurements.iter().map(|totals| totals.values).sum();
        results.completed.push(Completed { task, record, is_kept });
        Ok(format!("{values} {}values", if is_kept { "unchanged " } else { "" }))
    }
}

/// Returns a task for each of the target's shard groups that overlaps `group`. A partial group only adds.
pub(super) fn tasks_on_target(group: &SourceGroup, meta: &ClusterMeta, replace: bool) -> Vec<ImportTask> {
    tasks_within(group, meta, group.time_range(), replace && !group.is_partial())
}

fn tasks_within(group: &SourceGroup, meta: &ClusterMeta, time: TimeRange, replace: bool) -> Vec<ImportTask> {
    let task = |target: &Arc<ShardGroupInfo>| {
        let (time, cluster, server) =
            (target.range().intersect(&time), meta.cluster_id, Some(group.server_id));
        let id =
            TaskId { cluster, server, source_group: group.id, target_group: target.id.0, start: time.start };
        ImportTask {
            id,
            group: group.clone(),
            target: Arc::clone(target),
            time,
            replace,
            format: meta.file_format(),
        }
    };
    let policy = meta.retention_policy(&group.database, &group.policy);
    policy.into_iter().flat_map(|policy| policy.groups_in(time)).map(task).collect()
}

/// Returns whether the target still has the shards that received a task's values.
fn is_live(task: &ImportTask, meta: &ClusterMeta) -> bool {
    let shard_ids = |group: &ShardGroupInfo| Vec::from_iter(group.shards.iter().map(|shard| shard.id));
    let policy = meta.retention_policy(&task.group.database, &task.group.policy);
    policy.is_some_and(|policy| {
        policy.groups_in(task.time).any(|group| shard_ids(group) == shard_ids(&task.target))
    })
}
