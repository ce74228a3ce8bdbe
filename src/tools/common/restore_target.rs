//! Opens the server that `restore` writes to, whatever the format of the backup.

use std::collections::BTreeSet;
use std::path::Path;

use tidemark_cli::server::{RestoreArgs, SubscriptionChoice};

use crate::common::admin_client::AdminClient;
use crate::common::login::DEFAULT_HOST;
use crate::common::metadata::expiry::MONITOR_DATABASE;
use crate::common::target::Target;
use crate::common::temp_dir::TempDir;
use crate::common::work_dir::WorkDir;
use crate::{Result, failed_to};

/// Fails if nothing names a target.
pub(crate) fn open(args: &RestoreArgs) -> Result<Target> {
    if !args.host.is_empty() || (args.portable || args.online) && args.config.is_none() {
        return Target::running(&args.host, &args.login);
    }
    let target = Target::stopped(args.config.as_ref())?;
    if target.is_unnamed() {
        return Err(format!(
            "no target: add -host {DEFAULT_HOST} for a running server, or -config FILE for a stopped one; to \
             restore into {target}, create that directory first"
        )
        .into());
    }
    Ok(target)
}

/// Returns the database that `-newdb` renames if none is selected: the only one besides `_internal`.
pub(crate) fn only_database<'a>(names: impl Iterator<Item = &'a String>) -> Result<String> {
    let names = BTreeSet::from_iter(names.filter(|name| *name != MONITOR_DATABASE));
    match (names.first(), names.len()) {
        (Some(name), 1) => Ok((*name).clone()),
        (_, count) => {
            Err(format!("-newdb requires -database, because the backup has {count} databases").into())
        }
    }
}

/// Returns what to do with the subscriptions of the cluster `source`, if that is clear.
pub(crate) fn subscription_choice(
    target: &Target,
    source: u64,
    args: &RestoreArgs,
) -> Option<SubscriptionChoice> {
    args.subscriptions.or(target.is_cluster(source).then_some(SubscriptionChoice::Create))
}

/// Creates a temporary directory in `-work`, or else in a stopped server's data directory or the usual place.
pub(crate) fn temp_dir(target: &Target, args: &RestoreArgs) -> Result<TempDir> {
    let new_in = |dir: &Path| TempDir::new_in(dir).map_err(|error| error.advice("choose another with -work"));
    if let Some(dir) = &args.work {
        return std::fs::create_dir_all(dir)
            .map_err(failed_to("create directory", dir))
            .and_then(|()| new_in(dir));
    }
    // The data directory may not exist yet.
    let parent =
        target.data_dir().filter(|_| !args.dry_run).and_then(|it| it.ancestors().find(|it| it.is_dir()));
    let usual =
        || TempDir::new().map_err(|error| error.reword(|it| format!("{it}, or choose one with -work")));
    parent.and_then(|dir| new_in(dir).ok()).map_or_else(usual, Ok)
}

/// Calls `restore` with a client for the target and a temporary directory.
pub(crate) fn with_client(
    target: &Target,
    args: &RestoreArgs,
    restore: impl FnOnce(&AdminClient, &TempDir) -> Result<bool>,
) -> Result<bool> {
    // Starting the server turns an empty directory into a node, so an unusable `-work` must fail first.
    drop(temp_dir(target, args)?);
    let work = target.data_dir().map(|dir| WorkDir::open(&dir.join("restore"))).transpose()?;
    let log_dir = work.as_ref().map_or(Path::new(""), WorkDir::path);
    let mut has_run = false;
    let restored = target.with_client(log_dir, |client| {
        has_run = true;
        Ok(temp_dir(target, args).and_then(|temp| restore(client, &temp)))
    });
    // An error at startup quotes the log. If the server fails later, its log stays.
    work.filter(|_| restored.is_ok() || !has_run).map_or(Ok(()), WorkDir::remove)?;
    restored?
}
