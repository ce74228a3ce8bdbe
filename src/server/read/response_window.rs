//! Grows the window of a remote response while it limits the speed, and the query has memory to spare.

use tidemark_memory::{QueryAccount, Reservation};
use tidemark_net::rpc::client::RESPONSE_WINDOW_BYTES;

use crate::cluster::ResponseStream;

/// The part of a stream's window beyond its initial size, with the charge for it.
pub(super) struct ResponseWindow {
    account: QueryAccount,
    added_bytes: u64,
    charge: Reservation<QueryAccount>,
}

impl ResponseWindow {
    pub(super) fn new(account: &QueryAccount) -> Self {
        Self { account: account.clone(), added_bytes: 0, charge: Reservation::new(account) }
    }

    /// Called after each message but the last. Without memory, the window stays as it is. Like the chunks
    /// that it holds, it counts for less as the query nears its limit.
    pub(super) fn update(&mut self, stream: &mut dyn ResponseStream) {
        if let Some(wanted) = stream.wanted_window() {
            let added_bytes = u64::from(wanted.saturating_sub(RESPONSE_WINDOW_BYTES));
            let more = added_bytes.saturating_sub(self.added_bytes);
            let room = (self.account.limit() / 2).saturating_sub(self.account.used());
            if more <= room.min(self.account.spare()) && self.charge.cover(added_bytes).is_ok() {
                self.added_bytes = added_bytes;
                stream.set_window(wanted);
            }
        }
        // Lowering a charge cannot fail.
        let _ = self.charge.cover(self.charge.chunk_share(self.added_bytes).min(self.charge.bytes()));
    }
}
