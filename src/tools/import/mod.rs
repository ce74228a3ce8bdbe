//! `tidemarkd import-influxdb`: imports an InfluxDB server or backup. Each step prints a plan, and then
//! carries it out.
//!
//! ```text
//! step.rs           selects the step
//! migration.rs      the steps that change the target, with retention.rs and finish.rs
//! compare.rs        the steps that compare, with verify/
//! state.rs          records their progress, and released.rs converts that of earlier releases
//!
//! version.rs        chooses between the files of InfluxDB 1.x and 2.x, and v2/ reads the latter
//! directory.rs      lists the shards in InfluxDB's directories, and backups.rs those in its backups
//! inventory.rs      compares them with the metadata, and yields the source (source.rs)
//! importer.rs       runs a task for each shard group, newest first
//! archives.rs       unpacks the group's archives
//! merged_input.rs   merges a group's TSM files and WAL into a sorted stream of series
//! series_reader.rs  converts a series to rows, which common/shard_writer.rs writes to Tidemark TSM files
//! convert.rs        runs these steps, verifies the files, and uploads them
//! target_check.rs   has the server verify the shards that it already had
//! ```
//! `restore.rs` uses the same tasks for `tidemarkd restore` of a backup in InfluxDB's format.

mod archives;
mod backups;
mod compare;
mod convert;
mod directory;
mod estimate;
mod fields;
mod finish;
mod hidden_values;
mod importer;
mod inventory;
mod merged_input;
mod metadata;
mod migration;
mod progress;
mod released;
mod restore;
mod retention;
mod series_reader;
mod skipped;
mod source;
mod state;
mod step;
mod target_check;
mod v2;
mod verify;
mod version;

use std::path::PathBuf;

use tidemark_cli::server::{ImportArgs, InfluxdbVersion, config_file};
use tidemark_meta::ClusterMeta;

pub(crate) use self::backups::is_influxdb_backup;
use self::directory::Dirs;
use self::inventory::Inventory;
use self::migration::Migration;
pub(crate) use self::restore::restore_influxdb_backup;
use self::source::Source;
use self::state::State;
use self::step::{Pass, Step};
use self::v2::files::Files;
pub use self::v2::read_influxdb2_metadata;
use crate::common::login::is_unreachable;
use crate::common::metadata::{plan_buckets, plan_containers};
use crate::common::offline_server::is_locked;
use crate::common::plan::{Line, Plan};
use crate::common::target::Target;
use crate::common::work_dir::{STATE_FILE, WorkDir};
use crate::{Error, Result};

/// The default work directory of an import into a stopped server, inside the data directory. It exists only
/// while an import is incomplete, which the container's entrypoint checks, so the state file is next to it.
/// `move-in` is the command's former name.
const OFFLINE_WORK_DIR: &str = "move-in";

/// The default work directory of an import with `-host`, relative to the current directory.
const ONLINE_WORK_DIR: &str = "tidemark-move-in";

/// Runs one step, and returns whether it is complete.
pub fn import_influxdb(args: &ImportArgs) -> Result<bool> {
    let (step, mut plan) = (Step::new(args)?, Plan::default());
    let mut source = match step {
        Step::VerifyRunning => version::refuse_version_2_flags(args).map(|()| None)?,
        _ => Some(open_source(args, step, &mut plan)?),
    };
    let target = match args.host.is_empty() {
        true => Target::stopped(args.config.as_ref()),
        false => Target::running(&args.host, &args.login),
    };
    let target = match (target, &mut source) {
        (Err(error), Some(source)) if plans_without_target(args, step) => {
            return describe_source(source, step, &error, plan);
        }
        (target, _) => target?,
    };
    plan.push(Line::Target, target.to_string());
    let data_dir = target.data_dir().filter(|_| args.work.is_none());
    let dir = args.work.clone().or(data_dir.map(|it| it.join(OFFLINE_WORK_DIR)));
    let dir = dir.unwrap_or_else(|| PathBuf::from(ONLINE_WORK_DIR));
    let read_state = || State::read(&data_dir.unwrap_or(&dir).join(STATE_FILE), &dir, target.meta.cluster_id);
    let source = match source {
        Some(source) if step != Step::Verify => source,
        Some(source) => return compare::files(args, source, &target, plan),
        None => return compare::running(args, &target, &read_state()?, plan),
    };
    let migration = Migration::plan(args, step, source, &target, read_state()?, &mut plan)?;
    plan.carry_out(args.dry_run, |is_complete| {
        let keeps_dir = data_dir.is_none() || step == Step::Metadata && dir.exists();
        let work = WorkDir::open(&dir)?;
        let is_complete = target.with_client(&dir, |client| migration.run(client, &work, is_complete))?;
        if is_complete && !keeps_dir {
            work.remove()?;
        }
        Ok(is_complete)
    })
}

