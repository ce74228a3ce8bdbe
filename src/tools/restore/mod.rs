//! `tidemarkd restore`: restores snapshots into a stopped or running server. It prints a plan, and then
//! carries it out.
//!
//! ```text
//! schema.rs       collects the metadata
//! destination.rs  checks that no rename has made the destination ambiguous
//! tasks.rs        maps the data to the target's shard groups
//! field_types.rs  finds the fields that would hide the target's values
//! replicas.rs     waits for the target's replicas
//! data.rs         converts and uploads one shard group
//! ```
//! Every step can be repeated, so running the same command again completes an interrupted restore.

mod data;
pub(crate) mod destination;
mod field_types;
pub(crate) mod replicas;
mod schema;
mod tasks;

use std::path::Path;
use std::time::Instant;

use tidemark_cli::outln;
use tidemark_cli::server::RestoreArgs;
use tidemark_engine::data::ShardId;
use tidemark_meta::apply::check_name;
use tidemark_meta::directory_kind::is_backup;
use tidemark_meta::{Bucket, ClusterMeta, Feature, MetaError};

use self::data::{GroupRestore, markers_left_out};
use self::destination::Identities;
use self::field_types::TypeCheck;
use self::replicas::{obstacle, wait_for_replicas};
pub(crate) use self::tasks::NewNames;
use self::tasks::Task;
use crate::Result;
use crate::common::admin_client::AdminClient;
use crate::common::metadata::expiry::Expiry;
use crate::common::metadata::{
    ExistingResults, Objects, Queries, Schema, plan_buckets, plan_containers, plan_series_limits,
    plan_subscriptions,
};
use crate::common::pinned_names::PinnedNames;
use crate::common::plan::{Line, Plan};
use crate::common::restore_target::{self, only_database, subscription_choice, temp_dir, with_client};
use crate::common::shard_groups::{RequiredRange, describe, ensure_shard_groups};
use crate::common::target::Target;
use crate::common::units::{format_duration, format_size};
use crate::import::{is_influxdb_backup, restore_influxdb_backup};
use crate::repository::scope::Scope;
use crate::repository::{Repository, has_history};
use crate::select::{Request, Selected, shard_refs};
use crate::storage::Access;

/// Restores from a repository, or from backups in InfluxDB's formats. Returns whether everything was
/// restored.
pub fn restore(args: &RestoreArgs) -> Result<bool> {
    for name in args.newdb.iter().chain(&args.newrp) {
        check_name(name).map_err(|error| format!("cannot restore under the name {name:?}: {error}"))?;
    }
    if args.replace && args.selection.has_empty_name() {
        return Err("the selected name is empty; leave its flag out to replace everything".into());
    }
    // A directory may hold both kinds.
    let prefers_influxdb = args.portable || !is_backup(&args.dir) && !has_history(&args.dir)?;
    if prefers_influxdb && is_influxdb_backup(&args.dir) {
        return restore_influxdb_backup(args, &restore_target::open(args)?);
    }
    if args.ignore_missing {
        return Err("-ignore-missing applies only to backups in InfluxDB's formats".into());
    }
    if args.newrp.is_some() && args.selection.retention_policy().is_empty() && args.shard.is_none() {
        return Err("-newrp requires -retention".into());
    }
    let scope = Scope::from_flags(&args.selection, args.start.as_deref(), args.end.as_deref())?;
    let request = Request { scope, measurement: args.measurement.clone(), shard: args.shard.map(ShardId) };
    let repository = Repository::open(&args.dir, Access::Read)?;
    let (target, mut plan) = (restore_target::open(args)?, Plan::default());
    let temp = temp_dir(&target, args)?;
    let mut selected =
        Selected::new(repository, &args.choice, &request, &|id| target.is_cluster(id), temp.path())?;
    if args.newdb.is_some() && selected.request.scope.database.is_none() {
        let databases = selected.snapshots.iter().flat_map(|snapshot| &snapshot.meta.databases);
        selected.request.scope.database = Some(only_database(databases.map(|it| &it.name))?);
    }
    let restore = Restore::plan(args, &selected, &target, temp.path(), &mut plan)?;
    drop(temp);
    plan.carry_out(args.dry_run, |is_complete| {
        with_client(&target, args, |client, temp| restore.run(client, temp.path(), is_complete))
    })
}

/// A planned restore. Its names are those on the target.
struct Restore<'a> {
    selected: &'a Selected,
    target: &'a Target,
    replace: bool,
    schema: Schema,
    containers: Objects,
    series_limits: Objects,
    tasks: Vec<Task<'a>>,
    services: (Queries, Objects),
}

