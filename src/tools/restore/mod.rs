//! `tidemarkd restore`: restores snapshots into a stopped or running server.
//!
//! ```text
//! select.rs       chooses the snapshots
//! leftovers.rs    points out requested data that only other snapshots have
//! schema.rs       collects the metadata
//! destination.rs  checks that no rename has made the destination ambiguous
//! plan.rs         maps the data to the target's shard groups
//! field_types.rs  checks that the data would not hide the target's values
//! data.rs         converts and uploads one shard group
//! ```
//! Every step can be repeated, so running the same command again completes an interrupted restore.

mod data;
mod destination;
mod field_types;
mod identity;
mod leftovers;
mod plan;
mod renames;
mod schema;
mod select;

use std::path::Path;
use std::time::{Duration, Instant};

use tidemark_cli::server::RestoreArgs;
use tidemark_cli::{errln, outln};
use tidemark_engine::model::{NodeId, ShardId};
use tidemark_meta::directory_kind::is_backup;
use tidemark_meta::{BackupPoint, ClusterMeta, ShardGroupInfo};

use self::data::GroupRestore;
use self::field_types::TypeCheck;
use self::plan::{NewNames, Task};
use self::select::{Request, Selector};
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::metadata::expiry::{Expiry, MONITOR_DATABASE};
use crate::common::metadata::{Backlog, Schema};
use crate::common::pinned_names::PinnedNames;
use crate::common::restore_target::{early_temp_dir, peek_target, retention_time, with_target};
use crate::common::shard_groups::{RequiredRange, ensure_shard_groups};
use crate::common::temp_dir::TempDir;
use crate::common::units::{format_duration, format_size, format_time, parse_time};
use crate::import::{is_influxdb_backup, restore_influxdb_backup};
use crate::repository::scope::Scope;
use crate::repository::snapshot::Snapshot;
use crate::repository::{Repository, has_history};
use crate::storage::Access;

/// How long to wait for all nodes to apply the earlier deletes.
const DELETE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a restore with several addresses waits for unreachable nodes, and how often it asks.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(30);
const UNREACHABLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Restores from a repository, or from backups in InfluxDB's formats. Returns whether everything was
/// restored.
pub fn restore(args: &RestoreArgs) -> Result<bool> {
    // A directory may hold both kinds.
    let prefers_influxdb = args.portable || !is_backup(&args.dir) && !has_history(&args.dir)?;
    if prefers_influxdb && is_influxdb_backup(&args.dir) {
        return restore_influxdb_backup(args);
    }
    if args.ignore_missing {
        return Err("-ignore-missing applies only to backups in InfluxDB's formats".to_owned());
    }
    if !args.newrp.is_empty() && args.selection.retention_policy().is_empty() && args.shard.is_none() {
        return Err("-newrp requires -retention".to_owned());
    }
    let repository = Repository::open(&args.dir, Access::Read)?;
    let (request, snapshots) = select(args, &repository, early_temp_dir(args)?.path())?;
    let names = NewNames { database: non_empty(&args.newdb), policy: non_empty(&args.newrp) };
    let mut schema = schema::collect(&snapshots);
    schema.select(request.scope.database.as_deref(), request.scope.policy.as_deref());
    if request.selects_points() {
        // A restore of some points must not bring back dropped users.
        schema.users.iter_mut().for_each(|user| user.hash = None);
        // It restores no continuous query, so none has windows to compute.
        schema.databases.iter_mut().flat_map(|it| &mut it.continuous_queries).for_each(|it| it.run = None);
    }
    let restore = Restore { args, repository: &repository, request, snapshots: &snapshots, schema, names };
    match args.dry_run {
        true => peek_target(args).and_then(|(meta, now)| restore.print_plan(&meta, now)),
        false => with_target(args, |target, temp| restore.run(target, temp)),
    }
}

fn non_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

