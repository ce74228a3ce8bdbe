//! Replaces the field types that this node chose while it was cut off with those of the type authorities.
//!
//! Each time that the node gains the lease, it compares the journaled types of every shard group. That needs
//! no record of where it assigned types, so it also works after a restart. It registers nothing on other
//! nodes: an authority that lacks a field asks its peers before it assigns a type.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::data::binary::decode_prefix;
use tidemark_engine::data::{NodeId, ShardGroupId};
use tidemark_engine::index::fields::FieldDefinition;

use super::field_types::{known_fields_request, may_have_freed_types};
use crate::cluster::{NodeState, Nodes, RpcMethod};
use crate::cores::Cores;

/// A request fails after this long without progress. [`Nodes::call_bulk`] needs at least five seconds.
const RPC_TIMEOUT: Duration = Duration::from_secs(10);

/// The limits of the pause after a pass that has sent requests and left groups pending.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// One attempt at all pending groups.
#[derive(Default)]
struct Pass {
    has_sent: bool,
    /// The authorities to which a request has failed. Their other groups wait for the next pass.
    failed: BTreeSet<NodeId>,
}

/// Runs on core 0 until shutdown.
pub(crate) async fn agree_on_types(cores: Cores, nodes: Rc<dyn Nodes>) {
    let (mut pending, mut listed_at) = (BTreeSet::new(), 0);
    let (mut backoff, mut next_pass_ns) = (BACKOFF_MIN, 0);
    loop {
        cores.runtime().housekeeping_tick().await;
        if !cores.has_lease() {
            listed_at = 0;
            continue;
        }
        if cores.has_regained_lease_since(listed_at) {
            listed_at = cores.runtime().wall_ns();
            pending = cores.view().current().live_shards().map(|(group, _)| group.id).collect();
            (backoff, next_pass_ns) = (BACKOFF_MIN, 0);
        }
        if cores.runtime().monotonic_ns() < next_pass_ns {
            continue;
        }
        let mut pass = Pass::default();
        // The newest groups come first, because they receive the writes.
        for group in std::mem::take(&mut pending).into_iter().rev() {
            if adopt_types(&cores, &*nodes, group, &mut pass).await.is_none() {
                pending.insert(group);
            }
            futures_lite::future::yield_now().await;
        }
        if pass.has_sent && !pending.is_empty() {
            next_pass_ns = cores.runtime().monotonic_ns() + backoff.as_nanos() as u64;
            backoff = (2 * backoff).min(BACKOFF_MAX);
        }
    }
}

/// Takes the authority's types where this node's differ. Returns `None` if it must be tried again.
async fn adopt_types(cores: &Cores, nodes: &dyn Nodes, group: ShardGroupId, pass: &mut Pass) -> Option<()> {
    let (meta, local) = (cores.view().current(), nodes.local_id());
    let authority = meta.live_group(group).map(|info| info.type_authority);
    let Some(authority) = authority.filter(|node| *node != local) else { return Some(()) };
    let is_down = nodes.state(authority) == NodeState::Unreachable || pass.failed.contains(&authority);
    if is_down || cores.has_unconfirmed_types(group) {
        return None;
    }
    let types = cores.journaled_types(group).await.ok()?;
    for own in types.as_requests() {
        pass.has_sent = true;
        // The request and the response can each take seconds on a narrow link.
        let body = known_fields_request(cores, authority, group, &own, false);
        let Ok(response) = nodes.call_bulk(authority, RpcMethod::KnownFields, body, RPC_TIMEOUT).await else {
            pass.failed.insert(authority);
            return None;
        };
        let known: Option<Vec<FieldDefinition>> = decode_prefix(&response).ok()?;
        let mut other = known?;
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