impl<'a> Restore<'a> {
    fn plan(
        args: &RestoreArgs,
        selected: &'a Selected,
        target: &'a Target,
        temp_parent: &Path,
        plan: &mut Plan,
    ) -> Result<Self> {
        selected.describe(plan);
        plan.push(Line::Target, target.to_string());
        let names = NewNames { database: args.newdb.as_deref(), policy: args.newrp.as_deref() };
        let schema = plan_schema(selected, names, &target.meta, plan);
        let mut containers = plan_containers(&schema, &target.meta, plan);
        if target.client().is_none() || target.meta.supports(Feature::Buckets) {
            containers.append(plan_buckets(&schema, &target.meta, Line::LeftOut, plan));
        } else if schema.policies().any(|(_, policy)| policy.bucket != Bucket::Derived) {
            plan.push(Line::LeftOut, format!("the names of buckets: {}", MetaError::UpgradeIncomplete));
        }
        let series_limits =
            plan_series_limits(&schema, &target.meta, selected.request.selects_points(), plan);
        // A stopped server is started with this release.
        if target.client().is_some() {
            let object =
                [&containers, &series_limits].iter().find_map(|it| it.first_unsupported(&target.meta));
            let conflict = |object| format!("{object}: {}", MetaError::UpgradeIncomplete);
            plan.extend(Line::Conflict, object.map(conflict));
        }
        let mut tasks = tasks::tasks(&selected.parts(), names, &target.meta);
        let expiry = Expiry::for_restore(&schema, target, args)?;
        let groups = tasks.iter().filter(|it| it.bytes() > 0 || expiry.is_expired(&it.target));
        let groups = groups.map(|it| it.target.clone()).collect();
        expiry.plan(groups, args.skip_expired, selected.request.scope.database.as_deref(), plan);
        tasks.retain(|it| !expiry.is_expired(&it.target));
        let missing =
            plan_points(&tasks, selected, if args.replace { Line::Replace } else { Line::Add }, plan);
        if let Some(client) = target.client() {
            TypeCheck { selected, temp_parent }.run(&mut tasks, client, &target.meta, plan)?;
            // Only its files show whether a snapshot has any.
            if !tasks.is_empty() && !target.meta.supports(Feature::NonFiniteSamples) {
                plan.push(Line::Note, markers_left_out());
            }
        }
        let mut services = Default::default();
        if !selected.request.selects_points() {
            let choice = subscription_choice(target, selected.cluster_id(), args);
            services = (
                Queries::plan(&schema, target, ExistingResults::Keep, &missing, plan),
                plan_subscriptions(&schema, target, choice, plan),
            );
        }
        Ok(Self {
            selected,
            target,
            replace: args.replace,
            schema,
            containers,
            series_limits,
            tasks,
            services,
        })
    }

    /// `is_complete` says whether the plan is.
    fn run(mut self, client: &AdminClient, temp_parent: &Path, mut is_complete: bool) -> Result<bool> {
        let (started, before, selected) = (Instant::now(), &self.target.meta, self.selected);
        // A stopped server could not list its fields for the plan.
        if self.target.client().is_none() {
            let mut plan = Plan::default();
            TypeCheck { selected, temp_parent }.run(&mut self.tasks, client, before, &mut plan)?;
            is_complete &= plan.print()?;
        }
        let mut pinned = PinnedNames::new(&self.schema, before);
        pinned.check(&client.metadata()?)?;
        let mut metadata = self.containers.create(client)?;
        pinned.merge(PinnedNames::new(&self.schema, &client.metadata()?));
        let (missing, values) = self.restore_data(client, &pinned, temp_parent)?;
        metadata.merge(self.series_limits.create(client)?);
        metadata.merge(self.services.0.create(client, &missing)?);
        metadata.merge(self.services.1.create(client)?);
        pinned.check(&client.metadata()?)?;
        is_complete &= metadata.print() && missing.is_empty();
        let (total, elapsed) = (self.tasks.len(), format_duration(started.elapsed()));
        outln!("restored {} of {total} shard groups, {values} values in {elapsed}", total - missing.len());
        if !is_complete {
            outln!("the restore is incomplete; settle what is MISSING above, and restore again");
        }
        if selected.cluster_id() == before.cluster_id {
            metadata.print_returned_users();
        }
        metadata.print_kept_defaults();
        Ok(is_complete)
    }

