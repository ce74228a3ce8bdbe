//! `tidemarkd restore` of a backup in InfluxDB's portable or legacy format. Unlike an import, it is complete
//! in one run, and it never resumes: the target may have lost the values of an earlier run since.

use tidemark_cli::server::RestoreArgs;
use tidemark_engine::data::ShardGroupId;
use tidemark_meta::ClusterMeta;

use super::importer::Importer;
use super::inventory::location;
use super::skipped::SkippedFile;
use super::source::{LeftOut, Source, SourceGroup};
use super::state::State;
use super::step::Pass;
use super::target_check::wait_for_deletes;
use super::{backups, progress, version};
use crate::Result;
use crate::common::metadata::expiry::Expiry;
use crate::common::metadata::{ExistingResults, Queries, plan_containers, plan_subscriptions};
use crate::common::plan::{Line, Plan};
use crate::common::restore_target::{only_database, subscription_choice, with_client};
use crate::common::target::Target;
use crate::common::units::parse_time;
use crate::repository::scope::{Scope, policies};
use crate::restore::NewNames;
use crate::restore::destination::Identities;

/// The file that lists skipped values. It is created next to the temporary directory.
const SKIPPED_FILE: &str = "tidemark-restore-left-out.txt";

/// Restores the backup in `args.dir`. Returns whether everything that was selected has been restored.
pub(crate) fn restore_influxdb_backup(args: &RestoreArgs, target: &Target) -> Result<bool> {
    let unsupported = [
        ("snapshot", args.choice.snapshot.is_some()),
        ("cluster", args.choice.cluster.is_some()),
        ("fill-gaps", args.choice.fill_gaps),
        ("measurement", args.measurement.is_some()),
        ("start", args.start.is_some()),
        ("end", args.end.is_some()),
    ];
    if let Some((name, _)) = unsupported.into_iter().find(|(_, is_given)| *is_given) {
        return Err(
            format!("-{name} needs a repository, but {} has InfluxDB's format", args.dir.display()).into()
        );
    }
    let until = args.choice.time.as_ref().map(|text| parse_time("time", text)).transpose()?;
    let scope = Scope::from_flags(&args.selection, None, None)?;
    version::refuse_in(&args.dir)?;
    let inventory = backups::list(&args.dir, scope.database.as_deref(), until)?;
    let cluster_id = inventory.metadata.cluster_id;
    let mut source = inventory.into_source();
    let identities = identify(&source, &target.meta);
    select(&mut source, scope.clone(), args)?;
    if args.ignore_missing {
        source.ignore_missing();
    }
    let mut plan = Plan::default();
    plan.push(Line::Source, format!("the backups of server {cluster_id} in {}", args.dir.display()));
    plan.push(Line::Target, target.to_string());
    let names = NewNames { database: args.newdb.as_deref(), policy: args.newrp.as_deref() };
    plan.extend(Line::Conflict, identities.check(&source.schema, names, &target.meta).err());
    source.schema.original_ids.extend(identities.ids.values());
    plan.extend(Line::LeftOut, rename(&mut source, names)?);
    let expiry = Expiry::for_restore(&source.schema, target, args)?;
    let groups = source.groups.iter().filter(|it| !it.is_empty()).map(SourceGroup::required_range);
    expiry.plan(groups.collect(), args.skip_expired, scope.database.as_deref(), &mut plan);
    let expired = source.groups.extract_if(.., |group| expiry.is_expired(&group.required_range()));
    source.skipped_shards += expired.map(|group| group.shards.len()).sum::<usize>();
    let (pass, mut state) = (if args.replace { Pass::Replace } else { Pass::Again }, State::default());
    progress::plan_points(&source, pass, &target.meta, target.client(), &state, &mut plan)?;
    let containers = plan_containers(&source.schema, &target.meta, &mut plan);
    let queries =
        Queries::plan(&source.schema, target, ExistingResults::Keep, &source.missing_ranges(), &mut plan);
    let choice = subscription_choice(target, cluster_id, args);
    let subscriptions = plan_subscriptions(&source.schema, target, choice, &mut plan);
    let (source, state, replace) = (&source, &mut state, args.replace);
    let is_same_cluster = cluster_id == target.meta.cluster_id;
    plan.carry_out(args.dry_run, |mut is_complete| {
        with_client(target, args, |target, temp| {
            let scratch = temp.path();
            let skipped = SkippedFile::new(scratch.with_file_name(SKIPPED_FILE), None);
            wait_for_deletes(source, target)?;
            let mut metadata = containers.create(target)?;
            let totals = Importer { source, target, scratch, state, skipped, replace, ignore_missing: false }
                .import_values()?;
            metadata.merge(queries.create(target, &totals.missing_groups)?);
            metadata.merge(subscriptions.create(target)?);
            is_complete &= metadata.print() && totals.is_complete();
            totals.print_result("restore", source, pass, is_complete);
            if is_same_cluster {
                metadata.print_returned_users();
            }
            metadata.print_kept_defaults();
            Ok(is_complete)
        })
    })
}