/// Returns the request that the flags describe, and the snapshots that have its data.
fn select(
    args: &RestoreArgs,
    repository: &Repository,
    temp_parent: &Path,
) -> Result<(Request, Vec<Snapshot>)> {
    if args.snapshot.is_some() && args.time.is_some() {
        return Err("-snapshot and -time both choose a snapshot; give only one".to_owned());
    }
    let entries =
        args.snapshot.as_ref().map_or_else(|| repository.entries(), |id| Ok(vec![repository.find(id)?]))?;
    let until = args.time.as_ref().map(|text| parse_time("time", text)).transpose()?;
    let selector = Selector { repository, entries, until, temp_parent };
    let mut scope = Scope::from_flags(&args.selection, args.start.as_deref(), args.end.as_deref())?;
    if let Some(shard) = args.shard {
        scope = selector.scope_of_shard(&scope, ShardId(shard))?;
    }
    let mut request =
        Request { scope, measurement: args.measurement.clone(), shard: args.shard.map(ShardId) };
    let notes = leftovers::renamed(selector.newest_first().flatten(), &request.scope);
    notes.iter().for_each(|note| outln!("note: {note}"));
    let snapshots = selector.select(&request)?;
    if !args.newdb.is_empty() && request.scope.database.is_none() {
        let databases = snapshots.iter().flat_map(|snapshot| &snapshot.meta.databases).map(|it| &it.name);
        let mut names: Vec<&String> = databases.filter(|name| *name != MONITOR_DATABASE).collect();
        names.sort();
        names.dedup();
        let [name] = names[..] else {
            return Err(format!(
                "-newdb requires -database, because the backup has {} databases",
                names.len()
            ));
        };
        request.scope.database = Some(name.clone());
    }
    snapshots.iter().for_each(|snapshot| outln!("using {}", snapshot.describe()));
    let notes = leftovers::notes(&snapshots, selector.older_than(&snapshots[0]), &request);
    notes.iter().for_each(|note| outln!("note: {note}"));
    Ok((request, snapshots))
}

struct Restore<'a> {
    args: &'a RestoreArgs,
    repository: &'a Repository,
    request: Request,
    /// Newest first.
    snapshots: &'a [Snapshot],
    /// The selected metadata, under its names in the snapshots.
    schema: Schema,
    names: NewNames<'a>,
}

impl<'a> Restore<'a> {
    /// Returns the metadata and the shard groups to restore, under their names in the target. Fails if
    /// retention would delete a group, unless it may be skipped, or if a destination is ambiguous. The flag
    /// is false if every group is skipped.
    fn plan(&self, target: &ClusterMeta, now: i64) -> Result<(Schema, Vec<Task<'a>>, bool)> {
        let mut schema = self.schema.clone();
        let later = self.repository.entries().unwrap_or_default().into_iter().rev();
        let later = later.take_while(|entry| entry.id != self.snapshots[0].id);
        let later =
            Vec::from_iter(later.filter_map(|entry| self.repository.load(&entry).ok().map(|it| it.meta)));
        destination::check(self.snapshots, &later, &schema, self.names, target)?;
        let notes = schema.rename(self.names.database, self.names.policy);
        notes.iter().for_each(|note| outln!("note: {note}"));
        let parts = select::parts(self.snapshots, &self.request.scope);
        let tasks = plan::tasks(&parts, self.names, target).into_iter();
        let (expired, tasks): (Vec<_>, Vec<_>) =
            tasks.partition(|task| task.is_expired(&schema, target, now));
        let policies = expired.iter().map(|task| (&*task.target.database, &*task.target.policy));
        let remaining = tasks
            .iter()
            .filter(|task| task.bytes() > 0)
            .map(|task| (&*task.target.database, &*task.target.policy));
        let expiry = Expiry { now, expired: policies.collect(), remaining: remaining.collect() };
        let is_useful =
            expiry.check(self.args.skip_expired, self.request.scope.database.as_deref(), &schema, target)?;
        expired.iter().for_each(|task| {
            outln!("note: skipped {}, which has expired as of {}", task.describe(), format_time(now))
        });
        Ok((schema, tasks, is_useful))
    }

