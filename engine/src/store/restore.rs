//! Adds uploaded files from a backup or an import to a shard, in one manifest.
//!
//! Their rows have no versions. They become the oldest files, so that existing values win. To replace those
//! instead, a single node adds them as the newest files, and a replica adds them as a write
//! ([`restore_write`](super::restore_write)). [`ImportPosition`] makes all replicas reach the same result.

use std::rc::Rc;

use super::Store;
use super::background::manifest_entry;
use super::import_position::ImportPosition;
use super::rescue::{FileIdentity, Rescue};
use super::state::export::temporary_id;
use super::versions::{push_versioned_file, version_floor};
use crate::binary_struct;
use crate::compact::manifest::{FileEntry, Manifest};
use crate::compact::plan::LEVEL_FULL;
use crate::data::coverage::Span;
use crate::data::{ShardRef, Version};
use crate::disk::{Disk, DiskFile, OpenMode};
use crate::error::{Error, Result};
use crate::shard::{FileSet, Shard};
use crate::tsm::footer::FOOTER_BYTES;
use crate::tsm::{BlockCache, TsmReader};

/// The files to add to a shard.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestoreRequest {
    /// The IDs of verified uploads, oldest first.
    pub uploads: Vec<u64>,
    /// See [`Imports`](crate::data::Imports).
    pub import_id: u64,
    /// What the previous owner returned, or `None` for the first.
    pub position: Option<ImportPosition>,
    /// Whether their values win over the shard's.
    pub replace: bool,
    /// Whether to give up the unreadable parts of corrupt files. Set it only if the uploads are all that a
    /// backup has for the shard, and the shard has no other replica.
    pub repair: bool,
    /// The files that this same shard had when it was backed up, or none for a backup of another shard.
    pub backed_up: Vec<FileIdentity>,
}

binary_struct!(RestoreRequest { uploads, import_id, position, replace, repair, backed_up });

/// The result of [`Store::restore`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreOutcome {
    /// The position to send to the next owner. `None` if nothing was added, because this replica cannot add
    /// the files at the requested position.
    pub position: Option<ImportPosition>,
    /// Whether corrupt files were replaced. They are then in the quarantine directory.
    pub is_repaired: bool,
}

binary_struct!(RestoreOutcome { position, is_repaired });

/// What to add to a shard. The files are uploads, oldest first.
enum Addition {
    Oldest(Vec<FileEntry>),
    /// Only for a shard on a node without peers.
    Newest(Vec<FileEntry>),
    /// All rows have this version. There is no file if the replica already had the write.
    Write(Version, Option<FileEntry>),
}

