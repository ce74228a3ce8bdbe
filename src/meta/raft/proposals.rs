//! This node's pending proposals. Each is resent to the leader until it appears in the committed log.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::Error;
use tidemark_engine::data::binary::{self, BinaryCodec};

use super::ProposalResult;
use super::state_machine::{ProposalId, StateMachine};
use crate::{Command, Outcome};

/// How long a proposal waits to be committed. Matches the timeout of InfluxDB clusters.
pub const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);

/// A forwarded proposal is resent if it has no result this long after its call has ended.
const RESEND_INTERVAL: Duration = Duration::from_millis(500);

/// The monotonic time at which the call that forwarded a proposal ended, once it has.
type CallEnd = Rc<Cell<Option<u64>>>;

/// The pending proposals of a [`super::driver::Driver`].
pub(crate) struct Proposals {
    /// A random id, chosen at each startup, that distinguishes this process's proposals from all others.
    proposer: u64,
    last_sequence: u64,
    pending: BTreeMap<u64, PendingProposal>,
}

struct PendingProposal {
    command: Command,
    reply: flume::Sender<ProposalResult>,
    /// Monotonic time at which the command was first proposed.
    since_ns: u64,
    /// The term of the last send, and the end of its call.
    last_sent: Option<(u64, CallEnd)>,
}

impl Proposals {
    pub(crate) fn new(proposer: u64) -> Self {
        Self { proposer, last_sequence: 0, pending: BTreeMap::new() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    pub(crate) fn last_sequence(&self) -> u64 {
        self.last_sequence
    }

    /// Returns whether all proposals up to `sequence` have a result or have timed out.
    pub(crate) fn have_ended(&self, sequence: u64) -> bool {
        self.pending.range(..=sequence).next().is_none()
    }

    pub(crate) fn add(&mut self, command: Command, reply: flume::Sender<ProposalResult>, now_ns: u64) {
        self.insert(PendingProposal { command, reply, since_ns: now_ns, last_sent: None });
    }

    fn insert(&mut self, pending: PendingProposal) {
        self.last_sequence += 1;
        self.pending.insert(self.last_sequence, pending);
    }

    /// Passes each proposal that is not in flight to `send`, and stops early if `send` returns `false`. A
    /// forwarded proposal is in flight until `RESEND_INTERVAL` after the end of its call, which `send` must
    /// record, or until the term changes. On the leader, it stays in flight for the rest of the term.
    pub(crate) fn send(
        &mut self,
        term: u64,
        is_leader: bool,
        now_ns: u64,
        mut send: impl FnMut(Vec<u8>, CallEnd) -> bool,
    ) {
        for (&sequence, pending) in &mut self.pending {
            let is_in_flight = pending.last_sent.as_ref().is_some_and(|(sent_term, call_end)| {
                let is_recent = |end_ns| now_ns < end_ns + RESEND_INTERVAL.as_nanos() as u64;
                *sent_term == term && (is_leader || call_end.get().is_none_or(is_recent))
            });
            if is_in_flight {
                continue;
            }
            let mut bytes = binary::encode(&ProposalId { proposer: self.proposer, sequence });
            pending.command.put(&mut bytes);
            let call_end = Rc::new(Cell::new(is_leader.then_some(now_ns)));
            if !send(bytes, Rc::clone(&call_end)) {
                return;
            }
            pending.last_sent = Some((term, call_end));
        }
    }

    /// Replies to the caller if this node made the proposal.
    pub(crate) fn complete(&mut self, id: ProposalId, result: ProposalResult) {
        if id.proposer == self.proposer
            && let Some(pending) = self.pending.remove(&id.sequence)
        {
            // The caller may have stopped waiting.
            let _ = pending.reply.send(result);
        }
    }

    /// Completes the proposals that an installed snapshot covers. The snapshot records only their ids and
    /// whether they succeeded.
    pub(crate) fn resolve_from_snapshot(&mut self, state_machine: &StateMachine) {
        for (sequence, mut pending) in std::mem::take(&mut self.pending) {
            let committed = state_machine.find_committed(ProposalId { proposer: self.proposer, sequence });
            match committed.map(|committed| committed.object_id) {
                None => {
                    self.pending.insert(sequence, pending);
                }
                Some(Some(id)) => {
                    let outcome = Ok(Outcome { id, ..Outcome::default() });
                    let _ = pending.reply.send(ProposalResult { outcome, index: state_machine.meta.index });
                }
                // The command was rejected, but the snapshot does not record the error. Propose it again
                // under a new id to obtain the error.
                Some(None) => {
                    pending.last_sent = None;
                    self.insert(pending);
                }
            }
        }
    }

    /// Fails the proposals that have timed out.
    pub(crate) fn expire(&mut self, now_ns: u64) {
        let oldest_ns = now_ns.saturating_sub(PROPOSAL_TIMEOUT.as_nanos() as u64);
        for (_, pending) in self.pending.extract_if(.., |_, pending| pending.since_ns < oldest_ns) {
            let reason = "timed out waiting for the Raft leader; the command may still be applied. \
                          `tidemarkd cluster status` gives the cause";
            let _ = pending.reply.send(ProposalResult::unavailable(reason));
        }
    }

    pub(crate) fn fail_all(&mut self, error: &Error) {
        for pending in std::mem::take(&mut self.pending).into_values() {
            let _ = pending.reply.send(ProposalResult::unavailable(error));
        }
    }
}
