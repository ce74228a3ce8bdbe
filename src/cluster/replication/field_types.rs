//! Assigns the types of new fields. Each shard group has one node as its field type authority, and the first
//! type to reach that node wins.
//!
//! The authority first asks its peers for the types that they know, because a previous authority may already
//! have assigned one. It assigns nothing while it knows of no Raft leader, because another node may have
//! taken over its role. The role can also move during a short restart, so the authority catches up with the
//! metadata and confirms its role before it assigns a type.
//!
//! A node that does not respond may know a type. No new type is assigned while all owners of a replicated
//! shard are unavailable. Shards with one owner are exempt, or a single failure would block all new fields.

use std::collections::BTreeMap;
use std::time::Duration;

use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::model::binary::{decode_exact, encode};
use tidemark_engine::model::{NodeId, ShardGroupId};
use tidemark_engine::task::join::join_all;
use tidemark_meta::{ClusterMeta, ShardGroupInfo};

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
        let Some(info) = latest.live_group(group).filter(|info| info.type_authority == NodeId(cores.node()))
        else {
            return Err("another node now assigns field types for this shard group".to_owned());
        };
        if has_pending_type_reset(&latest, group, &fields) {
            return Err("a delete of the measurement is in progress".to_owned());
        }
        let others = meta.nodes.iter().map(|node| node.id).filter(|node| *node != nodes.local_id());
        let others: Vec<NodeId> =
            others.filter(|node| nodes.state(*node) != NodeState::Unreachable).collect();
        let requests = others.iter().map(|node| fetch_known_fields(nodes, *node, group, &fields)).collect();
        let (mut responded, mut known) = (vec![nodes.local_id()], Fields::new());
        for (node, response) in others.iter().zip(join_all(requests).await) {
            responded.extend(response.is_some().then_some(*node));
            known.extend(response.into_iter().flatten());
        }
        let is_incomplete = has_unavailable_shard(info, |node| !responded.contains(&node));
        if is_incomplete {
            known.extend(cores.known_fields(group, fields.clone()).await.map_err(|error| error.to_string())?);
        }
        let types: BTreeMap<_, _> = known
            .iter()
            .map(|known| ((known.measurement.as_slice(), known.field.as_slice()), known.field_type))
            .collect();
        for field in &mut fields {
            match types.get(&(field.measurement.as_slice(), field.field.as_slice())).copied() {
                Some(field_type) => field.field_type = field_type,
                None if is_incomplete => {
                    return Err("all replicas of a shard that may have the field are unavailable".to_owned());
                }
                None => {}
            }
        }
    }
    cores.register_fields(group, fields).await.map_err(|error| error.to_string())
}

/// Returns true if a shard of the group has several owners and all of them are unavailable.
pub(crate) fn has_unavailable_shard(group: &ShardGroupInfo, is_unavailable: impl Fn(NodeId) -> bool) -> bool {
    let mut replicated = group.shards.iter().filter(|shard| shard.serving_replicas().count() > 1);
    replicated.any(|shard| shard.serving_replicas().all(&is_unavailable))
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

async fn fetch_known_fields(
    nodes: &dyn Nodes,
    node: NodeId,
    group: ShardGroupId,
    fields: &Fields,
) -> Option<Fields> {
    let body = encode(&(group, fields.clone()));
    let response = nodes.call(node, RpcMethod::KnownFields, body, RPC_TIMEOUT).await;
    response.ok().and_then(|bytes| decode_exact(&bytes).ok())
}

/// Handles [`RpcMethod::KnownFields`] by returning the requested fields that this node knows. Returns `None`
/// if the request cannot be decoded.
pub(crate) async fn serve_known_fields(cores: &Cores, body: &[u8]) -> Option<Vec<u8>> {
    let (group, fields): (ShardGroupId, Fields) = decode_exact(body).ok()?;
    let known_fields = cores.known_fields(group, fields).await.unwrap_or_default();
    Some(encode(&known_fields))
}
