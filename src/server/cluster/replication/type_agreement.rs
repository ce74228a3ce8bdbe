//! Replaces the field types that this node chose while it was cut off with those of the type authorities.
//!
//! Each time that the node gains the lease, it compares the journaled types of every shard group. That needs
//! no record of where it assigned types, so it also works after a restart. It registers nothing on other
//! nodes: an authority that lacks a field asks its peers before it assigns a type.

use std::collections::BTreeSet;
use std::rc::Rc;

use tidemark_engine::data::ShardGroupId;
use tidemark_engine::index::fields::FieldDefinition;

use super::field_types::{call_peer, may_have_freed_types};
use crate::cluster::{NodeState, Nodes};
use crate::cores::Cores;

/// Runs on core 0 until shutdown.
pub(crate) async fn agree_on_types(cores: Cores, nodes: Rc<dyn Nodes>) {
    let (mut pending, mut listed_at) = (BTreeSet::new(), 0);
    loop {
        cores.runtime().housekeeping_tick().await;
        if !cores.has_lease() {
            listed_at = 0;
            continue;
        }
        if cores.has_regained_lease_since(listed_at) {
            listed_at = cores.runtime().wall_ns();
            pending = cores.view().current().live_shards().map(|(group, _)| group.id).collect();
        }
        // The newest groups come first, because they receive the writes.
        for group in std::mem::take(&mut pending).into_iter().rev() {
            if adopt_types(&cores, &*nodes, group).await.is_none() {
                pending.insert(group);
            }
            futures_lite::future::yield_now().await;
        }
    }
}

/// Takes the authority's types where this node's differ. Returns `None` if it must be tried again.
async fn adopt_types(cores: &Cores, nodes: &dyn Nodes, group: ShardGroupId) -> Option<()> {
    let (meta, local) = (cores.view().current(), nodes.local_id());
    let authority = meta.live_group(group).map(|info| info.type_authority);
    let Some(authority) = authority.filter(|node| *node != local) else { return Some(()) };
    if nodes.state(authority) == NodeState::Unreachable || cores.has_unconfirmed_types(group) {
        return None;
    }
    let types = cores.journaled_types(group).await.ok()?;
    for own in types.as_requests() {
        let mut other = call_peer(cores, nodes, authority, group, &own, false).await?;
        let own = BTreeSet::from_iter(own);
        other.retain(|field| !own.contains(field));
        if other.is_empty() {
            continue;
        }
        // A delete must not be undone, whether it is pending or has begun since.
        let may_be_freed = |node| may_have_freed_types(&meta, node, group, &other);
        if may_be_freed(local) || may_be_freed(authority) || cores.view().current().index != meta.index {
            return None;
        }
        let (first, count) = (other[0].clone(), other.len());
        cores.replace_types(group, other).await.ok()?;
        log_adoption(group, &first, count);
    }
    Some(())
}

/// Logs that `count` fields have taken the authority's types, and names the `first`.
pub(crate) fn log_adoption(group: ShardGroupId, first: &FieldDefinition, count: usize) {
    tracing::warn!(
        shard_group = group.0,
        measurement = %String::from_utf8_lossy(&first.measurement),
        field = %String::from_utf8_lossy(&first.field),
        field_type = ?first.field_type,
        count,
        "another node has given a field another type, which this node now accepts instead of its own"
    );
}
