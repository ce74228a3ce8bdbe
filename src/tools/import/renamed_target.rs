//! Refuses to restore a portable backup under a name that its cluster has changed since.
//!
//! The backup has no ids of databases or policies, but its shard groups keep theirs. The check ignores
//! whether the old name is in use: a restore creates it, and a rerun must get the same answer.

use tidemark_cli::server::RestoreArgs;
use tidemark_engine::model::ShardGroupId;
use tidemark_meta::ClusterMeta;

use super::source::SourceGroup;
use crate::Result;

/// Fails if `target` is the cluster `cluster_id` and has one of `groups` under another name, unless `args`
/// chooses the destination. The groups must have the names that they have in the backup.
pub(super) fn check(
    cluster_id: u64,
    groups: &[SourceGroup],
    args: &RestoreArgs,
    target: &ClusterMeta,
) -> Result<()> {
    if cluster_id != target.cluster_id {
        return Ok(());
    }
    for group in groups {
        let Some((database, policy)) = current_names(group, target) else { continue };
        if args.newdb.is_empty() && database != group.database {
            return Err(format!(
                "database {0} was renamed to {database} after the backup; choose the target with -db {0} \
                 and either -newdb {database} or -newdb {0}",
                group.database
            ));
        }
        let is_same_database = args.newdb.is_empty() || args.newdb == database;
        if is_same_database && args.newrp.is_empty() && policy != group.policy {
            return Err(format!(
                "retention policy {0}.{1} was renamed to {policy} after the backup; choose the target with \
                 -db {0} -rp {1} and either -newrp {policy} or -newrp {1}",
                group.database, group.policy
            ));
        }
    }
    Ok(())
}

/// Returns the database and policy that have `group`. Compares its time range too, because an export to
/// InfluxDB keeps the cluster id and then assigns group ids of its own.
fn current_names<'a>(group: &SourceGroup, target: &'a ClusterMeta) -> Option<(&'a str, &'a str)> {
    target.databases.iter().find_map(|database| {
        let policy = database.retention_policies.iter().find(|policy| {
            policy.shard_groups.get(ShardGroupId(group.id)).is_some_and(|it| it.range() == group.time_range())
        })?;
        Some((database.name.as_str(), policy.name.as_str()))
    })
}