/// Returns whether this is the dry run of an import whose target is unnamed, running instead of stopped, or
/// unreachable. Operators check a source before they prepare a target.
fn plans_without_target(args: &ImportArgs, step: Step) -> bool {
    args.dry_run
        && matches!(step, Step::Metadata | Step::Import { .. })
        && match args.host.is_empty() {
            true => config_file(args.config.as_ref()).is_none_or(|path| is_locked(&path)),
            false => is_unreachable(&args.host),
        }
}

/// The dry run without a target.
fn describe_source(source: &mut Source, step: Step, error: &Error, mut plan: Plan) -> Result<bool> {
    plan.push(Line::Target, format!("not checked, so this plan is for an empty server: {error}"));
    let meta = ClusterMeta::default();
    if let Some(access) = &source.access {
        access.plan(&mut source.schema, &meta, &mut plan);
    }
    plan_containers(&source.schema, &meta, &mut plan);
    plan_buckets(&source.schema, &meta, Line::Conflict, &mut plan);
    if step != Step::Metadata {
        progress::plan_points(source, Pass::Resume, &meta, None, &State::default(), &mut plan)?;
    }
    plan.carry_out(true, Ok)
}

/// Lists the root directory or the configuration file of a stopped InfluxDB 1.x, or its backups.
fn list_version_1(args: &ImportArgs, plan: &mut Plan) -> Result<Inventory> {
    let path = &args.source;
    let dirs = match !path.join("meta/meta.db").is_file() && backups::has_version_1(path) {
        true => None,
        false => Some(Dirs::find(path).or_else(|error| version::refuse_alone(path, &[]).and(Err(error)))?),
    };
    let storage = Vec::from_iter(dirs.iter().flat_map(Dirs::paths));
    if dirs.as_ref().is_some_and(Dirs::lacks_metadata) {
        version::refuse_alone(path, &storage)?;
    }
    version::choose(args, &storage, plan)?;
    version::refuse_version_2_flags(args)?;
    dirs.as_ref().map_or_else(|| backups::list(path, None, None), directory::list)
}

/// Returns the source's 2.x files, if it has no others or the flag asks for them.
fn find_version_2(args: &ImportArgs, plan: &mut Plan) -> Result<Option<Files>> {
    let path = &args.source;
    let has_version_1 = path.join("meta/meta.db").is_file() || backups::has_version_1(path);
    let files = match (args.influxdb_version, has_version_1) {
        (Some(InfluxdbVersion::V1), _) | (None, true) => None,
        (Some(InfluxdbVersion::V2), _) | (None, false) => Files::find(path)?,
    };
    let left_out = || format!("the files of InfluxDB 1.x in {}", path.display());
    plan.extend(Line::LeftOut, (files.is_some() && has_version_1).then(left_out));
    Ok(files)
}

fn open_source(args: &ImportArgs, step: Step, plan: &mut Plan) -> Result<Source> {
    let version_2 = find_version_2(args, plan)?;
    let mut source = match &version_2 {
        Some(files) => v2::open(files, args, plan)?,
        None => {
            let inventory = list_version_1(args, plan)?;
            plan.push(Line::Source, inventory.describe(&args.source));
            inventory.into_source()
        }
    };
    if !source.is_backup && step != Step::Metadata {
        let running = match &version_2 {
            Some(files) => files.locked_file().map(|path| {
                format!(
                    "influxd is running, and has locked {}; stop it, or use `influx backup`",
                    path.display()
                )
            }),
            None => directory::running_influxd(&source).map(|id| {
                format!(
                    "influxd (process {id}) is running on the source; stop it, or use `influxd backup \
                     -portable`"
                )
            }),
        };
        source.is_backup = running.is_some();
        // A plain `-finish` copies no points, and does not take these files for the final ones.
        let is_harmless = args.dry_run || step == Step::Finish { verify: false };
        plan.extend(if is_harmless { Line::Note } else { Line::Conflict }, running);
    }
    if args.ignore_missing {
        source.ignore_missing();
    } else if matches!(step, Step::Import { verify: false, .. }) && !args.host.is_empty() {
        // Only this step is followed by a `-finish`, which compares those shards.
        source.accept_empty_archives();
    }
    Ok(source)
}
