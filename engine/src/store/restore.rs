//! Adds uploaded files from a backup or an import to a shard, in one manifest. Their rows have no versions,
//! so their position among the shard's files decides conflicts.
//!
//! If the shard has corrupt files, its readable rows are first rewritten to one new file. That leaves out the
//! *superseded* values: those that an unreadable part of a newer file may have overwritten, and whose own
//! file is in the backup. The uploads have the same or a newer value for each of them.

use std::rc::Rc;

use super::Store;
use super::background::manifest_entry;
use super::export::temporary_id;
use super::union::open_files;
use super::versions::version_floor;
use crate::binary_struct;
use crate::codec::CompressionTier;
use crate::compact::content::{Chunk, ContentReader};
use crate::compact::gap::Certainty;
use crate::compact::manifest::{FileEntry, Manifest};
use crate::compact::plan::LEVEL_FULL;
use crate::compact::snapshot::write_rows;
use crate::disk::{Disk, DiskFile, OpenMode};
use crate::error::{Error, Result};
use crate::model::versions::is_version_column;
use crate::model::{Column, ShardRef, Version};
use crate::pool::MemoryCharge;
use crate::shard::{FileSet, Shard};
use crate::tsm::footer::FOOTER_BYTES;
use crate::tsm::{BlockCache, TsmReader, TsmWriter};

/// The files to add to a shard.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestoreRequest {
    /// The IDs of verified uploads, oldest first.
    pub uploads: Vec<u64>,
    /// See [`Imports`](crate::model::Imports).
    pub import_id: u64,
    /// Whether their values win over the shard's.
    pub replace: bool,
    /// Whether to give up the unreadable parts of corrupt files. Set it only if the uploads are all that a
    /// backup has for the shard, and the shard has no other replica.
    pub repair: bool,
    /// The files that this same shard had when it was backed up, or none for a backup of another shard.
    pub backed_up: Vec<FileIdentity>,
}

binary_struct!(RestoreRequest { uploads, import_id, replace, repair, backed_up });

/// Identifies a file of a shard without reading it. Its ID is not enough, because a rollback reuses IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileIdentity {
    id: u64,
    bytes: u64,
    rows: u64,
    time_min: i64,
    time_max: i64,
}

binary_struct!(FileIdentity { id, bytes, rows, time_min, time_max });

impl From<&FileEntry> for FileIdentity {
    fn from(&FileEntry { id, bytes, rows, time_min, time_max, .. }: &FileEntry) -> Self {
        Self { id, bytes, rows, time_min, time_max }
    }
}

/// The readable rows of a corrupt shard, as an upload.
struct Rescue<D: Disk> {
    source: FileSet<D>,
    file: Option<FileEntry>,
    /// The versions below it were dropped.
    settled: Version,
}

impl<D: Disk> Store<D> {
    /// Durably adds a verified upload as the shard's oldest file.
    pub async fn import_as_oldest(&self, shard: ShardRef, upload_id: u64, import_id: u64) -> Result<()> {
        let (shard, uploads) = (self.writable_shard(shard)?, vec![upload_id]);
        self.add_uploads(&shard, &RestoreRequest { uploads, import_id, ..RestoreRequest::default() }, None)
            .await
    }

    /// Verifies the shard's files and durably adds the uploads. Returns whether it repaired corruption, in
    /// which case the old files are in the quarantine directory. `token` must be unique for each call.
    ///
    /// Fails with [`Error::Corrupted`] if a file is corrupt and the request does not allow a repair.
    pub async fn restore(&self, shard: ShardRef, request: &RestoreRequest, token: u64) -> Result<bool> {
        let (verified, shard) = (self.verify_shard(shard).await, self.writable_shard(shard)?);
        match verified {
            Ok(()) => self.add_uploads(&shard, request, None).await.map(|()| false),
            Err(Error::Corrupted { .. }) if request.repair => {
                let id = temporary_id(token);
                let repaired = async {
                    let rescue =
                        self.stop_on_write_error(self.rescue(&shard, &request.backed_up, id).await)?;
                    self.add_uploads(&shard, request, Some(rescue)).await
                };
                let repaired = repaired.await;
                self.discard_uploads(shard.reference(), &[id]).await;
                repaired.map(|()| true)
            }
            Err(error) => Err(error),
        }
    }

    /// Durably records that an import has reached every owner. Returns false if this replica lacks it.
    pub async fn complete_import(&self, shard: ShardRef, import_id: u64) -> Result<bool> {
        self.wait_for_wal_replay().await?;
        let (inner, shard) = (&*self.0, self.writable_shard(shard)?);
        let _guard = inner.shard_files_lock.lock().await;
        let file_set = shard.file_set(&inner.disk, &inner.block_cache).await?;
        let mut manifest = (*file_set.manifest).clone();
        let saved = shard.replica().map(|replica| replica.save_to(&mut manifest, false));
        if !saved.is_some_and(|saved| saved.imports.complete(import_id)) {
            return Ok(false);
        }
        self.stop_on_write_error(self.replace_files(&shard, &file_set, manifest).await).map(|()| true)
    }

