//! Shard ownership across membership changes. Removing a node leaves shards under-replicated, and other nodes
//! then join as their owners.
//!
//! A shard's `epoch` is the metadata index at which its owners last changed. An owner's `slot`, modulo the
//! node's core count, selects the core that holds the replica. A group's `type_authority` is the node that
//! assigns the types of new fields.

use std::collections::BTreeMap;
use std::sync::Arc;

use tidemark_engine::data::{NodeId, ShardGroupId, ShardId};

use super::access::{data_nodes, for_each_live_group, group_of_shard_mut, live_group_mut};
use crate::command::NewOwner;
use crate::data::*;
use crate::error::MetaError;
use crate::feature::Feature;

/// Removes a node from the cluster and from all its shards. Fails if it has the only replica of any shard.
pub(crate) fn remove_node(meta: &mut ClusterMeta, id: NodeId) -> Result<(), MetaError> {
    meta.node(id).ok_or(MetaError::NodeNotFound)?;
    refuse_only_replicas(id, meta.only_replicas_on(id))?;
    let epoch = meta.index;
    for_each_live_group(meta, |group| {
        if !group.has_replica_on(id) {
            return;
        }
        let group = Arc::make_mut(group);
        for shard in group.shards.iter_mut().filter(|shard| shard.has_replica_on(id)) {
            shard.owners.retain(|owner| owner.node != id);
            // Cancel any move of this shard. The leaving owner has kept its replica, so it serves again.
            let leaving = shard.owners.iter_mut().filter(|owner| owner.state == OwnerState::Leaving);
            leaving.for_each(|owner| owner.state = OwnerState::Serving);
            shard.epoch = epoch;
        }
        if group.type_authority == id {
            group.move_type_authority(&[id]);
        }
    });
    meta.nodes.retain(|node| node.id != id);
    meta.members.retain(|member| member.node != id);
    meta.topology.remove_node(id);
    meta.last_type_resets.remove(&id);
    Arc::make_mut(&mut meta.unconfirmed_types).retain(|(node, _)| *node != id);
    for delete in &mut meta.pending_deletes {
        delete.remaining.retain(|node| *node != id);
    }
    meta.pending_deletes.retain(|delete| !delete.is_acknowledged || !delete.remaining.is_empty());
    Ok(())
}

/// Like [`remove_node`], for a node that may still run without knowing of its removal.
pub(crate) fn remove_by_force(meta: &mut ClusterMeta, id: NodeId) -> Result<(), MetaError> {
    remove_node(meta, id)?;
    if meta.supports(Feature::ForcedRemovals) {
        meta.last_forced_removal = meta.index;
    }
    Ok(())
}

/// Fails if there are any `shards`, of which `node` has the only replica.
pub(super) fn refuse_only_replicas(
    node: NodeId,
    mut shards: impl Iterator<Item = ShardId>,
) -> Result<(), MetaError> {
    let Some(first_shard) = shards.next() else { return Ok(()) };
    Err(MetaError::OnlyReplica { node, shards: 1 + shards.count(), first_shard })
}

/// Makes `node`, which has lost its files, a joining owner of each of its shards that another node has.
/// Any other leaving owner then serves again.
pub(super) fn restart_copies(meta: &mut ClusterMeta, node: NodeId) {
    let epoch = meta.index;
    // Even if the node was leaving, its WAL may have the only copy of some writes. Released logs must
    // replay as they ran, and at level 0 they removed such an owner.
    let removes_leaving_owner = !meta.supports(Feature::Operations);
    let can_copy = |shard: &ShardInfo| shard.has_replica_on(node) && shard.has_copy_besides(node);
    for_each_live_group(meta, |group| {
        if !group.shards.iter().any(can_copy) {
            return;
        }
        let group = Arc::make_mut(group);
        for shard in group.shards.iter_mut().filter(|shard| can_copy(shard)) {
            if removes_leaving_owner {
                shard.owners.retain(|owner| owner.node != node || owner.state != OwnerState::Leaving);
            }
            for owner in shard.owners.iter_mut().filter(|owner| owner.node == node) {
                owner.state = OwnerState::Joining;
            }
            shard.epoch = epoch;
        }
        // The node has lost the group's field types too.
        if group.type_authority == node || !group.has_replica_on(group.type_authority) {
            group.move_type_authority(&[node]);
        }
    });
}

