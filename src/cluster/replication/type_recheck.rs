//! After a rollback, removes the field types that deletes have freed since the node's copy was taken.
//!
//! The other holders of a shard group are the evidence: a type is removed only if at least one of them
//! responds, and none has it.

use std::collections::BTreeSet;
use std::time::Duration;

use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::model::{NodeId, ShardGroupId};
use tidemark_engine::task::join::join_all;
use tidemark_engine::{Error, Result};
use tidemark_meta::DeleteTarget;

use super::field_types::{call_peer, has_outdated_types};
use crate::cluster::{NodeState, Nodes};
use crate::cores::Cores;

/// How long to wait in total for peers to connect. Queries wait four seconds for a missed delete.
const PEER_WAIT_MAX: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Does nothing unless `target` [asks for a recheck](DeleteTarget::rechecks_types_in).
pub(crate) async fn recheck_types(
    cores: &Cores,
    nodes: Option<&dyn Nodes>,
    target: &DeleteTarget,
) -> Result<()> {
    let (meta, node) = (cores.view().current(), NodeId(cores.node()));
    let deadline_ns = cores.runtime().monotonic_ns() + PEER_WAIT_MAX.as_nanos() as u64;
    for (_, group) in target.groups(&meta).filter(|(_, it)| target.rechecks_types_in(it, node)) {
        let nodes = nodes.ok_or_else(|| Error::Invalid("the node is still starting".to_owned()))?;
        let types = cores.journaled_types(group.id).await?;
        for mut fields in types.as_requests(group.id) {
            let Some(known) = known_to_holders(cores, nodes, group.id, &fields, deadline_ns).await else {
                tracing::warn!(
                    shard_group = %group.id,
                    "no other owner could confirm the field types after a rollback; \
                     a dropped field may have its old type on this node"
                );
                break;
            };
            fields.retain(|field| !known.contains(field));
            for freed in fields.chunk_by(|a, b| a.measurement == b.measurement) {
                let names = freed.iter().map(|field| field.field.clone()).collect();
                cores.drop_field_types(group.id, &freed[0].measurement, Some(&names)).await?;
            }
        }
    }
    Ok(())
}

/// Returns the types that the other holders have for `fields`, or `None` if none responds by the deadline.
async fn known_to_holders(
    cores: &Cores,
    nodes: &dyn Nodes,
    group: ShardGroupId,
    fields: &[FieldDefinition],
    deadline_ns: u64,
) -> Option<BTreeSet<FieldDefinition>> {
    loop {
        let meta = cores.view().current();
        let shards = &meta.live_group(group)?.shards;
        let mut holders: BTreeSet<NodeId> =
            shards.iter().flat_map(|shard| shard.serving_replicas()).collect();
        holders.retain(|node| {
            *node != nodes.local_id()
                && nodes.state(*node) != NodeState::Unreachable
                && !has_outdated_types(&meta, *node, group)
        });
        let requests = holders.iter().map(|node| call_peer(nodes, *node, group, fields, false));
        let responses = join_all(requests.collect()).await;
        if responses.iter().any(Option::is_some) {
            return Some(responses.into_iter().flatten().flatten().collect());
        }
        if cores.runtime().monotonic_ns() >= deadline_ns {
            return None;
        }
        cores.runtime().sleep(RETRY_DELAY).await;
    }
}