/// Finds the source's databases and policies in `target`. The backup lacks their ids, but its shard groups
/// keep theirs. Compares time ranges too, because an export to InfluxDB keeps the cluster id and then assigns
/// group ids of its own.
fn identify(source: &Source, target: &ClusterMeta) -> Identities {
    let mut identities = Identities::default();
    for group in source.groups.iter().filter(|group| group.server_id == target.cluster_id) {
        let found = policies(target).find(|(_, policy)| {
            policy.shard_groups.get(ShardGroupId(group.id)).is_some_and(|it| it.range() == group.time_range())
        });
        let Some((database, policy)) = found else { continue };
        identities.ids.insert((group.database.clone(), None), database.id.0);
        identities.ids.insert((group.database.clone(), Some(group.policy.clone())), policy.id.0);
    }
    identities
}

/// Reduces the source to the selected database, retention policy and shard. Fails if it has none of them.
fn select(source: &mut Source, mut scope: Scope, args: &RestoreArgs) -> Result<()> {
    source.groups.retain(|group| scope.has_policy(&group.database, &group.policy));
    if let Some(id) = args.shard {
        source.groups.iter_mut().for_each(|group| group.shards.retain(|shard| shard.id == id));
        source.groups.retain(|group| !group.is_empty());
        let group =
            source.groups.first().ok_or(format!("the selected part of the backup has no shard {id}"))?;
        (scope.database, scope.policy) = (Some(group.database.clone()), Some(group.policy.clone()));
    }
    if scope.database.is_none() && args.newdb.is_some() {
        let with_data = source.groups.iter().filter(|group| !group.is_empty()).map(|group| &group.database);
        let listed = source.schema.databases.iter().map(|database| &database.name);
        scope.database = Some(only_database(with_data).or_else(|_| only_database(listed))?);
        source.groups.retain(|group| scope.has_database(&group.database));
    }
    if scope == Scope::ALL {
        return Ok(());
    }
    let Scope { database, policy, .. } = &scope;
    source.schema.select(database.as_deref(), policy.as_deref());
    if source.schema.databases.is_empty() {
        return Err(format!("the backup has nothing in {scope}").into());
    }
    let is_selected = |place: &str| {
        place.is_empty()
            || database.as_ref().is_none_or(|name| place.starts_with(&location(name, "")))
                && policy.as_ref().is_none_or(|name| place.ends_with(&location("", name)))
    };
    source.left_out.retain(|it| is_selected(&it.location));
    // Their missed windows may need the points of other shards.
    for database in source.schema.databases.iter_mut().filter(|_| args.shard.is_some()) {
        source.left_out.extend(database.continuous_queries.drain(..).map(|query| LeftOut {
            location: String::new(),
            message: format!(
                "continuous query {} of {}, because -shard restores only some points",
                query.name, database.name
            ),
        }));
    }
    // influxd saves all metadata, even if it backs up the shards of only one database.
    if !source.groups.is_empty() && source.groups.iter().all(SourceGroup::is_empty) {
        return Err(format!("the backup has the metadata of {scope}, but none of its shards").into());
    }
    source
        .unlisted
        .retain(|shard| is_selected(&shard.location) && args.shard.is_none_or(|id| id == shard.id));
    Ok(())
}

fn rename(source: &mut Source, NewNames { database, policy }: NewNames<'_>) -> Result<Vec<String>> {
    if policy.is_some() && source.schema.databases.iter().any(|database| database.policies.len() > 1) {
        return Err("-newrp requires -rp, because the backup has several retention policies".into());
    }
    for group in &mut source.groups {
        database.inspect(|name| (*name).clone_into(&mut group.database));
        policy.inspect(|name| (*name).clone_into(&mut group.policy));
    }
    Ok(source.schema.rename(database, policy))
}
