//! `tidemarkd import-influxdb`: imports an InfluxDB 1.x server or backup.
//!
//! 1. Print a summary of the source, with time and space estimates.
//! 2. Create databases, retention policies and users, then import the shard groups, newest first. Imported
//!    points never overwrite existing ones.
//! 3. Import values that are outside their shard group's time range. They come last, so they lose any
//!    conflict.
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

pub mod archives;
pub mod convert;
pub mod estimate;
pub mod fields;
pub mod merged_input;
pub mod metadata;
mod progress;
pub mod series_reader;
pub mod skipped;
pub mod source;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tidemark_cli::{errln, out, outln};
use tidemark_config::EffectiveConfig;
use tidemark_engine::model::TimeRange;
use tidemark_meta::{ClusterMeta, Command, RetentionPolicyInfo};

use super::Result;
use super::common::admin_client::Target;
use super::common::args::{Flags, Login};
use super::common::offline_server::OfflineServer;
use super::common::shard_groups::{RequiredRange, ensure_shard_groups};
use super::common::work_dir::{TaskRecord, WorkDir};
use convert::{ImportTask, convert, uncovered_time};
use source::{Source, SourceGroup};

const HELP: &str = "\
Takes over the data of an InfluxDB 1.x: databases, retention policies, users, continuous queries, subscriptions and every value.
The source is only read. Ended at any moment, the same command goes on where it was.

Usage: tidemarkd move-in [flags] SOURCE

SOURCE is the folder of a stopped influxd (with meta, data and wal), its configuration file, or a folder with backups.

    -config <path>
            The configuration of the Tidemark server that takes the data over. It must be stopped; found as by run.
    -host <host:port>
            A Tidemark server that runs, instead: the data goes beneath what it has.
    -catalogue
            Databases, retention policies and users alone: the values come later.
    -finish
            With -host: continuous queries, subscriptions and retention begin, which rested until now.
            Use the same work directory as before: it records which retention policies may be changed.
    -username <name>, -password <password>
            An administrator of that server; also from INFLUX_USERNAME and INFLUX_PASSWORD.
    -unsafeSsl
            Take any certificate of an https server.
    -work <path>
            Where files are made: by default beside the data, or with -host in ./tidemark-move-in.
            It must be new, empty, or the work directory of an earlier run.
    -plan
            Tell what there is, and do nothing.

The exit code is 0 when nothing is missing.
";

/// Command-line options.
#[derive(Debug, Default)]
struct Options {
    source: PathBuf,
    /// Configuration file of a stopped target server.
    config: Option<PathBuf>,
    /// Address and credentials of a running target server, if `-host` is set.
    login: Login,
    /// The work directory.
    work: Option<PathBuf>,
    /// Print the summary and exit.
    is_dry_run: bool,
    /// Import only databases, retention policies and users.
    is_meta_only: bool,
    /// Start continuous queries, subscriptions and retention after an online import.
    is_finish: bool,
}

impl Options {
    /// Parses the arguments. Returns `None` if they request help.
    fn read(arguments: &[String], find_config: fn() -> Option<PathBuf>) -> Result<Option<Self>> {
        let with_value = [&["config", "work"][..], &Login::VALUES].concat();
        let switches = [&["catalogue", "finish", "plan"][..], &Login::SWITCHES].concat();
        let Some(flags) = Flags::read(arguments, &with_value, &switches)? else {
            return Ok(None);
        };
        let [source] = flags.places.as_slice() else {
            return Err(
                "expected exactly one SOURCE: an InfluxDB directory, configuration file or backup".to_owned()
            );
        };
        let options = Self {
            source: source.clone(),
            config: flags.path("config").or_else(find_config),
            login: Login::of(&flags),
            work: flags.path("work"),
            is_dry_run: flags.is_on("plan"),
            is_meta_only: flags.is_on("catalogue"),
            is_finish: flags.is_on("finish"),
        };
        match options.is_finish && options.login.host.is_empty() {
            true => {
                Err("-finish requires -host; an import into a stopped server finishes automatically"
                    .to_owned())
            }
            false => Ok(Some(options)),
        }
    }
}

