//! Computes shard digests for anti-entropy. Digests are throttled and computed one at a time.

use std::rc::Rc;
use std::time::Duration;

use hashbrown::HashMap;
use tidemark_engine::disk::Disk;
use tidemark_engine::model::binary::{Coded, Malformed, take_byte};
use tidemark_engine::model::{ShardId, ShardRef};
use tidemark_engine::store::Content;
use tidemark_engine::{Error, Result};
use tidemark_runtime::Priority;

use super::Server;

/// After each step, sleep this many times its duration. This limits digests to 1% of a core.
const PAUSE: u32 = 99;

/// The state of a shard's digest on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContentNow {
    /// The digest is not computed yet.
    Unread,
    /// The shard has no comparable digest, because it has writes or deletes that are not compacted yet.
    Open,
    Read(Content),
}

impl Coded for ContentNow {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Unread => out.push(0),
            Self::Open => out.push(1),
            Self::Read(content) => {
                out.push(2);
                content.put(out);
            }
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(match take_byte(bytes)? {
            0 => Self::Unread,
            1 => Self::Open,
            2 => Self::Read(Coded::take(bytes)?),
            _ => return Err(Malformed("shard digest")),
        })
    }
}

/// Digests that were requested and have not been returned yet.
pub type Contents = HashMap<ShardId, Result<ContentNow>>;

impl<D: Disk> Server<D> {
    /// Returns a shard's digest, or starts computing it if no other is in progress. A result is returned only
    /// once; the next request recomputes it.
    pub(super) fn content(self: &Rc<Self>, shard: ShardRef) -> Result<ContentNow> {
        let mut contents = self.contents.borrow_mut();
        match contents.get(&shard.shard) {
            Some(Ok(ContentNow::Unread)) => return Ok(ContentNow::Unread),
            Some(_) => return contents.remove(&shard.shard).unwrap_or(Err(Error::Closed)),
            None => {}
        }
        if !contents.values().any(|content| matches!(content, Ok(ContentNow::Unread))) {
            contents.insert(shard.shard, Ok(ContentNow::Unread));
            let server = Rc::clone(self);
            self.cores.runtime().spawn(Priority::Background, async move {
                let read = server.read_content(shard).await;
                server.contents.borrow_mut().insert(shard.shard, read);
            });
        }
        Ok(ContentNow::Unread)
    }

    async fn read_content(&self, shard: ShardRef) -> Result<ContentNow> {
        let runtime = self.cores.runtime();
        let Some(mut reader) = self.store.content(shard).await? else { return Ok(ContentNow::Open) };
        loop {
            let begun_ns = runtime.monotonic_ns();
            if let Some(content) = reader.step().await? {
                return Ok(ContentNow::Read(content));
            }
            let took = Duration::from_nanos(runtime.monotonic_ns() - begun_ns);
            runtime.sleep(took * PAUSE).await;
        }
    }
}
