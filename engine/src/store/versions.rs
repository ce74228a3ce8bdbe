//! Resolves conflicting writes to replicated shards, where batches and deletes can arrive out of order.
//!
//! A *version* is a write's hybrid logical clock (HLC) timestamp and node ID. The higher version wins
//! regardless of arrival order, and a delete affects only rows with lower versions. The *watermark*
//! ([`Store::set_watermark`]) is the lowest version that may still arrive. Rows at or above it must record
//! their version: as a batch number in a cache, or in version columns in a file (`model/versions.rs`). A
//! snapshot briefly waits for the watermark to advance, so most files need no version columns. On a node
//! without peers the watermark is infinite, every write is newer than all stored data, and no row has a
//! version.
//!
//! A file's *floor* is the highest version stored in any older file. Rows without a version count as newer
//! than their file's floor. If neither of two rows has a version, the one in the cache or the newer file
//! wins. A file may therefore omit a row's version if it is at least the floor and is lower than all of
//! these:
//!
//! * the watermark and the versions of rows that will be flushed later, including after a replay (the lowest
//!   of these is the shard's *settled version*);
//! * the versions stored in newer files.
//!
//! As a result, any versioned row that is older than an unversioned row is at or below the floor, and no
//! other older row can still arrive.
//!
//! The *sealed generation* is the part of a shard's cache that has been set aside for the next snapshot.

use std::ops::Range;

use hashbrown::HashSet;

use super::{STANDALONE_WATERMARK, ShardWrite, Store};
use crate::compact::manifest::{FileEntry, Manifest};
use crate::compact::plan::Plan;
use crate::disk::Disk;
use crate::error::Result;
use crate::model::{Batch, BatchBuilder, ShardId, ShardRef, TimeRange, Version};
use crate::shard::{FileSet, PartialRecord, Shard};

/// While a snapshot waits for the watermark, the caches may exceed the snapshot threshold by 1/N.
const OVERSHOOT_DIVISOR: u64 = 2;

impl<D: Disk> Store<D> {
    /// Sets the replication watermark. All batches and deletes with a lower HLC timestamp must have been
    /// received and acknowledged. Pass [`STANDALONE_WATERMARK`] if no other node sends writes any more.
    ///
    /// The initial value comes from [`StoreOptions`](super::StoreOptions).
    pub fn set_watermark(&self, watermark: u64) {
        let inner = &*self.0;
        let previous = inner.watermark.replace(watermark);
        let mut needs_planning = false;
        for shard in inner.shards.borrow().values() {
            shard.has_peers.set(self.has_peers());
            let Some(file_set) = shard.loaded_files() else { continue };
            let is_newly_below_watermark = |version: Version| (previous..watermark).contains(&version.0);
            let files = file_set.manifest.files.iter().filter_map(|file| file.versions);
            let deletes = file_set.manifest.tombstones.iter().filter_map(|(predicate, _)| predicate.before);
            if files.map(|(_, max)| max).chain(deletes).any(is_newly_below_watermark) {
                shard.needs_planning.set(true);
                needs_planning = true;
            }
        }
        if needs_planning {
            inner.background_signal.raise();
        }
    }

    /// Returns the number of values written since startup.
    pub fn values_written(&self) -> u64 {
        self.0.stats.borrow().values_written
    }

    /// Sets the shards that are still waiting for older rows from another replica
    /// ([`Store::import_replica`]). These shards retain all row versions and all tombstones.
    pub fn set_joining(&self, joining: HashSet<ShardId>) {
        let before = self.0.joining_shards.replace(joining);
        self.readmit_joining_shards();
        for shard in before.difference(&self.0.joining_shards.borrow()) {
            if let Some(shard) = self.0.shards.borrow().get(shard) {
                shard.needs_planning.set(true);
            }
        }
        self.0.background_signal.raise();
    }

    /// Lets shards that are moving back to this node accept writes once their previous files have been
    /// removed.
    pub(super) fn readmit_joining_shards(&self) {
        let inner = &*self.0;
        let (joining, mut removed) = (inner.joining_shards.borrow(), inner.removed_shards.borrow_mut());
        for shard in joining.iter().filter(|shard| removed.remove(*shard)) {
            inner.dropped_shards.borrow_mut().remove(shard);
        }
    }

    pub(super) fn has_peers(&self) -> bool {
        self.0.watermark.get() != STANDALONE_WATERMARK
    }

    /// Returns the lowest version that may still arrive. WAL entries that have not been applied since startup
    /// count as not yet arrived.
    pub(super) fn watermark(&self) -> Version {
        let inner = &*self.0;
        let is_complete = !self.has_peers() || !inner.unapplied.borrow().is_pending();
        if is_complete { (inner.watermark.get(), 0) } else { (0, 0) }
    }

    /// Returns the shard's settled version. No row with a lower version will be flushed after the file that
    /// is being written now. Set `with_sealed` if the sealed generation will be flushed later than that file.
    pub(super) fn settled_version(&self, shard: &Shard<D>, with_sealed: bool) -> Version {
        if self.0.joining_shards.borrow().contains(&shard.id) {
            return (0, 0);
        }
        shard.version_min(with_sealed).map_or(self.watermark(), |version| version.min(self.watermark()))
    }

    /// Returns the range of row versions that the output of `plan` may omit.
    pub(super) fn omittable_versions(
        &self,
        shard: &Shard<D>,
        file_set: &FileSet<D>,
        plan: Plan,
    ) -> Range<Version> {
        let files = &file_set.manifest.files;
        let newer = files[plan.start + plan.count..].iter().filter_map(|file| file.versions);
        let settled = newer.map(|(min, _)| min).fold(self.settled_version(shard, true), Version::min);
        version_floor(&files[..plan.start])..settled
    }