/// Suffix of the file that lists skipped values. The file is created next to the work directory.
const SKIPPED_FILE: &str = "left-out.txt";

/// Runs `import-influxdb` and exits with 0 if nothing is missing. `find_config` locates the default
/// configuration file.
pub fn import_influxdb(arguments: &[String], find_config: fn() -> Option<PathBuf>) -> ExitCode {
    let result = Options::read(arguments, find_config).and_then(|options| match options {
        Some(options) => run(&options),
        None => {
            out!("{HELP}");
            Ok(true)
        }
    });
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            errln!("import-influxdb: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the import and returns whether it is complete.
fn run(options: &Options) -> Result<bool> {
    let source = Source::open(&options.source)?;
    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    if options.is_dry_run {
        progress::plan(&source, None, workers);
        return Ok(true);
    }
    let config = EffectiveConfig::load(options.config.as_deref(), |name| std::env::var(name).ok());
    let config = config.and_then(|effective| effective.config()).map_err(|error| error.to_string())?;
    let dir = match (&options.work, options.login.host.as_str()) {
        (Some(dir), _) => dir.clone(),
        (None, "") => config.data.dir.join("move-in"),
        (None, _) => PathBuf::from("tidemark-move-in"),
    };
    let work = WorkDir::open(&dir)?;
    let (server, connection) = match options.login.host.is_empty() {
        true => {
            let (server, connection) = OfflineServer::start(options.config.as_deref(), &config, &dir)?;
            (Some(server), connection)
        }
        false => (None, options.login.connection("")?),
    };
    let target = Target { connection };
    let is_online = server.is_none();
    metadata::adopt_legacy_policies(&source, &target, &work, now_ns())?;
    let mut is_complete = true;
    if options.is_meta_only {
        is_complete = print_outcome(metadata::create_schema(&source.metadata, &target, &work, is_online)?);
    } else if !options.is_finish {
        progress::plan(&source, Some(target.free_space()?), workers);
        let importer = Importer { source: &source, target: &target, work: &work, workers };
        is_complete = importer.import_data(is_online, &dir)?;
    }
    if !is_online && !options.is_meta_only || options.is_finish {
        let computed_until = if is_online { now_ns() } else { source.written_at };
        is_complete &= print_outcome(metadata::finish(&source.metadata, &target, &work, computed_until)?);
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
    if is_complete {
        work.remove()?;
        if !options.is_meta_only && !options.is_finish {
            outln!("import complete: everything was imported");
        }
    }
    Ok(is_complete)
}

fn now_ns() -> i64 {
    chrono::Utc::now().timestamp_nanos_opt().unwrap_or(0)
}

/// Prints the outcome of a metadata step. Returns whether nothing is missing.
fn print_outcome(outcome: metadata::Outcome) -> bool {
    outcome.notes.iter().for_each(|note| outln!("note: {note}"));
    outcome.lost.iter().for_each(|lost| outln!("MISSING: {lost}"));
    outcome.lost.is_empty()
}

struct Importer<'a> {
    source: &'a Source,
    target: &'a Target,
    work: &'a WorkDir,
    workers: usize,
}

impl Importer<'_> {
    /// Imports the schema and all values. Returns whether nothing is missing.
    fn import_data(&self, pause_retention: bool, dir: &Path) -> Result<bool> {
        let before = self.source.fingerprint();
        self.work.begin(self.target.metadata()?.cluster_id)?;
        let mut is_complete = print_outcome(metadata::create_schema(
            &self.source.metadata,
            self.target,
            self.work,
            pause_retention,
        )?);
        is_complete &= self.source.missing.is_empty();
        self.source.missing.iter().for_each(|missing| outln!("MISSING: {missing}"));
        let non_empty = self.source.groups.iter().filter(|group| group.files().next().is_some());
        let spans: Vec<RequiredRange> = non_empty
            .map(|group| RequiredRange {
                database: group.database.clone(),
                policy: group.policy.clone(),
                time: group.time(),
            })
            .collect();
        let data = ensure_shard_groups(self.target, &spans)?;
        let mut tasks = Vec::new();
        for group in &self.source.groups {
            let Some(policy) = data.retention_policy(&group.database, &group.policy) else { continue };
            tasks.extend(tasks_within(group, policy, group.time()));
        }
        let mut done = self.run_tasks(tasks, &data)?;

        let (extra_tasks, data) = self.out_of_range_tasks(&done)?;
        if !extra_tasks.is_empty() {
            outln!("importing values outside their shard group's time range:");
            done.extend(self.run_tasks(extra_tasks, &data)?);
        }
        let names: Vec<String> = done.iter().map(|(task, _)| task.name()).collect();
        let records: Vec<_> = done.into_iter().map(|(task, record)| (task.group, record)).collect();
        is_complete &= !progress::table(&records);
        let skipped_path = dir.with_file_name(format!(
            "{}-{SKIPPED_FILE}",
            dir.file_name().unwrap_or_default().to_string_lossy()
        ));
        if let Some(path) = self.work.collect_skipped(&names, &skipped_path)? {
            outln!("skipped values and the reasons are listed in {}", path.display());
        }
        if self.source.fingerprint() != before {
            outln!("MISSING: the source changed during the import; stop influxd and run the import again");
            is_complete = false;
        }
        Ok(is_complete)
    }

    /// Returns tasks for values outside their shard group's time range, creating target groups as needed.
    fn out_of_range_tasks(
        &self,
        done: &[(ImportTask, TaskRecord)],
    ) -> Result<(Vec<ImportTask>, ClusterMeta)> {
        let mut data = self.target.metadata()?;
        let mut tasks = Vec::new();
        let mut seen = Vec::new();
        for (task, _) in done.iter().filter(|(_, record)| record.has_out_of_range) {
            let group = &task.group;
            if seen.contains(&group.id) {
                continue;
            }
            seen.push(group.id);
            loop {
                let policy = data.retention_policy(&group.database, &group.policy);
                let policy = policy.ok_or_else(|| {
                    format!("retention policy {}.{} no longer exists", group.database, group.policy)
                })?;
                let covered: Vec<TimeRange> = policy.live_groups().map(|group| group.range()).collect();
                let Some(timestamp) = uncovered_time(group, self.work, &task.name(), &covered)? else {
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
                data = self.target.metadata()?;
            }
        }
        Ok((tasks, data))
    }

    /// Runs tasks in parallel. Tasks that an earlier run completed are loaded from their records.
    fn run_tasks(&self, tasks: Vec<ImportTask>, data: &ClusterMeta) -> Result<Vec<(ImportTask, TaskRecord)>> {
        let all = tasks.len();
        let (jobs, waiting) = flume::unbounded();
        let (results, finished) = flume::unbounded::<(ImportTask, Result<TaskRecord>, Duration)>();
        let mut done = Vec::with_capacity(all);
        for task in tasks {
            let known = self.work.record(&task.name());
            match known.filter(|record| record.fingerprint == task.group.fingerprint()) {
                Some(record) => done.push((task, record)),
                None => _ = jobs.send(task),
            }
        }
        drop(jobs);
        if !done.is_empty() {
            outln!("resuming: {} of {all} tasks were already completed", done.len());
        }
        let mut failed = None;
        std::thread::scope(|scope| {
            for _ in 0..self.workers.min(waiting.len()) {
                let (waiting, results) = (waiting.clone(), results.clone());
                scope.spawn(move || {
                    while let Ok(task) = waiting.try_recv() {
                        let started = Instant::now();
                        let converted = convert(&task, self.target, data, self.work);
                        let _ = results.send((task, converted, started.elapsed()));
                    }
                });
            }
            drop(results);
            while let Ok((task, converted, took)) = finished.recv() {
                match converted {
                    Ok(record) => {
                        progress::progress(done.len() + 1, all, &task.group, &record, took);
                        done.push((task, record));
                    }
                    Err(error) => {
                        // Let running tasks finish, but start no more.
                        drop(waiting.drain());
                        failed.get_or_insert(format!("{}: {error}", task.group.name()));
                    }
                }
            }
        });
        match failed {
            None => Ok(done),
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
