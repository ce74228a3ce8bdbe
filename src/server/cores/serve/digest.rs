//! Computes parts of shard digests for anti-entropy, one at a time and within a share of the core.

use std::cell::Cell;
use std::time::Duration;

use tidemark_engine::data::ShardRef;
use tidemark_engine::disk::Disk;
use tidemark_engine::store::Digest;
use tidemark_engine::task::LocalMutex;
use tidemark_engine::{Error, Result};

use super::Server;

/// After each part, the core pauses this many times as long as the part took, which limits digests to about
/// 1% of its time.
const PAUSE_FACTOR: u64 = 99;

/// How long a request waits for its turn. It must leave time to compute the part within the RPC timeout.
const WAIT_MAX: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(super) struct DigestThrottle {
    turn: LocalMutex,
    paused_until_ns: Cell<u64>,
}

impl<D: Disk> Server<D> {
    /// Returns the part of a digest that starts at `first_key`, or `None` if the caller should ask again.
    pub(super) async fn digest_part(&self, shard: ShardRef, first_key: &[u8]) -> Result<Option<Digest>> {
        let (runtime, throttle) = (self.cores.runtime(), &self.digest_throttle);
        let wait_for_turn = async {
            let turn = throttle.turn.lock().await;
            let pause_ns = throttle.paused_until_ns.get().saturating_sub(self.now_ns());
            runtime.sleep(Duration::from_nanos(pause_ns)).await;
            turn
        };
        let Some(_turn) = runtime.timeout(WAIT_MAX, wait_for_turn).await else { return Ok(None) };
        let time = self.cores.view().current().live_group(shard.group).ok_or(Error::Closed)?.range();
        let (digest, work_ns) = self.store.digest_part(shard, time, first_key).await?;
        throttle.paused_until_ns.set(self.now_ns() + work_ns * PAUSE_FACTOR);
        Ok(Some(digest))
    }
}
