//! Salvages a corrupt replica that no other owner can repair, so that the others can copy what is left of it.
//!
//! The readable rows are [united](super::union) with those of each other owner in turn. Such a *donor* may
//! itself be corrupt or stale. The rest is given up. Every file that may hold such rows is first copied to
//! [`QUARANTINE_DIR`], which the engine never reads or empties.

use super::export::temporary_id;
use super::repair::{keep_rows_from, refusal};
use super::union::{Conflicts, differences, transfer_of};
use super::{Store, Transfer};
use crate::compact::manifest::{FileEntry, Manifest};
use crate::disk::{AlignedBuffer, Disk, DiskFile, OpenMode};
use crate::error::{Error, Result};
use crate::model::{ShardRef, Version};
use crate::shard::Shard;

/// Relative to the data directory.
const QUARANTINE_DIR: &str = "quarantine";

const COPY_BYTES: usize = 1 << 20;

impl<D: Disk> Store<D> {
    /// Like [`unite`](Self::unite), but gives up the rows that neither replica can supply, and claims only
    /// the local replica's coverage. `last_delete` is the version of the newest delete in the shard's group.
    ///
    /// `previous` is the file of the transfer that this method returned for the previous donor. Its rows are
    /// included, and it is removed.
    pub async fn salvage(
        &self,
        shard: ShardRef,
        donor: &Manifest,
        previous: Option<&Manifest>,
        last_delete: Version,
        token: u64,
    ) -> Result<Transfer> {
        let shard = self.writable_shard(shard)?;
        let salvaged = self.write_salvaged(&shard, donor, previous, last_delete, temporary_id(token)).await;
        for uploaded in [donor].into_iter().chain(previous) {
            self.remove_uploads(&shard, uploaded).await?;
        }
        self.stop_on_write_error(salvaged)
    }

    async fn write_salvaged(
        &self,
        shard: &Shard<D>,
        donor: &Manifest,
        previous: Option<&Manifest>,
        last_delete: Version,
        id: u64,
    ) -> Result<Transfer> {
        let state = shard.replica_state();
        let (_, file_set, local) = self.flush_for_export(shard.reference()).await?;
        let is_mergeable = differences(&state, &local, donor).is_ok();
        if !is_mergeable && donor.watermark.0 > state.watermark {
            return Err(refusal("it has writes that the local replica has lost"));
        }
        // A stale donor may have missed deletes whose tombstones are gone. Its older rows would undo them.
        let may_lack_deletes = !is_mergeable && last_delete > (0, 0) && donor.watermark.0 <= last_delete.0;
        let mut usable = donor.clone();
        if may_lack_deletes {
            keep_rows_from(&mut usable, state.watermark.min(last_delete.0 + 1), Some(0));
        }
        if let Some(previous) = previous {
            usable.files.extend(&previous.files);
            usable.tombstones.extend(previous.tombstones.iter().cloned());
        }
        // The previous file already has the local values that win.
        let conflicts =
            if is_mergeable || previous.is_some() { Conflicts::Ranked } else { Conflicts::LocalWins };
        let settled = (state.watermark, 0);
        let union = self.write_union(shard, &file_set, &usable, id, settled, conflicts).await?;

        let [local_gaps, donor_gaps] = &union.gaps;
        let corrupt = local.files.iter().filter(|file| local_gaps.iter().any(|gap| gap.file.id == file.id));
        let mut kept: Vec<_> = corrupt.map(|file| (shard.path(file.id), file, "corrupt")).collect();
        let unused = donor.files.iter().filter(|file| {
            may_lack_deletes && !local_gaps.is_empty() || donor_gaps.iter().any(|gap| gap.file.id == file.id)
        });
        kept.extend(unused.map(|file| (shard.incoming_path(file.id), file, "donor")));
        if let Err(error) = self.quarantine(shard, &kept).await {
            self.0.disk.remove_file(&shard.incoming_path(id)).await?;
            return Err(error);
        }
        Ok(transfer_of(union.file, &local, &local, settled))
    }

    /// Durably copies files, each given by its path, its entry and an extension.
    ///
    /// A copy's name has a checksum of its contents. Files of different donors therefore never replace each
    /// other, and a retry needs no more space.
    async fn quarantine(&self, shard: &Shard<D>, files: &[(String, &FileEntry, &str)]) -> Result<()> {
        if files.is_empty() {
            return Ok(());
        }
        // Leave enough disk space for client writes.
        let free_bytes = self.free_bytes().await?;
        if free_bytes / 2 < files.iter().map(|(_, file, _)| file.bytes).fold(0, u64::saturating_add) {
            return Err(Error::DiskFull { free_bytes });
        }
        let (disk, dir) = (&self.0.disk, format!("{QUARANTINE_DIR}/{}", shard.id.0));
        let partial = format!("{dir}/partial");
        disk.create_dir_all(&dir).await?;
        for (path, file, extension) in files {
            let source = match disk.open(path, OpenMode::Read).await {
                Err(Error::Io { errno: libc::ENOENT, .. }) => continue,
                opened => opened?,
            };
            let copied = copy_file(disk, &source, &partial).await;
            source.close().await?;
            match copied {
                Ok(hash) => {
                    disk.rename(&partial, &format!("{dir}/{}-{hash:08x}.{extension}", file.id)).await?
                }
                Err(error) => return disk.remove_file(&partial).await.and(Err(error)),
            }
        }
        disk.sync_dir(&dir).await
    }
}

/// Returns the checksum of the copied bytes.
async fn copy_file<D: Disk>(disk: &D, source: &D::File, path: &str) -> Result<u32> {
    let target = disk.open(path, OpenMode::Write).await?;
    let copy = async {
        let (length, mut checksum) = (source.length().await?, 0);
        for offset in (0..length).step_by(COPY_BYTES) {
            let mut buffer = AlignedBuffer::with_capacity(COPY_BYTES);
            buffer.extend_from_slice(&source.read_at(offset, COPY_BYTES).await?);
            checksum = crc32c::crc32c_append(checksum, buffer.as_slice());
            buffer.pad();
            target.write_at(offset, buffer).await?;
        }
        target.truncate(length).await?;
        target.sync().await.map(|()| checksum)
    };
    let copied = copy.await;
    target.close().await?;
    copied
}
