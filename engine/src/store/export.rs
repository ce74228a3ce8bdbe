//! Exports a shard for a backup or for another replica. Exported files are pinned while the receiver fetches
//! them in chunks.
//!
//! A *version* is a write's hybrid logical clock (HLC) timestamp and node ID, and the higher version wins.
//! The replication *watermark* is the lowest version that may still arrive from another node.

use std::rc::Rc;

use super::background::manifest_entry;
use super::state::export::{CacheFile, ConvertedFile, Export, temporary_id};
use super::{Store, Transfer};
use crate::codec::Format;
use crate::compact::file::{ShardFile, file_name};
use crate::compact::manifest::{FileEntry, Manifest};
use crate::compact::merge::{Merge, VersionFilter};
use crate::compact::plan::LEVEL_SNAPSHOT;
use crate::data::coverage::Span;
use crate::data::replica_state::ReplicaState;
use crate::data::{ShardId, ShardRef, Version};
use crate::disk::{Disk, DiskFile, OpenMode};
use crate::error::{Error, Result};
use crate::shard::{FileSet, Shard};
use crate::tsm::FileMeta;

/// An export expires after this long without a read.
const EXPORT_TTL_NS: u64 = 300 * 1_000_000_000;

/// Maximum number of exports of each kind per shard: one for each other replica and one for a backup, in most
/// clusters. A receiver that requests a new export may have abandoned its previous one.
const EXPORTS_MAX: usize = 4;

impl<D: Disk> Store<D> {
    /// Flushes the shard's cache, pins its files, and returns the encoded manifest that lists them. If the
    /// flush fails, as on a full disk, the manifest also lists the cached rows as files that are in memory.
    /// `format` is the newest that the receiver reads.
    ///
    /// The files stay readable through [`read_export`](Self::read_export) until five minutes pass without a
    /// read, or until several later exports of the shard have begun.
    pub async fn export_files(&self, shard: ShardRef, format: Format, now_ns: u64) -> Result<Vec<u8>> {
        let (file_set, cache_files, mut manifest) = match self.flush_for_export(shard).await {
            Ok((_, file_set, manifest)) => (file_set, Vec::new(), manifest),
            Err(_) if self.0.is_closing.get() || self.0.dropped_shards.borrow().contains(&shard.shard) => {
                return Err(Error::Closed);
            }
            Err(_) => Box::pin(self.encode_for_export(&self.shard(shard), format)).await?,
        };
        if format < self.0.file_format.get() {
            let listed = Box::pin(self.list_converted(shard, &file_set.files, &mut manifest, now_ns)).await?;
            // The tool waits up to this long for the list.
            let ready_ns = now_ns + EXPORT_TTL_NS;
            self.pin_export(shard.shard, false, file_set.files, cache_files, listed, ready_ns);
        } else {
            self.pin_export(shard.shard, false, file_set.files, cache_files, Vec::new(), now_ns);
        }
        // Coverage has no meaning outside the cluster, and the tools of earlier releases cannot read it.
        Ok(Manifest { coverage: None, ..manifest }.to_bytes())
    }

    /// Prepares the data that another owner of the shard needs: the rows from the first batch that `receiver`
    /// lacks, or the whole replica if `receiver` is stale or `None`.
    ///
    /// Read the files with [`read_export`](Self::read_export). `token` must be unique for each call.
    pub async fn export_transfer(
        &self,
        shard: ShardRef,
        receiver: Option<&ReplicaState>,
        token: u64,
        now_ns: u64,
    ) -> Result<Transfer> {
        let (shard, file_set, mut manifest) = self.flush_for_export(shard).await?;
        let saved = manifest.coverage.as_ref().ok_or(Error::Closed)?;
        let Some(receiver) =
            receiver.filter(|receiver| !receiver.is_stale(manifest.watermark.timestamp, saved))
        else {
            self.pin_export(shard.id, false, file_set.files, Vec::new(), Vec::new(), now_ns);
            return Ok(Transfer { since: None, manifest, superseded: Vec::new() });
        };
        // Everything from the first missing batch on is needed, because a compaction may have replaced its
        // rows with later writes of the same points.
        let first_missing = receiver.missing(&saved.coverage).spans().iter().map(|span| span.start).min();
        let since = first_missing.unwrap_or(u64::MAX).max(receiver.watermark).max(1);
        manifest.files =
            self.export_rows(&shard, &file_set, since, token, now_ns).await?.into_iter().collect();
        Ok(Transfer { since: Some(since), manifest, superseded: Vec::new() })
    }

