//! `tidemarkd restore` of a backup in InfluxDB's portable or legacy format. Unlike an import, it is complete
//! in one run, and it never resumes: the target may have lost the values of an earlier run since.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use tidemark_cli::outln;
use tidemark_cli::server::RestoreArgs;
use tidemark_meta::ClusterMeta;

use super::importer::Importer;
use super::inventory::location;
use super::retention::{expired_groups, is_expired};
use super::source::{Source, SourceGroup};
use super::{backups, progress, renamed_target};
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::metadata::expiry::{Expiry, MONITOR_DATABASE};
use crate::common::metadata::{Containers, ExistingResults, Queries, Subscriptions};
use crate::common::plan::{Line, Plan};
use crate::common::restore_target::{retention_time, subscription_choice, with_client};
use crate::common::target::Target;
use crate::common::temp_dir::TempDir;
use crate::common::units::{format_time, parse_time};
use crate::common::work_dir::WorkDir;

/// The file that lists skipped values. It is created next to the temporary directory.
const SKIPPED_FILE: &str = "tidemark-restore-left-out.txt";

/// How long to wait for the owners to apply the earlier deletes.
const DELETE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Restores the backup in `args.dir`. Returns whether everything that was selected has been restored.
pub(crate) fn restore_influxdb_backup(args: &RestoreArgs, target: &Target) -> Result<bool> {
    let unsupported = [
        ("snapshot", args.choice.snapshot.is_some()),
        ("cluster", args.choice.cluster.is_some()),
        ("fill-gaps", args.choice.fill_gaps),
        ("measurement", args.measurement.is_some()),
        ("start", args.start.is_some()),
        ("end", args.end.is_some()),
        ("replace", args.replace),
    ];
    if let Some((name, _)) = unsupported.into_iter().find(|(_, is_given)| *is_given) {
        return Err(format!("-{name} needs a repository, but {} has InfluxDB's format", args.dir.display()));
    }
    let until = args.choice.time.as_ref().map(|text| parse_time("time", text)).transpose()?;
    let inventory = backups::list(&args.dir, non_empty(args.selection.database()), until)?;
    let cluster_id = inventory.metadata.cluster_id;
    let mut source = inventory.into_source();
    let all_groups = source.groups.clone();
    select(&mut source, args)?;
    if args.ignore_missing {
        source.ignore_missing();
    }
    let selected_groups = source.groups.clone();
    let mut plan = Plan::default();
    plan.push(Line::Source, format!("the backups of server {cluster_id} in {}", args.dir.display()));
    plan.push(Line::Target, target.to_string());
    let check = renamed_target::check(cluster_id, &all_groups, &selected_groups, args, &target.meta);
    plan.extend(Line::Conflict, check.err());
    plan.extend(Line::LeftOut, rename(&mut source, args.newdb.as_deref(), args.newrp.as_deref())?);
    check_retention(&mut source, &target.meta, retention_time(target, args)?, args, &mut plan);
    let containers = Containers::plan(&source.schema, &target.meta, &mut plan);
    let queries = Queries::plan(&source.schema, target, ExistingResults::Keep, &[], &mut plan);
    let choice = subscription_choice(target, cluster_id, args);
    let subscriptions = Subscriptions::plan(&source.schema, target, choice, &mut plan);
    let is_useful = plan.print()?;
    if args.dry_run {
        return Ok(progress::print_dry_run(&source) && is_useful);
    }
    with_client(target, args, |client, temp| {
        restore(&source, (containers, queries, subscriptions), client, temp, is_useful)
    })
}

fn non_empty(name: &str) -> Option<&str> {
    Some(name).filter(|name| !name.is_empty())
}

fn restore(
    source: &Source,
    (containers, queries, subscriptions): (Containers, Queries, Subscriptions),
    target: &AdminClient,
    temp: &TempDir,
    is_useful: bool,
) -> Result<bool> {
    let work = &WorkDir::open(&temp.path().join("work"))?;
    let skipped_path = temp.path().with_file_name(SKIPPED_FILE);
    progress::print_plan(source, Some(target.free_space()?));
    wait_for_deletes(source, target)?;
    let mut metadata = containers.create(target)?;
    metadata.print();
    let totals = Importer { source, target, work, skipped_path, ignore_missing: false }.import_values()?;
    let mut services = queries.create(target, &totals.missing_groups)?;
    services.merge(subscriptions.create(target)?);
    services.print();
    metadata.merge(services);
    totals.print();
    outln!("{}", metadata.totals());
    let is_complete = totals.is_complete() && metadata.failures.is_empty() && is_useful;
    match is_complete {
        true if source.is_partial() => outln!(
            "restore complete, except for the shards and files that the notes name; existing values were kept"
        ),
        true => outln!("restore complete: existing values were kept"),
        false if source.missing().is_empty() => outln!("restore incomplete: see the lines above"),
        false => outln!(
            "restore incomplete: put the missing files back, or add -ignore-missing to do without them"
        ),
    }
    Ok(is_complete)
}

