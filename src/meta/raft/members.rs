//! Chooses the leader's next membership change.
//!
//! Every node is a voter or a learner. The meta nodes with the lowest ids become voters: one voter for up to
//! two meta nodes, three for up to four, and five otherwise. An even number would tolerate no more failures
//! than the odd number below it. A voter that has been unreachable for long, or is no longer a meta node, is
//! replaced by a reachable learner.

use std::sync::Arc;
use std::time::Duration;

use ::raft::eraftpb::ConfState;
use tidemark_engine::disk::Disk;
use tidemark_engine::model::{NodeId, binary};

use super::driver::Driver;
use super::state_machine::{Change, Seat, as_conf_change};

/// A voter that has been unreachable for this long is replaced.
const GONE_AFTER: Duration = Duration::from_secs(30);

/// Interval between membership checks.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// A learner can be promoted if it lags by at most this many entries.
const CLOSE_ENTRIES: u64 = 20;

/// A node as the leader sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Peer {
    pub member: u64,
    pub node: NodeId,
    pub is_meta: bool,
    /// Whether the leader received a message from it within [`VOTER_TIMEOUT`].
    pub is_there: bool,
    /// Whether it has replicated nearly all of the log.
    pub is_close: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    Nothing,
    Change(Vec<Change>),
    /// The leader itself must be demoted, so it has to transfer leadership first.
    GiveWay,
}

impl<D: Disk> Driver<D> {
    /// Proposes the next membership change if a check is due. Only the leader calls this.
    pub fn change_members(&mut self, now_ns: u64) {
        let is_due = now_ns >= self.members_seen_ns + LOOK_EVERY.as_nanos() as u64;
        if !is_due || self.raw.raft.has_pending_conf() || self.raw.raft.lead_transferee.is_some() {
            return;
        }
        self.members_seen_ns = now_ns;
        let peers = self.peers(now_ns);
        let this = self.shared.member;
        if !peers.iter().any(|peer| peer.member == this) {
            return;
        }
        let node_of = |member| self.node_of(member).unwrap_or(NodeId(0));
        match next_step(&self.members, &peers, this, node_of) {
            Step::Nothing => {}
            Step::Change(changes) => {
                // If the proposal is dropped, the next check computes the same change again.
                let _ = self.raw.propose_conf_change(binary::bytes_of(&changes), as_conf_change(&changes));
            }
            Step::GiveWay => {
                self.give_way();
            }
        }
    }

    fn peers(&mut self, now_ns: u64) -> Vec<Peer> {
        let data = Arc::clone(&self.catalogue.data);
        let last_index = self.raw.raft.raft_log.last_index();
        let gone_ns = now_ns.saturating_sub(GONE_AFTER.as_nanos() as u64);
        let peer = |info: &crate::MemberInfo| {
            let member = info.member;
            let matched = self.raw.raft.prs().get(member).map_or(0, |progress| progress.matched);
            Peer {
                member,
                node: info.node,
                is_meta: data.node(info.node).is_some_and(|node| node.is_meta),
                // The timeout of a member that has never been in contact starts now.
                is_there: *self.heard_ns.entry(member).or_insert(now_ns) >= gone_ns
                    || member == self.shared.member,
                // A member with an empty log has persisted nothing yet, so it could forget its vote.
                is_close: matched > 0 && matched + CLOSE_ENTRIES >= last_index,
            }
        };
        data.members.iter().map(peer).collect()
    }
}