    /// Returns the target of each task that did not succeed in full, and the number of values.
    fn restore_data(
        &self,
        target: &AdminClient,
        pinned: &PinnedNames,
        temp_parent: &Path,
    ) -> Result<(Vec<RequiredRange>, u64)> {
        // A policy that could not be created has been reported, and its tasks fail below.
        let (tasks, meta) = (&self.tasks, target.metadata()?);
        pinned.check(&meta)?;
        let ranges = tasks.iter().map(|task| task.target.clone());
        let ranges = ranges.filter(|it| meta.retention_policy(&it.database, &it.policy).is_some());
        ensure_shard_groups(target, &ranges.collect::<Vec<_>>())?;
        let (mut meta, mut point) = wait_for_replicas(target)?;
        let (selected, replace) = (self.selected, self.replace);
        let restore = GroupRestore { selected, target, meta: meta.clone(), replace, temp_parent };
        let (mut written, mut missing, mut values) = (Vec::new(), Vec::new(), 0);
        for (at, task) in tasks.iter().enumerate() {
            pinned.check(&meta)?;
            let RequiredRange { database, policy, time, .. } = &task.target;
            let groups =
                meta.retention_policy(database, policy).into_iter().flat_map(|it| it.groups_in(*time));
            let (groups, values_before): (Vec<_>, _) = (groups.cloned().collect(), values);
            let (mut problems, mut has_target_failed, mut is_exact) = (Vec::new(), false, true);
            if groups.is_empty() {
                problems.push("the target has no such shard group".to_owned());
            }
            for group in &groups {
                if let Some(obstacle) = obstacle(group, &meta, &point.unreachable) {
                    problems.push(obstacle);
                    continue;
                }
                let outcome = restore.run(task, group)?;
                is_exact &= outcome.is_exact;
                has_target_failed |= !outcome.target_problems.is_empty();
                problems.extend(outcome.source_problems.into_iter().chain(outcome.target_problems));
                values += outcome.values;
            }
            outln!(
                "[{}/{}] {}: {} values",
                at + 1,
                tasks.len(),
                task.target.describe(),
                values - values_before
            );
            problems.iter().for_each(|problem| outln!("MISSING: {}: {problem}", task.target.describe()));
            match problems.is_empty() && is_exact {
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
                outln!("MISSING: {}: the shard group was dropped during the restore", task.target.describe());
                missing.push(task.target.clone());
            }
        }
        Ok((missing, values))
    }
}

/// Returns the metadata to restore, under its names in the target.
fn plan_schema(selected: &Selected, names: NewNames<'_>, target: &ClusterMeta, plan: &mut Plan) -> Schema {
    let Selected { repository, request, snapshots, .. } = selected;
    let mut schema = schema::collect(snapshots);
    schema.select(request.scope.database.as_deref(), request.scope.policy.as_deref());
    if request.selects_points() {
        // A restore of some points must not bring back dropped users.
        schema.users.iter_mut().for_each(|user| user.clear_credentials());
        let has_services = schema.queries().next().is_some()
            || schema.policies().any(|(_, it)| !it.subscriptions.is_empty());
        let text =
            || "continuous queries and subscriptions, because only some points are selected".to_owned();
        plan.extend(Line::LeftOut, has_services.then(text));
    }
    if selected.cluster_id() == target.cluster_id {
        let later = repository.entries().unwrap_or_default().into_iter().rev();
        let later = later.take_while(|entry| entry.id != snapshots[0].id);
        let later = later.filter_map(|entry| repository.load(&entry).ok().map(|it| it.meta));
        let identities = Identities::new(snapshots, later.filter(|it| it.cluster_id == target.cluster_id));
        plan.extend(Line::Conflict, identities.check(&schema, names, target).err());
        schema.original_ids.extend(identities.ids.values());
    }
    plan.extend(Line::LeftOut, schema.rename(names.database, names.policy));
    schema
}

/// Adds a line of the given `kind` for each retention policy. Returns the tasks whose source has a known gap.
fn plan_points(tasks: &[Task<'_>], selected: &Selected, kind: Line, plan: &mut Plan) -> Vec<RequiredRange> {
    for tasks in tasks.chunk_by(|a, b| a.target.names() == b.target.names()) {
        let bytes = format_size(tasks.iter().map(Task::bytes).fold(0, u64::saturating_add));
        let filter = match selected.request.selects_points() {
            true => format!("; only {}", selected.request.describe()),
            false => String::new(),
        };
        let groups = Vec::from_iter(tasks.iter().map(|it| it.target.clone()));
        plan.push(kind, format!("{}, up to {bytes}{filter}", describe(&groups)));
    }
    let mut missing = Vec::new();
    for task in tasks {
        for part in &task.parts {
            for gap in shard_refs(part.group.info).flat_map(|it| selected.known_gaps(part.snapshot, it)) {
                plan.push(Line::Missing, format!("{}: {gap}", task.target.describe()));
                missing.push(task.target.clone());
            }
        }
    }
    missing
}
