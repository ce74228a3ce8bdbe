//! Checks the shards that the target already has.

use std::collections::BTreeSet;

use tidemark_engine::store::RestoreRequest;
use tidemark_meta::{ClusterMeta, ShardGroupInfo, ShardInfo};

use super::importer::tasks_on_target;
use super::source::Source;
use crate::common::admin_client::{AdminClient, ShardReplica};
use crate::restore::replicas::{obstacle, wait_for_replicas};
use crate::{ErrorKind, Result};

/// Waits until every replica has applied the earlier deletes, which would otherwise remove imported points.
pub(super) fn wait_for_deletes(source: &Source, target: &AdminClient) -> Result<()> {
    let (meta, point) = wait_for_replicas(target)?;
    let mut tasks = source.importable_groups().flat_map(|group| tasks_on_target(group, &meta, false));
    tasks
        .find_map(|task| obstacle(&task.target, &meta, &point.unreachable))
        .map_or(Ok(()), |it| Err(it.into()))
}

/// Has the server verify the shards that it had `before` and that were imported into, because a query that
/// reaches a corrupt file fails. Returns a message for each that cannot be verified.
pub(super) fn unreadable_shards(
    source: &Source,
    target: &AdminClient,
    before: &ClusterMeta,
) -> Result<Vec<String>> {
    let (meta, mut problems) = (target.metadata()?, Vec::new());
    let tasks = source.importable_groups().flat_map(|group| tasks_on_target(group, before, false));
    let existing = BTreeSet::from_iter(tasks.map(|task| task.target.id));
    for group in existing.into_iter().filter_map(|id| meta.live_group(id)) {
        problems.extend(group.shards.iter().filter_map(|shard| verify_shard(target, group, shard)));
    }
    Ok(problems)
}

/// Returns a message if a replica of the shard cannot be verified.
fn verify_shard(target: &AdminClient, group: &ShardGroupInfo, shard: &ShardInfo) -> Option<String> {
    // A restore of no files verifies the shard, and changes nothing.
    let verify = |node| target.restore(ShardReplica::new(group, shard, node), &RestoreRequest::default());
    let error = shard.serving_replicas().find_map(|node| verify(node).err())?;
    let advice = match error.kind() {
        ErrorKind::Corrupt if shard.owners.len() == 1 => {
            "; restore it from a repository, or save its readable points with `inspect export`, delete all \
             its points with DROP SHARD, and run this command again"
        }
        ErrorKind::Corrupt => "; run the same command again when the cluster has repaired it",
        _ => "",
    };
    Some(format!("shard {} on the server: {error}{advice}", shard.id))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::fixtures::{ERROR_RESPONSES, failing_server, group};

    #[test]
    fn only_a_corrupt_shard_gets_advice() {
        for (headers, message, is_corrupt) in ERROR_RESPONSES {
            let (target, group) = (AdminClient::with_local_clock(failing_server(headers, message)), group());
            let problem = verify_shard(&target, &group, &group.shards[0]).unwrap();
            assert!(problem.starts_with(&format!("shard 1 on the server: {message}")), "{problem}");
            assert_eq!(problem.contains("restore it from a repository"), is_corrupt, "{problem}");
        }
    }
}