/// Chooses new owners for under-replicated shards: the node with the fewest shards of the group, then the
/// lowest id.
pub(super) fn plan_owners(meta: &ClusterMeta, unreachable: &[NodeId]) -> Vec<NewOwner> {
    let (nodes, mut planned) = (data_nodes(meta), Vec::new());
    for policy in meta.policies() {
        let replicas = (policy.replica_n.max(1) as usize).min(nodes.len());
        for group in policy.live_groups().filter(|group| is_under_replicated(group, replicas)) {
            let mut count_and_next_slot = BTreeMap::<NodeId, (usize, u64)>::new();
            count_and_next_slot.extend(nodes.iter().map(|node| (*node, (0, group.id.0))));
            for owner in group.shards.iter().flat_map(|shard| &shard.owners) {
                let (count, next_slot) = count_and_next_slot.entry(owner.node).or_default();
                *count += 1;
                *next_slot = owner.slot.wrapping_add(1).max(*next_slot);
            }
            for shard in &group.shards {
                let mut owners: Vec<NodeId> = shard.owners.iter().map(|owner| owner.node).collect();
                while owners.len() < replicas {
                    let candidates = count_and_next_slot
                        .iter_mut()
                        .filter(|(node, _)| !unreachable.contains(node) && !owners.contains(node));
                    let Some((node, (count, next_slot))) = candidates.min_by_key(|(_, (count, _))| *count)
                    else {
                        break;
                    };
                    owners.push(*node);
                    planned.push(NewOwner {
                        shard: shard.id,
                        epoch: shard.epoch,
                        node: *node,
                        slot: *next_slot,
                    });
                    (*count, *next_slot) = (*count + 1, next_slot.wrapping_add(1));
                }
            }
        }
    }
    planned
}

/// Adds the planned owners whose nodes are still members and whose shards have not changed.
pub(super) fn place_owners(meta: &mut ClusterMeta, planned: &[NewOwner]) {
    let (epoch, mut by_shard) = (meta.index, BTreeMap::<(ShardId, u64), Vec<NewOwner>>::new());
    for owner in planned.iter().filter(|owner| meta.node(owner.node).is_some()) {
        by_shard.entry((owner.shard, owner.epoch)).or_default().push(*owner);
    }
    for_each_live_group(meta, |group| {
        for at in 0..group.shards.len() {
            let Some(added) = by_shard.get(&(group.shards[at].id, group.shards[at].epoch)) else { continue };
            let shard = &mut Arc::make_mut(group).shards[at];
            let state = OwnerState::Joining;
            shard.owners.extend(added.iter().map(|new| ShardOwner { node: new.node, slot: new.slot, state }));
            shard.sort_owners();
            shard.epoch = epoch;
        }
    });
}

/// Returns whether any shard can be given another owner that it needs.
pub fn needs_owners(meta: &ClusterMeta, unreachable: &[NodeId]) -> bool {
    let nodes = data_nodes(meta);
    meta.policies().any(|policy| {
        let replicas = (policy.replica_n.max(1) as usize).min(nodes.len());
        policy.live_groups().flat_map(|group| &group.shards).any(|shard| {
            shard.owners.len() < replicas
                && nodes.iter().any(|node| !unreachable.contains(node) && !shard.has_replica_on(*node))
        })
    })
}

/// Applies [`Command::ReassignEmptyShard`](crate::Command::ReassignEmptyShard).
pub(super) fn reassign(meta: &mut ClusterMeta, id: ShardId, planned_epoch: u64, to: ShardOwner) {
    let (epoch, is_member) = (meta.index, meta.node(to.node).is_some());
    if is_member
        && let Some(group) = group_of_shard_mut(meta, id)
        && group.shard(id).is_some_and(|shard| shard.epoch == planned_epoch)
    {
        for shard in group.shards.iter_mut().filter(|shard| shard.id == id) {
            (shard.owners, shard.epoch) = (vec![to], epoch);
        }
        if !group.has_replica_on(group.type_authority) {
            group.type_authority = to.node;
        }
    }
}

/// Marks a joining owner as serving. The shard's epoch changes only if the shard has a leaving owner, which
/// stops serving at this point.
pub(crate) fn finish_copy(meta: &mut ClusterMeta, id: ShardGroupId, shard: ShardId, node: NodeId) {
    let epoch = meta.index;
    if let Some(group) = live_group_mut(meta, id)
        && let Some(shard) = group.shards.iter_mut().find(|candidate| candidate.id == shard)
        && let Some(owner) = shard.owners.iter_mut().find(|owner| owner.node == node)
        && owner.state == OwnerState::Joining
    {
        owner.state = OwnerState::Serving;
        if shard.owners.iter().any(|owner| owner.state == OwnerState::Leaving) {
            shard.epoch = epoch;
        }
    }
}

