//! Drives the library's clock, and starts elections and leadership transfers.

use std::time::Duration;

use ::raft::StateRole;
use tidemark_engine::disk::Disk;

use super::{Driver, nanos};
use crate::raft::config::{ELECTION_TICKS, HEARTBEAT_TICKS, LIVENESS_TIMEOUT, TICK, is_only_voter};
use crate::raft::slow_disk::ElectionBackoff;

/// How long a leader that resigns waits for the leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

impl<D: Disk> Driver<D> {
    pub(super) fn needs_ticks(&self) -> bool {
        let is_recovering = self.shared.recovery.get().is_some();
        self.resignation.is_some() || (!self.has_failed() && (!self.is_single_node() || is_recovering))
    }

    /// Returns how many ticks the driver may sleep through before a heartbeat is due (leader) or overdue
    /// (follower). Wakeups are the main cost of an idle node.
    pub(super) fn idle_ticks(&self) -> u64 {
        let raft = &self.raw_node.raft;
        let remaining = match raft.state {
            StateRole::Leader => HEARTBEAT_TICKS.saturating_sub(raft.heartbeat_elapsed()),
            _ if raft.leader_id != 0 => (HEARTBEAT_TICKS + 1).saturating_sub(raft.election_elapsed),
            _ => 0,
        };
        remaining.max(1) as u64
    }

    /// Returns the number of ticks elapsed since the last call.
    pub(super) fn take_ticks(&mut self) -> u64 {
        let elapsed = (self.now_ns() - self.last_tick_ns) / nanos(TICK);
        self.last_tick_ns += elapsed * nanos(TICK);
        elapsed
    }

    pub(super) fn tick(&mut self) {
        if self.raw_node.raft.leader_id != 0 {
            self.backoff = ElectionBackoff::default();
        }
        if !self.is_leader() && !self.is_log_persisted() {
            return;
        }
        let now_ns = self.now_ns();
        if !self.needs_ticks() {
            self.last_tick_ns = now_ns;
            return;
        }
        self.proposals.expire(now_ns);
        let elapsed_ticks = self.take_ticks();
        if elapsed_ticks == 0 || self.has_failed() || self.is_abstaining() || self.is_held() {
            return;
        }
        // A leader that stalled on its disk must notice that it lost contact with the followers. A follower
        // must not mistake its own stall for a leader failure.
        let ticks = match self.raw_node.raft.state {
            StateRole::Leader => elapsed_ticks.min(ELECTION_TICKS as u64),
            // A pre-vote needs no disk write.
            StateRole::PreCandidate => 1,
            StateRole::Follower | StateRole::Candidate => {
                self.backoff.scale(elapsed_ticks.min(self.idle_ticks()))
            }
        };
        for _ in 0..ticks {
            self.raw_node.tick();
            self.randomize_election_timeout();
        }
        if self.is_leader() {
            self.change_members(now_ns);
            if self.leader_grace.tick(ticks) {
                let _ = self.raw_node.propose(Vec::new(), Vec::new());
            }
        }
    }

    /// Returns whether this is an only voter that must first learn from a peer whether it was rolled back.
    fn is_held(&self) -> bool {
        (self.shared.is_starting.get() || self.shared.awaits_peer.get())
            && is_only_voter(&self.members, self.shared.member.get())
    }

    /// Picks the election timeout with the runtime's random source, because the library's own is not
    /// reproducible.
    pub(super) fn randomize_election_timeout(&mut self) {
        if self.raw_node.raft.election_elapsed == 0 {
            let jitter = self.shared.runtime.random() as usize % ELECTION_TICKS;
            self.raw_node.raft.set_randomized_election_timeout(ELECTION_TICKS + jitter);
        }
    }

    /// Returns whether the whole log is on disk. The library panics if the only voter becomes leader before
    /// that.
    pub(super) fn is_log_persisted(&self) -> bool {
        let log = &self.raw_node.raft.raft_log;
        log.persisted == log.last_index()
    }

    /// Starts an election if this node is the only voter and is not the leader yet.
    pub(super) fn campaign_if_only_voter(&mut self) {
        let is_sole_voter = is_only_voter(&self.members, self.shared.member.get()) && !self.is_abstaining();
        let may_campaign = !self.has_failed() && !self.is_held() && self.is_log_persisted();
        if is_sole_voter && may_campaign && !self.is_leader() {
            let _ = self.raw_node.campaign();
            self.randomize_election_timeout();
        }
    }

    /// Starts the leadership transfer of a resignation, and replies once that has completed or timed out.
    pub(super) fn poll_resignation(&mut self) {
        let Some(since_ns) = self.resignation.as_ref().map(|(_, since_ns)| *since_ns) else { return };
        let has_timed_out = self.now_ns() >= since_ns + nanos(TRANSFER_TIMEOUT);
        if (has_timed_out || self.has_failed() || !self.is_leader() || !self.transfer_leadership())
            && let Some((reply, _)) = self.resignation.take()
        {
            let _ = reply.send(());
        }
    }

    /// Transfers leadership to the most up-to-date voter that responds. Returns `false` if there is none.
    fn transfer_leadership(&mut self) -> bool {
        let (local, now_ns) = (self.shared.member.get(), self.now_ns());
        let is_live = |member: &u64| {
            self.last_contact_ns.get(member).is_some_and(|at_ns| now_ns <= at_ns + nanos(LIVENESS_TIMEOUT))
        };
        let others = self.members.voters.iter().filter(|member| **member != local && is_live(member));
        let matched =
            |member: &&u64| self.raw_node.raft.prs().get(**member).map_or(0, |progress| progress.matched);
        let Some(next) = others.max_by_key(matched).copied() else { return false };
        if self.raw_node.raft.lead_transferee.is_none() {
            self.raw_node.transfer_leader(next);
        }
        true
    }
}
