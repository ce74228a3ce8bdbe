//! Receives TSM files from a restore or from another replica. A file is uploaded in parts (byte ranges),
//! fully verified, and then added to the manifest. A restored file becomes the shard's oldest file, so that
//! it does not overwrite existing points. Files from another replica are installed by repair.rs.
//!
//! Uploading a part or a whole file is idempotent, so a sender can retry without knowing the outcome of its
//! last attempt.

use std::rc::Rc;

use super::Store;
use super::background::manifest_entry;
use crate::compact::manifest::{FileEntry, Manifest};
use crate::compact::plan::LEVEL_FULL;
use crate::disk::{AlignedBuffer, BLOCK_BYTES, Disk, DiskFile, OpenMode};
use crate::error::{Error, Result};
use crate::index::fields::FieldDefinition;
use crate::model::ShardRef;
use crate::model::versions::is_version_column;
use crate::shard::{FileSet, Shard};
use crate::tsm::footer::FOOTER_BYTES;
use crate::tsm::{BlockCache, Scrub, TsmReader};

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
        if let Some(replica) = shard.replica() {
            replica.save_to(&mut manifest, false).imports += 1;
        }
        let result = self.replace_files(&shard, &file_set, manifest).await;
        self.stop_on_write_error(result)?;
        shard.needs_planning.set(true);
        self.record_schema_change();
        inner.background_signal.raise();
        Ok(())
    }

    /// Syncs an incoming file and renames it to a new file ID of the shard. Returns that ID.
    pub(super) async fn install_incoming(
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
