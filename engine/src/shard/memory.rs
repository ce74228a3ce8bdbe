//! Charges the block cache for the memory that a shard holds apart from its cached rows. The write and index
//! pools are not used, because writes wait for snapshots to free those.

use std::cell::RefCell;
use std::rc::Rc;

use tidemark_memory::Reservation;

use crate::cache::Cache;
use crate::compact::manifest::Manifest;
use crate::compact::tombstone::Tombstone;
use crate::index::active::ActiveIndex;
use crate::tsm::BlockCache;

/// The most memory that an idle shard holds, without its files, tombstones and replication state.
pub const SHARD_BYTES_MAX: usize = 1536;
/// The most memory that a TSM file holds once its metadata has been evicted.
pub const FILE_BYTES_MAX: usize = 1536;
/// The replication state without its spans, its entries in the change log, and the counters of anti-entropy.
const REPLICA_BYTES: usize = 768;
/// Spans are stored in the manifest and twice in the replication state, which may have spare capacity.
const SPAN_COPIES: usize = 4;

pub(super) struct ShardMemory {
    _resident: Reservation,
    /// The part of the charge that is for tombstones.
    pub tombstone_bytes: usize,
    cache: Rc<BlockCache>,
}

impl ShardMemory {
    pub(super) fn new(manifest: &Manifest, tombstones: &[Rc<Tombstone>], cache: &Rc<BlockCache>) -> Self {
        let replica = manifest.coverage.as_ref().map_or(0, |saved| {
            let spans = size_of_val(saved.coverage.spans()) + size_of_val(saved.required.spans());
            REPLICA_BYTES + SPAN_COPIES * spans
        });
        let tombstones: usize = tombstones.iter().map(|tombstone| tombstone.memory_bytes()).sum();
        let bytes = SHARD_BYTES_MAX + FILE_BYTES_MAX * manifest.files.len() + replica + tombstones;
        Self { _resident: cache.charge_resident(bytes), tombstone_bytes: tombstones, cache: cache.clone() }
    }

    /// Keeps a generation that the shard no longer needs charged until its last reader is done.
    pub(super) fn release_generation(&self, generation: &RefCell<Cache>) {
        let mut generation = generation.borrow_mut();
        generation.pinned_charge = Some(self.cache.charge_pinned(generation.bytes() as usize));
    }

    /// Like [`release_generation`](Self::release_generation), for an index.
    pub(super) fn release_index(&self, index: &RefCell<ActiveIndex>) {
        let mut index = index.borrow_mut();
        index.pinned_charge = Some(self.cache.charge_pinned(index.bytes() as usize));
    }
}
