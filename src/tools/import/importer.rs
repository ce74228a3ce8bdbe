//! Imports the values of a source into retention policies that exist on the target.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tidemark_cli::outln;
use tidemark_engine::model::TimeRange;
use tidemark_meta::{ClusterMeta, Command, RetentionPolicyInfo};

use super::convert::{ImportTask, TaskOutcome, convert, find_timestamp_without_shard_group};
use super::hidden_values::InitialTypes;
use super::legacy_records::upgrade_records;
use super::progress::{self, Totals};
use super::resume::{Resumed, resume};
use super::source::{Source, SourceGroup};
use super::target_check::unreadable_shards;
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::pinned_names::PinnedNames;
use crate::common::shard_groups::ensure_shard_groups;
use crate::common::work_dir::{TaskRecord, WorkDir};

pub(super) struct Importer<'a> {
    pub source: &'a Source,
    pub target: &'a AdminClient,
    pub work: &'a WorkDir,
    /// Where to list the skipped values, if there are any.
    pub skipped_path: PathBuf,
    /// Whether to accept that values of an earlier run have been deleted.
    pub ignore_missing: bool,
}

/// The tasks that did not import their values.
#[derive(Default)]
struct Failures {
    /// The ids of their source groups.
    groups: BTreeSet<u64>,
    /// A message for each unreadable part of the source.
    corruptions: BTreeSet<String>,
    /// A note for each group of an earlier run whose values the target may lack.
    resume_notes: BTreeSet<String>,
}

/// Returns the number of tasks that run at once.
pub(super) fn worker_count() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

