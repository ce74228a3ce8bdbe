//! Chooses the leader's next membership change.
//!
//! Every node is a voter or a learner. Only meta nodes (those with `is_meta` set) can vote: one voter for up
//! to two meta nodes, three for up to four, and five otherwise. An even number would tolerate no more
//! failures than the odd number below it. A node that is being decommissioned counts until its replicas have
//! moved, so that the cluster tolerates as many failures during the moves as before.
//!
//! - A voter that has been unreachable for `VOTER_TIMEOUT`, or may no longer vote, is replaced by a learner.
//! - A healthy voter is replaced only if fewer voters then share a zone, so such changes come to an end.
//! - After every change, a majority of the voters is live.
//! - The leader never demotes itself, but transfers the leadership. An only voter first promotes its
//!   successor, so there are briefly two voters.

use std::sync::Arc;
use std::time::Duration;

use ::raft::eraftpb::ConfState;
use tidemark_engine::data::{NodeId, binary};
use tidemark_engine::disk::Disk;

use super::config::LIVENESS_TIMEOUT;
use super::driver::Driver;
use super::state_machine::{MemberChange, MemberRole, to_conf_change};
use crate::{ClusterMeta, MemberInfo};

/// A voter that has been unreachable for this long is replaced.
const VOTER_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval between membership checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A learner can be promoted if it lags by at most this many entries.
const PROMOTION_LAG_MAX: u64 = 20;

/// A node as the leader sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Peer<'a> {
    /// The Raft member id. A node gets a new one if it loses its meta directory.
    pub member: u64,
    pub node: NodeId,
    pub zone: Option<&'a str>,
    pub may_vote: bool,
    /// Whether it has responded to this leader within [`LIVENESS_TIMEOUT`].
    pub is_live: bool,
    /// Whether the leader received a message from it within [`VOTER_TIMEOUT`].
    pub is_reachable: bool,
    /// Whether it has replicated nearly all of the log.
    pub is_caught_up: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum MembershipAction {
    Nothing,
    Change(Vec<MemberChange>),
    /// The leader itself must be demoted, so it has to transfer leadership to this member first.
    TransferLeadership(u64),
}

impl<D: Disk> Driver<D> {
    /// Proposes the next membership change if a check is due. Only the leader calls this.
    pub(crate) fn change_members(&mut self, now_ns: u64) {
        let is_due = now_ns >= self.last_membership_check_ns + CHECK_INTERVAL.as_nanos() as u64;
        if !is_due || self.raw_node.raft.has_pending_conf() || self.raw_node.raft.lead_transferee.is_some() {
            return;
        }
        self.last_membership_check_ns = now_ns;
        let meta = Arc::clone(&self.state_machine.meta);
        let peers = self.peers(&meta, now_ns);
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
            MembershipAction::TransferLeadership(member) => self.raw_node.transfer_leader(member),
        }
    }

    fn peers<'a>(&mut self, meta: &'a ClusterMeta, now_ns: u64) -> Vec<Peer<'a>> {
        let last_index = self.raw_node.raft.raft_log.last_index();
        let peer = |&MemberInfo { member, node, .. }: &MemberInfo| {
            let matched = self.raw_node.raft.prs().get(member).map_or(0, |progress| progress.matched);
            // The timeout of a member that has never been in contact starts now.
            let contact_ns = *self.last_contact_ns.entry(member).or_insert(now_ns);
            let silence = Duration::from_nanos(now_ns.saturating_sub(contact_ns));
            let is_local = member == self.shared.member.get();
            Peer {
                member,
                node,
                zone: meta.topology.zone(node),
                may_vote: meta.node(node).is_some_and(|node| node.is_meta) && !meta.is_vacated(node),
                is_live: is_local || matched > 0 && silence <= LIVENESS_TIMEOUT,
                is_reachable: is_local || silence <= VOTER_TIMEOUT,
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
    peers: &[Peer<'_>],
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
    let candidates = peers
        .iter()
        .filter(|peer| learners.contains(&peer.member) && peer.may_vote && peer.is_live && peer.is_caught_up);
    let mut choice = VoterChoice { peers, leader, voters: voters.clone(), candidates: candidates.collect() };
    choice.improve();
    let chosen = &choice.voters;
    if chosen.iter().filter(|member| choice.is_live(**member)).count() <= chosen.len() / 2 {
        return MembershipAction::Nothing;
    }
    let promoted = chosen.iter().filter(|member| !voters.contains(member));
    let mut changes = Vec::from_iter(promoted.map(|member| assign(*member, MemberRole::Voter)));
    if chosen.contains(&leader) {
        changes.extend(voters.iter().filter(|member| !chosen.contains(member)).map(|member| {
            assign(
                *member,
                if find_peer(member).is_some() { MemberRole::Learner } else { MemberRole::Removed },
            )
        }));
    } else if let Some(successor) = peers
        .iter()
        .filter(|peer| peer.is_live && voters.contains(&peer.member) && chosen.contains(&peer.member))
        .min_by_key(|peer| (!peer.may_vote, !peer.is_caught_up))
    {
        return MembershipAction::TransferLeadership(successor.member);
    }
    if changes.is_empty() { MembershipAction::Nothing } else { MembershipAction::Change(changes) }
}

/// The next set of voters, while it is being chosen.
struct VoterChoice<'a> {
    peers: &'a [Peer<'a>],
    leader: u64,
    voters: Vec<u64>,
    /// The learners that can be promoted, sorted by node id.
    candidates: Vec<&'a Peer<'a>>,
}

