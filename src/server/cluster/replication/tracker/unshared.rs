//! Tracks how recent a state of a local replica all other owners contain.
//!
//! An owner that cannot reach this node cannot tell whether it lacks any of its writes. This node can, as
//! long as it reaches that owner.

use std::rc::Rc;

use tidemark_engine::data::replica_state::ReplicaState;

use super::owners::Owner;

/// A state of the local replica that another owner has not caught up with.
pub(super) struct Unshared {
    state: Rc<ReplicaState>,
    requested_ns: u64,
    /// The time of the last state that all owners contain, if any since they became reachable.
    pub shared_ns: Option<u64>,
}

impl Unshared {
    /// Follows the `known` value of the previous step. Returns `None` if the other owners have everything, or
    /// if one cannot be compared.
    pub(super) fn update(known: Option<Self>, local: &Owner<'_>, owners: &[Owner<'_>]) -> Option<Self> {
        let peers = || owners.iter().filter(|owner| owner.node != local.node && !owner.is_joining);
        let is_shared = |state: &ReplicaState| peers().all(|peer| peer.has_all_of(state));
        if peers().any(|peer| peer.member.fresh_snapshot().is_none()) || is_shared(local.state) {
            return None;
        }
        let shared_ns = match known {
            _ if peers().any(|peer| peer.member.previous.is_none()) => None,
            None => local.member.previous.map(|snapshot| snapshot.requested_ns),
            Some(known) if is_shared(&known.state) => Some(known.requested_ns),
            Some(known) => return Some(known),
        };
        Some(Self {
            state: Rc::clone(local.state),
            requested_ns: local.member.snapshot?.requested_ns,
            shared_ns,
        })
    }
}
