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
//! directory.rs      lists the shards in InfluxDB's directories, and backups.rs those in its backups
//! inventory.rs      compares them with the metadata, and yields the source (source.rs)
//! importer.rs       runs a task for each shard group
//! resume.rs         decides which tasks of an earlier run are still complete
//! legacy_records.rs upgrades the results of an earlier release for that decision
//! archives.rs       unpacks the group's archives
//! merged_input.rs   merges a group's TSM files and WAL into a sorted stream of series
//! series_reader.rs  converts a series to rows, which common/shard_writer.rs writes to Tidemark TSM files
//! convert.rs        runs these steps, verifies the files, and uploads them
//! target_check.rs   has the server verify the shards that it already had
//! finish_check.rs   checks that the data is on the server before `-finish` starts continuous queries
//! ```
//! Each result is recorded in the work directory, so an interrupted import can resume. `restore.rs` uses
//! the same steps for `tidemarkd restore` of a backup in InfluxDB's format.

mod archives;
mod backups;
mod convert;
mod directory;
mod estimate;
mod fields;
mod finish_check;
mod hidden_values;
mod importer;
mod inventory;
mod legacy_records;
mod lookup;
mod merged_input;
mod metadata;
mod progress;
mod renamed_target;
mod restore;
mod resume;
mod retention;
mod series_reader;
mod skipped;
mod source;
mod target_check;
mod verify;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use tidemark_cli::outln;
use tidemark_cli::server::{ImportArgs, SubscriptionChoice, config_file};
use tidemark_engine::model::ShardGroupId;
use tidemark_meta::ClusterMeta;

use super::Result;
use super::common::admin_client::AdminClient;
use super::common::login::connect;
use super::common::metadata::{ExistingResults, Outcome, QUERY_DELAY_NS, Queries, Subscriptions};
use super::common::offline_server::{OfflineServer, load_config};
use super::common::pinned_names::PinnedNames;
use super::common::plan::Plan;
use super::common::target::Target;
use super::common::work_dir::WorkDir;
pub(crate) use backups::is_influxdb_backup;
use finish_check::{check_containers, note_absent_groups, note_no_queries, note_running_queries};
use importer::Importer;
use progress::Totals;
pub(crate) use restore::restore_influxdb_backup;
use resume::{prune_records, reset_tasks};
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
    if args.reimport && (args.finish || args.meta_only) {
        return Err("-reimport cannot be used with -finish or -meta-only, which import no points".to_owned());
    }
    let mut source = open_source(&args.source)?;
    if args.ignore_missing || args.meta_only && args.dry_run {
        source.ignore_missing();
    }
    if args.dry_run {
        return Ok(progress::print_dry_run(&source));
    }
    let config_path = config_file(args.config.as_ref());
    let config = load_config(config_path.as_deref())?;
    let dir = match (&args.work, args.host.as_str()) {
        (Some(dir), _) => dir.clone(),
        (None, "") => config.data.dir.join(OFFLINE_WORK_DIR),
        (None, _) => PathBuf::from(ONLINE_WORK_DIR),
    };
    let place = match args.host.is_empty() {
        true => Target::stopped(args.config.as_ref())?,
        false => Target::running(&args.host, &args.login)?,
    };
    let work = WorkDir::open(&dir)?;
    let (server, connection) = match args.host.is_empty() {
        true => {
            let (server, connection) = OfflineServer::start(config_path.as_deref(), &config, &dir)?;
            (Some(server), connection)
        }
        false => (None, connect(&args.host, &args.login)?),
    };
    let target = AdminClient::new(connection)?;
    let is_online = server.is_none();
    let before = target.metadata()?;
    let work = work.for_cluster(before.cluster_id)?;
    if work.path() != dir {
        outln!(
            "note: {} was first used with another server; the progress for this one is in {}",
            dir.display(),
            work.path().display()
        );
    }
    let retention = Retention { source: &source, target: &target, work: &work };
    PinnedNames::check_saved(&work, &source.schema, &before)?;
    legacy_records::check_renames(&source, &work, &before, args)?;
    let incomplete_groups = work.incomplete_groups(before.cluster_id)?;
    if args.finish {
        check_containers(&source, &before, &work, args.ignore_missing)?;
    }
    retention.record_new_policies()?;
    work.begin(before.cluster_id)?;
    legacy_records::adopt_records(&source, &work)?;
    let mut is_complete = !args.finish || report_incomplete_groups(&incomplete_groups, &source);
    let (mut metadata, mut totals) = (Outcome::default(), None);
    if args.meta_only {
        metadata = retention.create_containers(is_online)?;
        is_complete &= metadata.print();
    } else if !args.finish {
        note_running_queries(&source, &before).iter().for_each(|note| outln!("note: {note}"));
        let (outcome, values) = import_data(&retention, is_online, args)?;
        is_complete &= outcome.failures.is_empty() && values.is_complete();
        (metadata, totals) = (outcome, Some(values));
    }
    let is_last_step = !is_online && !args.meta_only || args.finish;
    if is_last_step {
        let incomplete =
            source.groups.iter().filter(|group| incomplete_groups.contains(&group.unique_name()));
        let missing = match &totals {
            Some(totals) => totals.missing_groups.clone(),
            None => incomplete.map(SourceGroup::required_range).collect(),
        };
        PinnedNames::new(&source.schema, &before).check(&target.metadata()?)?;
        let (mut plan, choice) = (Plan::default(), args.subscriptions.or(Some(SubscriptionChoice::Create)));
        let queries = Queries::plan(&source.schema, &place, ExistingResults::Recompute, &missing, &mut plan);
        let subscriptions = Subscriptions::plan(&source.schema, &place, choice, &mut plan);
        let has_all = plan.print()?;
        let mut outcome = queries.create(&target, &[])?;
        outcome.merge(subscriptions.create(&target)?);
        is_complete &= has_all;
        if has_all && outcome.failures.is_empty() {
            outcome.merge(retention.resume()?);
        }
        let meta = target.metadata()?;
        let mut notes = retention::expiry_notes(&source, &meta, target.now_ns());
        notes.extend(args.finish.then(|| note_absent_groups(&source, &meta)).flatten());
        notes.extend(args.finish.then(|| note_no_queries(&source)).flatten());
        notes.iter().for_each(|note| outln!("note: {note}"));
        is_complete &= outcome.print();
        metadata.merge(outcome);
    } else if is_online {
        outln!(
            "continuous queries, subscriptions and retention are paused until you run `import-influxdb \
             -finish`"
        );
        outln!("run it with the same work directory: {}", dir.display());
    }
    let after = target.metadata();
    if let Some(server) = server {
        server.stop()?;
    }
    totals.iter().for_each(Totals::print);
    outln!("{}", metadata.totals());
    if is_complete && prune_progress(&work, args, &source, &after?)? {
        // Only an online migration has later steps that need the directory.
        match args.finish || !is_online {
            true => work.remove()?,
            false => work.clean()?,
        }
    }
    match (totals, is_complete) {
        (None, _) => {}
        (Some(totals), true) if source.is_partial() || totals.has_deleted_values => outln!(
            "import complete, except for the shards and files that the notes name; existing values were kept"
        ),
        (Some(_), true) => outln!("import complete: everything was imported, and existing values were kept"),
        (Some(_), false) if source.missing().is_empty() => outln!("import incomplete: see the lines above"),
        (Some(_), false) => outln!(
            "import incomplete: restore the missing files and run the same command again, or add \
             -ignore-missing to do without them"
        ),
    }
    Ok(is_complete)
}

