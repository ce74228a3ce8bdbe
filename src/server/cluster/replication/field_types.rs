//! Assigns the types of new fields. Each shard group has one node as its field type authority, and the first
//! type to reach that node wins.
//!
//! For a field that it does not know, the authority first asks the other data nodes, because a previous
//! authority may already have assigned a type. It assigns nothing without the metadata lease, because it may
//! have missed a delete or lost its role. The role can also move during a short restart, so the authority
//! catches up with the metadata and confirms its role before it assigns a type.
//!
//! A peer that does not respond may know a type. The authority therefore registers each type on a majority of
//! the group's *holders*, the nodes that own one of its shards, so that the next authority finds it among any
//! majority. Only holders are used, because only they are certain to apply the deletes that free types.
//!
//! Types only decide which writes are accepted, and the engine stores values of any type. So if no majority
//! responds, the type is assigned anyway: refusing would stop all writes to a new shard group. For the same
//! reason, a coordinator that can use no authority [assigns types itself](assign_locally).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hashbrown::HashMap;
use tidemark_engine::data::binary::{decode_prefix, encode};
use tidemark_engine::data::{NodeId, ShardGroupId, ShardRef};
use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::scan::request::{SchemaQuery, SchemaQueryKind, SchemaQueryReply};
use tidemark_engine::task::join::join_all;
use tidemark_meta::{ClusterMeta, PendingDelete, ShardGroupInfo};
use tidemark_model::{FieldType, TimeRange};
use tidemark_runtime::{PlainError, Priority};

use crate::cluster::{NodeState, Nodes, RpcMethod};
use crate::cores::Cores;

/// Timeout for fetching or registering field types on a peer.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// The memory limit per core for listing the stored fields of the measurements in one request.
const SCHEMA_BYTES_MAX: u64 = 16 << 20;

const UNCONFIRMED: &str =
    "the node has yet to confirm its field types after a rollback; retry, and start any node that is down";

type Fields = Vec<FieldDefinition>;

/// Assigns types to `fields` as the group's authority, and returns the types in effect. The error message is
/// returned to the writing client. If the group has too many names, the fields that no node knows are
/// omitted.
pub(crate) async fn assign_types(
    cores: &Cores,
    nodes: &dyn Nodes,
    group: ShardGroupId,
    mut fields: Fields,
) -> Result<Fields, PlainError> {
    if cores.view().current().nodes.len() < 2 {
        return register(cores, group, &fields, &[]).await;
    }
    if !cores.confirm_lease().await {
        return Err("the node cannot reach a majority of the cluster".into());
    }
    cores.catch_up().await;
    let (meta, local_node) = (cores.view().current(), NodeId(cores.node()));
    let Some(info) = meta.live_group(group).filter(|info| info.type_authority == local_node) else {
        return Err("another node now assigns field types for this shard group".into());
    };
    // During a delete, only some nodes have dropped the old types, so an assignment could restore them.
    if pending_type_resets(&meta, group, &fields).any(|delete| !delete.is_acknowledged) {
        return Err("a delete of the measurement is in progress".into());
    }
    if may_have_freed_types(&meta, local_node, group, &fields) {
        return Err("the node is still applying a delete that it missed".into());
    }
    // Every core of every node asks for each field, and the peers have no say in a type that this node has.
    let is_unconfirmed = cores.has_unconfirmed_types(group);
    if let Ok(known) = cores.known_fields(group, fields.clone()).await
        && known.len() == fields.len()
        && !is_unconfirmed
    {
        return Ok(known);
    }
    let responses = ask_peers(cores, nodes, &meta, group, &fields).await;
    let known = Vec::from_iter(responses.iter().flat_map(|(_, known)| known));
    take_types(&mut fields, &known);
    let assigned = register(cores, group, &fields, &known).await?;
    if is_unconfirmed && has_other_types(&assigned, &fields) {
        return Err(UNCONFIRMED.into());
    }
    register_on_majority(cores, nodes, info, &assigned, responses).await;
    Ok(assigned)
}

