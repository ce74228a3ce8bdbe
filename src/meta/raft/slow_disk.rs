//! Keeps Raft working on disks whose writes take longer than the election timeout.
//!
//! The driver handles no messages while it writes. An election then times out before its votes are saved,
//! which [`ElectionBackoff`] corrects, and a leader and its followers take each other for dead, which
//! [`Keepalive`] prevents. Neither changes how soon the followers notice that a leader has stopped.

use std::rc::Rc;
use std::time::Duration;

use ::raft::StateRole;
use ::raft::eraftpb::{Message, MessageType};
use futures_lite::future::or;
use tidemark_engine::disk::Disk;
use tidemark_engine::model::NodeId;
use tidemark_runtime::Priority;

use super::config::{ELECTION_TICKS, TICK};
use super::driver::Driver;
use super::message::{bundle, encode_message};
use super::{RaftRpc, Shared};

/// Enough for writes of about 5 s. A command needs at least two, and times out after 10 s.
const STRETCH_MAX: u64 = 8;

/// After this long, a member's write counts as hung, and its peers may replace the member.
const KEEPALIVE_MAX: Duration = Duration::from_secs(10);

/// How many times longer than its slowest write a leader may take. Saving a snapshot takes several writes.
const GRACE_FACTOR: u32 = 4;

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
}

impl LeaderGrace {
    pub(super) fn after_candidacy(write: Duration) -> Self {
        Self { slowest_write: if write < TICK { Duration::ZERO } else { write }, was_last_write_fast: false }
    }

    pub(super) fn record_write(&mut self, write: Duration) {
        let is_fast = write < TICK;
        let has_ended = self.slowest_write.is_zero() || is_fast && self.was_last_write_fast;
        self.slowest_write = if has_ended { Duration::ZERO } else { self.slowest_write.max(write) };
        self.was_last_write_fast = is_fast;
    }

    fn duration(&self) -> Duration {
        (self.slowest_write * GRACE_FACTOR).min(KEEPALIVE_MAX)
    }
}

/// Empty heartbeats, or responses to them, that a member sends while it writes. They carry no commit index and
/// no read request, so they commit nothing and confirm no lease.
pub(super) struct Keepalive {
    shared: Rc<Shared>,
    message: Message,
    recipients: Vec<(u64, NodeId)>,
    duration: Duration,
}

impl Keepalive {
    /// Runs `work`. Returns its output, and for how many ticks of it keepalives were sent.
    pub(super) async fn during<T>(self, work: impl Future<Output = T>) -> (T, u32) {
        let mut ticks = 0;
        let send_all = async {
            while !self.recipients.is_empty() && TICK * (ticks + 1) <= self.duration {
                self.shared.runtime.sleep(TICK).await;
                self.recipients.iter().for_each(|(member, node)| self.send(*member, *node));
                ticks += 1;
            }
            std::future::pending().await
        };
        (or(work, send_all).await, ticks)
    }

    fn send(&self, to: u64, node: NodeId) {
        let messages = Vec::from_iter(encode_message(&Message { to, ..self.message.clone() }));
        let response = self.shared.transport.call(node, RaftRpc::Messages, bundle(&messages));
        self.shared.runtime.spawn(Priority::Control, async move {
            response.await;
        });
    }
}

impl<D: Disk> Driver<D> {
    /// Returns the keepalive for the next write.
    pub(super) fn keepalive(&self) -> Keepalive {
        let raft = &self.raw_node.raft;
        let (msg_type, duration) = match raft.state {
            StateRole::Leader => (MessageType::MsgHeartbeat, self.leader_grace.duration()),
            _ => (MessageType::MsgHeartbeatResponse, KEEPALIVE_MAX),
        };
        // No message may be sent in a term that a crash could undo.
        let is_term_saved = raft.term == self.raw_node.store().hard_state.term;
        let is_recipient = |(member, _): &(u64, NodeId)| {
            is_term_saved && *member != raft.id && (self.is_leader() || *member == raft.leader_id)
        };
        Keepalive {
            shared: Rc::clone(&self.shared),
            message: Message { msg_type, from: raft.id, term: raft.term, ..Message::default() },
            recipients: self.state_machine.nodes.iter().copied().filter(is_recipient).collect(),
            duration,
        }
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