/// Returns the next membership change for `leader` to make. `peers` lists all nodes, sorted by id.
pub fn next_step(members: &ConfState, peers: &[Peer], this: u64, node_of: impl Fn(u64) -> NodeId) -> Step {
    let (voters, learners) = (&members.voters, &members.learners);
    if !members.voters_outgoing.is_empty() {
        return Step::Nothing;
    }
    let seat = |member: u64, seat| Change { member, node: node_of(member), seat };
    let newcomer =
        peers.iter().find(|peer| !voters.contains(&peer.member) && !learners.contains(&peer.member));
    if let Some(peer) = newcomer {
        return Step::Change(vec![Change { member: peer.member, node: peer.node, seat: Seat::Learner }]);
    }
    let peer_of = |member: &u64| peers.iter().find(|peer| peer.member == *member);
    if let Some(gone) = learners.iter().find(|member| peer_of(member).is_none()) {
        return Step::Change(vec![seat(*gone, Seat::None)]);
    }
    let is_good = |member: &u64| peer_of(member).is_some_and(|peer| peer.is_meta && peer.is_there);
    let without_vote =
        |member: u64| seat(member, if peer_of(&member).is_some() { Seat::Learner } else { Seat::None });
    let spares: Vec<u64> = peers
        .iter()
        .filter(|peer| learners.contains(&peer.member) && is_good(&peer.member) && peer.is_close)
        .map(|peer| peer.member)
        .collect();
    let bad: Vec<u64> = voters.iter().filter(|member| !is_good(member)).copied().collect();
    let wanted = match peers.iter().filter(|peer| peer.is_meta).count() {
        0..=2 => 1,
        3..=4 => 3,
        _ => 5,
    };
    let mut changes = Vec::new();
    if voters.len() < wanted {
        if spares.len() >= wanted - voters.len() {
            changes
                .extend(spares.iter().take(wanted - voters.len()).map(|member| seat(*member, Seat::Voter)));
        }
    } else if voters.len() > wanted {
        let good = voters.iter().rev().filter(|member| is_good(member) && **member != this);
        let leaving = bad.iter().chain(good).take(voters.len() - wanted);
        changes.extend(leaving.map(|member| without_vote(*member)));
    } else if let (Some(old), Some(new)) = (bad.first(), spares.first()) {
        changes.extend([seat(*new, Seat::Voter), without_vote(*old)]);
    }
    let leads_no_more = changes.iter().any(|change| change.member == this && change.seat != Seat::Voter);
    match changes.is_empty() {
        true => Step::Nothing,
        false if leads_no_more => Step::GiveWay,
        false => Step::Change(changes),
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
        let peer =
            |id| Peer { member: 10 + id, node: NodeId(id), is_meta: true, is_there: true, is_close: true };
        (1..=count).map(peer).collect()
    }

    fn step(members: &ConfState, peers: &[Peer]) -> Vec<(u64, Seat)> {
        match next_step(members, peers, 11, |member| NodeId(member - 10)) {
            Step::Change(changes) => changes.iter().map(|change| (change.member, change.seat)).collect(),
            Step::Nothing => Vec::new(),
            Step::GiveWay => vec![(0, Seat::None)],
        }
    }

    #[test]
    fn the_first_three_vote_once_all_have_the_log() {
        assert_eq!(step(&members(&[11], &[]), &peers(2)), [(12, Seat::Learner)]);
        assert_eq!(step(&members(&[11], &[12]), &peers(2)), []);
        assert_eq!(step(&members(&[11], &[12]), &peers(3)), [(13, Seat::Learner)]);
        let mut three = peers(3);
        three[2].is_close = false;
        assert_eq!(step(&members(&[11], &[12, 13]), &three), []);
        assert_eq!(step(&members(&[11], &[12, 13]), &peers(3)), [(12, Seat::Voter), (13, Seat::Voter)]);
        assert_eq!(step(&members(&[11, 12, 13], &[14]), &peers(4)), []);
        let five = step(&members(&[11, 12, 13], &[14, 15]), &peers(5));
        assert_eq!(five, [(14, Seat::Voter), (15, Seat::Voter)]);
    }

    #[test]
    fn a_voter_that_is_gone_is_replaced_by_one_that_is_there() {
        let mut four = peers(4);
        four[1].is_there = false;
        let voting = members(&[11, 12, 13], &[14]);
        assert_eq!(step(&voting, &four), [(14, Seat::Voter), (12, Seat::Learner)]);
        four[3].is_there = false;
        assert_eq!(step(&voting, &four), [], "no reachable learner can replace it");
    }

    #[test]
    fn a_node_that_lost_its_folder_votes_under_its_new_number() {
        let mut three = peers(3);
        three[1].member = 22;
        let node_of = |member| NodeId(member % 10);
        let next = |members: &ConfState| match next_step(members, &three, 11, node_of) {
            Step::Change(changes) => changes,
            other => panic!("{other:?}"),
        };
        let change = |member, seat| Change { member, node: NodeId(2), seat };
        assert_eq!(next(&members(&[11, 12, 13], &[])), [change(22, Seat::Learner)]);
        let swap = next(&members(&[11, 12, 13], &[22]));
        assert_eq!(swap, [change(22, Seat::Voter), change(12, Seat::None)]);
    }

    #[test]
    fn a_leader_that_is_not_to_vote_gives_way_first() {
        let mut four = peers(4);
        four[0].is_meta = false;
        assert_eq!(step(&members(&[11, 12, 13], &[14]), &four), [(0, Seat::None)]);
    }
}
