//! `tidemarkd export-influxdb`: converts a stopped server or a backup to an InfluxDB 1.x directory. It writes
//! `meta/meta.db` and the TSM files of each shard; influxd rebuilds everything else.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use futures_lite::future::block_on;
use tidemark_cli::outln;
use tidemark_cli::server::{ExportArgs, config_file};
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_meta::ClusterMeta;
use tidemark_meta::store::offline;

use super::common::admin_client::{AdminClient, RetryPolicy};
use super::common::file_owner::{Owner, create_owned_dir};
use super::common::influxdb_dir::{to_influxdb_meta, write_tsm_files};
use super::common::offline_server::{OfflineServer, load_config};
use super::common::owned_dir::{create_private_directory, write_private};
use super::common::temp_dir::TempDir;
use super::common::work_dir::WorkDir;
use super::repository::Repository;
use super::repository::checkout::{Checkout, Verification};
use super::storage::Access;
use super::{Result, failed_to};

/// Runs the export and returns whether it is complete.
pub fn export_influxdb(args: &ExportArgs) -> Result<bool> {
    match &args.backup {
        Some(backup) => export_backup(backup, &args.dir),
        None => export_server(&args.dir, config_file(args.config.as_ref()).as_deref()),
    }
}

/// Exports a stopped single-node server. Returns whether the export is complete.
fn export_server(dir: &Path, config_path: Option<&Path>) -> Result<bool> {
    require_empty(dir)?;
    let config = load_config(config_path)?;
    let stored_meta = block_on(offline::read(BlockingDisk::new(&*config.meta.dir), "journal"));
    if stored_meta.meta.nodes.len() > 1 {
        return Err(
            "this node holds only part of the cluster's data; run `tidemarkd backup -host HOST:PORT \
             BACKUP_DIR`, then `tidemarkd export-influxdb -backup BACKUP_DIR DIR`"
                .to_owned(),
        );
    }
    let work = WorkDir::open(&config.data.dir.join("move-out"))?;
    // Replay the WAL and snapshot each shard explicitly, because shutdown may not have time to flush a large
    // cache.
    let (server, connection) = OfflineServer::start(config_path, &config, work.path())?;
    let client = AdminClient::new(connection)?;
    let meta = client.metadata()?;
    for (group, shard) in meta.live_shards() {
        client.snapshot_shard(group, shard, 0, None, RetryPolicy::Backoff)?;
    }
    server.stop()?;
    write(&meta, &config.data.dir, work.path(), dir)?;
    work.remove().map(|()| true)
}

fn export_backup(backup: &Path, dir: &Path) -> Result<bool> {
    require_empty(dir)?;
    let repository = Repository::open(backup, Access::Read)?;
    let snapshot = repository.load_newest()?;
    outln!("using {}", snapshot.describe());
    // Put temporary files in the output directory, so that the backup is not modified.
    create_output(dir)?;
    let checkout = Checkout::new(TempDir::new_in(dir)?);
    let problems = checkout.add_all(&repository, &snapshot, Verification::Required);
    problems.iter().for_each(|problem| outln!("MISSING: {problem}"));
    write(&snapshot.meta, checkout.path(), checkout.path(), dir).map(|()| problems.is_empty())
}

fn require_empty(dir: &Path) -> Result<()> {
    let is_empty = match fs::read_dir(dir) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) if error.kind() == ErrorKind::NotFound => true,
        Err(error) => return Err(failed_to("list", dir)(error)),
    };
    if is_empty { Ok(()) } else { Err(format!("cannot export: {} is not empty", dir.display())) }
}

/// Creates the output directory with private `meta` and `data` subdirectories. Returns their intended owner.
fn create_output(dir: &Path) -> Result<Option<Owner>> {
    dir.parent().map_or(Ok(None), create_owned_dir).map_err(failed_to("create directory", dir))?;
    let owner = Owner::for_dir(dir);
    for path in [dir, &dir.join("meta"), &dir.join("data")] {
        create_private_directory(path).map_err(failed_to("create directory", path))?;
        owner.map_or(Ok(()), |owner| owner.chown(path)).map_err(failed_to("change the owner of", path))?;
    }
    Ok(owner)
}

/// Converts the data directory or backup at `root` to an InfluxDB directory at `dir`. Temporary files go in
/// `scratch`.
fn write(meta: &ClusterMeta, root: &Path, scratch: &Path, dir: &Path) -> Result<()> {
    let owner = create_output(dir)?;
    let scratch = std::path::absolute(scratch).map_err(failed_to("resolve", scratch))?;
    let written = write_tsm_files(meta, root, &scratch.to_string_lossy(), dir)?;
    for (database, policy, values) in &written {
        outln!("{database}.{policy}: {values} values");
    }
    let (metadata, users_needing_password_reset) = to_influxdb_meta(meta)?;
    write_private(&dir.join("meta/meta.db"), &metadata.to_bytes())?;
    if !users_needing_password_reset.is_empty() {
        outln!(
            "influxd cannot verify the passwords of these users; set new ones: {}",
            users_needing_password_reset.join(", ")
        );
    }
    outln!(
        "exported {} databases, {} retention policies, {} users and {} values",
        meta.databases.len(),
        written.len(),
        meta.users.len(),
        written.iter().map(|(_, _, values)| values).sum::<u64>()
    );
    owner.map_or(Ok(()), |owner| owner.chown_recursive(dir)).map_err(failed_to("change the owner of", dir))
}
