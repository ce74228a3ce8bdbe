//! Replaces the files of a corrupt or divergent replica with those of another one, while it keeps serving.
//!
//! The source's files contain every write and delete below the source's watermark, so they replace exactly
//! the local rows below that version. Newer local rows stay, because the source may not have them yet. One
//! manifest write makes the switch, and the old files are removed only after it.
//!
//! A *version* is a write's hybrid logical clock (HLC) timestamp and node ID, and the higher version wins.
//! The replication *watermark* is the lowest version that may still arrive from another node.

use std::collections::BTreeSet;

use hashbrown::HashMap;

use super::Store;
use crate::compact::manifest::{FileEntry, Manifest};
use crate::compact::tombstone::Predicate;
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::model::{ShardId, ShardRef, TimeRange};

impl<D: Disk> Store<D> {
    /// Returns the shards that have a file in which a reader has found corruption.
    pub fn corrupt_shards(&self) -> Vec<ShardRef> {
        let mut reported = self.0.block_cache.corrupt_files();
        if reported.is_empty() {
            return Vec::new();
        }
        let (mut shards, mut in_use) = (Vec::new(), BTreeSet::new());
        for shard in self.0.shards.borrow().values() {
            let (Some(file_set), count_before) = (shard.loaded_files(), in_use.len()) else { continue };
            in_use.extend(file_set.files.iter().filter_map(|file| reported.take(file.path())));
            if in_use.len() > count_before {
                shards.push(ShardRef { shard: shard.id, group: shard.group });
            }
        }
        // Forget the files that have been replaced or dropped.
        *reported = in_use;
        shards
    }

    /// Makes one shard retain its row versions and tombstones, until the next call. Otherwise its watermark
    /// could pass the source's while the files for [`replace_replica`](Self::replace_replica) are fetched.
    pub fn retain_versions(&self, shard: Option<ShardId>) {
        let previous = self.0.replacing_shard.replace(shard);
        if let Some(previous) = previous.and_then(|shard| self.0.shards.borrow().get(&shard).cloned()) {
            previous.needs_planning.set(true);
            self.0.background_signal.raise();
        }
    }

    /// Atomically and durably replaces the shard's rows below the source's watermark with the source's files.
    /// The files must have been uploaded under their IDs on the source and verified.
    ///
    /// # Errors
    ///
    /// `Error::Invalid` if the source's files cannot stand in for the local ones. The shard is then
    /// unchanged, and a later export of the source may succeed.
    pub async fn replace_replica(&self, shard: ShardRef, source: &Manifest) -> Result<()> {
        self.wait_for_wal_replay().await?;
        let (inner, shard) = (&*self.0, self.writable_shard(shard)?);
        self.flush_shard(&shard).await?;
        let _guard = inner.shard_files_lock.lock().await;
        self.stop_on_write_error(self.cancel_compaction(shard.id).await)?;
        let file_set = shard.file_set(&inner.disk, &inner.block_cache).await?;
        let mut manifest = (*file_set.manifest).clone();
        manifest.files.retain(|file| file.versions.is_some_and(|(_, max)| max >= source.watermark));
        let is_corrupt = |file: &FileEntry| inner.block_cache.corrupt_files().contains(&shard.path(file.id));
        let refuse = |reason: &str| Err(Error::Invalid(reason.to_owned()));
        if source.files.is_empty() {
            return refuse("the source replica has no files");
        }
        if !self.has_peers() || manifest.watermark > source.watermark || manifest.files.iter().any(is_corrupt)
        {
            return refuse("the source replica is not yet known to have all writes in the local files");
        }
        if shard.version_min(true).is_some_and(|version| version < source.watermark) {
            return refuse("a late write arrived during the replacement");
        }
        let mut imported_ids = HashMap::new();
        for file in &source.files {
            imported_ids.insert(file.id, self.install_incoming(&shard, &mut manifest, file.id).await?);
        }
        self.stop_on_write_error(inner.disk.sync_dir(&shard.dir).await)?;
        prepend_source(&mut manifest, source, &imported_ids);
        self.stop_on_write_error(self.replace_files(&shard, &file_set, manifest).await)?;
        shard.reset_seen();
        shard.needs_planning.set(true);
        self.record_schema_change();
        inner.background_signal.raise();
        Ok(())
    }
}

/// Adds the source's files and tombstones to `manifest`, which lists only the local files that stay.
/// `imported_ids` maps the source's file IDs to local ones.
fn prepend_source(manifest: &mut Manifest, source: &Manifest, imported_ids: &HashMap<u64, u64>) {
    let kept_ids: Vec<u64> = manifest.files.iter().map(|file| file.id).collect();
    for (predicate, files) in &mut manifest.tombstones {
        files.retain(|file| kept_ids.contains(file));
        // The source may not have applied this delete yet.
        if predicate.before >= Some(source.watermark) {
            files.extend(imported_ids.values());
        }
    }
    for (predicate, files) in &source.tombstones {
        let files = files.iter().filter_map(|file| imported_ids.get(file).copied());
        manifest.tombstones.push((predicate.clone(), files.collect()));
    }
    if !kept_ids.is_empty() {
        let before = Some(source.watermark);
        let superseded = Predicate { measurement: None, series: None, time: TimeRange::ALL, before };
        manifest.tombstones.push((superseded, kept_ids));
    }
    manifest.tombstones.iter_mut().for_each(|(_, files)| files.sort_unstable());
    let imported = source.files.iter().map(|file| FileEntry { id: imported_ids[&file.id], ..*file });
    manifest.files.splice(0..0, imported);
    manifest.watermark = source.watermark;
}
