//! Reads the WAL entries whose shards belong to other cores, as after a change of the core count.
//!
//! A WAL may be larger than the core's memory. Replay therefore only counts these entries, and they are read
//! again in parts once their owners can adopt them.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use crate::data::ShardRef;
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::store::{Placement, Store};
use crate::wal::{EntryKind, WalReplay, dir};

/// A part may use the write pool's size divided by this. Replay leaves half of that pool free.
const POOL_DIVISOR: u64 = 4;

/// An entry in one of this core's WALs whose shard now belongs to another core.
pub struct ForeignEntry {
    pub shard: ShardRef,
    /// The WAL that contains the entry.
    pub wal_id: u64,
    pub sequence: u64,
    pub kind: EntryKind,
    /// The entry's body as stored in the WAL.
    pub body: Vec<u8>,
}

/// The foreign entries that are still to be read. Before the node serves requests, pass all of them to
/// [`Store::adopt`] on the owning cores, then call [`Store::release_foreign`].
pub struct ForeignEntries<D: Disk> {
    wals: VecDeque<UnreadWal<D>>,
}

struct UnreadWal<D: Disk> {
    id: u64,
    sequences: RangeInclusive<u64>,
    entries: u64,
    replay: Option<WalReplay<D>>,
}

impl<D: Disk> ForeignEntries<D> {
    pub(super) fn new() -> Self {
        Self { wals: VecDeque::new() }
    }

    /// Counts an entry of the record `sequence` in the WAL `id`.
    pub(super) fn count(&mut self, id: u64, sequence: u64) {
        if let Some(wal) = self.wals.back_mut().filter(|wal| wal.id == id) {
            (wal.sequences, wal.entries) = (*wal.sequences.start()..=sequence, wal.entries + 1);
        } else {
            self.wals.push_back(UnreadWal { id, sequences: sequence..=sequence, entries: 1, replay: None });
        }
    }

    pub fn is_empty(&self) -> bool {
        self.wals.is_empty()
    }

    /// Returns the entries of the next whole records in the WALs of `store`, or `None` at the end. Fails if
    /// an entry is no longer readable. Not cancellation safe.
    pub async fn next_part(&mut self, store: &Store<D>) -> Result<Option<Vec<ForeignEntry>>> {
        let inner = &*store.0;
        let Some(wal) = self.wals.front_mut() else { return Ok(None) };
        let replay = match &mut wal.replay {
            Some(replay) => replay,
            unopened => {
                let mut replay = WalReplay::open(inner.disk.clone(), wal.id, inner.options.wal()).await?;
                replay.restrict_to(wal.sequences.clone());
                unopened.insert(replay)
            }
        };
        let (mut part, mut bytes) = (Vec::new(), 0);
        while wal.entries > 0 && bytes as u64 <= inner.pools.write.limit() / POOL_DIVISOR {
            let Some(group) = replay.next().await? else {
                let what =
                    format!("{} entries that were valid at startup are no longer readable", wal.entries);
                return Err(Error::Corrupted { file: dir(wal.id), offset: 0, what });
            };
            for entry in &group.entries {
                let ((shard, kind, body), sequence) = (entry.parts(), group.sequence);
                if matches!((inner.options.placement)(shard), Placement::Elsewhere | Placement::Unknown) {
                    part.push(ForeignEntry { shard, wal_id: wal.id, sequence, kind, body: body.to_vec() });
                    bytes += size_of::<ForeignEntry>() + body.len();
                    wal.entries = wal.entries.saturating_sub(1);
                }
            }
            futures_lite::future::yield_now().await;
        }
        if wal.entries == 0 {
            self.wals.pop_front();
        }
        Ok(Some(part))
    }
}