    /// Gives a span to data that has none, before the shard's only replica is copied. An older copy of that
    /// replica then lacks the span, and is found to be stale. `token` must be unique for each call.
    pub async fn mark_baseline(&self, shard: ShardRef, token: u64) -> Result<()> {
        let inner = &*self.0;
        self.wait_for_wal_replay().await?;
        let shard = self.writable_shard(shard)?;
        let _guard = inner.shard_files_lock.lock().await;
        let (file_set, state) = (self.flush_shard(&shard).await?, shard.replica_state());
        let is_tracked = state.base > 0 || !state.coverage.spans().iter().all(Span::is_untracked);
        if is_tracked || file_set.files.is_empty() {
            return Ok(());
        }
        let span =
            Span::standalone(Version::new(inner.fence.get().max(state.watermark), 0), &token.to_le_bytes());
        let mut manifest = (*file_set.manifest).clone();
        if let Some(replica) = shard.replica() {
            let saved = replica.save_to(&mut manifest, false);
            saved.coverage.add(span);
            saved.required.add(span);
        }
        self.stop_on_write_error(self.replace_files(&shard, &file_set, manifest).await)
    }

    /// Flushes a shard, and returns its files and an up-to-date manifest for them.
    pub(super) async fn flush_for_export(
        &self,
        shard: ShardRef,
    ) -> Result<(Rc<Shard<D>>, FileSet<D>, Manifest)> {
        self.wait_for_wal_replay().await?;
        let shard = self.writable_shard(shard)?;
        let _guard = self.0.shard_files_lock.lock().await;
        let file_set = self.flush_shard(&shard).await?;
        let mut manifest = (*file_set.manifest).clone();
        // Rows that arrived during the flush are not in the files, even if their versions are below the
        // shard's watermark. The exported watermark must therefore not exceed those versions.
        self.record_settled(&shard, &mut manifest, self.settled_version(&shard, true), false);
        Ok((shard, file_set, manifest))
    }

    /// Writes the values that have a version from `since` on to a temporary file, keeping their versions.
    /// Returns `None` if there are none.
    async fn export_rows(
        &self,
        shard: &Shard<D>,
        file_set: &FileSet<D>,
        since: u64,
        token: u64,
        now_ns: u64,
    ) -> Result<Option<FileEntry>> {
        let has_rows =
            |file: &&Rc<ShardFile<D>>| file.entry.versions.is_some_and(|(_, max)| max.timestamp >= since);
        let files: Vec<_> = file_set.files.iter().filter(has_rows).cloned().collect();
        if files.is_empty() {
            return Ok(None);
        }
        // Leave enough disk space for client writes.
        let (free, bytes) =
            (self.free_bytes().await?, files.iter().map(|file| file.entry.bytes).sum::<u64>());
        if free / 2 < bytes {
            return Err(Error::DiskFull { free_bytes: free });
        }
        let id = temporary_id(token);
        let filter = VersionFilter::Since(Version::new(since, 0));
        let merge = self.start_merge(&shard.path(id), &files, file_set, filter, self.hot_encodings()).await?;
        let Some(meta) = self.finish_export_merge(merge).await? else { return Ok(None) };
        let mut entry = manifest_entry(id, LEVEL_SNAPSHOT, &meta, &(Version::default()..Version::default()));
        entry.versions = Some((Version::new(since, 0), meta.version_max));
        self.pin_export(
            shard.id,
            true,
            Rc::new(vec![self.temporary_file(shard, entry)]),
            Vec::new(),
            Vec::new(),
            now_ns,
        );
        Ok(Some(entry))
    }

    /// Runs a merge to its end. Returns `None` if it has no rows.
    pub(super) async fn finish_export_merge(&self, mut merge: Merge<D>) -> Result<Option<FileMeta>> {
        if let Err(error) = merge.run(&self.0.yield_budget).await {
            merge.abandon().await?;
            return self.stop_on_write_error(Err(error));
        }
        Ok(self.stop_on_write_error(merge.finish().await)?.0)
    }

    /// Returns a handle to a file that is in no manifest. The file is removed once the handle is dropped.
    pub(super) fn temporary_file(&self, shard: &Shard<D>, entry: FileEntry) -> Rc<ShardFile<D>> {
        let file = Rc::new(ShardFile::new(&self.0.disk, &shard.dir, entry, &self.0.block_cache));
        self.0.replaced_files.borrow_mut().push(file.clone());
        file
    }

