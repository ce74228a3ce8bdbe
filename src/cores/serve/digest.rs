//! Computes shard digests for anti-entropy. Digests are throttled and computed one at a time.

use std::rc::Rc;
use std::time::Duration;

use hashbrown::HashMap;
use tidemark_engine::disk::Disk;
use tidemark_engine::model::binary::{BinaryCodec, Malformed, take_byte};
use tidemark_engine::model::{ShardId, ShardRef};
use tidemark_engine::store::ShardDigest;
use tidemark_engine::{Error, Result};
use tidemark_runtime::Priority;

use super::Server;

/// After each increment of a digest computation, sleep this many times as long as the increment took. This
/// limits digests to 1% of a core.
const PAUSE_FACTOR: u32 = 99;

/// The state of a shard's digest on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DigestStatus {
    /// The digest is not computed yet.
    Pending,
    /// The shard has no comparable digest, because it has writes or deletes that are not compacted yet.
    Uncompacted,
    Ready(ShardDigest),
}

impl BinaryCodec for DigestStatus {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Pending => out.push(0),
            Self::Uncompacted => out.push(1),
            Self::Ready(digest) => {
                out.push(2);
                digest.put(out);
            }
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(match take_byte(bytes)? {
            0 => Self::Pending,
            1 => Self::Uncompacted,
            2 => Self::Ready(BinaryCodec::take(bytes)?),
            _ => return Err(Malformed("unknown shard digest state")),
        })
    }
}

/// Digests that were requested and have not been returned yet.
pub(crate) type Digests = HashMap<ShardId, Result<DigestStatus>>;

impl<D: Disk> Server<D> {
    /// Returns a shard's digest, or starts computing it if no other is in progress. A result is returned only
    /// once; the next request recomputes it.
    pub(super) fn poll_digest(self: &Rc<Self>, shard: ShardRef) -> Result<DigestStatus> {
        let mut digests = self.digests.borrow_mut();
        match digests.get(&shard.shard) {
            Some(Ok(DigestStatus::Pending)) => return Ok(DigestStatus::Pending),
            Some(_) => return digests.remove(&shard.shard).unwrap_or(Err(Error::Closed)),
            None => {}
        }
        if !digests.values().any(|digest| matches!(digest, Ok(DigestStatus::Pending))) {
            digests.insert(shard.shard, Ok(DigestStatus::Pending));
            let server = Rc::clone(self);
            self.cores.runtime().spawn(Priority::Background, async move {
                let result = server.compute_digest(shard).await;
                server.digests.borrow_mut().insert(shard.shard, result);
            });
        }
        Ok(DigestStatus::Pending)
    }

    async fn compute_digest(&self, shard: ShardRef) -> Result<DigestStatus> {
        let runtime = self.cores.runtime();
        let Some(mut reader) = self.store.start_digest(shard).await? else {
            return Ok(DigestStatus::Uncompacted);
        };
        loop {
            let started_ns = runtime.monotonic_ns();
            if let Some(digest) = reader.step().await? {
                return Ok(DigestStatus::Ready(digest));
            }
            let elapsed = Duration::from_nanos(runtime.monotonic_ns() - started_ns);
            runtime.sleep(elapsed * PAUSE_FACTOR).await;
        }
    }
}
