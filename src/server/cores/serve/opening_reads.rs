//! Tracks the reads that are still opening their shards, which takes seconds for thousands of cold shards.
//! A leaving owner keeps its replica for them, because they can no longer turn to another one.

use std::cell::RefCell;
use std::pin::pin;
use std::rc::{Rc, Weak};

use futures_lite::future::poll_once;
use tidemark_engine::data::ShardRef;

/// The shards of each such read on one core.
#[derive(Default)]
pub(super) struct OpeningReads(RefCell<Vec<Weak<[ShardRef]>>>);

impl OpeningReads {
    /// Runs `open`, and records `shards` until it ends or is dropped.
    pub(super) async fn track<T>(&self, shards: &[ShardRef], open: impl Future<Output = T>) -> T {
        let mut open = pin!(open);
        // Most shards are open already.
        if let Some(opened) = poll_once(&mut open).await {
            return opened;
        }
        let shards = Rc::from(shards);
        self.0.borrow_mut().retain(|read| read.strong_count() > 0);
        self.0.borrow_mut().push(Rc::downgrade(&shards));
        open.await
    }

    pub(super) fn contains(&self, shard: ShardRef) -> bool {
        self.0.borrow().iter().filter_map(Weak::upgrade).any(|shards| shards.contains(&shard))
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;
    use tidemark_engine::data::{ShardGroupId, ShardId};

    use super::*;

    #[test]
    fn shard_is_recorded_until_its_last_read_has_opened_it_or_was_dropped() {
        let shards = [1, 2].map(|id| ShardRef { shard: ShardId(id), group: ShardGroupId(1) });
        let (reads, (disk, opened)) = (OpeningReads::default(), flume::unbounded());
        let mut both = Box::pin(reads.track(&shards, opened.recv_async()));
        let mut first = Box::pin(reads.track(&shards[..1], opened.recv_async()));
        assert_eq!([&mut both, &mut first].map(|read| block_on(poll_once(read))), [None, None]);
        assert_eq!(shards.map(|shard| reads.contains(shard)), [true, true]);
        drop(both);
        assert_eq!(shards.map(|shard| reads.contains(shard)), [true, false]);
        disk.send(()).unwrap();
        block_on(&mut first).unwrap();
        assert_eq!(shards.map(|shard| reads.contains(shard)), [false, false]);
    }
}