    /// Returns whether the snapshots list every shard that is needed. Does not read the files.
    fn print_plan(&self, target: &ClusterMeta, now: i64) -> Result<bool> {
        let (schema, tasks, mut is_complete) = self.plan(target, now)?;
        for database in &schema.databases {
            for policy in database
                .policies
                .iter()
                .filter(|it| target.retention_policy(&database.name, &it.name).is_none())
            {
                outln!("would create retention policy {}.{}", database.name, policy.name);
            }
        }
        for user in schema.users.iter().filter(|it| it.hash.is_some() && target.user(&it.name).is_none()) {
            outln!("would create user {}", user.name);
        }
        for task in &tasks {
            outln!("would restore {}: up to {}", task.describe(), format_size(task.bytes()));
            for part in &task.parts {
                for problem in
                    part.group.info.shards.iter().filter_map(|shard| part.snapshot.shortfall(shard.id))
                {
                    outln!("MISSING: {}: {problem}", part.group);
                    is_complete = false;
                }
            }
        }
        let bytes = tasks.iter().map(Task::bytes).fold(0, u64::saturating_add);
        outln!(
            "would restore {} shard groups, up to {}; nothing was changed",
            tasks.len(),
            format_size(bytes)
        );
        Ok(is_complete)
    }

    fn run(&self, target: &AdminClient, temp: &TempDir) -> Result<bool> {
        if target.is_previous_release()? {
            return Err("the server runs an earlier release; upgrade it before you restore".to_owned());
        }
        let (started, before) = (Instant::now(), target.metadata()?);
        let (mut schema, tasks, is_useful) = self.plan(&before, retention_time(target, self.args)?)?;
        let (repository, measurement) = (self.repository, self.request.measurement.as_deref());
        let check = TypeCheck { repository, measurement, temp_parent: temp.path() };
        let (conflicts, total) = (check.run(&tasks, target, &before)?, tasks.len());
        let (refused, tasks): (Vec<_>, Vec<_>) = tasks.into_iter().partition(|task| {
            conflicts.iter().any(|it| it.0 == task.target.database && it.1 == task.target.policy)
        });
        let notes = schema.spare_existing(&before, self.names.database.is_some());
        notes.iter().for_each(|note| outln!("note: {note}"));
        let mut backlog = Backlog::open(temp.parent(), &schema, before.cluster_id)?;
        let mut metadata = schema.plan_catch_up(target, &mut backlog, None)?;
        metadata.merge(schema.create_containers(target)?);
        let mut pinned = PinnedNames::new(&schema, &target.metadata()?);
        pinned.merge(PinnedNames::new(&schema, &before));
        let (mut missing, values) = self.restore_data(&tasks, target, &pinned, temp.path())?;
        missing.extend(refused.into_iter().map(|task| task.target));
        let restored = total - missing.len();
        if !self.request.selects_points() {
            metadata.failures.extend(schema.postpone_queries(&before, &missing));
            metadata.merge(schema.create_services(target, &mut backlog)?);
            pinned.check(&target.metadata()?)?;
        }
        let is_complete = metadata.print() && restored == total && is_useful;
        if restored < total {
            self.print_next_step();
        }
        outln!("{}", metadata.totals());
        let elapsed = format_duration(started.elapsed());
        outln!("restored {restored} of {total} shard groups, {values} values in {elapsed}");
        Ok(is_complete)
    }

    /// Says how to get the data that is missing.
    fn print_next_step(&self) {
        outln!("run the same command again when the cause is fixed");
        let entries = self.repository.entries().unwrap_or_default().into_iter().rev();
        let older = entries.skip_while(|entry| entry.id != self.snapshots[0].id).skip(1);
        let mut older = older.filter_map(|entry| self.repository.load(&entry).ok());
        let is_useful =
            |it: &Snapshot| it.is_complete() && self.request.scope.groups(&it.meta).next().is_some();
        if let Some(older) = older.find(is_useful) {
            outln!(
                "if the backup is at fault, -snapshot {} adds the points of {}",
                older.id,
                older.describe()
            );
        }
    }

