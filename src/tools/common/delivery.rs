//! Gets restored or imported files to every owner of their shard, although deletes may arrive and shards may
//! move meanwhile. See docs/internals/replication.md.

use std::hash::{BuildHasher, RandomState};

use tidemark_engine::model::{NodeId, Version};
use tidemark_meta::{ShardGroupInfo, ShardInfo};

use super::admin_client::{AdminClient, ShardReplica};
use crate::Result;

/// Limit on the sets of owners that are tried, and on the attempts for each set.
const ATTEMPTS: u32 = 3;

/// Adds the files for the shard at a position in its group to one replica, under an import ID. Returns the
/// last delete that the replica had applied, or `None` if it runs release 7031218.
pub(crate) type Install<'a> = dyn FnMut(usize, &ShardInfo, NodeId, u64) -> Result<Option<Version>> + 'a;

/// Delivers to the shards at `positions` in `group`, and returns the result for each. A shard whose owners
/// have changed meanwhile is delivered again, because a former owner deletes its replica.
pub(crate) fn deliver(
    target: &AdminClient,
    group: &ShardGroupInfo,
    positions: &[usize],
    install: &mut Install<'_>,
) -> Vec<Result<()>> {
    // If this fails, so does the check below.
    let current = target.metadata().ok().and_then(|meta| meta.live_group(group.id).cloned());
    let (mut group, mut results) = (current.as_deref().unwrap_or(group).clone(), vec![None; positions.len()]);
    for _ in 0..ATTEMPTS {
        for (position, result) in positions.iter().zip(&mut results) {
            result.get_or_insert_with(|| deliver_to_owners(target, &group, *position, install));
        }
        let meta = match target.metadata() {
            Ok(meta) => meta,
            Err(error) => {
                return results.into_iter().flatten().map(|it| it.and(Err(error.clone()))).collect();
            }
        };
        // The callers report a group that was dropped.
        let Some(current) = meta.live_group(group.id) else { break };
        for (position, result) in positions.iter().zip(&mut results) {
            result.take_if(|_| current.shards.get(*position) != group.shards.get(*position));
        }
        if results.iter().all(Option::is_some) {
            break;
        }
        group = ShardGroupInfo::clone(current);
    }
    let kept_moving = || Err("the shard kept moving; run the same command again".to_owned());
    results.into_iter().map(|result| result.unwrap_or_else(kept_moving)).collect()
}

/// Installs on each owner in turn, and then marks the import as complete. Starts over if an owner has lost
/// the import, or if a delete came in between, which the owners may have applied in different orders.
fn deliver_to_owners(
    target: &AdminClient,
    group: &ShardGroupInfo,
    position: usize,
    install: &mut Install<'_>,
) -> Result<()> {
    let shard = group.shards.get(position).ok_or("the shard was dropped")?;
    for _ in 0..ATTEMPTS {
        let (import_id, mut before) = (RandomState::new().hash_one(shard.id), None);
        for owner in &shard.owners {
            before = before.or(install(position, shard, owner.node, import_id)?);
        }
        if before.is_none() || shard.owners.len() == 1 {
            return Ok(());
        }
        let mut is_consistent = true;
        for owner in &shard.owners {
            let replica = ShardReplica::new(group, shard, owner.node);
            is_consistent &= target.complete_import(replica, import_id)? == before;
        }
        if is_consistent {
            return Ok(());
        }
    }
    Err("its replicas may differ, because deletes kept arriving or a replica kept losing the points; pause \
         any deletes, and run the same command again"
        .to_owned())
}