/// Waits until every replica has applied the earlier deletes, which would otherwise remove restored points.
fn wait_for_deletes(source: &Source, target: &AdminClient) -> Result<()> {
    let started = Instant::now();
    target.backup_point()?;
    loop {
        let meta = target.metadata()?;
        let restored = source.schema.databases.iter().filter_map(|database| meta.database(&database.name));
        let mut deletes = meta
            .pending_deletes
            .iter()
            .filter(|delete| restored.clone().any(|database| database.id == delete.target.database));
        let lagging_owner = deletes.find_map(|delete| {
            delete.remaining.iter().copied().find(|node| {
                delete
                    .target
                    .groups(&meta)
                    .any(|(_, group)| group.shards.iter().any(|it| it.has_replica_on(*node)))
            })
        });
        match lagging_owner {
            None => return Ok(()),
            Some(node) if started.elapsed() > DELETE_TIMEOUT => {
                return Err(format!(
                    "node {node} has not yet applied a delete; start it or remove it from the cluster"
                ));
            }
            Some(_) => std::thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Reduces the source to the selected database, retention policy and shard. Fails if it has none of them.
fn select(source: &mut Source, args: &RestoreArgs) -> Result<()> {
    let mut database = non_empty(args.selection.database()).map(str::to_owned);
    let mut policy = non_empty(args.selection.retention_policy()).map(str::to_owned);
    let matches =
        |selected: &Option<String>, name: &str| selected.as_ref().is_none_or(|selected| selected == name);
    source.groups.retain(|group| matches(&database, &group.database) && matches(&policy, &group.policy));
    if let Some(id) = args.shard {
        source.groups.iter_mut().for_each(|group| group.shards.retain(|shard| shard.id == id));
        source.groups.retain(|group| !group.is_empty());
        let group =
            source.groups.first().ok_or(format!("the selected part of the backup has no shard {id}"))?;
        (database, policy) = (Some(group.database.clone()), Some(group.policy.clone()));
    }
    if database.is_none() && args.newdb.is_some() {
        database = Some(only_database(source)?);
        source.groups.retain(|group| matches(&database, &group.database));
    }
    if database.is_none() && policy.is_none() {
        return Ok(());
    }
    source.schema.select(database.as_deref(), policy.as_deref());
    let selection = [
        database.as_ref().map(|name| format!("database {name:?}")),
        policy.as_ref().map(|name| format!("retention policy {name:?}")),
    ];
    let selection = Vec::from_iter(selection.into_iter().flatten()).join(" with ");
    if source.schema.databases.is_empty() {
        return Err(format!("the backup has no {selection}"));
    }
    // Their missed windows may need the points of other shards.
    for database in source.schema.databases.iter_mut().filter(|_| args.shard.is_some()) {
        source.notes.extend(database.continuous_queries.drain(..).map(|query| {
            format!(
                "skipped continuous query {} of {}, because -shard restores only some points",
                query.name, database.name
            )
        }));
    }
    // influxd saves all metadata, even if it backs up the shards of only one database.
    if !source.groups.is_empty() && source.groups.iter().all(SourceGroup::is_empty) {
        return Err(format!("the backup has the metadata of {selection}, but none of its shards"));
    }
    source.unlisted.retain(|shard| {
        let is_selected =
            database.as_ref().is_none_or(|name| shard.location.starts_with(&location(name, "")))
                && policy.as_ref().is_none_or(|name| shard.location.ends_with(&location("", name)));
        (is_selected || shard.location.is_empty()) && args.shard.is_none_or(|id| id == shard.id)
    });
    Ok(())
}

/// Returns the name of the only database with data besides `_internal`.
fn only_database(source: &Source) -> Result<String> {
    let with_data = source.groups.iter().filter(|group| !group.is_empty()).map(|group| &group.database);
    let mut names: BTreeSet<&String> = with_data.filter(|name| *name != MONITOR_DATABASE).collect();
    if names.is_empty() {
        let all = source.schema.databases.iter().map(|database| &database.name);
        names.extend(all.filter(|name| *name != MONITOR_DATABASE));
    }
    match (names.first(), names.len()) {
        (Some(name), 1) => Ok((*name).clone()),
        (_, count) => Err(format!("-newdb requires -db, because the backup has {count} databases")),
    }
}

fn rename(source: &mut Source, database: Option<&str>, policy: Option<&str>) -> Result<Vec<String>> {
    if policy.is_some() && source.schema.databases.iter().any(|database| database.policies.len() > 1) {
        return Err("-newrp requires -rp, because the backup has several retention policies".to_owned());
    }
    for group in &mut source.groups {
        database.inspect(|name| (*name).clone_into(&mut group.database));
        policy.inspect(|name| (*name).clone_into(&mut group.policy));
    }
    Ok(source.schema.rename(database, policy))
}

/// Leaves out the groups that retention would delete at once.
fn check_retention(source: &mut Source, target: &ClusterMeta, now: i64, args: &RestoreArgs, plan: &mut Plan) {
    let expired = expired_groups(source, target, now);
    let remaining =
        source.groups.iter().filter(|it| !it.is_empty() && !is_expired(it, &source.schema, target, now));
    let remaining = remaining.map(|group| (&*group.database, &*group.policy)).collect();
    let expiry = Expiry { now, expired: expired.keys().copied().collect(), remaining };
    expiry.check(args.skip_expired, non_empty(args.selection.database()), (&source.schema, target), plan);
    let notes = expired.iter().map(|((database, policy), count)| {
        format!("{count} shard groups of {database}.{policy}, which have expired as of {}", format_time(now))
    });
    plan.extend(Line::LeftOut, notes);
    let expired = source.groups.extract_if(.., |group| is_expired(group, &source.schema, target, now));
    source.skipped_shards += expired.map(|group| group.shards.len()).sum::<usize>();
}
