//! Chooses how to repair a corrupt replica: by a rebuild, by a merge or, if neither can work, by a salvage.

use std::collections::BTreeSet;
use std::rc::Rc;

use tidemark_engine::data::NodeId;
use tidemark_engine::data::replica_state::ReplicaState;

use super::owners::Owner;
use super::replica::Repair;

/// The progress of repairing a corrupt replica.
pub(super) struct Corruption {
    /// The replica's state when the corruption was found. The corrupt file holds no later batch.
    state: Rc<ReplicaState>,
    /// The owners with which a merge would have lost rows.
    pub exhausted_sources: BTreeSet<NodeId>,
    pub is_loss_reported: bool,
}

impl Corruption {
    pub(super) fn new(local: &Owner<'_>) -> Self {
        Self { state: Rc::clone(local.state), exhausted_sources: BTreeSet::new(), is_loss_reported: false }
    }

    /// Returns whether `peer` has everything that the corrupt file may have held.
    pub(super) fn can_rebuild_from(&self, peer: &Owner<'_>) -> bool {
        peer.is_sound_source() && peer.has_all_of(&self.state)
    }

    /// Returns whether it is time to merge with `peer`. A sound one may first catch up, and allow a rebuild.
    pub(super) fn should_merge_with(&self, local: &Owner<'_>, peer: &Owner<'_>) -> bool {
        self.may_merge_with(local, peer) && (peer.state.is_corrupt || self.expects_no_more_batches(peer))
    }

    fn may_merge_with(&self, local: &Owner<'_>, peer: &Owner<'_>) -> bool {
        !peer.is_joining && local.can_merge_with(peer) && !self.exhausted_sources.contains(&peer.node)
    }

    /// Returns whether no hint can still bring `peer` a batch that the corrupt file may have held.
    fn expects_no_more_batches(&self, peer: &Owner<'_>) -> bool {
        let is_fenced = |fenced_until| fenced_until >= self.state.coverage.end();
        peer.member.fresh_snapshot().is_some_and(|snapshot| is_fenced(snapshot.fenced_until))
    }

    /// If no other owner can repair the replica, returns the next step of giving up its unreadable rows.
    pub(super) fn give_up(&self, local: &Owner<'_>, owners: &[Owner<'_>]) -> Option<Repair> {
        let peers = || owners.iter().filter(|owner| owner.node != local.node);
        let cannot_help = |peer: &Owner<'_>| {
            peer.is_in_step
                && (peer.state.is_corrupt || !peer.has_all_of(&self.state))
                && !self.may_merge_with(local, peer)
                && (local.can_merge_with(peer) || local.outranks(peer))
        };
        if !peers().filter(|peer| !peer.is_joining).all(cannot_help) {
            return None;
        }
        if !self.is_loss_reported {
            return Some(Repair::ReportLoss);
        }
        if !peers().all(|peer| peer.is_in_step && self.expects_no_more_batches(peer)) {
            return None;
        }
        // Of replicas that are equally good, one salvages first, and the others are then rebuilt from it.
        let goes_first = |peer: &Owner<'_>| {
            peer.state.is_corrupt
                && local.can_merge_with(peer)
                && (!peer.is_joining, peer.node) > (!local.is_joining, local.node)
        };
        let best = peers()
            .max_by_key(|peer| (local.can_merge_with(peer), peer.is_sound_source(), peer.state.watermark))?;
        (!peers().any(goes_first)).then_some(Repair::Salvage(best.node))
    }
}