impl VoterChoice<'_> {
    /// Corrects the number of voters, or else replaces at most one of them.
    fn improve(&mut self) {
        let count = self.voters.len();
        let wanted = match self.peers.iter().filter(|peer| peer.may_vote).count() {
            0..=2 => 1,
            3..=4 => 3,
            _ => 5,
        };
        let largest_odd = count.saturating_sub(1) | 1;
        let target = if count + self.candidates.len() >= wanted { wanted } else { largest_odd };
        if count != target {
            (count..target).for_each(|_| self.promote_best());
            (target..count).for_each(|_| self.demote_worst(|_, _| true));
        } else if self.voters.iter().all(|voter| self.is_eligible(*voter)) {
            self.spread_over_zones();
        } else if !self.candidates.is_empty() {
            self.demote_worst(|choice, voter| !choice.is_eligible(voter));
            self.promote_best();
        }
    }

    fn spread_over_zones(&mut self) {
        let most = self.voters.iter().map(|voter| self.zone_neighbors(*voter)).max().unwrap_or(0);
        if self.voters.iter().all(|voter| self.is_live(*voter))
            && self.candidates.iter().any(|peer| self.zone_neighbors(peer.member) < most)
        {
            self.demote_worst(|_, _| true);
            self.promote_best();
        }
    }

    fn promote_best(&mut self) {
        let best =
            (0..self.candidates.len()).min_by_key(|at| self.zone_neighbors(self.candidates[*at].member));
        self.voters.extend(best.map(|at| self.candidates.remove(at).member));
    }

    fn demote_worst(&mut self, is_considered: impl Fn(&Self, u64) -> bool) {
        let considered = self.voters.iter().copied().filter(|voter| is_considered(self, *voter));
        let worst = considered.max_by_key(|&voter| {
            let node = self.peer(voter).map(|peer| peer.node);
            let defects = (node.is_none(), !self.is_live(voter), !self.is_eligible(voter));
            (defects, self.zone_neighbors(voter), voter != self.leader, node, voter)
        });
        self.voters.retain(|voter| Some(*voter) != worst);
    }

    /// Counts the other voters in the zone of `member`.
    fn zone_neighbors(&self, member: u64) -> usize {
        let zone_of = |member| self.peer(member)?.zone;
        let Some(zone) = zone_of(member) else { return 0 };
        self.voters.iter().filter(|voter| **voter != member && zone_of(**voter) == Some(zone)).count()
    }

    fn is_live(&self, member: u64) -> bool {
        self.peer(member).is_some_and(|peer| peer.is_live)
    }

    fn is_eligible(&self, member: u64) -> bool {
        self.peer(member).is_some_and(|peer| peer.may_vote && peer.is_reachable)
    }

    fn peer(&self, member: u64) -> Option<&Peer<'_>> {
        self.peers.iter().find(|peer| peer.member == member)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(voters: &[u64], learners: &[u64]) -> ConfState {
        ConfState { voters: voters.to_vec(), learners: learners.to_vec(), ..ConfState::default() }
    }

    /// Returns nodes 1, 2, … with member ids 11, 12, …
    fn peers(count: u64) -> Vec<Peer<'static>> {
        let peer = |id| Peer {
            member: 10 + id,
            node: NodeId(id),
            zone: None,
            may_vote: true,
            is_live: true,
            is_reachable: true,
            is_caught_up: true,
        };
        (1..=count).map(peer).collect()
    }

    /// Returns the changes that leader 11 plans. A leadership transfer is shown as `(0, Removed)`.
    fn planned_changes(members: &ConfState, peers: &[Peer<'_>]) -> Vec<(u64, MemberRole)> {
        match next_action(members, peers, 11, |member| NodeId(member - 10)) {
            MembershipAction::Change(changes) => {
                changes.iter().map(|change| (change.member, change.role)).collect()
            }
            MembershipAction::Nothing => Vec::new(),
            MembershipAction::TransferLeadership(_) => vec![(0, MemberRole::Removed)],
        }
    }

    /// Makes changes until there are none, starting with leader 11. `states` and `zones` have a character for
    /// each node: up, just died, or leaving.
    #[track_caller]
    fn check(states: &str, zones: &'static str, voters: &[u64], expected: &[u64]) {
        let (mut peers, mut voters, mut leader) = (peers(states.len() as u64), voters.to_vec(), 11);
        for (at, (peer, state)) in peers.iter_mut().zip(states.chars()).enumerate() {
            (peer.is_live, peer.may_vote, peer.zone) = (state != 'd', state != 'l', zones.get(at..=at));
        }
        for _ in 0..8 {
            let learners = Vec::from_iter(peers.iter().map(|it| it.member).filter(|it| !voters.contains(it)));
            match next_action(&members(&voters, &learners), &peers, leader, |member| NodeId(member - 10)) {
                MembershipAction::Nothing => return assert_eq!(voters, expected),
                MembershipAction::TransferLeadership(next) => leader = next,
                MembershipAction::Change(changes) => {
                    voters.retain(|voter| changes.iter().all(|change| change.member != *voter));
                    voters
                        .extend(changes.iter().filter(|it| it.role == MemberRole::Voter).map(|it| it.member));
                    voters.sort_unstable();
                }
            }
            assert!(voters.contains(&leader));
        }
        panic!("the changes do not end");
    }

    #[test]
    fn voters_spread_over_zones() {
        check("uuuu", "aabc", &[11], &[11, 13, 14]);
        check("uuuu", "aabc", &[11, 12, 13], &[11, 13, 14]);
        check("uuuu", "aabb", &[11, 12, 13], &[11, 12, 13]);
        check("uuuu", "aab", &[11, 12, 13], &[11, 13, 14]);
        check("uudu", "aabc", &[11, 12, 13], &[11, 12, 13]);
        check("uuuuuuu", "aaaabbc", &[11, 12, 13, 14, 15], &[11, 12, 15, 16, 17]);
        check("uuuul", "aabcc", &[11, 12, 13, 14, 15], &[11, 13, 14]);
    }

    #[test]
    fn changes_keep_a_live_majority() {
        check("ldu", "", &[11, 12, 13], &[13]);
        check("lld", "", &[11, 12, 13], &[11]);
        check("uduul", "", &[11, 12, 13, 14, 15], &[11, 13, 14]);
        check("uddul", "", &[11, 12, 13, 14, 15], &[11, 14, 15]);
        check("udd", "", &[11], &[11]);
        check("uuld", "", &[11, 12, 13], &[11, 12, 13]);
    }

    #[test]
    fn only_voter_hands_over_to_a_live_learner() {
        check("lu", "", &[11], &[12]);
        check("ld", "", &[11], &[11]);
        check("ludd", "", &[11], &[12]);
        check("llluuu", "aabbcc", &[11, 12, 13], &[14, 15, 16]);
        check("uu", "", &[11, 12], &[11]);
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
        four_peers[3].is_live = false;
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
        four_peers[0].may_vote = false;
        assert_eq!(planned_changes(&members(&[11, 12, 13], &[14]), &four_peers), [(0, MemberRole::Removed)]);
    }
}
