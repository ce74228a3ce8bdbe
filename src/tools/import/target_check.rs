//! Checks that the imported points are not in shards that were already corrupt on the server.

use std::collections::BTreeSet;

use tidemark_engine::store::RestoreRequest;
use tidemark_meta::ClusterMeta;

use super::source::Source;
use crate::Result;
use crate::common::admin_client::{AdminClient, ShardReplica};

/// Has the server verify the shards that it had `before` and that were imported into, because a query that
/// reaches a corrupt file fails. Returns a message for each that cannot be verified.
pub(super) fn unreadable_shards(
    source: &Source,
    target: &AdminClient,
    before: &ClusterMeta,
) -> Result<Vec<String>> {
    let (meta, mut problems) = (target.metadata()?, Vec::new());
    let existing = source.groups.iter().filter(|group| !group.is_empty()).flat_map(|group| {
        let policy = before.retention_policy(&group.database, &group.policy);
        policy.into_iter().flat_map(|policy| policy.groups_in(group.time_range())).map(|group| group.id)
    });
    let existing: BTreeSet<_> = existing.collect();
    if existing.is_empty() || target.is_previous_release()? {
        return Ok(problems);
    }
    for group in existing.into_iter().filter_map(|id| meta.live_group(id)) {
        for shard in &group.shards {
            // A restore of no files verifies the shard, and changes nothing.
            let verify =
                |node| target.restore(ShardReplica::new(group, shard, node), &RestoreRequest::default());
            let Some(error) = shard.serving_replicas().find_map(|node| verify(node).err()) else { continue };
            let advice = match AdminClient::is_corruption(&error) {
                true if shard.owners.len() == 1 => {
                    "; restore it from a repository, or save its readable points with `inspect export`, \
                     delete all its points with DROP SHARD, and run this command again"
                }
                true => "; run the same command again when the cluster has repaired it",
                false => "",
            };
            problems.push(format!("shard {} on the server: {error}{advice}", shard.id));
        }
    }
    Ok(problems)
}