fn is_under_replicated(group: &ShardGroupInfo, replicas: usize) -> bool {
    group.shards.iter().any(|shard| shard.owners.len() < replicas)
}

#[cfg(test)]
pub(crate) mod tests {
    use tidemark_engine::data::Version;

    use super::*;
    use crate::Command;
    use crate::apply::apply;

    pub(crate) fn add_node(meta: &mut ClusterMeta, id: u64) {
        let node = Command::SetNode {
            id: NodeId(id),
            http_address: String::new(),
            tcp_address: String::new(),
            is_meta: true,
            is_data: true,
            cores: 2,
        };
        apply(meta, &node).expect("failed to add the node");
    }

    /// Builds a cluster of `nodes` nodes with one shard group and a replication factor of 2.
    pub(crate) fn cluster(nodes: u64) -> ClusterMeta {
        let mut meta = ClusterMeta::default();
        (1..=nodes).for_each(|id| add_node(&mut meta, id));
        let spec = crate::RetentionPolicySpec { replica_n: Some(2), ..Default::default() };
        let database = Command::CreateDatabase { name: "db".to_owned(), spec: Some(spec), autocreate: true };
        let group = Command::CreateShardGroup {
            database: "db".to_owned(),
            retention_policy: String::new(),
            timestamp: 0,
            shards_per_node: 2,
            unreachable: Vec::new(),
        };
        [database, group]
            .iter()
            .for_each(|command| drop(apply(&mut meta, command).expect("failed to apply the command")));
        meta
    }

    pub(crate) fn owners(meta: &ClusterMeta) -> Vec<Vec<(u64, OwnerState)>> {
        let shard_owners =
            |shard: &ShardInfo| shard.owners.iter().map(|owner| (owner.node.0, owner.state)).collect();
        meta.live_shards().map(|(_, shard)| shard_owners(shard)).collect()
    }

    #[test]
    fn shards_of_removed_node_get_new_owners() {
        let mut meta = cluster(4);
        assert!(!needs_owners(&meta, &[]));
        apply(&mut meta, &Command::RemoveNode { id: NodeId(3) })
            .expect("failed to remove a node whose shards have other replicas");
        assert!(meta.node(NodeId(3)).is_none() && owners(&meta).iter().any(|owners| owners.len() == 1));
        let remaining = [1, 2, 4].map(NodeId);
        assert!(meta.live_shards().all(|(group, _)| remaining.contains(&group.type_authority)));
        assert!(needs_owners(&meta, &[]) && needs_owners(&meta, &[NodeId(4)]));
        apply(&mut meta, &Command::AddOwners { unreachable: vec![NodeId(4)] })
            .expect("failed to apply the command");
        let joining: Vec<(ShardGroupId, ShardId, NodeId)> = meta
            .live_shards()
            .flat_map(|(group, shard)| shard.owners.iter().map(move |owner| (group.id, shard.id, *owner)))
            .filter(|(.., owner)| owner.state == OwnerState::Joining)
            .map(|(group, shard, owner)| (group, shard, owner.node))
            .collect();
        assert!(!joining.is_empty() && joining.iter().all(|(.., node)| *node != NodeId(4)));
        assert!(owners(&meta).iter().all(|owners| owners.len() == 2 && owners[0].0 != owners[1].0));
        for (group, shard, node) in joining {
            apply(&mut meta, &Command::FinishCopy { group, shard, node })
                .expect("failed to apply the command");
        }
        assert!(owners(&meta).iter().flatten().all(|(_, state)| *state == OwnerState::Serving));
        assert!(!needs_owners(&meta, &[]));
        // Slots are distinct on each node, so its shards spread evenly over its cores.
        for node in remaining {
            let mut slots: Vec<u64> = meta.shards_on(node).map(|(.., owner)| owner.slot).collect();
            slots.sort_unstable();
            slots.dedup();
            assert_eq!(slots.len(), meta.shards_on(node).count());
        }
    }

    #[test]
    fn leaving_owner_serves_again_if_its_replacement_is_lost() {
        use OwnerState::{Joining, Leaving, Serving};

        let mut meta = cluster(2);
        for_each_live_group(&mut meta, |group| {
            Arc::make_mut(group).shards.iter_mut().for_each(|shard| shard.owners[0].state = Leaving);
        });
        let mut emptied = meta.clone();
        restart_copies(&mut emptied, NodeId(2));
        assert!(owners(&emptied).iter().all(|owners| *owners == [(1, Leaving), (2, Joining)]));
        assert_eq!(remove_node(&mut meta, NodeId(2)).map(drop), Ok(()));
        assert!(owners(&meta).iter().all(|owners| *owners == [(1, Serving)]));
    }

