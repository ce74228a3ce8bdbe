//! Receives TSM files from a restore or from another replica. A file is uploaded in parts (byte ranges),
//! fully verified, and then added to the manifest by restore.rs or repair.rs.
//!
//! Uploading a part or a whole file is idempotent, so a sender can retry without knowing the outcome of its
//! last attempt.

use std::rc::Rc;

use super::Store;
use crate::compact::manifest::Manifest;
use crate::data::ShardRef;
use crate::disk::{AlignedBuffer, BLOCK_BYTES, Disk, DiskFile, OpenMode};
use crate::error::{Error, Result};
use crate::index::fields::FieldDefinition;
use crate::shard::Shard;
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
        Ok(reader.schema().await?.field_definitions())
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
