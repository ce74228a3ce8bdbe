//! This node's pending proposals. Each is resent to the leader until it appears in the committed log.

use std::collections::BTreeMap;
use std::time::Duration;

use tidemark_engine::Error;
use tidemark_engine::model::binary::{self, Coded};

use super::Decision;
use super::state_machine::{Catalogue, ProposalId};
use crate::{Command, Outcome};

/// How long a proposal waits to be committed. Matches the timeout of InfluxDB clusters.
const PROPOSE_MAX: Duration = Duration::from_secs(10);

/// A forwarded proposal is resent if it has no result after this long.
const PROPOSE_AGAIN: Duration = Duration::from_millis(500);

/// The pending proposals of a [`super::driver::Driver`].
pub struct Proposals {
    /// Random id of this incarnation of the node.
    asker: u64,
    last_number: u64,
    waiting: BTreeMap<u64, Waiting>,
}

struct Waiting {
    command: Command,
    answer: flume::Sender<Decision>,
    since_ns: u64,
    /// Term and time of the last send.
    sent: Option<(u64, u64)>,
}

impl Proposals {
    pub fn new(asker: u64) -> Self {
        Self { asker, last_number: 0, waiting: BTreeMap::new() }
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub fn add(&mut self, command: Command, answer: flume::Sender<Decision>, now_ns: u64) {
        self.insert(Waiting { command, answer, since_ns: now_ns, sent: None });
    }

    fn insert(&mut self, waiting: Waiting) {
        self.last_number += 1;
        self.waiting.insert(self.last_number, waiting);
    }

    /// Passes each proposal that is not in flight to `send`, until it returns `false`. On the leader, an
    /// accepted proposal stays in flight for the rest of the term.
    pub fn send(&mut self, term: u64, is_leader: bool, now_ns: u64, mut send: impl FnMut(Vec<u8>) -> bool) {
        for (&number, waiting) in &mut self.waiting {
            let is_under_way = waiting.sent.is_some_and(|(sent_term, sent_ns)| {
                sent_term == term && (is_leader || now_ns < sent_ns + PROPOSE_AGAIN.as_nanos() as u64)
            });
            if is_under_way {
                continue;
            }
            let mut bytes = binary::bytes_of(&ProposalId { asker: self.asker, number });
            waiting.command.put(&mut bytes);
            if !send(bytes) {
                return;
            }
            waiting.sent = Some((term, now_ns));
        }
    }

    /// Replies to the caller if this node made the proposal.
    pub fn decided(&mut self, id: ProposalId, decision: Decision) {
        if id.asker == self.asker
            && let Some(waiting) = self.waiting.remove(&id.number)
        {
            // The caller may have stopped waiting.
            let _ = waiting.answer.send(decision);
        }
    }

    /// Completes the proposals that an installed snapshot covers. The snapshot records only their ids and
    /// whether they succeeded.
    pub fn look_up(&mut self, catalogue: &Catalogue) {
        for (number, mut waiting) in std::mem::take(&mut self.waiting) {
            let decided = catalogue.decided(ProposalId { asker: self.asker, number });
            match decided.map(|decided| decided.outcome) {
                None => {
                    self.waiting.insert(number, waiting);
                }
                Some(Some(id)) => {
                    let outcome = Ok(Outcome { id, ..Outcome::default() });
                    let _ = waiting.answer.send(Decision { outcome, index: catalogue.data.index });
                }
                // The command was rejected, but the error is unknown. Propose it again under a new id to get
                // one.
                Some(None) => {
                    waiting.sent = None;
                    self.insert(waiting);
                }
            }
        }
    }

    /// Fails the proposals that have timed out.
    pub fn give_up_old(&mut self, now_ns: u64) {
        let oldest_ns = now_ns.saturating_sub(PROPOSE_MAX.as_nanos() as u64);
        self.waiting.retain(|_, waiting| {
            if waiting.since_ns < oldest_ns {
                let reason = "timed out waiting for the Raft leader; the command may still be applied";
                let _ = waiting.answer.send(Decision::unavailable(reason));
            }
            waiting.since_ns >= oldest_ns
        });
    }

    pub fn refuse_all(&mut self, error: &Error) {
        for waiting in std::mem::take(&mut self.waiting).into_values() {
            let _ = waiting.answer.send(Decision::unavailable(error));
        }
    }
}
