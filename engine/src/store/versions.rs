//! Which write of a point wins where other nodes have copies of shards, and a batch or a delete may come late.
//!
//! The greater version does, whatever came first, and a delete is about older rows alone. While other nodes may still send
//! something older than the *mark* ([`Store::set_mark`]), rows say which batch brought them: in caches by its number, in files by
//! columns of versions (`model/versions.rs`). A snapshot waits a little for the mark, so that most files have none. Without
//! peers the mark is the end of time: what comes is newer than all there is, and no row has a version.
//!
//! Rows of a file that have no version count as newer than the file's *floor*: the greatest version that rows of older files
//! have. Of two rows without a version the one in the newer file, or the cache, is the newer one. So a row may go into a file
//! without its version when that is not below the floor, and less than
//! * the mark, and the versions of rows that come into files later, or would again after a restart;
//! * the versions that rows of newer files have.
//!
//! What a row without a version is older than can come no more; and what has one and is older stands below the floor.

use std::ops::Range;

use hashbrown::HashSet;

use super::{ShardWrite, Store};
use crate::compact::manifest::{FileEntry, Manifest};
use crate::compact::plan::Plan;
use crate::disk::Disk;
use crate::error::Result;
use crate::model::{Batch, BatchBuilder, ShardId, TimeRange, Version};
use crate::scan::request::ShardRef;
use crate::shard::{FileSet, Shard, Unfinished};

/// The mark of a node without peers.
pub const MARK_ALONE: u64 = u64::MAX;

/// Of the bytes at which a cache is written to a file, how many more it may take while it waits for the mark: a half.
const WAITING_PART: u64 = 2;

impl<D: Disk> Store<D> {
    /// All batches and deletes whose versions have a lesser clock than this are here, and answered; [`MARK_ALONE`] when no
    /// other node sends any more. It starts as the options say.
    pub fn set_mark(&self, mark: u64) {
        let inner = &*self.0;
        let before = inner.mark.replace(mark);
        let mut is_passed = false;
        for shard in inner.shards.borrow().values() {
            shard.has_peers.set(self.has_peers());
            let Some(set) = shard.known_files() else { continue };
            let passed = |version: Version| (before..mark).contains(&version.0);
            let files = set.manifest.files.iter().filter_map(|file| file.versions);
            let deletes = set.manifest.tombstones.iter().filter_map(|(predicate, _)| predicate.before);
            if files.map(|(_, max)| max).chain(deletes).any(passed) {
                shard.wants_plan.set(true);
                is_passed = true;
            }
        }
        if is_passed {
            inner.background.raise();
        }
    }

    /// Since the start.
    pub fn values_written(&self) -> u64 {
        self.0.stats.borrow().values_written
    }

    /// Shards of which older rows are still to come, as files of another node ([`Store::take_copy`]): until then every row keeps its
    /// version, and every delete is remembered.
    pub fn set_joining(&self, joining: HashSet<ShardId>) {
        let before = self.0.joining.replace(joining);
        self.let_back();
        for shard in before.difference(&self.0.joining.borrow()) {
            if let Some(shard) = self.0.shards.borrow().get(shard) {
                shard.wants_plan.set(true);
            }
        }
        self.0.background.raise();
    }

    /// Shards that left this node and join it again take writes when nothing is left of what was here before.
    pub(super) fn let_back(&self) {
        let inner = &*self.0;
        let (joining, mut removed) = (inner.joining.borrow(), inner.removed.borrow_mut());
        for shard in joining.iter().filter(|shard| removed.remove(*shard)) {
            inner.dropped.borrow_mut().remove(shard);
        }
    }

    pub(super) fn has_peers(&self) -> bool {
        self.0.mark.get() != MARK_ALONE
    }

    /// The least version that may still come. What waits for its place since the start counts as not here.
    pub(super) fn mark(&self) -> Version {
        let inner = &*self.0;
        let is_complete = !self.has_peers() || !inner.backlog.borrow().is_open();
        if is_complete { (inner.mark.get(), 0) } else { (0, 0) }
    }

    /// No row of a lesser version comes into a file later than what is written now; `with_sealed`: the sealed generation does.
    pub(super) fn settled(&self, shard: &Shard<D>, with_sealed: bool) -> Version {
        if self.0.joining.borrow().contains(&shard.id) {
            return (0, 0);
        }
        shard.version_min(with_sealed).map_or(self.mark(), |version| version.min(self.mark()))
    }

    /// The versions that the file may leave out which this plan makes.
    pub(super) fn settled_for_merge(&self, shard: &Shard<D>, set: &FileSet<D>, plan: Plan) -> Range<Version> {
        let files = &set.manifest.files;
        let newer = files[plan.start + plan.count..].iter().filter_map(|file| file.versions);
        let settled = newer.map(|(min, _)| min).fold(self.settled(shard, true), Version::min);
        floor_of(&files[..plan.start])..settled
    }