/// Like [`assign_types`], for a coordinator that can use no authority. Its metadata may lack a delete, so it
/// tells no other node: replicas register the types of the batches that they store, unless those are deleted.
pub(crate) async fn assign_locally(
    cores: &Cores,
    nodes: &dyn Nodes,
    group: ShardGroupId,
    requested: Fields,
) -> Result<Fields, PlainError> {
    let meta = cores.view().current();
    let info = meta.live_group(group).ok_or("the shard group was dropped")?;
    let is_unconfirmed = cores.has_unconfirmed_types(group);
    // A pending delete cannot end without a majority, so it is no reason to refuse.
    let own = match may_have_freed_types(&meta, NodeId(cores.node()), group, &requested) {
        true => Vec::new(),
        false => journaled_or_stored_types(cores, info, &requested).await.unwrap_or_default(),
    };
    let responses = ask_peers(cores, nodes, &meta, group, &requested).await;
    let (mut confirmed, mut fields) = (requested.clone(), requested);
    take_types(&mut confirmed, &Vec::from_iter(responses.iter().flat_map(|(_, known)| known)));
    let known = Vec::from_iter(own.iter().chain(responses.iter().flat_map(|(_, known)| known)));
    take_types(&mut fields, &known);
    let assigned = register(cores, group, &fields, &known).await?;
    if is_unconfirmed && has_other_types(&assigned, &confirmed) {
        return Err(UNCONFIRMED.into());
    }
    Ok(assigned)
}

/// Returns the types that each responsive data node has for `fields`, except those that may have been freed.
async fn ask_peers(
    cores: &Cores,
    nodes: &dyn Nodes,
    meta: &ClusterMeta,
    group: ShardGroupId,
    fields: &[FieldDefinition],
) -> Vec<(NodeId, Fields)> {
    let outdated = BTreeSet::from_iter(pending_type_resets(meta, group, fields).flat_map(|it| &it.remaining));
    let data_nodes = meta.nodes.iter().filter(|node| node.is_data).map(|node| node.id);
    let peers = data_nodes.filter(|node| {
        node.0 != cores.node() && nodes.state(*node) != NodeState::Unreachable && !outdated.contains(node)
    });
    let requests =
        peers.map(async |node| Some((node, call_peer(cores, nodes, node, group, fields, false).await?)));
    join_all(requests.collect()).await.into_iter().flatten().collect()
}

/// Gives each field its last type in `known`, if it has one.
fn take_types(fields: &mut [FieldDefinition], known: &[&FieldDefinition]) {
    let known = HashMap::<_, _>::from_iter(known.iter().map(|it| (name_of(it), it.field_type)));
    for field in fields {
        let known_type = known.get(&name_of(field)).copied();
        field.field_type = known_type.unwrap_or(field.field_type);
    }
}

fn name_of(field: &FieldDefinition) -> (&[u8], &[u8]) {
    (&field.measurement, &field.field)
}

/// Journals `fields` on this node, and returns the types in effect. A full group takes only the fields that
/// are `known` already.
async fn register(
    cores: &Cores,
    group: ShardGroupId,
    fields: &[FieldDefinition],
    known: &[&FieldDefinition],
) -> Result<Fields, PlainError> {
    let within_limit = cores.register_fields_within(group, fields.to_vec(), cores.memory().group_names);
    let assigned = within_limit.await.map_err(PlainError::new)?;
    if assigned.len() == fields.len() || known.is_empty() {
        return Ok(assigned);
    }
    let existing = BTreeSet::from_iter(known.iter().copied().chain(&assigned).map(name_of));
    let kept = fields.iter().filter(|field| existing.contains(&name_of(field))).cloned().collect();
    cores.register_fields(group, kept).await.map_err(PlainError::new)
}