/// After a successful run, deletes the records that no other import needs. Returns whether none remain.
fn prune_progress(work: &WorkDir, args: &ImportArgs, source: &Source, meta: &ClusterMeta) -> Result<bool> {
    let has_incomplete = !work.incomplete_groups(meta.cluster_id)?.is_empty();
    // An incomplete import may share tasks with this one.
    let finished = if has_incomplete || args.meta_only { &[] } else { source.groups.as_slice() };
    let remaining = prune_records(work, finished, meta)?;
    if remaining.is_empty() {
        return Ok(true);
    }
    let databases = meta.databases.iter().filter(|database| {
        database.retention_policies.iter().any(|policy| {
            remaining.iter().any(|task| policy.shard_groups.get(ShardGroupId(task.target_group)).is_some())
        })
    });
    outln!(
        "note: {} was kept, because an import may still need its progress (databases: {}); delete it when \
         the whole migration is done",
        work.path().display(),
        Vec::from_iter(databases.map(|database| database.name.as_str())).join(", ")
    );
    Ok(false)
}

/// Opens the root directory or the configuration file of a stopped InfluxDB, or a directory of backups.
fn open_source(path: &Path) -> Result<Source> {
    let is_server = path.is_file() || path.join("meta/meta.db").is_file();
    let inventory = match !is_server && is_influxdb_backup(path) {
        true => backups::list(path, None, None)?,
        false => directory::list(path)?,
    };
    Ok(inventory.into_source())
}

/// Imports the databases, retention policies and users, and then the values. With `pause_retention`, new
/// policies get an infinite duration.
fn import_data(
    retention: &Retention<'_>,
    pause_retention: bool,
    args: &ImportArgs,
) -> Result<(Outcome, Totals)> {
    let Retention { source, target, work } = *retention;
    progress::print_plan(source, Some(target.free_space()?));
    let cluster_id = target.metadata()?.cluster_id;
    let (own_groups, incomplete_groups) =
        (source.non_empty_group_names(), work.incomplete_groups(cluster_id)?);
    work.set_incomplete_groups(cluster_id, &incomplete_groups | &own_groups)?;
    let outcome = retention.create_containers(pause_retention)?;
    let has_containers = outcome.print();
    let name = format!("{}-{SKIPPED_FILE}", work.root().file_name().unwrap_or_default().display());
    let skipped_path = work.root().with_file_name(name);
    if args.reimport {
        reset_tasks(source, work, &target.metadata()?)?;
    }
    let totals =
        Importer { source, target, work, skipped_path, ignore_missing: args.ignore_missing }.import_values();
    if args.reimport && totals.as_ref().map_or(true, Totals::has_missing_data) {
        outln!("note: when you run the command again to resume, leave out -reimport");
    }
    let totals = totals?;
    if totals.skipped_values > 0 {
        outln!(
            "if values were skipped because a field has the wrong type on the server, you can run DROP \
             FIELD, which deletes the field in every retention policy of the database, and then add \
             -reimport, which brings deleted points back"
        );
    }
    // Skipped values are saved in a file, so they need no other run.
    if has_containers && !totals.has_missing_data() {
        work.set_incomplete_groups(cluster_id, &incomplete_groups - &own_groups)?;
    }
    Ok((outcome, totals))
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
