//! Imports TSM files from a restore or from another replica. A file is uploaded in parts (byte ranges), fully
//! verified, and then added to the manifest. Except in `import_versions`, it becomes the shard's oldest file,
//! so that it does not overwrite existing points.
//!
//! Uploading a part or a whole file is idempotent, so a sender can retry without knowing the outcome of its
//! last attempt.
//!
//! A *version* is a write's hybrid logical clock (HLC) timestamp and node ID, and the higher version wins.
//! The replication *watermark* is the lowest version that may still arrive from another node.

use std::rc::Rc;

use hashbrown::HashMap;

use super::background::manifest_entry;
use super::versions::version_floor;
use super::{DeleteRequest, Store};
use crate::compact::manifest::{FileEntry, Manifest};
use crate::compact::plan::LEVEL_FULL;
use crate::compact::tombstone::Predicate;
use crate::disk::{AlignedBuffer, BLOCK_BYTES, Disk, DiskFile, OpenMode};
use crate::error::{Error, Result};
use crate::index::fields::FieldDefinition;
use crate::model::versions::is_version_column;
use crate::model::{ShardRef, TimeRange};
use crate::shard::{FileSet, Shard};
use crate::tsm::footer::FOOTER_BYTES;
use crate::tsm::{BlockCache, Scrub, TsmReader};
use crate::wal::Wal;

impl<D: Disk> Store<D> {
    /// Writes part of the incoming file that the sender identifies as `upload_id`. The offset and length must
    /// be multiples of the disk block size.
    pub async fn put_part(&self, shard: ShardRef, upload_id: u64, offset: u64, bytes: &[u8]) -> Result<()> {
        let is_aligned = |number: u64| number.is_multiple_of(BLOCK_BYTES as u64);
        if bytes.is_empty() || !is_aligned(offset) || !is_aligned(bytes.len() as u64) {
            return Err(Error::Invalid(
                "a file part must be non-empty and aligned to the disk block size".to_owned(),
            ));
        }
        let (inner, shard) = (&*self.0, self.writable_shard(shard)?);
        // Load the file set first, because loading it removes files that the manifest does not list.
        shard.file_set(&inner.disk, &inner.block_cache).await?;
        if offset == 0 {
            inner.disk.create_dir_all(&shard.dir).await?;
            // An abandoned upload with the same name may have been longer.
            inner.disk.remove_file(&shard.incoming_path(upload_id)).await?;
        }
        let mut buffer = AlignedBuffer::with_capacity(bytes.len());
        buffer.extend_from_slice(bytes);
        let file = inner.disk.open(&shard.incoming_path(upload_id), OpenMode::Write).await?;
        let written = file.write_at(offset, buffer).await.map(drop);
        file.close().await?;
        self.stop_on_write_error(written)
    }

    /// Returns the free space on the disk, in bytes.
    pub async fn free_bytes(&self) -> Result<u64> {
        self.0.disk.free_bytes().await
    }

    /// Verifies an entire incoming file and returns its field definitions.
    pub async fn check_incoming(&self, shard: ShardRef, upload_id: u64) -> Result<Vec<FieldDefinition>> {
        let (inner, shard) = (&*self.0, self.writable_shard(shard)?);
        let reader =
            TsmReader::open(&inner.disk, &shard.incoming_path(upload_id), BlockCache::new(0)).await?;
        let mut scrub = Scrub::new(reader.clone());
        while let Some(chunk_result) = scrub.step(&inner.yield_budget).await {
            chunk_result?;
        }
        let schema = reader.schema().await?;
        let fields = schema.fields.iter().filter(|field| !is_version_column(&field.name));
        let definitions = fields.map(|field| FieldDefinition {
            measurement: schema.measurements[field.measurement as usize].name.clone(),
            field: field.name.clone(),
            field_type: field.field_type,
        });
        Ok(definitions.collect())
    }

