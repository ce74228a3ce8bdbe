//! Sends large appends as bulk transfers, one per member at a time.
//!
//! The library repeats an append at each heartbeat until it is acknowledged, and a small append would
//! overtake a large one. Appends to a member are therefore dropped while a transfer to it is open. When that
//! ends, the library resumes from what the member has acknowledged. Heartbeats and votes never wait.

use ::raft::eraftpb::Message;
use tidemark_engine::disk::Disk;
use tidemark_runtime::Priority;

use super::{Driver, Input, Transfer};
use crate::raft::RaftRpc;
use crate::raft::config::MESSAGE_BYTES;
use crate::raft::message::{bundle, encode_message};

impl<D: Disk> Driver<D> {
    /// Starts a transfer if `appends` are large. Returns the encoded ones that can go with other messages.
    pub(super) fn send_large_appends(&mut self, member: u64, appends: &[Message]) -> Vec<Vec<u8>> {
        if let Some(transfer) = self.transfers.get_mut(&member) {
            transfer.has_dropped |= !appends.is_empty();
            return Vec::new();
        }
        let (mut messages, mut bytes, mut last_index) = (Vec::new(), 0, 0);
        for append in appends {
            let Some(message) = encode_message(append) else { continue };
            if !messages.is_empty() && bytes + message.len() > MESSAGE_BYTES as usize {
                break;
            }
            (bytes, last_index) = (bytes + message.len(), append.index + append.entries.len() as u64);
            messages.push(message);
        }
        let has_dropped = messages.len() < appends.len();
        let is_large = has_dropped || RaftRpc::Messages.is_bulk(bytes);
        let Some(node) = self.node_for_member(member).filter(|_| is_large) else { return messages };
        self.transfers.insert(member, Transfer { last_index, has_dropped });
        let response = self.shared.transport.call(node, RaftRpc::Messages, bundle(&messages));
        let ends = self.transfer_ends.0.clone();
        self.shared.runtime.spawn(Priority::Control, async move {
            let _ = ends.send(Input::TransferEnded { member, is_delivered: response.await.is_some() });
        });
        Vec::new()
    }

    pub(super) fn end_transfer(&mut self, member: u64, is_delivered: bool) {
        let Some(Transfer { last_index, has_dropped }) = self.transfers.remove(&member) else { return };
        if is_delivered && !has_dropped || !self.is_leader() {
            return;
        }
        self.raw_node.report_unreachable(member);
        match self.raw_node.raft.mut_prs().get_mut(member) {
            Some(progress) if progress.matched >= last_index => self.raw_node.raft.send_append(member),
            // The acknowledgment or the next heartbeat resumes it, so that the transfer is not repeated.
            Some(progress) => progress.pause(),
            None => {}
        }
    }
}
