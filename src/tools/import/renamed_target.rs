//! Refuses to restore a portable backup under a name that its cluster has changed since.
//!
//! The backup has no ids of databases or policies, but its shard groups keep theirs. The check ignores
//! whether the old name is in use: a restore creates it, and a rerun must get the same answer.

use std::collections::BTreeSet;

use tidemark_cli::server::RestoreArgs;
use tidemark_engine::model::ShardGroupId;
use tidemark_meta::ClusterMeta;

use super::source::SourceGroup;
use crate::Result;
use crate::repository::scope::policies;

/// Fails if `target` is the cluster `cluster_id` and has renamed the database or policy of a `selected`
/// group, or another one to its name, unless `args` chooses the destination. `all` has every group of the
/// backup. The groups must have the names that they have in the backup.
pub(super) fn check(
    cluster_id: u64,
    all: &[SourceGroup],
    selected: &[SourceGroup],
    args: &RestoreArgs,
    target: &ClusterMeta,
) -> Result<()> {
    if cluster_id != target.cluster_id {
        return Ok(());
    }
    for group in selected {
        let Some((database, policy)) = current_names(group, target) else { continue };
        if args.newdb.is_none() && database != group.database {
            return Err(format!(
                "database {0} seems to have been renamed to {database} after the backup; choose the target \
                 with -db {0} and either -newdb {0} or -newdb {database}",
                group.database
            ));
        }
        let is_same_database = args.newdb.as_ref().is_none_or(|it| it == database);
        if is_same_database && args.newrp.is_none() && policy != group.policy {
            return Err(format!(
                "retention policy {0}.{1} seems to have been renamed to {policy} after the backup; choose \
                 the target with -db {0} -rp {1} and either -newrp {1} or -newrp {policy}",
                group.database, group.policy
            ));
        }
    }
    let selected = BTreeSet::from_iter(selected.iter().map(|it| (it.database.as_str(), it.policy.as_str())));
    for group in all {
        let Some((database, policy)) = current_names(group, target) else { continue };
        if args.newdb.is_none() && database != group.database && selected.iter().any(|it| it.0 == database) {
            return Err(format!(
                "database {} seems to have been renamed to {database} after the backup; restore the former \
                 {database} with -db {database} -newdb NAME",
                group.database
            ));
        }
        let is_destination = database == args.newdb.as_ref().unwrap_or(&group.database);
        if is_destination
            && args.newrp.is_none()
            && policy != group.policy
            && selected.contains(&(group.database.as_str(), policy))
        {
            return Err(format!(
                "retention policy {0}.{1} seems to have been renamed to {policy} after the backup; restore \
                 the former {policy} with -db {0} -rp {policy} -newrp NAME",
                group.database, group.policy
            ));
        }
    }
    Ok(())
}

/// Returns the database and policy that have `group`. Compares its time range too, because an export to
/// InfluxDB keeps the cluster id and then assigns group ids of its own.
fn current_names<'a>(group: &SourceGroup, target: &'a ClusterMeta) -> Option<(&'a str, &'a str)> {
    let (database, policy) = policies(target).find(|(_, policy)| {
        policy.shard_groups.get(ShardGroupId(group.id)).is_some_and(|it| it.range() == group.time_range())
    })?;
    Some((database.name.as_str(), policy.name.as_str()))
}