    /// Durably adds a verified incoming file as the shard's oldest file. Discards it if the shard already has
    /// an identical file.
    pub async fn import_as_oldest(&self, shard: ShardRef, upload_id: u64) -> Result<()> {
        let (inner, shard) = (&*self.0, self.writable_shard(shard)?);
        let path = shard.incoming_path(upload_id);
        let _guard = inner.shard_files_lock.lock().await;
        let file_set = shard.file_set(&inner.disk, &inner.block_cache).await?;
        let file = inner.disk.open(&path, OpenMode::Write).await?;
        let synced = file.sync().await;
        file.close().await?;
        self.stop_on_write_error(synced)?;
        let meta = *TsmReader::open(&inner.disk, &path, BlockCache::new(0)).await?.meta();
        let mut manifest = (*file_set.manifest).clone();
        let id = self.allocate_file_id(&shard, &mut manifest);
        // Keep all row versions in the file, because the sender has no other record of them.
        let entry = manifest_entry(id, LEVEL_FULL, &meta, &((0, 0)..(0, 0)));
        if self.has_identical_file(&shard, &file_set, &entry, &path).await? {
            return inner.disk.remove_file(&path).await;
        }
        self.stop_on_write_error(inner.disk.rename(&path, &shard.path(id)).await)?;
        self.stop_on_write_error(inner.disk.sync_dir(&shard.dir).await)?;
        manifest.files.insert(0, entry);
        let result = self.replace_files(&shard, &file_set, manifest).await;
        self.stop_on_write_error(result)?;
        shard.needs_planning.set(true);
        self.record_schema_change();
        inner.background_signal.raise();
        Ok(())
    }

    /// Returns the ID of this core's WAL and a sequence number. None of the entries for `shard` up to and
    /// including that number need replay.
    pub fn replay_position(&self, shard: ShardRef) -> (u64, u64) {
        let needed_from = |wal: &Wal<D>| wal.low_watermark(shard.shard).unwrap_or(wal.last_sequence() + 1);
        (self.0.options.wal_id, self.0.wal.get().map_or(0, needed_from).saturating_sub(1))
    }

    /// Atomically and durably adds another replica's files as the shard's oldest files. The files must have
    /// been uploaded under their IDs on the source and verified.
    ///
    /// The source is authoritative up to its watermark. Local rows older than that are deleted, because this
    /// node was not an owner and may have missed deletes. The source's deletes that are newer than its
    /// watermark are also applied to local rows. Local deletes newer than the source's watermark are applied
    /// to the imported files.
    ///
    /// `replayed` holds the [`replay_position`](Self::replay_position) of every core, and is stored in the
    /// manifest so that replay skips earlier entries. If the shard was on this node before, the WALs may
    /// still contain its old writes and deletes, and the manifest that marked them as flushed was removed
    /// with the shard.
    pub async fn import_replica(
        &self,
        shard: ShardRef,
        source_manifest: &Manifest,
        replayed: &[(u64, u64)],
        now_ns: u64,
    ) -> Result<()> {
        let before_watermark = Predicate {
            measurement: None,
            series: None,
            time: TimeRange::ALL,
            before: Some(source_manifest.watermark),
        };
        let predicates = source_manifest.tombstones.iter().map(|(predicate, _)| predicate.clone());
        let source_deletes: Vec<Predicate> = predicates.chain([before_watermark]).collect();
        for Predicate { measurement, series, time, before } in source_deletes.iter().cloned() {
            if before.is_some_and(|before| before > (0, 0)) {
                let request =
                    DeleteRequest { shards: vec![shard], measurement, series, time, version: before };
                self.delete_rows(request, now_ns).await?;
            }
        }
        let (inner, shard) = (&*self.0, self.writable_shard(shard)?);
        // Flush these deletes so that a replay does not apply them to the imported files.
        self.flush_shard(&shard).await?;
        let _guard = inner.shard_files_lock.lock().await;
        let file_set = shard.file_set(&inner.disk, &inner.block_cache).await?;
        let mut manifest = (*file_set.manifest).clone();
        let (mut entries, mut ids) = (Vec::with_capacity(source_manifest.files.len()), HashMap::new());
        for file in &source_manifest.files {
            let id = self.install_incoming(&shard, &mut manifest, file.id).await?;
            ids.insert(file.id, id);
            entries.push(FileEntry { id, ..*file });
        }
        if entries.is_empty() {
            self.stop_on_write_error(inner.disk.create_dir_all(&shard.dir).await)?;
        }
        replayed.iter().for_each(|(wal_id, sequence)| manifest.set_replayed(*wal_id, *sequence));
        self.stop_on_write_error(inner.disk.sync_dir(&shard.dir).await)?;
        let mut imported_ids: Vec<u64> = entries.iter().map(|entry| entry.id).collect();
        imported_ids.sort_unstable();
        for (predicate, files) in &mut manifest.tombstones {
            if predicate.before > Some(source_manifest.watermark) && !source_deletes.contains(predicate) {
                files.extend(&imported_ids);
                files.sort_unstable();
            }
        }
        manifest.files.splice(0..0, entries);
        manifest.watermark = manifest.watermark.max(source_manifest.watermark);
        for (predicate, files) in &source_manifest.tombstones {
            let mut files: Vec<u64> = files.iter().filter_map(|file| ids.get(file).copied()).collect();
            files.sort_unstable();
            manifest.tombstones.push((predicate.clone(), files));
        }
        let result = self.replace_files(&shard, &file_set, manifest).await;
        self.stop_on_write_error(result)?;
        shard.needs_planning.set(true);
        self.record_schema_change();
        inner.background_signal.raise();
        Ok(())
    }

