//! Keeps Raft working on disks whose writes take longer than the election timeout.
//!
//! The driver handles no messages while it writes. An election then times out before its votes are saved,
//! which [`ElectionBackoff`] corrects, and a leader and its followers take each other for dead, which
//! [`Keepalive`] prevents. Neither changes how soon the followers notice that a leader has stopped.

use std::time::Duration;

use ::raft::eraftpb::{Message, MessageType};
use ::raft::{RawNode, StateRole};
use futures_lite::future::or;
use tidemark_engine::data::NodeId;
use tidemark_runtime::{Priority, Runtime};

use super::config::{ELECTION_TICKS, TICK};
use super::log::Log;
use super::message::{bundle, encode_message};
use super::transport::{RaftRpc, RaftTransport};

/// Enough for writes of about 5 s. A command needs at least two, and times out after 10 s.
const STRETCH_MAX: u64 = 8;

/// After this long, a member's write counts as hung, and its peers may replace the member.
const KEEPALIVE_MAX: Duration = Duration::from_secs(10);

/// How many times longer than its slowest write a leader may take. Saving a snapshot takes several writes.
const GRACE_FACTOR: u32 = 4;

/// A leader that has a grace period logs an empty entry after this long without a write, to learn whether its
/// disk has recovered.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// Stretches the election timeout after a failed election, until there is a leader.
#[derive(Default)]
pub(super) struct ElectionBackoff {
    /// The terms that this member has saved since it last knew a leader.
    terms: u32,
    /// How long it took to save the last one.
    write: Duration,
    withheld_ticks: u64,
}

impl ElectionBackoff {
    pub(super) fn record_term(&mut self, write: Duration) {
        *self = Self { terms: self.terms.saturating_add(1), write, withheld_ticks: 0 };
    }

    /// Returns how many of the `elapsed` ticks count toward the timeout.
    pub(super) fn scale(&mut self, elapsed: u64) -> u64 {
        let (ticks, stretch) = (self.withheld_ticks + elapsed, self.stretch());
        self.withheld_ticks = ticks % stretch;
        ticks / stretch
    }

    fn stretch(&self) -> u64 {
        // One failure on a fast disk is usually a split vote. Repeated ones point to another member's disk.
        let Some(repeats) = self.terms.checked_sub(2) else { return 1 };
        let for_own_disk = (2 * self.write.as_millis()).div_ceil(TICK.as_millis() * ELECTION_TICKS as u128);
        (for_own_disk as u64).max(2_u64.saturating_pow(repeats)).min(STRETCH_MAX)
    }
}

/// How long a leader's write may take before its followers replace it. Only a leader whose disk has been slow
/// since its candidacy gets any time, because no member with a faster disk has won that election.
#[derive(Default)]
pub(super) struct LeaderGrace {
    /// Zero once the disk has been fast.
    slowest_write: Duration,
    was_last_write_fast: bool,
    /// The time since the last write or probe.
    idle: Duration,
}

impl LeaderGrace {
    pub(super) fn after_candidacy(write: Duration) -> Self {
        Self { slowest_write: if write < TICK { Duration::ZERO } else { write }, ..Self::default() }
    }

    pub(super) fn record_write(&mut self, write: Duration) {
        let is_fast = write < TICK;
        let has_ended = self.slowest_write.is_zero() || is_fast && self.was_last_write_fast;
        self.slowest_write = if has_ended { Duration::ZERO } else { self.slowest_write.max(write) };
        self.was_last_write_fast = is_fast;
        self.idle = Duration::ZERO;
    }

    /// Counts elapsed ticks, and returns whether it is time to probe the disk.
    pub(super) fn tick(&mut self, ticks: u64) -> bool {
        self.idle += TICK * ticks as u32;
        let is_due = self.idle >= PROBE_INTERVAL;
        if is_due {
            self.idle = Duration::ZERO;
        }
        is_due && !self.slowest_write.is_zero()
    }

    fn duration(&self) -> Duration {
        (self.slowest_write * GRACE_FACTOR).min(KEEPALIVE_MAX)
    }
}

/// Empty heartbeats, or responses to them, that a member sends while it writes. They carry no commit index
/// and no read request, so they commit nothing and confirm no lease.
pub(super) struct Keepalive {
    message: Message,
    recipients: Vec<(u64, NodeId)>,
    duration: Duration,
}

impl Keepalive {
    /// Returns the keepalive for the next write. `nodes` maps members to their nodes.
    pub(super) fn new(raw_node: &RawNode<Log>, nodes: &[(u64, NodeId)], grace: &LeaderGrace) -> Self {
        let raft = &raw_node.raft;
        let is_leader = raft.state == StateRole::Leader;
        let (msg_type, duration) = match is_leader {
            true => (MessageType::MsgHeartbeat, grace.duration()),
            false => (MessageType::MsgHeartbeatResponse, KEEPALIVE_MAX),
        };
        // No message may be sent in a term that a crash could undo.
        let is_term_saved = raft.term == raw_node.store().hard_state.term;
        let is_recipient = |(member, _): &(u64, NodeId)| {
            is_term_saved && *member != raft.id && (is_leader || *member == raft.leader_id)
        };
        Self {
            message: Message { msg_type, from: raft.id, term: raft.term, ..Message::default() },
            recipients: nodes.iter().copied().filter(is_recipient).collect(),
            duration,
        }
    }

    /// Runs `work`. Returns its output, and for how many ticks of it keepalives were sent.
    pub(super) async fn during<T>(
        self,
        transport: &dyn RaftTransport,
        runtime: &Runtime,
        work: impl Future<Output = T>,
    ) -> (T, u32) {
        let mut ticks = 0;
        let send_all = async {
            while !self.recipients.is_empty() && TICK * (ticks + 1) <= self.duration {
                runtime.sleep(TICK).await;
                for &(to, node) in &self.recipients {
                    let messages = Vec::from_iter(encode_message(&Message { to, ..self.message.clone() }));
                    let response = transport.call(node, RaftRpc::Messages, bundle(&messages));
                    runtime.spawn(Priority::Control, async move {
                        response.await;
                    });
                }
                ticks += 1;
            }
            std::future::pending().await
        };
        (or(work, send_all).await, ticks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_is_stretched_only_after_a_failed_election() {
        let check = |writes_ms: &[u64], expected: u64| {
            let mut backoff = ElectionBackoff::default();
            writes_ms.iter().for_each(|ms| backoff.record_term(Duration::from_millis(*ms)));
            assert_eq!(backoff.stretch(), expected, "{writes_ms:?}");
        };
        check(&[], 1);
        check(&[9_000], 1);
        check(&[0, 0], 1);
        check(&[1_200, 1_200], 5);
        check(&[1, 1, 1], 2);
        check(&[1; 100], STRETCH_MAX);
    }

    #[test]
    fn grace_lasts_only_while_the_disk_has_been_slow() {
        let check = |writes_ms: &[u64], expected_ms: u128| {
            let mut grace = LeaderGrace::after_candidacy(Duration::from_millis(writes_ms[0]));
            writes_ms[1..].iter().for_each(|ms| grace.record_write(Duration::from_millis(*ms)));
            assert_eq!(grace.duration().as_millis(), expected_ms, "{writes_ms:?}");
        };
        check(&[1, 5_000], 0);
        check(&[1_200, 1, 1_500, 1], 6_000);
        check(&[5_000], 10_000);
        check(&[5_000, 1, 1, 5_000], 0);
    }
}