    /// Returns whether to delay a snapshot until the watermark passes the sealed generation, so that the file
    /// can omit row versions. `bytes` is the size of all cached rows, and `bytes_max` is the snapshot
    /// threshold.
    pub(super) fn should_wait_for_watermark(&self, shard: &Shard<D>, bytes: u64, bytes_max: u64) -> bool {
        shard.sealed_version_max().is_some_and(|version| version >= self.watermark())
            && bytes < bytes_max.saturating_add(bytes_max / OVERSHOOT_DIVISOR)
    }

    /// Returns the WAL record that is currently being applied, if any. Its entries reach the caches one at a
    /// time, so a snapshot taken now may contain only some of them, and replay must apply the record again.
    pub(super) fn partly_applied_record(&self) -> Option<PartialRecord> {
        let (sequence, version_min) = self.0.applying.get()?;
        Some(PartialRecord { wal_id: self.0.options.wal_id, sequence, version_min })
    }

    /// Loads the manifests of the shards in `writes`, which `is_duplicate` depends on.
    pub(super) async fn load_manifests_for(&self, writes: &[ShardWrite]) -> Result<()> {
        for write in writes.iter().filter(|_| self.has_peers()) {
            let shard = self.shard(ShardRef { shard: write.shard, group: write.group });
            if shard.loaded_files().is_none() {
                shard.file_set(&self.0.disk, &self.0.block_cache).await?;
            }
        }
        Ok(())
    }

    /// Returns whether a write has already been received, which is the case if its version is below the
    /// watermark. A duplicate must not be applied again, because the versions and tombstones that it was
    /// originally resolved against may be gone.
    pub(super) fn is_duplicate(&self, write: &ShardWrite) -> bool {
        let version = write.batch.version();
        let in_files = || {
            let shards = self.0.shards.borrow();
            let files = shards.get(&write.shard).and_then(|shard| shard.loaded_files());
            files.is_some_and(|files| version < files.manifest.watermark)
        };
        self.has_peers() && (version < (self.0.watermark.get(), 0) || in_files())
    }

    /// Returns whether a write arrives so late that a newer delete may already apply to its rows.
    pub fn may_be_deleted(&self, write: &ShardWrite) -> bool {
        let shard = self.0.shards.borrow().get(&write.shard).cloned();
        self.is_duplicate(write)
            || shard.is_some_and(|shard| !shard.deletes_newer_than(write.batch.version()).is_empty())
    }

    /// Returns the settled version in the shard's manifest. The shard has received all writes below it, and
    /// its files may omit their versions.
    pub async fn persisted_settled_version(&self, shard: ShardRef) -> Result<Version> {
        let (inner, shard) = (&*self.0, self.writable_shard(shard)?);
        Ok(shard.file_set(&inner.disk, &inner.block_cache).await?.manifest.watermark)
    }

    /// Records in the manifest that its files may omit versions below `settled`.
    pub(super) fn record_settled(&self, manifest: &mut Manifest, settled: Version) {
        if self.has_peers() {
            manifest.watermark = manifest.watermark.max(settled);
        }
    }

    /// Removes tombstones that mask no file and can no longer match a late write. Returns whether any were
    /// removed.
    pub(super) fn prune_tombstones(&self, shard: &Shard<D>, manifest: &mut Manifest) -> bool {
        let (settled, count_before) = (self.settled_version(shard, true), manifest.tombstones.len());
        self.record_settled(manifest, settled);
        manifest.tombstones.retain(|(predicate, files)| {
            !files.is_empty() || predicate.before.is_some_and(|count_before| count_before > settled)
        });
        manifest.tombstones.len() < count_before
    }
}

/// Returns the floor for a file that is newer than all of `older`.
pub(super) fn version_floor(older: &[FileEntry]) -> Version {
    let versions = older.iter().flat_map(|file| [Some(file.floor), file.versions.map(|(_, max)| max)]);
    versions.flatten().max().unwrap_or_default()
}

impl<D: Disk> Shard<D> {
    /// Removes from `batch` the rows that match a newer delete that arrived earlier.
    pub(super) fn without_deleted(&self, batch: Batch) -> Batch {
        let version = batch.version();
        let deletes = self.deletes_newer_than(version);
        if deletes.is_empty() {
            return batch;
        }
        let keys = batch.series().decode_all();
        let deleted: Vec<Vec<TimeRange>> = (0..batch.series_count() as u32)
            .map(|series| {
                let matching_deletes = deletes.iter().filter(|delete| delete.masks_key(keys.get(series).1));
                matching_deletes.map(|delete| delete.predicate.time).collect()
            })
            .collect();
        let survives = |series: u32, time| !deleted[series as usize].iter().any(|span| span.contains(time));
        if batch.rows().all(|row| survives(row.series, row.timestamp)) {
            return batch;
        }
        // Keep series and row layouts (a measurement with its list of fields) at their original indexes, so
        // that data keyed by index stays valid.
        let mut builder = BatchBuilder::new();
        for series in 0..batch.series_count() as u32 {
            let (hash, key) = keys.get(series);
            builder.add_series(hash, key);
        }
        for layout in (0..batch.layout_count() as u32).map(|layout| batch.layout(layout)) {
            let fields: Vec<_> = layout.fields().collect();
            builder.add_layout(layout.measurement(), fields.into_iter());
        }
        for row in batch.rows().filter(|row| survives(row.series, row.timestamp)) {
            builder.add_row(row.series, row.layout, row.timestamp, row.values);
        }
        builder.finish(version.0, version.1)
    }
}
