//! `tidemarkd backup`: adds a snapshot of a running server or cluster to a repository.

use std::time::Instant;

use serde::Deserialize;
use serde_json::Value;
use tidemark_cli::server::BackupArgs;
use tidemark_cli::{errln, outln};
use tidemark_config::Size;
use tidemark_engine::data::ShardId;
use tidemark_meta::{BackupPoint, ClusterMeta, Command};
use tidemark_model::TimeRange;

use super::audit::Audit;
use super::download::{Download, Downloaded};
use super::{destination, portable};
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::login::connect;
use crate::common::server_clock::{ServerClock, snapshot_time};
use crate::common::units::{format_duration, format_size};
use crate::repository::Repository;
use crate::repository::scope::{Scope, groups, policies};
use crate::repository::snapshot::Snapshot;

/// Runs the backup. Returns whether it is complete and the repository has no known corruption.
pub fn backup(args: &BackupArgs) -> Result<bool> {
    let (started, scope) = (Instant::now(), requested_scope(args)?);
    let rate = Size::deserialize(Value::from(if args.rate.is_empty() { "0" } else { &args.rate }));
    let bytes_per_second = rate.map_err(|error| format!("invalid size for -rate: {error}"))?.0;
    let server = AdminClient::new(connect(&args.host, &args.login)?)?;
    // Check the request before anything is created.
    let initial = server.metadata()?;
    resolve_scope(&scope, args.shard, &initial)?;
    let places = destination::check(&args.dir, &initial.repositories, args.init)?;
    let staging = args.portable.then(|| portable::Staging::open(&args.dir)).transpose()?;
    let repository =
        Repository::open_or_create(&staging.as_ref().map_or(args.dir.clone(), |it| it.repository()))?;
    let mut audit = Audit::run(&repository, &initial, args.verify, server.now_ns())?;

    if initial.nodes.len() > 1 {
        outln!("waiting up to 30 s for the replicas to receive all earlier writes");
    }
    let mut other_nodes = server.connection.node_count() - 1;
    let (scope, unscoped, meta, Downloaded { shards, checks, bytes: downloaded }) = loop {
        // Only the node that has waited for the backup point knows which replicas have reached it.
        let node = server.pinned();
        let attempt = wait_for_backup_point(&node).and_then(|(point, mut meta)| {
            check_still_selected(&scope, &initial, &meta)?;
            let (scope, unscoped) = (resolve_scope(&scope, args.shard, &meta)?, meta.clone());
            scope.apply(&mut meta);
            let download = Download {
                server: &node,
                repository: &repository,
                audit: &audit,
                point: &point,
                bytes_per_second,
                skip_errors: args.skip_errors,
            };
            let downloaded = download.run(&mut meta)?;
            Ok((scope, unscoped, meta, downloaded))
        });
        let is_complete =
            attempt.as_ref().is_ok_and(|(.., it)| it.shards.values().all(|shard| shard.is_ok()));
        if is_complete || other_nodes == 0 || !node.connection.abandon_pinned_node() {
            break attempt?;
        }
        errln!("note: {} is unavailable; continuing on another node", node.connection.target().address.url());
        other_nodes -= 1;
        // Selects a node of the same cluster.
        server.metadata()?;
    };
    print_renamed(&audit, &scope, &unscoped);
    let is_sound = audit.conclude(checks);
    let loss = Some(audit.loss_record(&server.metadata()?, &shards, server.now_ns()));

    let previous = if args.portable { portable::last_time(&args.dir) } else { audit.last_time };
    let (time, skew) = snapshot_time(server.now_ns(), ServerClock::local().now_ns(), previous);
    skew.iter().for_each(|skew| errln!("note: {skew}"));
    let source = server.connection.target().address.url();
    let mut snapshot =
        Snapshot { id: String::new(), time, source, scope, meta, shards, checks: audit.into_checks(), loss };
    snapshot.shortfalls().for_each(|shortfall| outln!("MISSING: {shortfall}"));
    let (outcome, missing_fields) = match staging {
        Some(staging) => staging.convert(repository, &snapshot, unscoped)?,
        None => repository.add(&mut snapshot).map(|()| (format!("snapshot {}", snapshot.id), 0))?,
    };
    // Best effort: earlier releases lack the command, and the cluster may be unable to commit it.
    let _ =
        places.into_iter().try_for_each(|place| server.propose_once(&Command::RecordRepository { place }));
    let (missing, total) = (snapshot.shortfalls().count(), snapshot.shards.len());
    let is_complete = missing == 0 && missing_fields == 0;
    if missing > 0 {
        outln!(
            "{missing} shards are missing or partial; fix the causes above, and then run the command again"
        );
    } else if is_complete
        && is_sound
        && snapshot.scope.time == TimeRange::ALL
        && let Err(error) = server.record_backup()
    {
        errln!("note: {error}");
    }
    outln!(
        "{outcome} {}: {} databases, {} users, {} of {total} shards in {} shard groups, {}; \
         downloaded {} in {}",
        if is_complete { "saved" } else { "is incomplete" },
        snapshot.meta.databases.len(),
        if args.portable && snapshot.scope.database.is_some() { 0 } else { snapshot.meta.users.len() },
        total - missing,
        groups(&snapshot.meta).count(),
        format_size(snapshot.bytes()),
        format_size(downloaded),
        format_duration(started.elapsed())
    );
    Ok(is_complete && is_sound)
}

