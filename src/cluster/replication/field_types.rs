//! Assigns the types of new fields. Each shard group has one node as its field type authority, and the first
//! type to reach that node wins.
//!
//! The authority first asks its peers for the types that they know, because a previous authority may already
//! have assigned one. It assigns nothing while it knows of no Raft leader, because another node may have
//! taken over its role. The role can also move during a short restart, so the authority catches up with the
//! metadata and confirms its role before it assigns a type.

use std::time::Duration;

use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::model::binary::{decode_exact, encode};
use tidemark_engine::model::{NodeId, ShardGroupId};
use tidemark_engine::task::join::join_all;
use tidemark_meta::ClusterMeta;

use crate::cluster::{NodeState, Nodes, RpcMethod};
use crate::cores::Cores;

/// Timeout for fetching a peer's known field types.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

type Fields = Vec<FieldDefinition>;

/// Assigns types to `fields` and returns the types in effect. The error message is returned to the writing
/// client.
pub(crate) async fn assign_types(
    cores: &Cores,
    nodes: &dyn Nodes,
    group: ShardGroupId,
    mut fields: Fields,
) -> Result<Fields, String> {
    let meta = cores.view().current();
    if meta.nodes.len() > 1 {
        if !cores.cluster_progress().has_leader {
            return Err("the node cannot reach a majority of the cluster".to_owned());
        }
        cores.catch_up().await;
        let latest = cores.view().current();
        if latest.live_group(group).is_none_or(|info| info.type_authority != NodeId(cores.node())) {
            return Err("another node now assigns field types for this shard group".to_owned());
        }
        if has_pending_type_reset(&latest, group, &fields) {
            return Err("a delete of the measurement is in progress".to_owned());
        }
        let others = meta.nodes.iter().map(|node| node.id).filter(|node| *node != nodes.local_id());
        let others = others.filter(|node| nodes.state(*node) != NodeState::Unreachable);
        let requests = others.map(|node| fetch_known_fields(nodes, node, group, &fields)).collect();
        for known in join_all(requests).await.into_iter().flatten() {
            let is_same_field = |field: &&mut FieldDefinition| {
                (&field.measurement, &field.field) == (&known.measurement, &known.field)
            };
            if let Some(field) = fields.iter_mut().find(is_same_field) {
                field.field_type = known.field_type;
            }
        }
    }
    cores.register_fields(group, fields).await.map_err(|error| error.to_string())
}

/// Returns true if a running delete resets the field types of one of these measurements. Until it finishes,
/// only some nodes have dropped the old types, so an assignment could restore them.
fn has_pending_type_reset(meta: &ClusterMeta, group: ShardGroupId, fields: &Fields) -> bool {
    let running = meta.pending_deletes.iter().filter(|delete| !delete.is_acknowledged);
    running.map(|delete| &delete.target).any(|target| {
        target.groups(meta).any(|(_, info)| info.id == group && target.clears_field_types_in(info))
            && target
                .measurements
                .iter()
                .flatten()
                .any(|name| fields.iter().any(|field| field.measurement == *name))
    })
}

async fn fetch_known_fields(nodes: &dyn Nodes, node: NodeId, group: ShardGroupId, fields: &Fields) -> Fields {
    let body = encode(&(group, fields.clone()));
    let response = nodes.call(node, RpcMethod::KnownFields, body, RPC_TIMEOUT).await;
    response.ok().and_then(|bytes| decode_exact(&bytes).ok()).unwrap_or_default()
}

/// Handles [`RpcMethod::KnownFields`] by returning the requested fields that this node knows. Returns `None`
/// if the request cannot be decoded.
pub(crate) async fn serve_known_fields(cores: &Cores, body: &[u8]) -> Option<Vec<u8>> {
    let (group, fields): (ShardGroupId, Fields) = decode_exact(body).ok()?;
    let known_fields = cores.known_fields(group, fields).await.unwrap_or_default();
    Some(encode(&known_fields))
}
