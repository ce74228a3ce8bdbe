//! Opens the server that `restore` writes to, whatever the format of the backup.

use std::path::Path;

use futures_lite::future::block_on;
use tidemark_cli::server::{RestoreArgs, config_file};
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_meta::ClusterMeta;
use tidemark_meta::store::offline;

use super::admin_client::AdminClient;
use super::login::{DEFAULT_HOST, connect};
use super::offline_server::{OfflineServer, load_config};
use super::server_clock::ServerClock;
use super::temp_dir::TempDir;
use super::work_dir::WorkDir;
use crate::{Result, failed_to};

/// Returns the address of the running server, or `None` if the target is a stopped one.
fn host(args: &RestoreArgs) -> Option<&str> {
    let is_online = (args.portable || args.online) && args.config.is_none();
    Some(args.host.as_str()).filter(|host| !host.is_empty()).or(is_online.then_some(DEFAULT_HOST))
}

/// Returns the time by which a restore skips or refuses expired data.
pub(crate) fn retention_time(target: &AdminClient, args: &RestoreArgs) -> Result<i64> {
    if args.skip_expired { target.expiry_ns() } else { Ok(target.now_ns()) }
}

/// Returns the target's metadata and [`retention_time`] without changing anything, for a dry run.
pub(crate) fn peek_target(args: &RestoreArgs) -> Result<(ClusterMeta, i64)> {
    if let Some(host) = host(args) {
        let target = AdminClient::new(connect(host, &args.login)?)?;
        return Ok((target.metadata()?, retention_time(&target, args)?));
    }
    let config = load_config(config_file(args.config.as_ref()).as_deref())?;
    let stored = block_on(offline::read(BlockingDisk::new(&*config.meta.dir), "journal"));
    // The server will resume from the time that it saved last.
    let clock = std::fs::read_to_string(config.data.dir.join("clock")).ok().filter(|_| args.skip_expired);
    let saved_ns = clock.and_then(|text| text.split(' ').next()?.parse().ok()).unwrap_or(i64::MAX);
    Ok((ClusterMeta::clone(&stored.meta), ServerClock::local().now_ns().min(saved_ns)))
}

/// Creates a temporary directory in `-work`, or else in `default_parent` or the usual place.
fn temp_dir(args: &RestoreArgs, default_parent: Option<&Path>) -> Result<TempDir> {
    if let Some(dir) = &args.work {
        std::fs::create_dir_all(dir).map_err(failed_to("create directory", dir))?;
    }
    match args.work.as_deref().or(default_parent) {
        Some(parent) => {
            TempDir::new_in(parent).map_err(|error| format!("{error}; choose another with -work"))
        }
        None => TempDir::new().map_err(|error| format!("{error}, or choose one with -work")),
    }
}

/// Creates a temporary directory for use before the target is opened. A stopped server's data directory may
/// not exist yet, in which case its nearest ancestor is tried.
pub(crate) fn early_temp_dir(args: &RestoreArgs) -> Result<TempDir> {
    if host(args).is_some() || args.dry_run {
        return temp_dir(args, None);
    }
    // `with_target` reports an invalid configuration.
    let config = load_config(config_file(args.config.as_ref()).as_deref()).ok();
    let parent = config.as_ref().and_then(|config| config.data.dir.ancestors().find(|dir| dir.is_dir()));
    temp_dir(args, parent).or_else(|_| temp_dir(args, None))
}

/// Calls `restore` with a client for the target and a temporary directory.
pub(crate) fn with_target(
    args: &RestoreArgs,
    restore: impl FnOnce(&AdminClient, &TempDir) -> Result<bool>,
) -> Result<bool> {
    if let Some(host) = host(args) {
        return restore(&AdminClient::new(connect(host, &args.login)?)?, &temp_dir(args, None)?);
    }
    let config_path = config_file(args.config.as_ref());
    let config = load_config(config_path.as_deref())?;
    // Starting the server turns an empty directory into a node, so an unusable `-work` must fail first.
    if args.work.is_some() {
        temp_dir(args, None)?;
    }
    let server_dir = WorkDir::open(&config.data.dir.join("restore"))?;
    let (server, connection) = match OfflineServer::start(config_path.as_deref(), &config, server_dir.path())
    {
        Ok(started) => started,
        // The error quotes the log.
        Err(error) => return server_dir.remove().and(Err(error)),
    };
    let restored = temp_dir(args, Some(&config.data.dir))
        .and_then(|temp| restore(&AdminClient::new(connection)?, &temp));
    // If the server fails, its log stays.
    let stopped = server.stop().and_then(|()| server_dir.remove());
    restored.and_then(|is_complete| stopped.map(|()| is_complete))
}