    /// Writes all of the shard's cached rows to files and returns the resulting file set. The caller must
    /// hold `shard_files_lock`.
    pub(super) async fn flush_shard(&self, shard: &Rc<Shard<D>>) -> Result<FileSet<D>> {
        let inner = &*self.0;
        // Two snapshots may be needed: one for rows already set aside for a snapshot, and one for rows
        // written since.
        for _ in 0..2 {
            if shard.needs_snapshot() {
                self.stop_on_write_error(self.snapshot(shard).await)?;
            }
        }
        shard.file_set(&inner.disk, &inner.block_cache).await
    }

    /// Keeps `files` on disk and `cache_files` in memory until the export expires. If the shard has too many
    /// exports of this kind, cancels the oldest.
    fn pin_export(
        &self,
        shard: ShardId,
        is_temporary: bool,
        files: Rc<Vec<Rc<ShardFile<D>>>>,
        cache_files: Vec<CacheFile>,
        converted: Vec<Rc<ConvertedFile<D>>>,
        now_ns: u64,
    ) {
        let mut exports = self.0.exports.borrow_mut();
        // Cache files with the same ID have the same contents, so the new one serves every receiver.
        for earlier in exports.iter_mut().filter(|earlier| earlier.shard == shard) {
            earlier.cache_files.retain(|old| cache_files.iter().all(|new| new.id != old.id));
        }
        let is_same_kind = |other: &Export<D>| (other.shard, other.is_temporary) == (shard, is_temporary);
        while exports.iter().filter(|other| is_same_kind(other)).count() >= EXPORTS_MAX {
            let Some(oldest) = exports.iter().position(is_same_kind) else { break };
            exports.remove(oldest);
        }
        exports.push(Export {
            shard,
            is_temporary,
            files,
            cache_files,
            converted,
            expires_at_ns: now_ns + EXPORT_TTL_NS,
        });
    }

    /// Reads a byte range of an exported file. Returns [`Error::Closed`] if the export has expired and must
    /// be restarted. An error that affects only this file contains its [name](file_name).
    pub async fn read_export(
        &self,
        shard: ShardRef,
        file: u64,
        offset: u64,
        length: usize,
        now_ns: u64,
    ) -> Result<Vec<u8>> {
        let (mut pinned, mut converted) = (None, None);
        // The request does not say which export it belongs to, so it extends all that have the file.
        for export in self.0.exports.borrow_mut().iter_mut().filter(|export| export.shard == shard.shard) {
            if let Some(CacheFile { contents, .. }) = export.cache_files.iter().find(|it| it.id == file) {
                export.expires_at_ns = now_ns + EXPORT_TTL_NS;
                return contents.as_ref().map(|it| it.read(offset, length)).map_err(|error| {
                    let name = file_name(file);
                    Error::Invalid(format!(
                        "failed to export the rows that are not in files as {name}: {error}"
                    ))
                });
            }
            if let Some(on_disk) = export.files.iter().find(|it| it.entry.id == file) {
                export.expires_at_ns = now_ns + EXPORT_TTL_NS;
                pinned = Some(Rc::clone(on_disk));
            }
            if let Some(listed) = export.converted.iter().find(|it| it.entry.id == file) {
                export.expires_at_ns = now_ns + EXPORT_TTL_NS;
                converted = Some(Rc::clone(listed));
            }
        }
        match converted {
            Some(file) => Box::pin(self.read_converted(shard, &file, (offset, length), now_ns)).await,
            None => self.read_file_range(&*pinned.ok_or(Error::Closed)?, offset, length).await,
        }
    }

    pub(super) async fn read_file_range(
        &self,
        pinned: &ShardFile<D>,
        offset: u64,
        length: usize,
    ) -> Result<Vec<u8>> {
        let opened = self.0.disk.open(pinned.path(), OpenMode::Read).await;
        let file = opened.map_err(|error| pinned.missing_as_corrupt(error))?;
        let bytes = file.read_at(offset, length).await;
        file.close().await?;
        let bytes = bytes?;
        match bytes.len() < length && offset.saturating_add(bytes.len() as u64) < pinned.entry.bytes {
            true => Err(pinned.corrupted(offset, "the file is truncated")),
            false => Ok(bytes),
        }
    }

    /// Cancels the exports of a dropped shard.
    pub(super) fn cancel_exports(&self, shard: ShardId) {
        self.0.exports.borrow_mut().retain(|export| export.shard != shard);
    }

    /// Unpins the files of expired exports.
    pub(super) fn expire_exports(&self, now_ns: u64) {
        self.0.exports.borrow_mut().retain(|export| export.expires_at_ns > now_ns);
    }
}
