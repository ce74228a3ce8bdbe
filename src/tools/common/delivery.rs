//! Gets restored or imported files to every owner of their shard, although deletes may arrive and shards may
//! move meanwhile. See docs/internals/replication.md.

use std::hash::{BuildHasher, RandomState};

use tidemark_engine::data::NodeId;
use tidemark_meta::{OwnerState, ShardGroupInfo, ShardInfo};

use super::admin_client::{AdminClient, Import, Installed, ShardReplica};
use crate::Result;

/// Limit on the sets of owners that are tried. It allows for two moves, which each change them three times.
const OWNER_SETS_MAX: u32 = 1 + 2 * 3;

/// Limit on the attempts for each set of owners.
const ATTEMPTS: u32 = 3;

/// Adds the files for the shard at a position in its group to one replica.
pub(crate) type Install<'a> = dyn FnMut(usize, &ShardInfo, NodeId, &Import) -> Result<Installed> + 'a;

/// Delivers to the shards at `positions` in `group`, and returns the result for each. A shard whose owners
/// have changed meanwhile is delivered again, because a former owner deletes its replica.
pub(crate) fn deliver(
    target: &AdminClient,
    group: &ShardGroupInfo,
    positions: &[usize],
    install: &mut Install<'_>,
) -> Vec<Result<()>> {
    // If this fails, so does the check below.
    let current = target.metadata_without_users().ok().and_then(|meta| meta.live_group(group.id).cloned());
    let (mut group, mut results) = (current.as_deref().unwrap_or(group).clone(), vec![None; positions.len()]);
    for _ in 0..OWNER_SETS_MAX {
        for (position, result) in positions.iter().zip(&mut results) {
            result.get_or_insert_with(|| deliver_to_owners(target, &group, *position, install));
        }
        let meta = match target.metadata_without_users() {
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
    let kept_moving = || Err("the shard kept moving; run the same command again".into());
    results.into_iter().map(|result| result.unwrap_or_else(kept_moving)).collect()
}

/// Installs on each owner in turn, and then marks the import as complete. Starts over if an owner has lost
/// the import, or cannot order it as the previous one did.
fn deliver_to_owners(
    target: &AdminClient,
    group: &ShardGroupInfo,
    position: usize,
    install: &mut Install<'_>,
) -> Result<()> {
    let shard = group.shards.get(position).ok_or("the shard was dropped")?;
    // The first owner orders the import among the deletes, which a joining owner may not have yet.
    let mut owners = shard.owners.clone();
    owners.sort_by_key(|owner| owner.state == OwnerState::Joining);
    'attempts: for _ in 0..ATTEMPTS {
        let mut import = Import { id: RandomState::new().hash_one(shard.id), position: None };
        for owner in &owners {
            let Some(next) = install(position, shard, owner.node, &import)? else { continue 'attempts };
            import.position = Some(next);
        }
        if shard.owners.len() == 1 {
            return Ok(());
        }
        let mut is_complete = true;
        for owner in &shard.owners {
            let has_import =
                target.complete_import(ShardReplica::new(group, shard, owner.node), import.id)?;
            // A joining owner that has responded without adding the files copies them before it serves.
            is_complete &= has_import || owner.state == OwnerState::Joining;
        }
        if is_complete {
            return Ok(());
        }
    }
    Err("a replica kept refusing or losing the points; run the same command again when SHOW REPLICATION \
         lists all replicas as current"
        .into())
}
