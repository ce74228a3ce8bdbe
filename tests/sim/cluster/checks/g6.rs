//! G6: no replica's files are deleted until a replacement has been verified and is alive. Repair never lowers
//! the number of good replicas.

use tidemark_meta::{ClusterMeta, OwnerState, ShardInfo};

use super::{DurablePoints, Verdict};
use crate::cluster::audit::Audit;
use crate::cluster::disks::Contents;
use crate::cluster::history::History;

/// Checks that a shard has fewer serving owners than it should only because a node was removed, or has lost
/// its data directory and is joining again.
pub fn check_owners(meta: &ClusterMeta, before: &ShardInfo, after: &ShardInfo, replicas: usize) -> Verdict {
    let is_rejoining = |node| after.owner(node).is_some_and(|owner| owner.state == OwnerState::Joining);
    let remaining =
        before.serving_replicas().filter(|node| meta.node(*node).is_some() && !is_rejoining(*node));
    let remaining = remaining.count();
    if after.serving_replicas().count() < remaining.min(replicas) {
        return Err(format!(
            "shard {} lost a serving owner: {:?} became {:?}",
            after.id.0, before.owners, after.owners
        ));
    }
    Ok(())
}

/// Checks the change of a disk that no fault has touched since it held `previous`. An owner must not empty
/// its replica, and a former owner must not delete a write that no owner has.
pub fn check_disk(
    audit: &Audit,
    history: &History,
    durable: &DurablePoints<'_>,
    node: usize,
    previous: &Contents,
) -> Verdict {
    let record = &audit.disks[node];
    for (written, shard) in durable {
        if previous.values.get(&written.point.key) != Some(&written.id)
            || record.contents.nonempty.contains(&shard.id)
            || record.contents.unreadable.contains(&shard.id)
            || previous.unreadable.contains(&shard.id)
        {
            continue;
        }
        let is_owner = record.served.contains(&shard.id) && audit.serving(shard).any(|owner| owner == node);
        let is_replaced = audit.serving(shard).map(|owner| &audit.disks[owner].contents).any(|contents| {
            history.may_contain(&contents.values, *written) || contents.unreadable.contains(&shard.id)
        });
        if is_owner || !is_replaced {
            return Err(format!(
                "node {} deleted its replica with {written} before it was replaced",
                node + 1
            ));
        }
    }
    Ok(())
}
