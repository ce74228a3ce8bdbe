//! `tidemarkd export-influxdb`: converts a stopped server or a backup to an InfluxDB 1.x directory. It writes
//! `meta/meta.db` and the TSM files of each shard; influxd rebuilds everything else.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use tidemark_cli::outln;
use tidemark_cli::server::{ExportArgs, SnapshotChoice};
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_meta::ClusterMeta;

use super::common::file_owner::{Owner, create_owned_dir, give_away};
use super::common::influxdb_dir::{Written, left_out_metadata, to_influxdb_meta, write_tsm_files};
use super::common::owned_dir::{create_private_directory, write_private};
use super::common::plan::{Line, Plan};
use super::common::temp_dir::TempDir;
use super::inspect::{DataLayout, replay_into_overlay};
use super::repository::Repository;
use super::repository::checkout::{Checkout, Verification};
use super::repository::scope::{Scope, policies};
use super::select::{Request, Selected, combine};
use super::storage::Access;
use super::{Result, failed_to};

/// Runs the export and returns whether it is complete.
pub fn export_influxdb(args: &ExportArgs) -> Result<bool> {
    require_empty(&args.dir)?;
    match &args.backup {
        Some(backup) => export_backup(backup, args),
        None if args.choice != SnapshotChoice::default() => {
            Err("the flags that choose a snapshot require -backup".into())
        }
        None => export_server(args),
    }
}

/// Completes `plan` with what is exported, and prints it. Returns whether nothing is missing.
fn print_plan(mut plan: Plan, meta: &ClusterMeta, args: &ExportArgs) -> Result<bool> {
    plan.push(Line::Target, format!("a new InfluxDB directory, {}", args.dir.display()));
    for (database, policy) in policies(meta) {
        let groups = policy.live_groups().count();
        plan.push(
            Line::Create,
            format!("retention policy {}.{}, with {groups} shard groups", database.name, policy.name),
        );
        for it in &policy.subscriptions {
            plan.push(Line::Create, format!("subscription {} of {}.{}", it.name, database.name, policy.name));
        }
    }
    for database in &meta.databases {
        let queries = database.continuous_queries.iter();
        plan.extend(
            Line::Create,
            queries.map(|it| format!("continuous query {} of {}", it.name, database.name)),
        );
    }
    plan.extend(Line::Create, meta.users.iter().map(|user| format!("user {}", user.name)));
    plan.extend(Line::LeftOut, left_out_metadata(meta));
    plan.carry_out(args.dry_run, Ok)
}

/// Exports a stopped single-node server. It is only read, so an earlier release can still start on it.
fn export_server(args: &ExportArgs) -> Result<bool> {
    let (mut layout, mut plan) = (DataLayout::configured(args.config.as_ref(), Scope::ALL)?, Plan::default());
    let (meta, dir) = (layout.metadata.clone(), layout.location.display());
    plan.push(Line::Source, format!("cluster {}, stopped, in {dir}", meta.cluster_id));
    if meta.nodes.len() > 1 {
        let text = "this node holds only part of the cluster's data; run `tidemarkd backup`, and use -backup";
        plan.push(Line::Conflict, text);
    } else if !layout.corruptions.is_empty() {
        plan.push(Line::Conflict, "the server's directories are damaged; repair them, or use -backup");
    }
    print_plan(plan, &meta, args)?;
    if args.dry_run {
        return Ok(true);
    }
    create_output(&args.dir)?;
    let overlay = TempDir::new_in(&args.dir)?;
    replay_into_overlay(&mut layout, overlay.path())?;
    Ok(write(&meta, &layout.disk, &args.dir)? && layout.corruptions.is_empty())
}

fn export_backup(backup: &Path, args: &ExportArgs) -> Result<bool> {
    let (repository, mut plan) = (Repository::open(backup, Access::Read)?, Plan::default());
    let request = Request { scope: Scope::ALL, measurement: None, shard: None };
    let selected = Selected::new(repository, &args.choice, &request, &|_| false, TempDir::new()?.path())?;
    let meta = combine::with_groups(&selected)?;
    selected.describe(&mut plan);
    plan.extend(Line::Note, args.config.as_ref().map(|_| "-config is not used with -backup".to_owned()));
    for (group, snapshot, shard) in selected.shards(&meta) {
        plan.extend(
            Line::Missing,
            selected.known_gaps(snapshot, shard).iter().map(|gap| format!("{group}: {gap}")),
        );
    }
    let mut is_complete = print_plan(plan, &meta, args)?;
    if args.dry_run {
        return Ok(is_complete);
    }
    // Put temporary files in the output directory, so that the backup is not modified.
    create_output(&args.dir)?;
    let checkout = Checkout::new(TempDir::new_in(&args.dir)?);
    for (group, snapshot, shard) in selected.shards(&meta) {
        let read = selected.read_shard(&checkout, (snapshot, shard), Verification::Required);
        for problem in read.map_or_else(|error| vec![error.to_string()], |read| read.problems) {
            outln!("MISSING: {group}: {problem}");
            is_complete = false;
        }
    }
    Ok(write(&meta, &BlockingDisk::new(checkout.path()), &args.dir)? && is_complete)
}

fn require_empty(dir: &Path) -> Result<()> {
    let is_empty = match fs::read_dir(dir) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) if error.kind() == ErrorKind::NotFound => true,
        Err(error) => return Err(failed_to("list", dir)(error)),
    };
    if is_empty { Ok(()) } else { Err(format!("cannot export: {} is not empty", dir.display()).into()) }
}

/// Creates the output directory with private `meta` and `data` subdirectories. Returns their intended owner.
fn create_output(dir: &Path) -> Result<Option<Owner>> {
    dir.parent().map_or(Ok(()), create_owned_dir)?;
    let owner = Owner::for_dir(dir);
    for path in [dir, &dir.join("meta"), &dir.join("data")] {
        create_private_directory(path).map_err(failed_to("create directory", path))?;
        give_away(owner, path)?;
    }
    Ok(owner)
}

/// Converts the shards on `disk` to an InfluxDB directory at `dir`. Returns whether it has all values.
fn write(meta: &ClusterMeta, disk: &BlockingDisk, dir: &Path) -> Result<bool> {
    let owner = create_output(dir)?;
    let Written { values: written, left_out } = write_tsm_files(meta, disk, dir)?;
    left_out.iter().for_each(|(_, reason)| outln!("MISSING: {reason}"));
    for (database, policy, values) in &written {
        outln!("{database}.{policy}: {values} values");
    }
    write_private(&dir.join("meta/meta.db"), &to_influxdb_meta(meta)?.to_bytes())?;
    outln!(
        "exported {} databases, {} retention policies, {} users and {} values",
        meta.databases.len(),
        written.len(),
        meta.users.len(),
        written.iter().map(|(_, _, values)| values).sum::<u64>()
    );
    owner.iter().try_for_each(|it| it.chown_recursive(dir)).map_err(failed_to("change the owner of", dir))?;
    Ok(left_out.is_empty())
}
