//! Chooses the leader's next membership change.
//!
//! Every node is a voter or a learner. Only meta nodes (those with `is_meta` set) can vote, and the ones with
//! the lowest ids are chosen: one voter for up to two meta nodes, three for up to four, and five otherwise.
//! An even number would tolerate no more failures than the odd number below it. A voter that has been
//! unreachable for `VOTER_TIMEOUT`, or is no longer a meta node, is replaced by a reachable learner.

use std::sync::Arc;
use std::time::Duration;

use ::raft::eraftpb::ConfState;
use tidemark_engine::disk::Disk;
use tidemark_engine::model::{NodeId, binary};

use super::driver::Driver;
use super::state_machine::{MemberChange, MemberRole, to_conf_change};

/// A voter that has been unreachable for this long is replaced.
const VOTER_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval between membership checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A learner can be promoted if it lags by at most this many entries.
const PROMOTION_LAG_MAX: u64 = 20;

/// A node as the leader sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Peer {
    /// The Raft member id. A node gets a new one if it loses its meta directory.
    pub member: u64,
    pub node: NodeId,
    pub is_meta: bool,
    /// Whether the leader received a message from it within [`VOTER_TIMEOUT`].
    pub is_reachable: bool,
    /// Whether it has replicated nearly all of the log.
    pub is_caught_up: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum MembershipAction {
    Nothing,
    Change(Vec<MemberChange>),
    /// The leader itself must be demoted, so it has to transfer leadership first.
    TransferLeadership,
}

impl<D: Disk> Driver<D> {
    /// Proposes the next membership change if a check is due. Only the leader calls this.
    pub(crate) fn change_members(&mut self, now_ns: u64) {
        let is_due = now_ns >= self.last_membership_check_ns + CHECK_INTERVAL.as_nanos() as u64;
        if !is_due || self.raw_node.raft.has_pending_conf() || self.raw_node.raft.lead_transferee.is_some() {
            return;
        }
        self.last_membership_check_ns = now_ns;
        let peers = self.peers(now_ns);
        let local = self.shared.member.get();
        if !peers.iter().any(|peer| peer.member == local) {
            return;
        }
        let node_for_member = |member| self.node_for_member(member).unwrap_or(NodeId(0));
        match next_action(&self.members, &peers, local, node_for_member) {
            MembershipAction::Nothing => {}
            MembershipAction::Change(changes) => {
                // If the proposal is dropped, the next check computes the same change again.
                let _ = self.raw_node.propose_conf_change(binary::encode(&changes), to_conf_change(&changes));
            }
            MembershipAction::TransferLeadership => {
                self.transfer_leadership();
            }
        }
    }

    fn peers(&mut self, now_ns: u64) -> Vec<Peer> {
        let meta = Arc::clone(&self.state_machine.meta);
        let last_index = self.raw_node.raft.raft_log.last_index();
        let cutoff_ns = now_ns.saturating_sub(VOTER_TIMEOUT.as_nanos() as u64);
        let peer = |info: &crate::MemberInfo| {
            let member = info.member;
            let matched = self.raw_node.raft.prs().get(member).map_or(0, |progress| progress.matched);
            Peer {
                member,
                node: info.node,
                is_meta: meta.node(info.node).is_some_and(|node| node.is_meta),
                // The timeout of a member that has never been in contact starts now.
                is_reachable: *self.last_contact_ns.entry(member).or_insert(now_ns) >= cutoff_ns
                    || member == self.shared.member.get(),
                // A member with an empty log has persisted nothing yet, so it could forget its vote.
                is_caught_up: matched > 0 && matched + PROMOTION_LAG_MAX >= last_index,
            }
        };
        meta.members.iter().map(peer).collect()
    }
}