    async fn add_uploads(
        &self,
        shard: &Rc<Shard<D>>,
        request: &RestoreRequest,
        rescue: Option<Rescue<D>>,
    ) -> Result<()> {
        self.wait_for_wal_replay().await?;
        let _guard = self.0.shard_files_lock.lock().await;
        // After the flush, the WAL has no earlier delete that a replay would apply to the uploads, and the
        // cache has no earlier row that would win over them.
        let file_set = self.flush_shard(shard).await?;
        if let Some(rescue) = &rescue {
            if has_changed(&rescue.source.manifest, &file_set.manifest) {
                return Err(Error::Invalid("the shard changed during its repair; try again".to_owned()));
            }
            self.cancel_compaction(shard.id).await?;
        }
        let mut manifest = (*file_set.manifest).clone();
        let installed = async {
            let mut uploads = Vec::new();
            for &id in &request.uploads {
                let entry = self.upload_entry(shard, id).await?;
                let is_needed = request.replace || rescue.is_some();
                match is_needed || !self.has_intact_copy(shard, &file_set, &entry).await? {
                    true => uploads.push(self.install_entry(shard, &mut manifest, entry).await?),
                    false => self.0.disk.remove_file(&shard.incoming_path(id)).await?,
                }
            }
            if let Some(rescue) = &rescue {
                self.install_rescue(shard, &mut manifest, rescue).await?;
            }
            let (at, floor) = match request.replace {
                true => (manifest.files.len(), version_floor(&manifest.files)),
                false => (0, (0, 0)),
            };
            manifest.files.splice(at..at, uploads.into_iter().map(|entry| FileEntry { floor, ..entry }));
            // Record the import even if nothing was added, because the other replicas may have added it.
            if let Some(replica) = shard.replica() {
                replica.save_to(&mut manifest, false).imports.add(request.import_id);
            }
            self.commit_repair(shard, &file_set, manifest).await
        };
        self.stop_on_write_error(installed.await)?;
        if rescue.is_some() {
            shard.update_replica(|replica| replica.set_corrupt(false));
        }
        Ok(())
    }

    /// Returns an entry for an upload, under the upload's ID.
    async fn upload_entry(&self, shard: &Shard<D>, id: u64) -> Result<FileEntry> {
        let reader = TsmReader::open(&self.0.disk, &shard.incoming_path(id), BlockCache::new(0)).await?;
        // Keep any row versions in the file, because the sender has no other record of them.
        Ok(manifest_entry(id, LEVEL_FULL, reader.meta(), &((0, 0)..(0, 0))))
    }

    async fn install_entry(
        &self,
        shard: &Shard<D>,
        manifest: &mut Manifest,
        upload: FileEntry,
    ) -> Result<FileEntry> {
        Ok(FileEntry { id: self.install_incoming(shard, manifest, upload.id).await?, ..upload })
    }

