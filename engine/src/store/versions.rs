//! Resolves conflicting writes to replicated shards, where batches and deletes can arrive out of order.
//!
//! A *version* is a write's hybrid logical clock (HLC) timestamp and node ID. The higher version wins
//! regardless of arrival order, and a delete affects only rows with lower versions. The *watermark*
//! ([`Store::advance_watermark`]) is the lowest version that may still arrive. Rows at or above it must
//! record their version: as a batch number in a cache, or in version columns in a file (`model/versions.rs`).
//! A snapshot briefly waits for the watermark to advance, so most files need no version columns. On a node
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

use tidemark_model::TimeRange;

use super::Store;
use crate::cache::InsertCounts;
use crate::compact::manifest::{FileEntry, Manifest};
use crate::compact::plan::Plan;
use crate::data::coverage::Span;
use crate::data::{Batch, BatchBuilder, Version};
use crate::disk::Disk;
use crate::shard::{FileSet, PartialRecord, Shard};

/// While a snapshot waits for the watermark, the caches may exceed the snapshot threshold by 1/N.
const OVERSHOOT_DIVISOR: u64 = 2;

impl<D: Disk> Store<D> {
    /// Returns the number of values written since startup.
    pub fn values_written(&self) -> u64 {
        self.0.stats.borrow().values_written
    }

    /// Returns the lowest version that may still arrive in a shard. WAL entries that have not been applied
    /// since startup count as not yet arrived.
    fn watermark(&self, shard: &Shard<D>) -> Version {
        let is_complete = !self.has_peers() || !self.0.replay.unapplied.borrow().is_pending;
        if is_complete { Version::new(shard.watermark(), 0) } else { Version::default() }
    }

    /// Returns the shard's settled version. No row with a lower version will be flushed after the file that
    /// is being written now. Set `with_sealed` if the sealed generation will be flushed later than that file.
    pub(super) fn settled_version(&self, shard: &Shard<D>, with_sealed: bool) -> Version {
        let watermark = self.watermark(shard);
        shard.version_min(with_sealed).map_or(watermark, |version| version.min(watermark))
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
        shard.sealed_version_max().is_some_and(|version| version >= self.watermark(shard))
            && bytes < bytes_max.saturating_add(bytes_max / OVERSHOOT_DIVISOR)
    }

    /// Returns the WAL record that is currently being applied, if any. Its entries reach the caches one at a
    /// time, so a snapshot taken now may contain only some of them, and replay must apply the record again.
    pub(super) fn partly_applied_record(&self) -> Option<PartialRecord> {
        let (sequence, version_min) = self.0.commit.applying.get()?;
        Some(PartialRecord { wal_id: self.0.options.wal_id, sequence, version_min })
    }

    /// Records in the manifest that its files may omit versions below `settled`, and saves the coverage that
    /// goes with it. Set `has_sealed_rows` if the files hold the sealed generation.
    pub(super) fn record_settled(
        &self,
        shard: &Shard<D>,
        manifest: &mut Manifest,
        settled: Version,
        has_sealed_rows: bool,
    ) {
        if let Some(replica) = shard.replica() {
            // `settled` is infinite if the node had no peers when it began to write the files.
            manifest.watermark =
                manifest.watermark.max(settled.min(Version::new(replica.state().watermark, 0)));
            replica.save_to(manifest, has_sealed_rows);
        }
    }

    /// Removes tombstones that mask no file and can no longer match a late write. Returns whether any were
    /// removed. Set `has_sealed_rows` if the manifest's files hold the sealed generation.
    pub(super) fn prune_tombstones(
        &self,
        shard: &Shard<D>,
        manifest: &mut Manifest,
        has_sealed_rows: bool,
    ) -> bool {
        let (settled, count_before) =
            (self.settled_version(shard, !has_sealed_rows), manifest.tombstones.len());
        self.record_settled(shard, manifest, settled, has_sealed_rows);
        manifest.tombstones.retain(|(predicate, files)| {
            !files.is_empty() || predicate.before.is_some_and(|before| before >= settled)
        });
        manifest.tombstones.len() < count_before
    }
}

/// Returns the floor for a file that is newer than all of `older`.
pub(super) fn version_floor(older: &[FileEntry]) -> Version {
    let versions = older.iter().flat_map(|file| [Some(file.floor), file.versions.map(|(_, max)| max)]);
    versions.flatten().max().unwrap_or_default()
}

/// Adds a file in which all rows have versions as the newest one, and applies the newer deletes to it.
pub(super) fn push_versioned_file(manifest: &mut Manifest, file: FileEntry) {
    manifest.files.push(FileEntry { floor: version_floor(&manifest.files), ..file });
    let version_min = file.versions.map(|(min, _)| min);
    for (predicate, files) in &mut manifest.tombstones {
        if predicate.before > version_min {
            files.push(file.id);
            files.sort_unstable();
        }
    }
}

impl<D: Disk> Shard<D> {
    /// Adds a batch's span to the coverage, unless the cache rejected some of its rows.
    pub(super) fn record_coverage(&self, span: Option<Span>, inserted: InsertCounts) {
        if let Some(span) = span.filter(|_| inserted.dropped == 0) {
            self.update_replica(|replica| replica.add(span));
        }
    }

    /// Returns whether the files have a batch or a delete, and may have dropped the versions that order it.
    /// Replaying it could then undo later ones. A WAL has such an entry if it comes from another snapshot
    /// than the data directory.
    pub(super) fn has_settled(&self, span: &Span) -> bool {
        self.replica().is_some_and(|replica| {
            let state = replica.state();
            !span.is_untracked()
                && span.end <= state.saved_watermark
                && (span.end <= state.base || state.coverage.contains(span))
        })
    }

    /// Removes from `batch` the rows and fields that match a newer delete that arrived earlier.
    pub(super) fn without_deleted(&self, mut batch: Batch) -> Batch {
        let version = batch.version();
        let mut deletes = self.deletes_newer_than(version);
        for predicate in deletes.iter().map(|delete| &delete.predicate) {
            if let (Some(fields), Some(measurement)) = (&predicate.fields, &predicate.measurement) {
                batch = fields.remove_from_batch(measurement, batch);
            }
        }
        deletes.retain(|delete| delete.predicate.fields.is_none());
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
        builder.finish(version.timestamp, version.issuer)
    }
}
