//! Waits for the commands that are in flight, so that a statement can act on their result.
//!
//! A read index covers only committed commands. One that is still in the leader's log, or among this node's
//! proposals, may commit later, even if its client has given up. A statement that skips the log would then be
//! overtaken by it. A settled index covers these commands too, as an entry appended to the log would.

use std::time::Duration;

use tidemark_engine::data::binary;

use super::driver::Input;
use super::proposals::Proposals;
use super::{CONFIRM_TIMEOUT, Leader, MetaStore, RaftRpc};

/// The body of a [`RaftRpc::ReadIndex`] that asks for a settled index.
pub(super) const SETTLE_REQUEST: [u8; 1] = [1];

impl MetaStore {
    /// Returns an index that covers every command that this node had proposed, or that the leader had
    /// received, before the call. Returns `None` if that takes longer than `timeout`, or if the leader is
    /// unknown or runs 0.2.0.
    pub async fn settled_index(&self, timeout: Duration) -> Option<u64> {
        let settled = async {
            self.request(Input::Settle).await?;
            match self.leader() {
                _ if self.is_single_node() => Some(self.current().index),
                Leader::Remote(node) => {
                    let call = self.shared.transport.call(node, RaftRpc::ReadIndex, SETTLE_REQUEST.to_vec());
                    let (index, is_settled): (u64, bool) = binary::decode_prefix(&call.await?).ok()?;
                    is_settled.then_some(index)
                }
                Leader::Local | Leader::Unknown => self.local_read_index().await,
            }
        };
        self.shared.runtime.timeout(timeout, settled).await?
    }

    /// Returns the leader's response to [`SETTLE_REQUEST`]. 0.2.0 sends a read index without the flag.
    pub(super) async fn serve_settled_index(&self) -> Option<Vec<u8>> {
        self.shared.runtime.timeout(CONFIRM_TIMEOUT, self.request(Input::Settle)).await??;
        Some(binary::encode(&(self.local_read_index().await?, true)))
    }
}

/// A request that waits for this node's earlier proposals to end, and then for its log to be applied.
pub(super) struct SettleRequest {
    last_proposal: u64,
    /// The end of the log once those proposals had ended. One that has timed out may still be in the log.
    last_index: Option<u64>,
    reply: flume::Sender<()>,
}

impl SettleRequest {
    pub(super) fn new(proposals: &Proposals, reply: flume::Sender<()>) -> Self {
        Self { last_proposal: proposals.last_sequence(), last_index: None, reply }
    }

    /// Replies if the wait is over. Returns whether the request is still waiting.
    pub(super) fn poll(&mut self, proposals: &Proposals, last_index: u64, applied: u64) -> bool {
        if proposals.have_ended(self.last_proposal) && applied >= *self.last_index.get_or_insert(last_index) {
            let _ = self.reply.send(());
            return false;
        }
        !self.reply.is_disconnected()
    }
}