/// Returns the next membership change for `leader` to make. `peers` lists all nodes, sorted by id.
pub(crate) fn next_action(
    members: &ConfState,
    peers: &[Peer],
    leader: u64,
    node_for_member: impl Fn(u64) -> NodeId,
) -> MembershipAction {
    let (voters, learners) = (&members.voters, &members.learners);
    if !members.voters_outgoing.is_empty() {
        return MembershipAction::Nothing;
    }
    let assign = |member: u64, role| MemberChange { member, node: node_for_member(member), role };
    let newcomer =
        peers.iter().find(|peer| !voters.contains(&peer.member) && !learners.contains(&peer.member));
    if let Some(peer) = newcomer {
        return MembershipAction::Change(vec![MemberChange {
            member: peer.member,
            node: peer.node,
            role: MemberRole::Learner,
        }]);
    }
    let find_peer = |member: &u64| peers.iter().find(|peer| peer.member == *member);
    if let Some(removed) = learners.iter().find(|member| find_peer(member).is_none()) {
        return MembershipAction::Change(vec![assign(*removed, MemberRole::Removed)]);
    }
    let is_eligible = |member: &u64| find_peer(member).is_some_and(|peer| peer.is_meta && peer.is_reachable);
    let demote = |member: u64| {
        assign(member, if find_peer(&member).is_some() { MemberRole::Learner } else { MemberRole::Removed })
    };
    let candidates: Vec<u64> = peers
        .iter()
        .filter(|peer| learners.contains(&peer.member) && is_eligible(&peer.member) && peer.is_caught_up)
        .map(|peer| peer.member)
        .collect();
    let ineligible: Vec<u64> = voters.iter().filter(|member| !is_eligible(member)).copied().collect();
    let target_voters = match peers.iter().filter(|peer| peer.is_meta).count() {
        0..=2 => 1,
        3..=4 => 3,
        _ => 5,
    };
    let mut changes = Vec::new();
    if voters.len() < target_voters {
        if candidates.len() >= target_voters - voters.len() {
            changes.extend(
                candidates
                    .iter()
                    .take(target_voters - voters.len())
                    .map(|member| assign(*member, MemberRole::Voter)),
            );
        }
    } else if voters.len() > target_voters {
        let eligible = voters.iter().rev().filter(|member| is_eligible(member) && **member != leader);
        let leaving = ineligible.iter().chain(eligible).take(voters.len() - target_voters);
        changes.extend(leaving.map(|member| demote(*member)));
    } else if let (Some(old), Some(new)) = (ineligible.first(), candidates.first()) {
        changes.extend([assign(*new, MemberRole::Voter), demote(*old)]);
    }
    let demotes_leader =
        changes.iter().any(|change| change.member == leader && change.role != MemberRole::Voter);
    match changes.is_empty() {
        true => MembershipAction::Nothing,
        false if demotes_leader => MembershipAction::TransferLeadership,
        false => MembershipAction::Change(changes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(voters: &[u64], learners: &[u64]) -> ConfState {
        ConfState { voters: voters.to_vec(), learners: learners.to_vec(), ..ConfState::default() }
    }

    /// Returns nodes 1, 2, … with member ids 11, 12, …
    fn peers(count: u64) -> Vec<Peer> {
        let peer = |id| Peer {
            member: 10 + id,
            node: NodeId(id),
            is_meta: true,
            is_reachable: true,
            is_caught_up: true,
        };
        (1..=count).map(peer).collect()
    }

    /// Returns the changes that leader 11 plans. A leadership transfer is shown as `(0, Removed)`.
    fn planned_changes(members: &ConfState, peers: &[Peer]) -> Vec<(u64, MemberRole)> {
        match next_action(members, peers, 11, |member| NodeId(member - 10)) {
            MembershipAction::Change(changes) => {
                changes.iter().map(|change| (change.member, change.role)).collect()
            }
            MembershipAction::Nothing => Vec::new(),
            MembershipAction::TransferLeadership => vec![(0, MemberRole::Removed)],
        }
    }

    #[test]
    fn learners_are_promoted_once_all_have_caught_up() {
        assert_eq!(planned_changes(&members(&[11], &[]), &peers(2)), [(12, MemberRole::Learner)]);
        assert_eq!(planned_changes(&members(&[11], &[12]), &peers(2)), []);
        assert_eq!(planned_changes(&members(&[11], &[12]), &peers(3)), [(13, MemberRole::Learner)]);
        let mut three_peers = peers(3);
        three_peers[2].is_caught_up = false;
        assert_eq!(planned_changes(&members(&[11], &[12, 13]), &three_peers), []);
        assert_eq!(
            planned_changes(&members(&[11], &[12, 13]), &peers(3)),
            [(12, MemberRole::Voter), (13, MemberRole::Voter)]
        );
        assert_eq!(planned_changes(&members(&[11, 12, 13], &[14]), &peers(4)), []);
        let changes = planned_changes(&members(&[11, 12, 13], &[14, 15]), &peers(5));
        assert_eq!(changes, [(14, MemberRole::Voter), (15, MemberRole::Voter)]);
    }

    #[test]
    fn unreachable_voter_is_replaced_by_a_learner() {
        let mut four_peers = peers(4);
        four_peers[1].is_reachable = false;
        let configuration = members(&[11, 12, 13], &[14]);
        assert_eq!(
            planned_changes(&configuration, &four_peers),
            [(14, MemberRole::Voter), (12, MemberRole::Learner)]
        );
        four_peers[3].is_reachable = false;
        assert_eq!(planned_changes(&configuration, &four_peers), [], "no reachable learner can replace it");
    }

    #[test]
    fn node_that_lost_its_log_votes_under_a_new_member_id() {
        let mut three_peers = peers(3);
        three_peers[1].member = 22;
        let node_for_member = |member| NodeId(member % 10);
        let next = |members: &ConfState| match next_action(members, &three_peers, 11, node_for_member) {
            MembershipAction::Change(changes) => changes,
            other => panic!("{other:?}"),
        };
        let change = |member, role| MemberChange { member, node: NodeId(2), role };
        assert_eq!(next(&members(&[11, 12, 13], &[])), [change(22, MemberRole::Learner)]);
        let swap = next(&members(&[11, 12, 13], &[22]));
        assert_eq!(swap, [change(22, MemberRole::Voter), change(12, MemberRole::Removed)]);
    }

    #[test]
    fn leader_transfers_leadership_before_its_demotion() {
        let mut four_peers = peers(4);
        four_peers[0].is_meta = false;
        assert_eq!(planned_changes(&members(&[11, 12, 13], &[14]), &four_peers), [(0, MemberRole::Removed)]);
    }
}
