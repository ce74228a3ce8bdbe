//! `tidemarkd import-influxdb`: imports an InfluxDB 1.x server or backup.
//!
//! 1. Print a summary of the source, with time and space estimates.
//! 2. Create databases, retention policies and users, then import the shard groups, newest first. Imported
//!    points never overwrite existing ones.
//! 3. Import values that are outside their shard group's time range. They are imported last, so they never
//!    replace an in-range value with the same series, field and timestamp.
//! 4. Start continuous queries, subscriptions and retention enforcement.
//!
//! The import processes one shard group at a time:
//!
//! ```text
//! source.rs         finds the shards in InfluxDB's directories or backups (archives.rs)
//! merged_input.rs   merges a group's TSM files and WAL into a sorted stream of series
//! series_reader.rs  converts a series to rows, which common/shard_writer.rs writes to Tidemark TSM files
//! convert.rs        runs these steps, verifies the files, and uploads them
//! ```
//! Each result is recorded in the work directory, so an interrupted import can resume.

pub(crate) mod archives;
pub(crate) mod convert;
pub(crate) mod estimate;
pub(crate) mod fields;
pub(crate) mod merged_input;
mod metadata;
mod progress;
mod retention;
pub(crate) mod series_reader;
pub(crate) mod skipped;
pub(crate) mod source;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tidemark_cli::outln;
use tidemark_cli::server::{ImportArgs, config_file};
use tidemark_config::EffectiveConfig;
use tidemark_engine::model::TimeRange;
use tidemark_meta::{ClusterMeta, Command, RetentionPolicyInfo};

use super::Result;
use super::common::admin_client::AdminClient;
use super::common::login::connect;
use super::common::offline_server::OfflineServer;
use super::common::shard_groups::{RequiredRange, ensure_shard_groups};
use super::common::work_dir::{TaskRecord, WorkDir};
use convert::{ImportTask, TaskOutcome, convert, find_timestamp_without_shard_group};
use retention::Retention;
use source::{Source, SourceGroup};

/// Suffix of the file that lists skipped values. The file is created next to the work directory.
const SKIPPED_FILE: &str = "left-out.txt";

/// The default work directory of an offline import, inside the data directory. `move-in` is the command's
/// former name, which is kept so that an import begun by an earlier release can resume.
const OFFLINE_WORK_DIR: &str = "move-in";

/// The default work directory of an import with `-host`, relative to the current directory.
const ONLINE_WORK_DIR: &str = "tidemark-move-in";

/// Runs the import and returns whether it is complete.
pub fn import_influxdb(args: &ImportArgs) -> Result<bool> {
    if args.finish && args.host.is_empty() {
        return Err(
            "-finish requires -host; an import into a stopped server finishes automatically".to_owned()
        );
    }
    let source = Source::open(&args.source)?;
    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    if args.dry_run {
        progress::print_plan(&source, None, workers);
        return Ok(true);
    }
    let config_path = config_file(args.config.as_ref());
    let config = EffectiveConfig::load(config_path.as_deref(), |name| std::env::var(name).ok());
    let config = config.and_then(|effective| effective.config()).map_err(|error| error.to_string())?;
    let dir = match (&args.work, args.host.as_str()) {
        (Some(dir), _) => dir.clone(),
        (None, "") => config.data.dir.join(OFFLINE_WORK_DIR),
        (None, _) => PathBuf::from(ONLINE_WORK_DIR),
    };
    let work = WorkDir::open(&dir)?;
    let (server, connection) = match args.host.is_empty() {
        true => {
            let (server, connection) = OfflineServer::start(config_path.as_deref(), &config, &dir)?;
            (Some(server), connection)
        }
        false => (None, connect(&args.host, &args.login)?),
    };
    let target = AdminClient { connection };
    let is_online = server.is_none();
    let retention = Retention { source: &source, target: &target, work: &work };
    retention.record_new_policies()?;
    let mut is_complete = true;
    let incomplete_groups = work.incomplete_groups(target.metadata()?.cluster_id)?;
    if args.finish {
        is_complete = report_incomplete_groups(&incomplete_groups, &source);
    }
    if args.meta_only {
        is_complete = retention.create_containers(is_online)?.print();
    } else if !args.finish {
        progress::print_plan(&source, Some(target.free_space()?), workers);
        let importer = Importer { source: &source, target: &target, work: &work, workers };
        is_complete = importer.import_data(is_online, &dir)?;
    }
    if !is_online && !args.meta_only || args.finish {
        let mut outcome = source.schema.create_services(&target)?;
        outcome.merge(retention.resume()?);
        is_complete &= outcome.print();
        outln!("{}", outcome.totals());
    } else if is_online {
        outln!(
            "continuous queries, subscriptions and retention are paused until you run `import-influxdb \
             -finish`"
        );
        outln!("run it with the same work directory: {}", dir.display());
    }
    if let Some(server) = server {
        server.stop()?;
    }
    // `-meta-only` must keep the progress of an incomplete import.
    if is_complete && (!args.meta_only || incomplete_groups.is_empty()) {
        work.remove()?;
        if !args.meta_only && !args.finish {
            outln!("import complete: everything was imported, and existing values were kept");
        }
    }
    Ok(is_complete)
}

/// Reports the shard groups of incomplete imports. Returns whether none of them is in `source`. The others
/// are only noted, because the operator may have given them up by removing their files.
fn report_incomplete_groups(groups: &BTreeSet<String>, source: &Source) -> bool {
    if !groups.is_disjoint(&source.non_empty_group_names()) {
        outln!(
            "MISSING: the last import of this source was interrupted or reported missing data; run it again \
             without -finish"
        );
        return false;
    }
    for group in groups {
        outln!("note: {group} was part of an incomplete import, and is not in this source");
    }
    true
}