impl Importer<'_> {
    /// Imports all values and prints what is missing. A group whose retention policy could not be created is
    /// left out, and counts as missing.
    pub(super) fn import_values(&self) -> Result<Totals> {
        let (initial_fingerprint, before) = (self.source.fingerprint(), self.target.metadata()?);
        let pinned = PinnedNames::new(&self.source.schema, &before);
        let types = InitialTypes::read(&self.source.schema, self.target, &before);
        let (tasks, meta) = self.in_range_tasks()?;
        pinned.check(&meta)?;
        let (mut failures, mut missing) = (Failures::default(), self.source.missing());
        let mut completed = self.run_tasks(tasks, &meta, &mut failures)?;
        if failures.groups.is_empty()
            && self.source.groups.iter().all(|group| group.missing().next().is_none())
        {
            let (extra_tasks, meta) = self.out_of_range_tasks(&completed, &pinned)?;
            if !extra_tasks.is_empty() {
                outln!("importing values outside their shard group's time range:");
                completed.extend(self.run_tasks(extra_tasks, &meta, &mut failures)?);
            }
        } else if completed.iter().any(|(_, record)| record.has_out_of_range) {
            // Imported now, they would take precedence over the values of a repaired group.
            missing
                .push("values outside their shard group's time range wait for the other groups".to_owned());
            let waiting = completed.iter().filter(|(_, record)| record.has_out_of_range);
            failures.groups.extend(waiting.map(|(task, _)| task.group.id));
        }
        let meta = self.target.metadata()?;
        pinned.check(&meta)?;
        for (task, record) in &completed {
            if !is_live(task, &meta) {
                missing.push(format!("{} expired or was removed during the import", task.group.name()));
            } else if record.data_loss_messages.is_empty() {
                continue;
            }
            failures.groups.insert(task.group.id);
        }
        if self.source.fingerprint() != initial_fingerprint {
            missing
                .push("the source changed during the import; stop influxd and run the import again".into());
        }
        missing.extend(unreadable_shards(self.source, self.target, &before)?);

        let skipped_values = progress::print_summary(&completed);
        failures.resume_notes.iter().for_each(|note| outln!("note: {note}"));
        missing.iter().for_each(|message| outln!("MISSING: {message}"));
        progress::print_corruptions(&failures.corruptions);
        types.note_changes(self.target);
        self.save_skipped_values(&completed)?;
        let imported = completed.iter().map(|(task, _)| task.group.id);
        let imported = imported.filter(|id| !failures.groups.contains(id)).collect();
        let mut totals = Totals::new(self.source, &imported, skipped_values, !missing.is_empty());
        totals.has_deleted_values = !failures.resume_notes.is_empty();
        Ok(totals)
    }

    /// Returns tasks for the values within their shard group's time range, creating target groups as needed.
    fn in_range_tasks(&self) -> Result<(Vec<ImportTask>, ClusterMeta)> {
        let meta = self.target.metadata()?;
        let has_policy =
            |group: &&SourceGroup| meta.retention_policy(&group.database, &group.policy).is_some();
        let groups: Vec<&SourceGroup> = self.source.importable_groups().filter(has_policy).collect();
        let ranges = groups.iter().map(|group| group.required_range());
        let meta = ensure_shard_groups(self.target, &Vec::from_iter(ranges))?;
        let mut tasks = Vec::new();
        for group in groups {
            let Some(policy) = meta.retention_policy(&group.database, &group.policy) else { continue };
            tasks.extend(tasks_within(group, policy, group.time_range()));
        }
        Ok((tasks, meta))
    }

    fn save_skipped_values(&self, completed: &[(ImportTask, TaskRecord)]) -> Result<()> {
        let names: Vec<String> = completed.iter().map(|(task, _)| task.name()).collect();
        if let Some(path) = self.work.collect_skipped(&names, &self.skipped_path)? {
            outln!("skipped values and the reasons are listed in {}", path.display());
        }
        Ok(())
    }

    /// Returns tasks for values outside their shard group's time range, creating target groups as needed.
    fn out_of_range_tasks(
        &self,
        completed: &[(ImportTask, TaskRecord)],
        pinned: &PinnedNames,
    ) -> Result<(Vec<ImportTask>, ClusterMeta)> {
        let mut meta = self.target.metadata()?;
        let mut tasks = Vec::new();
        let mut seen_groups = BTreeSet::new();
        for (task, _) in completed.iter().filter(|(_, record)| record.has_out_of_range) {
            let group = &task.group;
            if !seen_groups.insert(group.id) {
                continue;
            }
            loop {
                pinned.check(&meta)?;
                let policy = meta.retention_policy(&group.database, &group.policy);
                let policy = policy.ok_or_else(|| {
                    format!("retention policy {}.{} no longer exists", group.database, group.policy)
                })?;
                let covered: Vec<TimeRange> = policy.live_groups().map(|group| group.range()).collect();
                let Some(timestamp) =
                    find_timestamp_without_shard_group(group, self.work, &task.name(), &covered)?
                else {
                    let before = TimeRange::new(i64::MIN, group.start);
                    let after = TimeRange::new(group.end, i64::MAX);
                    tasks.extend(tasks_within(group, policy, before));
                    tasks.extend(tasks_within(group, policy, after));
                    break;
                };
                self.target.propose(&Command::CreateShardGroup {
                    database: group.database.clone(),
                    retention_policy: group.policy.clone(),
                    timestamp,
                    shards_per_node: 0,
                    unreachable: Vec::new(),
                })?;
                meta = self.target.metadata()?;
            }
        }
        Ok((tasks, meta))
    }

    /// Runs tasks in parallel. Tasks with a valid record from an earlier run are not repeated. Returns the
    /// completed tasks, and adds those that met corruption to `failures`.
    fn run_tasks(
        &self,
        tasks: Vec<ImportTask>,
        meta: &ClusterMeta,
        failures: &mut Failures,
    ) -> Result<Vec<(ImportTask, TaskRecord)>> {
        let task_count = tasks.len();
        let (jobs, job_queue) = flume::unbounded();
        let (results, finished) = flume::unbounded::<(ImportTask, Result<TaskOutcome>, Duration)>();
        let mut completed = Vec::with_capacity(task_count);
        upgrade_records(&tasks, self.work, worker_count())?;
        for task in tasks {
            let Resumed { record, note } = resume(&task, self.target, self.work, self.ignore_missing)?;
            failures.resume_notes.extend(note);
            match record {
                Some(record) => completed.push((task, record)),
                None => _ = jobs.send(task),
            }
        }
        drop(jobs);
        if !completed.is_empty() {
            outln!("resuming: {} of {task_count} tasks were already completed", completed.len());
        }
        let mut first_error = None;
        std::thread::scope(|scope| {
            for _ in 0..worker_count().min(job_queue.len()) {
                let (job_queue, results) = (job_queue.clone(), results.clone());
                scope.spawn(move || {
                    while let Ok(task) = job_queue.try_recv() {
                        let started = Instant::now();
                        let converted = convert(&task, self.target, meta, self.work);
                        let _ = results.send((task, converted, started.elapsed()));
                    }
                });
            }
            drop(results);
            while let Ok((task, converted, elapsed)) = finished.recv() {
                match converted {
                    Ok(TaskOutcome::Corrupt(messages)) => {
                        let group = task.group.name();
                        failures.groups.insert(task.group.id);
                        failures.corruptions.extend(
                            messages.iter().map(|message| format!("{group} was not imported: {message}")),
                        );
                    }
                    Ok(TaskOutcome::Imported(record)) => {
                        progress::print_progress(
                            completed.len() + 1,
                            task_count,
                            &task.group,
                            &record,
                            elapsed,
                        );
                        completed.push((task, record));
                    }
                    Err(error) => {
                        // Let running tasks finish, but start no more.
                        drop(job_queue.drain());
                        first_error.get_or_insert(format!("{}: {error}", task.group.name()));
                    }
                }
            }
        });
        match first_error {
            None => Ok(completed),
            Some(error) => Err(format!("{error}\nrun the same command again to resume")),
        }
    }
}

/// Returns one task for each target shard group that overlaps `time`.
fn tasks_within(group: &SourceGroup, policy: &RetentionPolicyInfo, time: TimeRange) -> Vec<ImportTask> {
    let task = |target: &Arc<tidemark_meta::ShardGroupInfo>| ImportTask {
        group: group.clone(),
        target: Arc::clone(target),
        time: target.range().intersect(&time),
    };
    policy.groups_in(time).map(task).collect()
}

/// Returns whether the target still has the shards that received a task's values.
fn is_live(task: &ImportTask, meta: &ClusterMeta) -> bool {
    let shard_ids =
        |group: &tidemark_meta::ShardGroupInfo| Vec::from_iter(group.shards.iter().map(|shard| shard.id));
    let policy = meta.retention_policy(&task.group.database, &task.group.policy);
    policy.is_some_and(|policy| {
        policy.groups_in(task.time).any(|group| shard_ids(group) == shard_ids(&task.target))
    })
}