    /// Durably adds a file of rows that this replica may be missing, produced by
    /// [`export_versions`](Self::export_versions) on another node. The file must have been uploaded under its
    /// ID on the source and verified.
    ///
    /// All values in the file have versions, as do all local values in the same version range, so the higher
    /// version wins. Local deletes newer than the file's lowest version are applied to the file.
    pub async fn import_versions(&self, shard: ShardRef, source_manifest: &Manifest) -> Result<()> {
        let (inner, shard) = (&*self.0, self.writable_shard(shard)?);
        let _guard = inner.shard_files_lock.lock().await;
        let file_set = shard.file_set(&inner.disk, &inner.block_cache).await?;
        let mut manifest = (*file_set.manifest).clone();
        for file in &source_manifest.files {
            let id = self.install_incoming(&shard, &mut manifest, file.id).await?;
            let floor = version_floor(&manifest.files);
            manifest.files.push(FileEntry { id, floor, ..*file });
            let version_min = file.versions.map(|(min, _)| min);
            for (predicate, files) in &mut manifest.tombstones {
                if predicate.before.is_some() && predicate.before > version_min {
                    files.push(id);
                    files.sort_unstable();
                }
            }
        }
        if source_manifest.files.is_empty() {
            return Ok(());
        }
        self.stop_on_write_error(inner.disk.sync_dir(&shard.dir).await)?;
        let result = self.replace_files(&shard, &file_set, manifest).await;
        self.stop_on_write_error(result)?;
        shard.needs_planning.set(true);
        self.record_schema_change();
        inner.background_signal.raise();
        Ok(())
    }

    /// Syncs an incoming file and renames it to a new file ID of the shard. Returns that ID.
    async fn install_incoming(
        &self,
        shard: &Shard<D>,
        manifest: &mut Manifest,
        upload_id: u64,
    ) -> Result<u64> {
        let (inner, path) = (&*self.0, shard.incoming_path(upload_id));
        let incoming = inner.disk.open(&path, OpenMode::Write).await?;
        let synced = incoming.sync().await;
        incoming.close().await?;
        self.stop_on_write_error(synced)?;
        let id = self.allocate_file_id(shard, manifest);
        self.stop_on_write_error(inner.disk.rename(&path, &shard.path(id)).await)?;
        Ok(id)
    }

    /// Returns whether the shard already has a file identical to the one at `path`. Comparing footers is
    /// enough, because a footer's checksums indirectly cover the whole file.
    async fn has_identical_file(
        &self,
        shard: &Shard<D>,
        file_set: &FileSet<D>,
        entry: &FileEntry,
        path: &str,
    ) -> Result<bool> {
        let candidates = file_set.manifest.files.iter().filter(|file| {
            (file.bytes, file.rows, file.time_min) == (entry.bytes, entry.rows, entry.time_min)
        });
        for file in candidates {
            if self.footer(&shard.path(file.id)).await? == self.footer(path).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn footer(&self, path: &str) -> Result<Vec<u8>> {
        let file = self.0.disk.open(path, OpenMode::Read).await?;
        let at = file.length().await?.saturating_sub(FOOTER_BYTES as u64);
        let footer = file.read_at(at, FOOTER_BYTES).await;
        file.close().await?;
        footer
    }

    /// Returns the shard, creating it on first use. Fails if the store is read-only or closing, or if the
    /// shard was dropped.
    pub(super) fn writable_shard(&self, shard: ShardRef) -> Result<Rc<Shard<D>>> {
        let inner = &*self.0;
        if let Some(error) = self.read_only_error() {
            return Err(error);
        }
        if inner.is_closing.get() || inner.dropped_shards.borrow().contains(&shard.shard) {
            return Err(Error::Closed);
        }
        Ok(self.shard(shard))
    }
}
