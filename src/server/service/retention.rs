//! Retention enforcement. Deletes a shard group and its data once its whole time range is older than the
//! retention policy's duration.

use std::time::Duration;

use tidemark_engine::data::ShardGroupId;
use tidemark_meta::{ClusterMeta, Command};

use crate::cores::Cores;

/// A deleted shard group stays in the metadata for two weeks, so that a delayed RPC can be recognized as
/// referring to a deleted group.
pub(super) const DELETED_GROUP_RETENTION_NS: i64 = 14 * 24 * 3_600 * 1_000_000_000;

/// Enforces retention periodically until the core shuts down.
pub(crate) async fn run(cores: Cores, check_interval: Duration) {
    loop {
        cores.runtime().sleep(check_interval).await;
        if cores.is_leader().await {
            enforce(&cores, cores.now().possible.earliest).await;
        }
    }
}

/// Deletes expired shard groups and prunes long-deleted ones from the metadata.
pub(crate) async fn enforce(cores: &Cores, now: i64) {
    let meta = cores.view().current();
    for id in expired_groups(&meta, now) {
        tracing::info!(shard_group = id.0, "deleting an expired shard group");
        if let Err(error) = cores.propose(Command::DeleteShardGroup { id, now }).await {
            tracing::warn!(shard_group = id.0, %error, "failed to delete an expired shard group; will retry");
        }
    }
    let before = now.saturating_sub(DELETED_GROUP_RETENTION_NS);
    if has_prunable_groups(&meta, before)
        && let Err(error) = cores.propose(Command::PruneShardGroups { before }).await
    {
        tracing::warn!(%error, "failed to prune deleted shard groups; will retry");
    }
}

/// Returns the live shard groups that ended before their policy's retention window.
fn expired_groups(meta: &ClusterMeta, now: i64) -> Vec<ShardGroupId> {
    policies(meta)
        .filter(|policy| policy.duration > 0)
        .flat_map(|policy| {
            policy
                .live_groups()
                .filter(move |group| group.end.saturating_add(policy.duration) < now)
                .map(|group| group.id)
        })
        .collect()
}

fn has_prunable_groups(meta: &ClusterMeta, before: i64) -> bool {
    policies(meta)
        .any(|policy| policy.shard_groups.iter().any(|group| group.deleted_at.is_some_and(|at| at < before)))
}

fn policies(meta: &ClusterMeta) -> impl Iterator<Item = &tidemark_meta::RetentionPolicyInfo> {
    meta.databases.iter().flat_map(|database| database.retention_policies.iter().map(|policy| &**policy))
}

#[cfg(test)]
mod tests {
    use super::super::precreate::tests::{HOUR, meta_with_group};
    use super::*;

    #[test]
    fn group_expires_only_after_its_last_point_does() {
        let (meta, group) = meta_with_group(48 * HOUR, 10 * 24 * HOUR);
        let retained_until = group.end + 48 * HOUR;
        assert_eq!(expired_groups(&meta, retained_until), vec![]);
        assert_eq!(expired_groups(&meta, retained_until + 1), vec![group.id]);
    }

    #[test]
    fn infinite_retention_expires_nothing() {
        let (meta, _) = meta_with_group(0, 0);
        assert_eq!(expired_groups(&meta, i64::MAX), vec![]);
    }
}
