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
    let selected = BTreeSet::from_iter(selected.iter().map(|it| (it.database.as_str(), it.policy.as_str())));
    for group in all {
        let Some((database, policy)) = current_names(group, target) else { continue };
        let (old_database, old_policy) = (group.database.as_str(), group.policy.as_str());
        if args.newdb.is_none()
            && database != old_database
            && let Some((name, _)) = selected.iter().find(|it| [old_database, database].contains(&it.0))
        {
            return Err(format!(
                "database {old_database} seems to have been renamed to {database} after the backup; choose the \
                 target with -db {name} -newdb NAME"
            ));
        }
        if args.newrp.is_none()
            && policy != old_policy
            && database == args.newdb.as_deref().unwrap_or(old_database)
            && let Some(name) =
                [old_policy, policy].into_iter().find(|it| selected.contains(&(old_database, it)))
        {
            return Err(format!(
                "retention policy {old_database}.{old_policy} seems to have been renamed to {policy} after the \
                 backup; choose the target with -db {old_database} -rp {name} -newrp NAME"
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