/// Registers `assigned` on the holders that lack some of them. `known` has the fields that each responsive
/// peer already knows. Returns once a majority of the holders has them all, or the requests have ended.
async fn register_on_majority(
    cores: &Cores,
    nodes: &dyn Nodes,
    group: &ShardGroupInfo,
    assigned: &Fields,
    known: Vec<(NodeId, Fields)>,
) {
    let holders: BTreeSet<NodeId> =
        group.shards.iter().flat_map(|shard| &shard.owners).map(|owner| owner.node).collect();
    let mut count = usize::from(holders.contains(&NodeId(cores.node())));
    let (sender, successes) = flume::bounded(holders.len());
    for (node, known) in known.iter().filter(|(node, _)| holders.contains(node)) {
        if known.len() >= assigned.len() {
            count += 1;
            continue;
        }
        let (response, sender) = (call_peer(cores, nodes, *node, group.id, assigned, true), sender.clone());
        // A task lets the request finish after a majority has responded.
        cores.runtime().spawn(Priority::Control, async move {
            if response.await.is_some() {
                let _ = sender.try_send(());
            }
        });
    }
    drop(sender);
    while 2 * count <= holders.len() && successes.recv_async().await.is_ok() {
        count += 1;
    }
}

/// Returns the unfinished deletes that reset the field types of one of these measurements.
fn pending_type_resets<'a>(
    meta: &'a ClusterMeta,
    group: ShardGroupId,
    fields: &'a [FieldDefinition],
) -> impl Iterator<Item = &'a PendingDelete> {
    meta.pending_deletes.iter().filter(move |delete| {
        let is_requested = |name: &Vec<u8>| fields.iter().any(|field| field.measurement == *name);
        resets_types(delete, meta, group)
            && delete.target.measurements.as_ref().is_none_or(|names| names.iter().any(is_requested))
    })
}

/// Returns whether `node` may still have types of these fields that a delete has freed or is freeing.
pub(super) fn may_have_freed_types(
    meta: &ClusterMeta,
    node: NodeId,
    group: ShardGroupId,
    fields: &[FieldDefinition],
) -> bool {
    pending_type_resets(meta, group, fields).any(|it| !it.is_acknowledged || it.remaining.contains(&node))
}

fn resets_types(delete: &PendingDelete, meta: &ClusterMeta, group: ShardGroupId) -> bool {
    delete.target.groups(meta).any(|(_, info)| info.id == group && delete.target.clears_field_types_in(info))
}

/// Returns whether the `found` types would reject a row. Unconfirmed types must never do that.
fn has_other_types(found: &[FieldDefinition], requested: &[FieldDefinition]) -> bool {
    !BTreeSet::from_iter(found).is_subset(&BTreeSet::from_iter(requested))
}

/// Returns whether `node` has missed a delete that freed field types in `group`.
pub(crate) fn has_missed_type_reset(meta: &ClusterMeta, node: NodeId, group: ShardGroupId) -> bool {
    let mut deletes = meta.pending_deletes.iter();
    deletes.any(|it| it.is_acknowledged && it.remaining.contains(&node) && resets_types(it, meta, group))
}

/// Returns a peer's types for `fields`, or `None` if it did not respond, failed or has unconfirmed types. If
/// `should_register` is set, the peer first registers the fields that are new to it.
pub(crate) fn call_peer(
    cores: &Cores,
    nodes: &dyn Nodes,
    node: NodeId,
    group: ShardGroupId,
    fields: &[FieldDefinition],
    should_register: bool,
) -> impl Future<Output = Option<Fields>> + use<> {
    let body = known_fields_request(cores, node, group, fields, should_register);
    let response = nodes.call(node, RpcMethod::KnownFields, body, RPC_TIMEOUT);
    async move { decode_prefix(&response.await.ok()?).ok()? }
}

/// Encodes an [`RpcMethod::KnownFields`] request for `node`.
pub(super) fn known_fields_request(
    cores: &Cores,
    node: NodeId,
    group: ShardGroupId,
    fields: &[FieldDefinition],
    should_register: bool,
) -> Vec<u8> {
    // A rolled-back peer may not have this metadata yet.
    let last_reset = cores.view().current().last_type_reset(node);
    encode(&((group, fields.to_vec(), should_register), last_reset))
}