    /// Whether a sealed generation is better written a little later, when its rows need no versions any more.
    pub(super) fn waits_for_mark(&self, shard: &Shard<D>, bytes: u64, bytes_max: u64) -> bool {
        shard.sealed_version_max().is_some_and(|version| version >= self.mark())
            && bytes < bytes_max.saturating_add(bytes_max / WAITING_PART)
    }

    /// Entries of a record enter the caches one by one, and a snapshot may run in between: then the record is not in the
    /// files yet, and a replay must go through it again.
    pub(super) fn unfinished(&self) -> Option<Unfinished> {
        let (sequence, version_min) = self.0.applying.get()?;
        Some(Unfinished { wal_id: self.0.options.wal_id, sequence, version_min })
    }

    /// Reads of the shards of some writes, once, what files they have: only that says what has been here.
    pub(super) async fn know_files(&self, writes: &[ShardWrite]) -> Result<()> {
        for write in writes.iter().filter(|_| self.has_peers()) {
            let shard = self.shard(ShardRef { shard: write.shard, group: write.group });
            if shard.known_files().is_none() {
                shard.file_set(&self.0.disk, &self.0.block_cache).await?;
            }
        }
        Ok(())
    }

    /// Whether a write that comes has been here before, as one does that was sent twice. What it was compared with then may be gone:
    /// it must not be compared again.
    pub(super) fn has_been_here(&self, write: &ShardWrite) -> bool {
        let version = write.batch.version();
        let in_files = || {
            let shards = self.0.shards.borrow();
            let files = shards.get(&write.shard).and_then(|shard| shard.known_files());
            files.is_some_and(|files| version < files.manifest.settled)
        };
        self.has_peers() && (version < (self.0.mark.get(), 0) || in_files())
    }

    /// Returns whether a write arrives so late that a newer delete may already apply to its rows.
    pub fn may_be_deleted(&self, write: &ShardWrite) -> bool {
        let shard = self.0.shards.borrow().get(&write.shard).cloned();
        self.has_been_here(write)
            || shard.is_some_and(|shard| !shard.deletes_behind(write.batch.version()).is_empty())
    }

    /// All of a lesser version that belongs into the shard has been there, and may have lost its versions in the files.
    pub async fn settled_in(&self, shard: ShardRef) -> Result<Version> {
        let (inner, shard) = (&*self.0, self.shard_for_files(shard)?);
        Ok(shard.file_set(&inner.disk, &inner.block_cache).await?.manifest.settled)
    }

    /// The manifest's files lack versions before this one.
    pub(super) fn note_settled(&self, manifest: &mut Manifest, settled: Version) {
        if self.has_peers() {
            manifest.settled = manifest.settled.max(settled);
        }
    }

    /// Lets deletes go that mask no file, once none of the rows can come that they are about; whether there were any.
    pub(super) fn forget_deletes(&self, shard: &Shard<D>, manifest: &mut Manifest) -> bool {
        let (settled, before) = (self.settled(shard, true), manifest.tombstones.len());
        self.note_settled(manifest, settled);
        manifest.tombstones.retain(|(predicate, files)| {
            !files.is_empty() || predicate.before.is_some_and(|before| before > settled)
        });
        manifest.tombstones.len() < before
    }
}

/// The floor of a file that follows these.
pub(super) fn floor_of(older: &[FileEntry]) -> Version {
    let versions = older.iter().flat_map(|file| [Some(file.floor), file.versions.map(|(_, max)| max)]);
    versions.flatten().max().unwrap_or_default()
}

impl<D: Disk> Shard<D> {
    /// A batch without the rows that were deleted before it came, by deletes that are newer.
    pub(super) fn without_deleted(&self, batch: Batch) -> Batch {
        let version = batch.version();
        let deletes = self.deletes_behind(version);
        if deletes.is_empty() {
            return batch;
        }
        let keys = batch.series().whole();
        let deleted: Vec<Vec<TimeRange>> = (0..batch.series_count() as u32)
            .map(|series| {
                let hits = deletes.iter().filter(|delete| delete.masks_key(keys.get(series).1));
                hits.map(|delete| delete.predicate.time).collect()
            })
            .collect();
        let is_left = |series: u32, time| !deleted[series as usize].iter().any(|span| span.contains(time));
        if batch.rows().all(|row| is_left(row.series, row.timestamp)) {
            return batch;
        }
        // Series and shapes keep their positions: what is known of them by position still holds.
        let mut left = BatchBuilder::new();
        for series in 0..batch.series_count() as u32 {
            let (hash, key) = keys.get(series);
            left.add_series(hash, key);
        }
        for shape in (0..batch.shape_count() as u32).map(|shape| batch.shape(shape)) {
            let fields: Vec<_> = shape.fields().collect();
            left.add_shape(shape.measurement(), fields.into_iter());
        }
        for row in batch.rows().filter(|row| is_left(row.series, row.timestamp)) {
            left.add_row(row.series, row.shape, row.timestamp, row.values);
        }
        left.finish(version.0, version.1)
    }
}