fn now_ns() -> i64 {
    chrono::Utc::now().timestamp_nanos_opt().unwrap_or(0)
}

struct Importer<'a> {
    source: &'a Source,
    target: &'a AdminClient,
    work: &'a WorkDir,
    workers: usize,
}

impl Importer<'_> {
    /// Imports the schema and all values. Returns whether nothing is missing. `pause_retention` creates
    /// retention policies with an infinite duration. `dir` is the work directory.
    fn import_data(&self, pause_retention: bool, dir: &Path) -> Result<bool> {
        let initial_fingerprint = self.source.fingerprint();
        let cluster_id = self.target.metadata()?.cluster_id;
        self.work.begin(cluster_id)?;
        let own_groups = self.source.non_empty_group_names();
        let incomplete_groups = self.work.incomplete_groups(cluster_id)?;
        self.work.set_incomplete_groups(cluster_id, &incomplete_groups | &own_groups)?;
        let mut is_complete = Retention { source: self.source, target: self.target, work: self.work }
            .create_containers(pause_retention)?
            .print();
        is_complete &= self.source.missing_files.is_empty();
        self.source.missing_files.iter().for_each(|missing| outln!("MISSING: {missing}"));
        let ranges: Vec<RequiredRange> = self
            .source
            .non_empty_groups()
            .map(|group| RequiredRange {
                database: group.database.clone(),
                policy: group.policy.clone(),
                time: group.time_range(),
            })
            .collect();
        let meta = ensure_shard_groups(self.target, &ranges)?;
        let mut tasks = Vec::new();
        for group in &self.source.groups {
            let Some(policy) = meta.retention_policy(&group.database, &group.policy) else { continue };
            tasks.extend(tasks_within(group, policy, group.time_range()));
        }
        let mut corruptions = BTreeSet::new();
        let mut completed = self.run_tasks(tasks, &meta, &mut corruptions)?;

        if corruptions.is_empty() {
            let (extra_tasks, meta) = self.out_of_range_tasks(&completed)?;
            if !extra_tasks.is_empty() {
                outln!("importing values outside their shard group's time range:");
                completed.extend(self.run_tasks(extra_tasks, &meta, &mut corruptions)?);
            }
        } else if completed.iter().any(|(_, record)| record.has_out_of_range) {
            // Imported now, they would take precedence over the values of a repaired group.
            outln!("MISSING: values outside their shard group's time range wait until no group is corrupt");
        }
        let names: Vec<String> = completed.iter().map(|(task, _)| task.name()).collect();
        let records: Vec<_> = completed.into_iter().map(|(task, record)| (task.group, record)).collect();
        let has_losses = progress::print_summary(&records);
        progress::print_corruptions(&corruptions);
        is_complete &= corruptions.is_empty();
        is_complete &= records.iter().all(|(_, record)| record.data_loss_messages.is_empty());
        let skipped_path = dir.with_file_name(format!(
            "{}-{SKIPPED_FILE}",
            dir.file_name().unwrap_or_default().to_string_lossy()
        ));
        if let Some(path) = self.work.collect_skipped(&names, &skipped_path)? {
            outln!("skipped values and the reasons are listed in {}", path.display());
        }
        if self.source.fingerprint() != initial_fingerprint {
            outln!("MISSING: the source changed during the import; stop influxd and run the import again");
            is_complete = false;
        }
        // Skipped values are saved in a file, so they need no other run.
        if is_complete {
            self.work.set_incomplete_groups(cluster_id, &incomplete_groups - &own_groups)?;
        }
        Ok(is_complete && !has_losses)
    }

    /// Returns tasks for values outside their shard group's time range, creating target groups as needed.
    fn out_of_range_tasks(
        &self,
        completed: &[(ImportTask, TaskRecord)],
    ) -> Result<(Vec<ImportTask>, ClusterMeta)> {
        let mut meta = self.target.metadata()?;
        let mut tasks = Vec::new();
        let mut seen_groups = Vec::new();
        for (task, _) in completed.iter().filter(|(_, record)| record.has_out_of_range) {
            let group = &task.group;
            if seen_groups.contains(&group.id) {
                continue;
            }
            seen_groups.push(group.id);
            loop {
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

    /// Runs tasks in parallel. Tasks that an earlier run completed are loaded from their records. Returns the
    /// completed tasks, and adds a message to `corruptions` for each unreadable part of the source.
    fn run_tasks(
        &self,
        tasks: Vec<ImportTask>,
        meta: &ClusterMeta,
        corruptions: &mut BTreeSet<String>,
    ) -> Result<Vec<(ImportTask, TaskRecord)>> {
        let task_count = tasks.len();
        let (jobs, job_queue) = flume::unbounded();
        let (results, finished) = flume::unbounded::<(ImportTask, Result<TaskOutcome>, Duration)>();
        let mut completed = Vec::with_capacity(task_count);
        for task in tasks {
            let saved_record = self.work.load_record(&task.name());
            match saved_record.filter(|record| record.fingerprint == task.group.fingerprint()) {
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
            for _ in 0..self.workers.min(job_queue.len()) {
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
                        corruptions.extend(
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
    if group.files().next().is_none() {
        return Vec::new();
    }
    let task = |target: &Arc<tidemark_meta::ShardGroupInfo>| ImportTask {
        group: group.clone(),
        target: Arc::clone(target),
        time: target.range().intersect(&time),
    };
    policy.groups_in(time).map(task).collect()
}