/// Handles [`RpcMethod::KnownFields`], as sent by [`call_peer`]. Returns `None` if the request cannot be
/// decoded.
pub(crate) async fn serve_known_fields(cores: &Cores, body: &[u8]) -> Option<Vec<u8>> {
    let ((group, fields, should_register), last_reset): ((ShardGroupId, Fields, bool), u64) =
        decode_prefix(body).or_else(|_| decode_prefix(body).map(|older| (older, 0))).ok()?;
    let known_fields = match should_register {
        _ if cores.last_type_reset() < last_reset || cores.has_unconfirmed_types(group) => None,
        true => cores.register_fields(group, fields).await.ok(),
        false => cores.known_fields(group, fields).await.ok(),
    };
    Some(encode(&known_fields))
}

pub(super) fn is_holder(meta: &ClusterMeta, group: ShardGroupId, cores: &Cores) -> bool {
    meta.live_group(group).is_some_and(|info| info.shards.iter().any(|shard| cores.core_of(shard).is_some()))
}

/// Returns the types that this node has journaled or stored for `fields`, without asking other nodes. Returns
/// `None` if it lacks any of them, or if a delete may have freed them.
pub(crate) async fn local_types(
    cores: &Cores,
    group: ShardGroupId,
    fields: &[FieldDefinition],
) -> Option<Fields> {
    let (meta, local_node) = (cores.view().current(), NodeId(cores.node()));
    if !is_holder(&meta, group, cores) || may_have_freed_types(&meta, local_node, group, fields) {
        return None;
    }
    let is_unconfirmed = cores.has_unconfirmed_types(group);
    let found = journaled_or_stored_types(cores, meta.live_group(group)?, fields).await?;
    let is_usable = found.len() == fields.len() && (!is_unconfirmed || !has_other_types(&found, fields));
    is_usable.then_some(found)
}

/// Returns those of `fields` that this node has journaled or stored, with their types.
async fn journaled_or_stored_types(
    cores: &Cores,
    group: &ShardGroupInfo,
    fields: &[FieldDefinition],
) -> Option<Fields> {
    let mut known = cores.known_fields(group.id, fields.to_vec()).await.ok()?;
    let journaled: BTreeSet<_> = known.iter().map(|field| (&field.measurement, &field.field)).collect();
    let missing: Vec<_> =
        fields.iter().filter(|field| !journaled.contains(&(&field.measurement, &field.field))).collect();
    if missing.is_empty() {
        return Some(known);
    }
    let stored = stored_fields(cores, group, &missing).await?;
    for field in missing {
        // If the field has values of several types, prefer the requested one.
        let Some(types) = stored.get(&(field.measurement.clone(), field.field.clone())) else { continue };
        let field_type = types.iter().find(|stored| **stored == field.field_type).or(types.first())?;
        known.push(FieldDefinition { field_type: *field_type, ..field.clone() });
    }
    Some(known)
}

/// Returns the types in this node's shards of a group, by measurement and field, for the measurements of
/// `fields`.
pub(super) async fn stored_fields(
    cores: &Cores,
    group: &ShardGroupInfo,
    fields: &[&FieldDefinition],
) -> Option<BTreeMap<(Vec<u8>, Vec<u8>), Vec<FieldType>>> {
    let measurements: BTreeSet<_> = fields.iter().map(|field| &field.measurement).collect();
    let mut stored = BTreeMap::<_, Vec<_>>::new();
    for shard in &group.shards {
        let Some(core) = cores.core_of(shard) else { continue };
        let request = SchemaQuery {
            shards: vec![ShardRef { shard: shard.id, group: group.id }],
            measurements: Some(measurements.iter().copied().cloned().collect()),
            time: TimeRange::ALL,
            series: None,
            kind: SchemaQueryKind::StoredSchema,
            limit: 0,
            budget_bytes: SCHEMA_BYTES_MAX,
        };
        let SchemaQueryReply::Schema(schemas) = cores.query_schema(core, request).await.ok()? else {
            return None;
        };
        for schema in schemas {
            for (field, field_type) in schema.fields {
                stored.entry((schema.measurement.clone(), field)).or_default().push(field_type);
            }
        }
    }
    Some(stored)
}