/// How an import is recorded and ordered.
enum Order<'a> {
    /// By its ID, and by the position that the previous owner returned.
    Given(u64, Option<&'a ImportPosition>),
    /// See [`ImportPosition::derive_id`].
    Derived { footer: Vec<u8>, deletes: &'a [Version] },
}

impl<D: Disk> Store<D> {
    /// Durably adds a verified upload as the shard's oldest file. See [`RestoreRequest`] for the arguments,
    /// and [`RestoreOutcome::position`] for the result.
    pub async fn import_as_oldest(
        &self,
        shard: ShardRef,
        upload_id: u64,
        import_id: u64,
        position: Option<&ImportPosition>,
    ) -> Result<Option<ImportPosition>> {
        let shard = self.writable_shard(shard)?;
        let addition = Addition::Oldest(vec![self.upload_entry(&shard, upload_id).await?]);
        self.add_uploads(&shard, addition, Order::Given(import_id, position), None).await
    }

    /// Like [`import_as_oldest`](Self::import_as_oldest), for a sender that passes neither an ID nor a
    /// position. `deletes` are those that the metadata lists for the shard. The replica must have them.
    pub async fn import_without_id(
        &self,
        shard: ShardRef,
        upload_id: u64,
        deletes: &[Version],
    ) -> Result<()> {
        let shard = self.writable_shard(shard)?;
        let addition = Addition::Oldest(vec![self.upload_entry(&shard, upload_id).await?]);
        let footer = self.footer(&shard.incoming_path(upload_id)).await?;
        self.add_uploads(&shard, addition, Order::Derived { footer, deletes }, None).await.map(drop)
    }

    /// Verifies the shard's files and durably adds the uploads. `token` must be unique for each call.
    ///
    /// The first owner gives `new_version` to the rows if they replace existing values. It must be newer than
    /// the replica's writes and deletes, and the node's promise must not pass it before this returns.
    ///
    /// Fails with [`Error::Corrupted`] if a file is corrupt and the request does not allow a repair.
    pub async fn restore(
        &self,
        shard: ShardRef,
        request: &RestoreRequest,
        new_version: Version,
        token: u64,
    ) -> Result<RestoreOutcome> {
        let (verified, shard) = (self.verify_shard(shard).await, self.writable_shard(shard)?);
        let (rescue_id, write_id) = (temporary_id(token), temporary_id(!token));
        let restored = async {
            let rescue = match verified {
                Ok(()) => None,
                Err(Error::Corrupted { .. }) if request.repair => {
                    Some(self.rescue(&shard, &request.backed_up, rescue_id).await?)
                }
                Err(error) => return Err(error),
            };
            let addition = self.prepare_addition(&shard, request, new_version, write_id).await?;
            let order = Order::Given(request.import_id, request.position.as_ref());
            let position = self.add_uploads(&shard, addition, order, rescue.as_ref()).await?;
            Ok(RestoreOutcome { is_repaired: rescue.is_some() && position.is_some(), position })
        };
        let restored = self.stop_on_write_error(restored.await);
        self.discard_uploads(shard.reference(), &[rescue_id, write_id]).await;
        restored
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

    /// `write_id` is the upload to create for [`Addition::Write`].
    async fn prepare_addition(
        &self,
        shard: &Shard<D>,
        request: &RestoreRequest,
        new_version: Version,
        write_id: u64,
    ) -> Result<Addition> {
        let mut uploads = Vec::new();
        for &id in &request.uploads {
            uploads.push(self.upload_entry(shard, id).await?);
        }
        if !request.replace || uploads.is_empty() {
            return Ok(Addition::Oldest(uploads));
        }
        if !self.has_peers() {
            return Ok(Addition::Newest(uploads));
        }
        let version = request.position.as_ref().and_then(|it| it.version).unwrap_or(new_version);
        let file = match shard.replica_state().coverage.contains(&Span::restore(version)) {
            true => None,
            false => Some(self.rewrite_with_version(shard, &uploads, version, write_id).await?),
        };
        Ok(Addition::Write(version, file))
    }

    /// Returns [`RestoreOutcome::position`].
    async fn add_uploads(
        &self,
        shard: &Rc<Shard<D>>,
        addition: Addition,
        order: Order<'_>,
        rescue: Option<&Rescue<D>>,
    ) -> Result<Option<ImportPosition>> {
        self.wait_for_wal_replay().await?;
        let _guard = self.0.shard_files_lock.lock().await;
        // After the flush, the WAL has no earlier delete that a replay would apply to the uploads, and the
        // cache has no earlier row that would win over them.
        let file_set = self.flush_shard(shard).await?;
        if let Some(rescue) = rescue {
            if rescue.is_outdated(&file_set.manifest) {
                return Err(Error::Invalid("the shard changed during its repair; try again".to_owned()));
            }
            self.0.background.cancel_compaction(Some(shard.id)).await?;
        }
        let (mut manifest, state) = ((*file_set.manifest).clone(), shard.replica_state());
        let current = ImportPosition::current(&manifest, &state);
        let (id, mut position) = match order {
            // This is a retry, or the replica has copied the import from another owner.
            Order::Given(id, Some(position)) if state.imports.contains(id) && rescue.is_none() => {
                return Ok(Some(position.clone()));
            }
            Order::Given(id, position) => (id, position.cloned().unwrap_or(current)),
            Order::Derived { footer, deletes } => (current.derive_id(&footer, deletes), current),
        };
        let is_possible = match addition {
            Addition::Write(version, file) => {
                position.version = Some(version);
                state.coverage.contains(&Span::restore(version))
                    || file.is_some()
                        && shard.replica().is_some_and(|replica| replica.fence() <= version.timestamp)
            }
            _ => position.adapt_to(&state),
        };
        if !is_possible {
            return Ok(None);
        }
        let installed = async {
            if let Some(rescue) = rescue {
                self.install_rescue(shard, &mut manifest, rescue).await?;
            }
            let intact = rescue.is_none().then_some(&file_set);
            self.install_addition(shard, &mut manifest, addition, &position, intact).await?;
            // Record the import even if nothing was added, because the other replicas may have added it.
            if let Some(replica) = shard.replica() {
                position.record(id, &mut replica.save_to(&mut manifest, false).imports);
            }
            self.commit_repair(shard, &file_set, manifest).await
        };
        self.stop_on_write_error(installed.await)?;
        if rescue.is_some() {
            shard.update_replica(|replica| replica.set_corrupt(false));
        }
        Ok(Some(position))
    }

    /// Adds files to `manifest`. An oldest file is skipped if `intact` has a copy of it.
    async fn install_addition(
        &self,
        shard: &Shard<D>,
        manifest: &mut Manifest,
        addition: Addition,
        position: &ImportPosition,
        intact: Option<&FileSet<D>>,
    ) -> Result<()> {
        match addition {
            Addition::Oldest(uploads) => {
                let mut files = Vec::new();
                for upload in uploads {
                    match intact {
                        Some(intact) if self.has_intact_copy(shard, intact, &upload).await? => {
                            self.0.disk.remove_file(&shard.incoming_path(upload.id)).await?;
                        }
                        _ => files.push(self.install_entry(shard, manifest, upload).await?),
                    }
                }
                position.apply_later_deletes(manifest, &files);
                manifest.files.splice(0..0, files);
            }
            Addition::Newest(uploads) => {
                for upload in uploads {
                    let file = self.install_entry(shard, manifest, upload).await?;
                    manifest.files.push(FileEntry { floor: version_floor(&manifest.files), ..file });
                }
            }
            Addition::Write(version, upload) => {
                let span = Span::restore(version);
                if let Some(upload) = upload.filter(|_| !shard.replica_state().coverage.contains(&span)) {
                    let file = self.install_entry(shard, manifest, upload).await?;
                    push_versioned_file(manifest, file);
                    if let Some(replica) = shard.replica() {
                        replica.save_to(manifest, false).coverage.add(span);
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns an entry for an upload, under the upload's ID.
    async fn upload_entry(&self, shard: &Shard<D>, id: u64) -> Result<FileEntry> {
        let reader = TsmReader::open(&self.0.disk, &shard.incoming_path(id), BlockCache::new(0)).await?;
        if reader.meta().format > self.0.file_format.get() {
            return Err(Error::Invalid(
                "the file has a format that some nodes cannot read; upgrade all nodes first".to_owned(),
            ));
        }
        // Keep any row versions in the file, because the sender has no other record of them.
        Ok(manifest_entry(id, LEVEL_FULL, reader.meta(), &(Version::default()..Version::default())))
    }

    pub(super) async fn install_entry(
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
}
