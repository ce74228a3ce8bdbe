//! Sends a snapshot message in pieces, because a node limits the size of a request.
//!
//! [`RaftRpc::SnapshotPiece`]: the request is a [`Piece`], and the response says whether it was accepted. The
//! pieces are sent one after another, and repeated until there is a response. After a refusal, Raft starts
//! over with a new transfer.

use std::time::Duration;

use tidemark_engine::binary_struct;
use tidemark_engine::data::NodeId;
use tidemark_engine::data::binary::{decode_prefix, encode};
use tidemark_memory::{Pool, Reservation};
use tidemark_runtime::Runtime;

use super::transport::{RaftRpc, RaftTransport};

/// Well below the smallest memory pool for requests, which has 8 MiB.
pub(super) const UNSPLIT_BYTES_MAX: usize = 256 << 10;

/// A piece arrives within `IDLE_MAX_NS` if it gets 9 kbit/s.
const PIECE_BYTES: usize = 64 << 10;

/// An unfinished transfer is discarded after this long without a piece.
const IDLE_MAX_NS: u64 = 60_000_000_000;

/// Keeps a leader from encoding the snapshot at every heartbeat for a node that refuses it.
const REFUSAL_DELAY: Duration = Duration::from_secs(1);

/// The delay before a piece without a response is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(250);

pub(super) struct Piece {
    /// A random id.
    transfer: u64,
    total_bytes: u64,
    offset: u64,
    bytes: Vec<u8>,
}

binary_struct!(Piece { transfer, total_bytes, offset, bytes });

/// Sends an encoded message, and returns whether all of it was accepted.
pub(super) async fn send(
    transport: &dyn RaftTransport,
    runtime: &Runtime,
    node: NodeId,
    message: &[u8],
) -> bool {
    let (transfer, total_bytes) = (runtime.random(), message.len() as u64);
    for (offset, bytes) in (0..).step_by(PIECE_BYTES).zip(message.chunks(PIECE_BYTES)) {
        let piece = encode(&Piece { transfer, total_bytes, offset, bytes: bytes.to_vec() });
        let discarded_ns = runtime.monotonic_ns() + IDLE_MAX_NS;
        let response = loop {
            match transport.call(node, RaftRpc::SnapshotPiece, piece.clone()).await {
                Some(response) => break response,
                None if offset == 0 || runtime.monotonic_ns() >= discarded_ns => return false,
                None => runtime.sleep(RETRY_DELAY).await,
            }
        };
        if decode_prefix(&response) != Ok(true) {
            runtime.sleep(REFUSAL_DELAY).await;
            return false;
        }
    }
    true
}

/// The outcome of receiving a piece.
pub(super) enum Received {
    Partial,
    /// The message, and the charge for it, which is kept until the snapshot is installed.
    Complete(Vec<u8>, Reservation),
    /// The piece does not continue the current transfer, or earlier snapshots still hold the memory.
    Refused,
    /// A message of this size can never be received.
    TooLarge(u64),
}

/// Puts pieces together. A new transfer replaces an unfinished one.
pub(super) struct Assembler {
    pool: Pool,
    current: Option<Transfer>,
}

struct Transfer {
    id: u64,
    total_bytes: u64,
    message: Vec<u8>,
    charge: Reservation,
    last_piece_ns: u64,
}

impl Assembler {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self { pool: Pool::new("metadata snapshot", bytes_max), current: None }
    }

    pub(super) fn receive(&mut self, piece: &Piece, now_ns: u64) -> Received {
        if piece.total_bytes > self.pool.limit() {
            return Received::TooLarge(piece.total_bytes);
        }
        if piece.offset == 0 && self.current.as_ref().is_none_or(|transfer| transfer.id != piece.transfer) {
            self.current = None;
            self.current = self.pool.try_reserve(piece.total_bytes).ok().map(|charge| Transfer {
                id: piece.transfer,
                total_bytes: piece.total_bytes,
                message: Vec::with_capacity(piece.total_bytes as usize),
                charge,
                last_piece_ns: now_ns,
            });
        }
        let end = piece.offset.saturating_add(piece.bytes.len() as u64);
        if self.current.as_ref().is_some_and(|it| (it.id, it.message.len() as u64) == (piece.transfer, end)) {
            // The response to the last piece was lost.
            return Received::Partial;
        }
        let is_continued = |transfer: &&mut Transfer| {
            (transfer.id, transfer.message.len() as u64) == (piece.transfer, piece.offset)
                && piece.bytes.len() as u64 <= transfer.total_bytes - piece.offset
        };
        let Some(transfer) = self.current.as_mut().filter(is_continued) else { return Received::Refused };
        transfer.message.extend_from_slice(&piece.bytes);
        transfer.last_piece_ns = now_ns;
        match self.current.take_if(|transfer| transfer.message.len() as u64 == transfer.total_bytes) {
            Some(Transfer { message, charge, .. }) => Received::Complete(message, charge),
            None => Received::Partial,
        }
    }

    /// Frees the buffer if its sender has given up.
    pub(super) fn expire(&mut self, now_ns: u64) {
        self.current.take_if(|transfer| now_ns > transfer.last_piece_ns + IDLE_MAX_NS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Passes pieces (transfer, total, offset, length) to an assembler with room for 10 bytes.
    #[track_caller]
    fn check(pieces: &[(u64, u64, u64, usize)], expected: &str) {
        let (mut assembler, mut charges) = (Assembler::new(10), Vec::new());
        let outcomes = pieces.iter().map(|&(transfer, total_bytes, offset, length)| {
            match assembler.receive(&Piece { transfer, total_bytes, offset, bytes: vec![0; length] }, 0) {
                Received::Partial => "partial",
                Received::Complete(message, charge) => {
                    assert_eq!(message.len() as u64, total_bytes);
                    charges.push(charge);
                    "complete"
                }
                Received::Refused => "refused",
                Received::TooLarge(_) => "large",
            }
        });
        assert_eq!(Vec::from_iter(outcomes).join(" "), expected);
        drop(charges);
        assembler.expire(IDLE_MAX_NS + 1);
        assert!(assembler.pool.try_reserve(10).is_ok());
    }

    #[test]
    fn pieces_must_be_in_order_and_fit_the_pool() {
        check(&[(1, 6, 0, 4), (1, 6, 0, 4), (1, 6, 5, 1), (1, 6, 4, 2)], "partial partial refused complete");
        check(&[(1, 6, 0, 4), (1, 9, 4, 3), (1, 6, u64::MAX, 1)], "partial refused refused");
        check(&[(1, 9, 0, 4), (2, 9, 0, 4), (1, 9, 4, 5), (2, 9, 4, 5)], "partial partial refused complete");
        check(&[(1, 6, 0, 6), (2, 6, 0, 6)], "complete refused");
        check(&[(1, 11, 0, 1), (2, u64::MAX, 0, 1)], "large large");
    }
}
