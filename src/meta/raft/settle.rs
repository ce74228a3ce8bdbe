//! Waits for the commands that are in flight, so that a statement can act on their result.
//!
//! A read index covers only committed commands. One that is still in the leader's log, or among this node's
//! proposals, may commit later, even if its client has given up. A statement that skips the log would then be
//! overtaken by it. A settled index covers these commands too, as an entry appended to the log would.

/// The body of a `ReadIndex` RPC that asks for a settled index.
pub(super) const SETTLE_REQUEST: [u8; 1] = [1];

/// A request that waits for this node's earlier proposals to end, and then for its log to be applied.
pub(super) struct SettleRequest {
    last_proposal: u64,
    /// The end of the log once those proposals had ended. One that has timed out may still be in the log.
    last_index: Option<u64>,
    reply: flume::Sender<()>,
}

impl SettleRequest {
    pub(super) fn new(last_proposal: u64, reply: flume::Sender<()>) -> Self {
        Self { last_proposal, last_index: None, reply }
    }

    /// Replies if the wait is over. Returns whether the request is still waiting. `have_ended` tells whether
    /// the proposals up to a sequence number have.
    pub(super) fn poll(&mut self, have_ended: impl Fn(u64) -> bool, last_index: u64, applied: u64) -> bool {
        if have_ended(self.last_proposal) && applied >= *self.last_index.get_or_insert(last_index) {
            let _ = self.reply.send(());
            return false;
        }
        !self.reply.is_disconnected()
    }
}
