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

/// Returns whether the transport sends a bundle of `messages` as a bulk transfer.
fn is_bulk(messages: &Vec<Vec<u8>>) -> bool {
    RaftRpc::Messages.is_bulk(bundle(messages).len())
}

/// Groups small `appends` and `others` into one bundle, or into two if one would be a bulk transfer.
pub(super) fn small_bundles(appends: Vec<Vec<u8>>, others: Vec<Vec<u8>>) -> Vec<Vec<Vec<u8>>> {
    let (append_count, mut first) = (appends.len(), appends);
    first.extend(others);
    let second = if is_bulk(&first) { first.split_off(append_count) } else { Vec::new() };
    [first, second].into_iter().filter(|messages| !messages.is_empty()).collect()
}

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
        let is_large = has_dropped || is_bulk(&messages);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeat_never_makes_small_appends_a_bulk_transfer() {
        let heartbeat = vec![2; 40];
        let appends = (0..5_000).map(|bytes| vec![vec![1; bytes]]).filter(|appends| !is_bulk(appends));
        let counts = Vec::from_iter(appends.map(|appends| {
            let bundles = small_bundles(appends.clone(), vec![heartbeat.clone()]);
            assert!(!bundles.iter().any(is_bulk));
            assert_eq!(bundles.concat(), [appends[0].clone(), heartbeat.clone()]);
            bundles.len()
        }));
        assert_eq!((counts.first(), counts.last()), (Some(&1), Some(&2)));
        assert!(small_bundles(Vec::new(), Vec::new()).is_empty());
    }
}