    #[test]
    fn leaving_owner_without_data_joins_again_except_at_level_0() {
        use OwnerState::{Joining, Leaving, Serving};

        let check = |level: u32, expected: &[(u64, OwnerState)]| {
            let mut meta = cluster(2);
            meta.feature_level = level;
            for_each_live_group(&mut meta, |group| {
                Arc::make_mut(group).shards.iter_mut().for_each(|shard| shard.owners[0].state = Leaving);
            });
            restart_copies(&mut meta, NodeId(1));
            assert_eq!(owners(&meta), vec![expected.to_vec(); 2]);
        };
        check(0, &[(2, Serving)]);
        check(Feature::Operations.level(), &[(1, Joining), (2, Serving)]);
    }

    #[test]
    fn last_node_is_left_with_no_delete_to_apply() {
        let mut meta = cluster(2);
        let target = DeleteTarget {
            database: meta.databases[0].id,
            retention_policy: None,
            measurements: None,
            series: None,
            time: tidemark_model::TimeRange::ALL,
            drops_measurements: false,
            pattern: None,
            fields: None,
        };
        let start = Command::StartDelete { version: Version::new(9, 2), coordinator: NodeId(2), target };
        let id = apply(&mut meta, &start).expect("failed to start the delete").id;
        let (mut acknowledged, remove) =
            (meta.clone(), Command::RemoveUnreachableNode { id: NodeId(2), now: 0 });
        assert!(apply(&mut meta, &remove).is_ok() && meta.pending_deletes.is_empty());
        assert!(
            apply(&mut acknowledged, &Command::AcknowledgeDelete { id, applied_by: vec![NodeId(2)] }).is_ok()
        );
        assert_eq!(apply(&mut acknowledged, &remove), Err(MetaError::DeletePending(NodeId(1))));
    }

    #[test]
    fn only_new_deletes_of_rows_raise_last_delete() {
        use tidemark_model::TimeRange;

        let meta = cluster(2);
        let all = DeleteTarget {
            database: meta.databases[0].id,
            retention_policy: None,
            measurements: None,
            series: None,
            time: TimeRange::ALL,
            drops_measurements: false,
            pattern: None,
            fields: None,
        };
        let (version, coordinator) = (Version::new(9, 1), NodeId(1));
        let last_delete = |meta: &ClusterMeta, command| {
            let mut meta = meta.clone();
            apply(&mut meta, &command).ok()?;
            meta.live_shards().next().map(|(group, _)| group.last_delete)
        };
        let start = |target| Command::StartDelete { version, coordinator, target };
        let legacy = Command::LegacyStartDelete { version, coordinator, target: all.clone() };
        assert_eq!(last_delete(&meta, start(all.clone())), Some(version));
        for command in [
            legacy.clone(),
            start(DeleteTarget { series: DeleteTarget::NO_SERIES, ..all.clone() }),
            start(DeleteTarget { measurements: Some(Vec::new()), ..all.clone() }),
            start(DeleteTarget { time: TimeRange::new(1 << 60, 1 << 61), ..all.clone() }),
        ] {
            assert_eq!(last_delete(&meta, command), Some(Version::default()));
        }
        for (removed, expected) in [(2, Some(Version::default())), (1, None)] {
            let mut meta = meta.clone();
            assert!(apply(&mut meta, &Command::RemoveNode { id: NodeId(removed) }).is_ok());
            assert_eq!(last_delete(&meta, start(all.clone())), expected);
            assert_eq!(last_delete(&meta, legacy.clone()), Some(Version::default()));
        }
    }

    #[test]
    fn node_with_the_only_replica_cannot_be_removed() {
        let mut meta = cluster(2);
        apply(&mut meta, &Command::RemoveNode { id: NodeId(2) }).expect("failed to remove node 2");
        let error = apply(&mut meta, &Command::RemoveNode { id: NodeId(1) }).unwrap_err().to_string();
        assert!(error.starts_with("node 1 has the only replica of 2 shards, "), "{error}");
        assert!(apply(&mut meta, &Command::RemoveNode { id: NodeId(7) }).is_err());
        assert!(!needs_owners(&meta, &[]), "a single node cannot hold more replicas");
    }
}