fn requested_scope(args: &BackupArgs) -> Result<Scope> {
    let [start, since, end] =
        [&args.start, &args.since, &args.end].map(|it| (!it.is_empty()).then_some(it.as_str()));
    if start.is_some() && since.is_some() {
        return Err("-since and -start are the same flag; give only one".into());
    }
    if let Some(word @ ("list" | "verify" | "prune")) = args.dir.to_str().filter(|_| !args.dir.exists()) {
        return Err(format!("put {word} right after backup, or write ./{word} to name a directory").into());
    }
    if args.portable && args.verify {
        return Err("-verify checks a repository, so it cannot be used with -portable".into());
    }
    Scope::from_flags(&args.selection, start.or(since), end)
}

/// Checks the names in `scope`, and narrows it to the group of `shard`.
fn resolve_scope(scope: &Scope, shard: Option<u64>, meta: &ClusterMeta) -> Result<Scope> {
    scope.check_names(meta)?;
    let Some(shard) = shard else { return Ok(scope.clone()) };
    scope
        .narrow_to_shard(meta, ShardId(shard))
        .ok_or_else(|| format!("shard {shard} not found in {scope}").into())
}

/// Fails if a rename has moved a retention policy out of `scope`. The snapshot would lack writes that were
/// acknowledged before the command started. The download uses ids, so a later rename does not affect it.
fn check_still_selected(scope: &Scope, initial: &ClusterMeta, current: &ClusterMeta) -> Result<()> {
    for (old_database, old_policy) in scope.policies(initial) {
        if let Some(database) = current.database_by_id(old_database.id)
            && let Some(policy) = database.retention_policies.iter().find(|it| it.id == old_policy.id)
            && !scope.has_policy(&database.name, &policy.name)
        {
            return Err(format!(
                "{}.{} was renamed to {}.{} during the backup; run it again with the new name",
                old_database.name, old_policy.name, database.name, policy.name
            )
            .into());
        }
    }
    Ok(())
}

/// Prints a note for each retention policy that a rename has moved out of `scope` since its previous backup.
fn print_renamed(audit: &Audit, scope: &Scope, meta: &ClusterMeta) {
    for (database, policy) in policies(meta) {
        if !scope.has_policy(&database.name, &policy.name)
            && let Some((old_database, old_policy)) = audit.previous_names(policy.id, scope)
        {
            errln!(
                "note: {old_database}.{old_policy} was renamed to {}.{} and is not in this snapshot; \
                 back it up under the new name",
                database.name,
                policy.name
            );
        }
    }
}

/// Returns the point in time that a backup covers, and the metadata as of then or later.
fn wait_for_backup_point(server: &AdminClient) -> Result<(BackupPoint, ClusterMeta)> {
    // Fetch the metadata after the backup point, so that it has every shard that acknowledged an earlier
    // write.
    let mut point = server.backup_point()?;
    let meta = server.metadata()?;
    for node in &point.unreachable {
        let name = meta.node(*node).map_or_else(String::new, |info| format!(", {}", info.http_address));
        errln!(
            "note: node {node}{name} is unreachable; recent writes that only it received are not in \
             the backup"
        );
    }
    if meta.nodes.len() > 1 && !server.is_previous_release()? {
        // Any timestamp above 0 makes the server insist on replicas that are current.
        point.timestamp = point.timestamp.max(1);
    }
    Ok((point, meta))
}

#[cfg(test)]
mod tests {
    use super::check_still_selected;
    use crate::repository::fixtures::{meta, snapshot};

    #[test]
    fn backup_fails_if_a_rename_moves_data_out_of_its_scope() {
        for (initial, current, is_ok) in [
            ("a.* a1.r2", "b1.r2 a3.r4", false),
            ("a.r a1.r2", "a1.s2.r3", false),
            ("a.* a1.r2", "a1.s2", true),
            ("*.* a1.r2", "b1.s2", true),
        ] {
            let initial = snapshot(initial);
            let checked = check_still_selected(&initial.scope, &initial.meta, &meta(current));
            assert_eq!(checked.is_ok(), is_ok, "{current}");
        }
    }
}
