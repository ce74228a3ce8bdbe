//! Tracks the deletes of a shard that has nothing else to snapshot (store/background/unsaved_deletes.rs).
//!
//! Invariant: a shard has [`UnsavedDeletes`] only while they are all of its WAL entries that a replay needs.
//! A write or the start of a snapshot therefore discards them.

use std::cell::Ref;
use std::rc::Rc;

use super::Shard;
use crate::data::Version;
use crate::data::coverage::Span;
use crate::disk::Disk;
use crate::wal::ENTRY_HEADER_BYTES;

/// Deletes with versions that may be durable only in the WAL.
pub(crate) struct UnsavedDeletes {
    /// When the first one was logged, or `None` if it was replayed.
    pub since_ns: Option<u64>,
    /// The bodies of their WAL entries, oldest first.
    pub bodies: Vec<Rc<[u8]>>,
}

impl UnsavedDeletes {
    /// Returns the size of their WAL entries.
    pub(crate) fn wal_bytes(&self) -> usize {
        self.bodies.iter().map(|body| ENTRY_HEADER_BYTES + body.len()).sum()
    }
}

impl<D: Disk> Shard<D> {
    /// Returns the memory usage of the shard's tombstones.
    pub(crate) fn tombstone_bytes(&self) -> usize {
        self.files.borrow().as_ref().map_or(0, |files| files.memory.tombstone_bytes)
    }

    /// Returns the unsaved deletes, if the shard needs a snapshot for no other reason.
    pub(crate) fn unsaved_deletes(&self) -> Option<Ref<'_, UnsavedDeletes>> {
        Ref::filter_map(self.unsaved_deletes.borrow(), Option::as_deref).ok()
    }

    /// Returns whether the shard needs a snapshot for more than its unsaved deletes.
    pub(crate) fn has_unsaved_writes(&self) -> bool {
        self.needs_snapshot() && self.unsaved_deletes().is_none()
    }

    /// Records that the delete in the WAL entry `body` has been applied. The hot generation also tracks its
    /// version, because WAL replay can repeat the delete until that generation is snapshotted.
    pub(crate) fn record_delete(
        &self,
        (wal_id, sequence): (u64, u64),
        version: Option<Version>,
        body: &Rc<[u8]>,
        logged_at_ns: Option<u64>,
    ) {
        if version.is_none() || self.replica().is_none() {
            self.unsaved_deletes.take();
        } else if !self.has_unsaved_writes() {
            let first = || Box::new(UnsavedDeletes { since_ns: logged_at_ns, bodies: Vec::new() });
            self.unsaved_deletes.borrow_mut().get_or_insert_with(first).bodies.push(Rc::clone(body));
        }
        self.record_sequence(wal_id, sequence);
        if let Some(version) = version.filter(|_| self.tracks_versions()) {
            self.cache.borrow().hot.borrow_mut().expect_version(version);
        }
    }

    /// Adds a delete to the coverage without writing the manifest. It must be in the WAL, and its tombstone
    /// must be the only change that makes the manifest dirty.
    pub(crate) fn cover_logged_delete(&self, span: Span) {
        self.is_manifest_dirty.set(false);
        self.update_replica(|replica| replica.add(span));
    }
}
