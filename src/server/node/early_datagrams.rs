//! Discards the datagrams that arrive while a node with peers starts.
//!
//! Points get their version when they are written, so these would replace whatever the peers have written or
//! deleted since. A single node keeps them, because nothing can have overtaken them. TCP sockets have no
//! backlog, because they do not listen until the startup has ended.

use std::os::fd::{AsRawFd, OwnedFd};

use tidemark_engine::task::yield_budget::YieldBudget;

use crate::cores::Cores;
use crate::input::error_count::ErrorCount;

/// Keeps a flood from holding up the startup. It is more than a socket buffer of 512 MiB holds.
const DISCARDED_MAX: u32 = 1 << 20;

/// The approximate CPU time to discard a datagram, in nanoseconds.
const DISCARD_NS: u64 = 1_000;

/// Every core has a clone. Nothing is sent: a channel closes once all cores have dropped their senders.
#[derive(Clone)]
pub(super) struct EarlyDatagrams([(flume::Sender<()>, flume::Receiver<()>); 2]);

impl Default for EarlyDatagrams {
    fn default() -> Self {
        Self([flume::bounded(0), flume::bounded(0)])
    }
}

impl EarlyDatagrams {
    /// Empties `sockets` once all cores have started. Returns once all have done so, so that a datagram is
    /// kept if it was sent after any response from this node.
    pub(super) async fn discard(
        self,
        cores: &Cores,
        sockets: impl Iterator<Item = &OwnedFd>,
        errors: &ErrorCount,
    ) {
        if cores.view().current().nodes.len() < 2 {
            return;
        }
        let [(starting, all_started), (discarding, all_discarded)] = self.0;
        drop(starting);
        let _ = all_started.recv_async().await;
        let (mut count, budget) = (0, YieldBudget::new());
        for socket in sockets {
            for _ in (0..DISCARDED_MAX).take_while(|_| discard_one(socket)) {
                count += 1;
                budget.consume(DISCARD_NS).await;
            }
        }
        if count > 0 {
            errors.record_loss();
            tracing::warn!(count, "dropped datagrams that arrived during startup");
        }
        drop(discarding);
        let _ = all_discarded.recv_async().await;
    }
}

/// Returns false if no datagram is queued, or if this is a TCP socket.
fn discard_one(socket: &OwnedFd) -> bool {
    let mut byte = 0_u8;
    // SAFETY: the buffer is one writable byte, and the call does not block.
    unsafe { libc::recv(socket.as_raw_fd(), (&raw mut byte).cast(), 1, libc::MSG_DONTWAIT) >= 0 }
}