    /// Returns the target of each task that did not succeed in full, and the number of values.
    fn restore_data(
        &self,
        tasks: &[Task<'_>],
        target: &AdminClient,
        pinned: &PinnedNames,
        temp_parent: &Path,
    ) -> Result<(Vec<RequiredRange>, u64)> {
        // A policy that could not be created has been reported, and its tasks fail below.
        let meta = target.metadata()?;
        pinned.check(&meta)?;
        let ranges = tasks.iter().map(|task| task.target.clone());
        let ranges = ranges.filter(|it| meta.retention_policy(&it.database, &it.policy).is_some());
        ensure_shard_groups(target, &ranges.collect::<Vec<_>>())?;
        let (mut meta, mut point) = wait_for_replicas(target)?;
        let (repository, request, replace) = (self.repository, &self.request, self.args.replace);
        let restore =
            GroupRestore { repository, target, cluster_id: meta.cluster_id, request, replace, temp_parent };
        let (mut written, mut missing, mut values) = (Vec::new(), Vec::new(), 0);
        for (at, task) in tasks.iter().enumerate() {
            pinned.check(&meta)?;
            let RequiredRange { database, policy, time } = &task.target;
            let groups =
                meta.retention_policy(database, policy).into_iter().flat_map(|it| it.groups_in(*time));
            let (groups, values_before): (Vec<_>, _) = (groups.cloned().collect(), values);
            let (mut problems, mut has_target_failed) = (Vec::new(), false);
            if groups.is_empty() {
                problems.push("the target has no such shard group".to_owned());
            }
            for group in &groups {
                if let Some(obstacle) = obstacle(group, &meta, &point.unreachable) {
                    problems.push(obstacle);
                    continue;
                }
                let outcome = restore.run(&task.parts, group)?;
                has_target_failed |= !outcome.target_problems.is_empty();
                problems.extend(outcome.source_problems.into_iter().chain(outcome.target_problems));
                values += outcome.values;
            }
            outln!("[{}/{}] {}: {} values", at + 1, tasks.len(), task.describe(), values - values_before);
            problems.iter().for_each(|problem| outln!("MISSING: {}: {problem}", task.describe()));
            match problems.is_empty() {
                true => written.push((task, groups)),
                false => missing.push(task.target.clone()),
            }
            if has_target_failed {
                (meta, point) = wait_for_replicas(target)?;
            }
        }
        let meta = target.metadata()?;
        pinned.check(&meta)?;
        for (task, groups) in written {
            if groups.iter().any(|group| meta.live_group(group.id).is_none()) {
                outln!("MISSING: {}: the shard group was dropped during the restore", task.describe());
                missing.push(task.target.clone());
            }
        }
        Ok((missing, values))
    }
}

/// Waits until the reachable replicas have all earlier writes and deletes, which would otherwise be applied
/// to the restored points.
fn wait_for_replicas(target: &AdminClient) -> Result<(ClusterMeta, BackupPoint)> {
    let (point, started) = (wait_for_nodes(target)?, Instant::now());
    loop {
        let meta = target.metadata()?;
        let mut remaining = meta.pending_deletes.iter().flat_map(|delete| &delete.remaining);
        if remaining.all(|node| point.unreachable.contains(node)) || started.elapsed() > DELETE_TIMEOUT {
            return Ok((meta, point));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns a backup point. With several addresses, first gives unreachable nodes time to return, because the
/// restore may just have left a node that has only paused.
fn wait_for_nodes(target: &AdminClient) -> Result<BackupPoint> {
    let (mut point, started) = (target.backup_point()?, Instant::now());
    if target.connection.node_count() > 1
        && let Some(node) = point.unreachable.first()
    {
        errln!("note: node {node} is unreachable; waiting up to {} s", UNREACHABLE_TIMEOUT.as_secs());
        while !point.unreachable.is_empty() && started.elapsed() < UNREACHABLE_TIMEOUT {
            std::thread::sleep(UNREACHABLE_POLL_INTERVAL);
            point = target.backup_point()?;
        }
    }
    Ok(point)
}

/// Returns why a shard group cannot be restored on all of its replicas now.
fn obstacle(group: &ShardGroupInfo, meta: &ClusterMeta, unreachable: &[NodeId]) -> Option<String> {
    let mut owners = group.shards.iter().flat_map(|shard| &shard.owners).map(|owner| owner.node);
    owners.find_map(|node| {
        let mut deletes = meta.pending_deletes.iter().filter(|delete| delete.remaining.contains(&node));
        if unreachable.contains(&node) {
            Some(format!(
                "node {node} has a replica and is unreachable; start it or remove it from the cluster"
            ))
        } else if deletes.any(|delete| delete.target.groups(meta).any(|(_, it)| it.id == group.id)) {
            Some(format!("node {node} has not yet applied a delete"))
        } else {
            None
        }
    })
}
