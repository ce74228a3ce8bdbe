//! Assigns the types of new fields. Each shard group has one node as its field type authority, and the first
//! type to reach that node wins.
//!
//! The authority first queries its peers, because a previous authority may already have assigned a type. It
//! assigns nothing while it knows of no leader, because it may have been replaced. That can also happen
//! during a short restart, so it catches up with the metadata and confirms its role first.

use std::time::Duration;

use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::model::binary::{bytes_of, whole};
use tidemark_engine::model::{NodeId, ShardGroupId};
use tidemark_engine::task::join::together;
use tidemark_meta::Data;

use crate::cluster::{Call, NodeState, Nodes};
use crate::cores::Cores;

/// Timeout for fetching a peer's known field types.
const ANSWER_MAX: Duration = Duration::from_secs(1);

type Fields = Vec<FieldDefinition>;

/// Assigns types to `fields` and returns the types in effect. The error message is returned to the writing
/// client.
pub async fn decide(
    cores: &Cores,
    nodes: &dyn Nodes,
    group: ShardGroupId,
    mut asked: Fields,
) -> Result<Fields, String> {
    let data = cores.view().current();
    if data.nodes.len() > 1 {
        if !cores.lag().has_leader {
            return Err("the node cannot reach a majority of the cluster".to_owned());
        }
        cores.catch_up().await;
        let present = cores.view().current();
        if present.live_group(group).is_none_or(|info| info.registrar != NodeId(cores.node())) {
            return Err("another node now assigns field types for this shard group".to_owned());
        }
        if is_being_freed(&present, group, &asked) {
            return Err("a delete of the measurement is in progress".to_owned());
        }
        let others = data.nodes.iter().map(|node| node.id).filter(|node| *node != nodes.this());
        let others = others.filter(|node| nodes.state(*node) != NodeState::Silent);
        let known = others.map(|node| known_to(nodes, node, group, &asked)).collect();
        for known in together(known).await.into_iter().flatten() {
            let is_meant = |field: &&mut FieldDefinition| {
                (&field.measurement, &field.field) == (&known.measurement, &known.field)
            };
            if let Some(field) = asked.iter_mut().find(is_meant) {
                field.field_type = known.field_type;
            }
        }
    }
    cores.register_fields(group, asked).await.map_err(|error| error.to_string())
}

/// Returns true if a running delete frees the field types of one of these measurements. Until it finishes,
/// only some nodes have dropped the old types, so an assignment could restore them.
fn is_being_freed(data: &Data, group: ShardGroupId, asked: &Fields) -> bool {
    let running = data.pending_deletes.iter().filter(|delete| !delete.is_answered);
    running.map(|delete| &delete.target).any(|target| {
        target.groups(data).any(|(_, info)| info.id == group && target.frees_types_in(info))
            && target
                .measurements
                .iter()
                .flatten()
                .any(|name| asked.iter().any(|field| field.measurement == *name))
    })
}

async fn known_to(nodes: &dyn Nodes, node: NodeId, group: ShardGroupId, asked: &Fields) -> Fields {
    let body = bytes_of(&(group, asked.clone()));
    let answer = nodes.call(node, Call::KnownFields, body, ANSWER_MAX).await;
    answer.ok().and_then(|bytes| whole(&bytes).ok()).unwrap_or_default()
}

/// Handles [`RpcMethod::KnownFields`] by returning the requested fields that this node knows. Returns `None`
/// if the request cannot be decoded.
pub async fn known(cores: &Cores, body: &[u8]) -> Option<Vec<u8>> {
    let (group, asked): (ShardGroupId, Fields) = whole(body).ok()?;
    let known = cores.known_fields(group, asked).await.unwrap_or_default();
    Some(bytes_of(&known))
}