    /// Returns whether the shard has a file that is identical to an upload, and has no tombstone. Comparing
    /// footers is enough, because a footer's checksums indirectly cover the whole file.
    async fn has_intact_copy(
        &self,
        shard: &Shard<D>,
        file_set: &FileSet<D>,
        upload: &FileEntry,
    ) -> Result<bool> {
        let candidates = file_set.manifest.files.iter().filter(|file| {
            (file.bytes, file.rows, file.time_min) == (upload.bytes, upload.rows, upload.time_min)
                && !file_set.tombstones.iter().any(|tombstone| tombstone.masks_file(file.id))
        });
        for file in candidates {
            if self.footer(&shard.path(file.id)).await?
                == self.footer(&shard.incoming_path(upload.id)).await?
            {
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

    /// Writes the shard's readable values to the upload `id`, and quarantines its corrupt files.
    async fn rescue(&self, shard: &Shard<D>, backed_up: &[FileIdentity], id: u64) -> Result<Rescue<D>> {
        let (disk, (_, source, _)) = (&self.0.disk, self.flush_for_export(shard.reference()).await?);
        let free_bytes = self.free_bytes().await?;
        if free_bytes < source.manifest.files.iter().map(|file| file.bytes).sum() {
            return Err(Error::DiskFull { free_bytes });
        }
        // Newer files may appear before the result is installed. Their versions are at least `settled`.
        let settled = self.settled_version(shard, true).min(source.manifest.watermark);
        let mut reader = ContentReader(vec![open_files(&source, source.tombstones.clone()).await?]);
        let is_backed_up =
            Vec::from_iter(source.manifest.files.iter().map(|file| backed_up.contains(&file.into())));
        let mut writer = TsmWriter::create(disk, &shard.path(id), CompressionTier::Hot).await?;
        let has_superseded = match self.copy_readable(&mut reader, &mut writer, &is_backed_up, settled).await
        {
            Ok(has_superseded) => has_superseded,
            Err(error) => return writer.abandon().await.and(Err(error)),
        };
        let meta = writer.finish((0, 0), version_floor(&source.manifest.files)).await?;
        if meta.is_some() {
            disk.rename(&shard.path(id), &shard.incoming_path(id)).await?;
        }
        let gaps = reader.0[0].gaps();
        let kept = source.manifest.files.iter().filter_map(|file| {
            let is_corrupt = gaps.iter().any(|gap| gap.file.id == file.id);
            let extension = if is_corrupt { "corrupt" } else { "local" };
            (is_corrupt || has_superseded).then(|| (shard.path(file.id), file, extension))
        });
        self.quarantine(shard, &kept.collect::<Vec<_>>()).await?;
        let file = meta.map(|meta| manifest_entry(id, LEVEL_FULL, &meta, &((0, 0)..settled)));
        Ok(Rescue { source, file, settled })
    }

    /// Returns whether it left out a superseded value. `is_backed_up` has an entry for each file.
    async fn copy_readable(
        &self,
        reader: &mut ContentReader<D>,
        writer: &mut TsmWriter<D>,
        is_backed_up: &[bool],
        settled: Version,
    ) -> Result<bool> {
        let mut has_superseded = false;
        let mut charge = MemoryCharge::new(&self.0.pools.compaction);
        while let Some(key) = reader.next_key() {
            writer.begin_series(&key)?;
            while let Some(chunks) = reader.next_rows(&key, &self.0.yield_budget).await? {
                for mut chunk in chunks {
                    has_superseded |= remove_superseded(&mut chunk, is_backed_up);
                    chunk.rows.strip_versions(&((0, 0)..settled));
                    write_rows(writer, &chunk.rows).await?;
                }
            }
            charge.set(writer.memory_bytes() as u64);
        }
        Ok(has_superseded)
    }

    /// Replaces the rescued files in `manifest`.
    async fn install_rescue(
        &self,
        shard: &Shard<D>,
        manifest: &mut Manifest,
        rescue: &Rescue<D>,
    ) -> Result<()> {
        let mut entries = Vec::new();
        if let Some(entry) = rescue.file {
            entries.push(self.install_entry(shard, manifest, entry).await?);
        }
        let replaced: Vec<FileEntry> = manifest.files.splice(..rescue.source.files.len(), entries).collect();
        for (_, files) in &mut manifest.tombstones {
            files.retain(|id| !replaced.iter().any(|file| file.id == *id));
        }
        self.record_settled(shard, manifest, rescue.settled, false);
        Ok(())
    }
}

/// Returns whether anything but newer files and their tombstones was added to or removed from a manifest.
fn has_changed(before: &Manifest, now: &Manifest) -> bool {
    let masks = |manifest: &Manifest| {
        let masked = manifest.tombstones.iter().flat_map(|(_, files)| files);
        masked.filter(|id| before.files.iter().any(|file| file.id == **id)).count()
    };
    let ids = |manifest: &Manifest| manifest.files.iter().map(|file| file.id).collect::<Vec<_>>();
    !ids(now).starts_with(&ids(before)) || masks(now) != masks(before)
}

/// Removes the superseded values from a chunk. Returns whether it had any.
fn remove_superseded(Chunk { rows, provenance }: &mut Chunk, is_backed_up: &[bool]) -> bool {
    if provenance.is_certain() {
        return false;
    }
    let mut has_superseded = false;
    for (field, column) in rows.fields.iter().zip(&mut rows.columns) {
        if is_version_column(&field.name) {
            continue;
        }
        let mut kept = Column::empty(field.field_type);
        for (row, &time) in rows.times.iter().enumerate() {
            let is_superseded = provenance.certainty(&field.name, time) == Certainty::Doubtful
                && provenance.newest_file(&field.name, time).and_then(|at| is_backed_up.get(at))
                    == Some(&true);
            has_superseded |= is_superseded;
            kept.push(column.get(row).as_ref().filter(|_| !is_superseded));
        }
        *column = kept;
    }
    // A row that has only versions left must go too.
    let values =
        || rows.fields.iter().zip(&rows.columns).filter(|(field, _)| !is_version_column(&field.name));
    let has_value = |row: &u32| values().any(|(_, column)| column.is_present(*row as usize));
    let kept: Vec<u32> = (0..rows.len() as u32).filter(has_value).collect();
    rows.times = kept.iter().map(|row| rows.times[*row as usize]).collect();
    rows.columns.iter_mut().for_each(|column| *column = column.gather(&kept));
    has_superseded
}
