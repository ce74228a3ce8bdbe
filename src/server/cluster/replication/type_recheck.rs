//! After a rollback, removes the field types that deletes have freed since the node's copy was taken.
//!
//! The metadata lists the shard groups that the node has yet to check, so the check survives restarts and can
//! wait for other nodes. A type stays if another holder of the group has it. It also stays if no holder has a
//! type for the field but the repaired local replicas have such values, as after writes during an outage.
//! Holders that were rolled back too are no evidence, so without any others, only the stored values count.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use tidemark_engine::data::{NodeId, ShardGroupId};
use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::task::join::join_all;
use tidemark_meta::{Command, ShardGroupInfo};

use super::field_types::{call_peer, has_missed_type_reset, is_holder, stored_fields};
use crate::cluster::{NodeState, Nodes};
use crate::cores::{CoreRequest, Cores};

/// The number of shard groups that are checked before the results are committed.
const GROUPS_PER_COMMAND: usize = 256;

/// The number of incomplete passes, about a second apart, after which a warning is logged.
const PASSES_BEFORE_WARNING: u64 = 30;

/// Checks the groups whose types are unconfirmed on this node. Runs on core 0 until shutdown.
pub(crate) async fn recheck_types(cores: Cores, nodes: Rc<dyn Nodes>) {
    let (node, mut passes) = (NodeId(cores.node()), 0);
    let mut unconfirmed = Arc::clone(&cores.view().current().unconfirmed_types);
    loop {
        cores.runtime().housekeeping_tick().await;
        cores.report_lost_type_reset().await;
        let previous =
            std::mem::replace(&mut unconfirmed, Arc::clone(&cores.view().current().unconfirmed_types));
        for (_, group) in previous.difference(&unconfirmed) {
            evict_unless_holder(&cores, *group).await;
        }
        // The newest groups come first, because they receive the writes.
        let pending = Vec::from_iter(unconfirmed.iter().rev().filter(|it| it.0 == node).map(|it| it.1));
        if pending.is_empty() && passes > 0 {
            tracing::info!("confirmed the field types after a rollback");
        }
        passes = if pending.is_empty() { 0 } else { passes + 1 };
        if passes == PASSES_BEFORE_WARNING {
            tracing::warn!(
                shard_groups = pending.len(),
                "field types are unconfirmed after a rollback, so writes with conflicting types get 503; \
                 start any node that is down, or remove it and repeat recent deletes"
            );
        }
        for chunk in pending.chunks(GROUPS_PER_COMMAND) {
            let mut groups = Vec::new();
            for group in chunk {
                if check_group(&cores, &*nodes, *group).await {
                    groups.push(*group);
                }
            }
            if !groups.is_empty() {
                // If this fails, the next pass checks them again.
                let _ = cores.propose(Command::ConfirmTypes { node, groups }).await;
            }
            futures_lite::future::yield_now().await;
        }
    }
}

/// Frees the outdated types of a group. Returns whether all remaining ones are confirmed.
async fn check_group(cores: &Cores, nodes: &dyn Nodes, id: ShardGroupId) -> bool {
    let meta = cores.view().current();
    let Some(group) = meta.live_group(id) else { return true };
    let mut peers = BTreeSet::from_iter(group.shards.iter().flat_map(|shard| shard.serving_replicas()));
    peers.retain(|it| *it != nodes.local_id() && !meta.has_unconfirmed_types(*it, id));
    let has_intact_holder = !peers.is_empty();
    peers.retain(|it| nodes.state(*it) != NodeState::Unreachable && !has_missed_type_reset(&meta, *it, id));
    let has_evidence = if has_intact_holder { !peers.is_empty() } else { has_current_replicas(cores, group) };
    if !has_evidence {
        return false;
    }
    let Ok(types) = cores.journaled_types(id).await else { return false };
    let mut is_confirmed = true;
    for fields in types.as_requests() {
        let requests = peers.iter().map(|node| call_peer(cores, nodes, *node, id, &fields, false));
        let responses = join_all(requests.collect()).await;
        if has_intact_holder && responses.iter().all(Option::is_none) {
            return false;
        }
        let known = responses.into_iter().flatten().flatten().collect();
        is_confirmed &= free_outdated(cores, group, &fields, &known).await;
    }
    is_confirmed
}

/// A node without replicas of a group may have cached a type that the authority had not confirmed.
async fn evict_unless_holder(cores: &Cores, group: ShardGroupId) {
    if !is_holder(&cores.view().current(), group, cores) {
        join_all(
            (0..cores.count()).map(|core| cores.execute(core, CoreRequest::EvictTypes(group))).collect(),
        )
        .await;
    }
}

/// Compares `fields` with the types that are `known` to other holders. Returns whether all were decided.
async fn free_outdated(
    cores: &Cores,
    group: &ShardGroupInfo,
    fields: &[FieldDefinition],
    known: &BTreeSet<FieldDefinition>,
) -> bool {
    let doubtful = Vec::from_iter(fields.iter().filter(|field| !known.contains(field)));
    if doubtful.is_empty() {
        return true;
    }
    // Read this first, so that the stored values are from after the repair.
    let is_repaired = has_current_replicas(cores, group);
    let Some(stored) = stored_fields(cores, group, &doubtful).await else { return false };
    let known_names = BTreeSet::from_iter(known.iter().map(|it| (&it.measurement, &it.field)));
    let (in_use, outdated): (Vec<_>, Vec<_>) = doubtful.into_iter().partition(|it| {
        let stored_types = stored.get(&(it.measurement.clone(), it.field.clone()));
        !known_names.contains(&(&it.measurement, &it.field))
            && stored_types.is_some_and(|types| types.contains(&it.field_type))
    });
    for freed in outdated.chunk_by(|a, b| a.measurement == b.measurement) {
        let names = freed.iter().map(|field| field.field.clone()).collect();
        if cores.drop_field_types(group.id, &freed[0].measurement, Some(&names)).await.is_err() {
            return false;
        }
    }
    let freed = BTreeSet::from_iter(outdated.iter().map(|it| (&it.measurement, &it.field)));
    let newer = known.iter().filter(|it| freed.contains(&(&it.measurement, &it.field)));
    cores.register_fields(group.id, newer.cloned().collect()).await.is_ok()
        && (in_use.is_empty() || is_repaired)
}

/// Returns whether the local replicas of a group are current, which includes that they have its deletes.
fn has_current_replicas(cores: &Cores, group: &ShardGroupInfo) -> bool {
    let (progress, node) = (cores.cluster_progress(), NodeId(cores.node()));
    let mut replicated =
        group.shards.iter().filter(|it| it.has_replica_on(node) && it.has_copy_besides(node));
    replicated.all(|shard| progress.replica_staleness(node, shard) == 0)
}
