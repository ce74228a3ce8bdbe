//! Salvages a corrupt replica that no other owner can repair, so that the others can copy what is left of it.
//!
//! The readable rows are [united](super::union) with those of each other owner in turn. Such a *donor* may
//! itself be corrupt or stale. The rest is given up. Every file that may hold such rows is first copied to
//! [`QUARANTINE_DIR`], which the engine never reads or empties.

use super::export::temporary_id;
use super::repair::{keep_rows_from, refusal};
use super::union::{Conflicts, LocalSide, differences, transfer_of};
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
    /// `previous` is the transfer that this method returned for the previous donor. It takes the place of the
    /// local files, and its file is removed.
    pub async fn salvage(
        &self,
        shard: ShardRef,
        donor: &Manifest,
        previous: Option<&Transfer>,
        last_delete: Version,
        token: u64,
    ) -> Result<Transfer> {
        let shard = self.writable_shard(shard)?;
        let salvaged = self.write_salvaged(&shard, donor, previous, last_delete, temporary_id(token)).await;
        for uploaded in [donor].into_iter().chain(previous.map(|transfer| &transfer.manifest)) {
            self.remove_uploads(&shard, uploaded).await?;
        }
        self.stop_on_write_error(salvaged)
    }

    async fn write_salvaged(
        &self,
        shard: &Shard<D>,
        donor: &Manifest,
        previous: Option<&Transfer>,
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
        let conflicts = if is_mergeable { Conflicts::Ranked } else { Conflicts::LocalWins };
        let mut gaps = Some(shard.salvage_gaps.take()).filter(|_| previous.is_some()).unwrap_or_default();
        let side = match previous {
            Some(previous) => LocalSide::Union(&previous.manifest, &gaps),
            None => LocalSide::Files(&file_set),
        };
        let settled = (state.watermark, 0);
        let union = self.write_union(shard, side, &usable, id, settled, conflicts).await?;

        let [local_gaps, donor_gaps] = union.gaps;
        let mut kept = Vec::new();
        if previous.is_none() {
            let corrupt =
                local.files.iter().filter(|file| local_gaps.iter().any(|gap| gap.file.id == file.id));
            kept.extend(corrupt.map(|file| (shard.path(file.id), file, "corrupt")));
            gaps.push(local_gaps);
        }
        let has_gaps = gaps.first().is_some_and(|local_gaps| !local_gaps.is_empty());
        let unused = donor.files.iter().filter(|file| {
            may_lack_deletes && has_gaps || donor_gaps.iter().any(|gap| gap.file.id == file.id)
        });
        kept.extend(unused.map(|file| (shard.incoming_path(file.id), file, "donor")));
        if let Err(error) = self.quarantine(shard, &kept).await {
            self.0.disk.remove_file(&shard.incoming_path(id)).await?;
            return Err(error);
        }
        // A stale donor cannot vouch for a value, even where it is readable.
        gaps.extend(is_mergeable.then_some(donor_gaps));
        shard.salvage_gaps.replace(gaps);
        let base = previous.map_or(&local, |previous| &previous.manifest);
        let transfer = transfer_of(union.file, base, &local, settled);
        Ok(match previous {
            Some(previous) => Transfer { superseded: previous.superseded.clone(), ..transfer },
            None => transfer,
        })
    }

    /// Durably copies files, each given by its path, its entry and an extension.
    ///
    /// A copy's name has a checksum of its contents. Files of different donors therefore never replace each
    /// other, and a retry needs no more space.
    async fn quarantine(&self, shard: &Shard<D>, files: &[(String, &FileEntry, &str)]) -> Result<()> {
        if files.is_empty() {
            return Ok(());
        }
        let (disk, dir) = (&self.0.disk, format!("{QUARANTINE_DIR}/{}", shard.id.0));
        disk.create_dir_all(&dir).await?;
        for (path, file, extension) in files {
            let source = match disk.open(path, OpenMode::Read).await {
                Err(Error::Io { errno: libc::ENOENT, .. }) => continue,
                opened => opened?,
            };
            let kept = self.quarantine_file(&source, &dir, file, extension).await;
            source.close().await?;
            kept?;
        }
        disk.sync_dir(&dir).await
    }

    async fn quarantine_file(
        &self,
        source: &D::File,
        dir: &str,
        file: &FileEntry,
        extension: &str,
    ) -> Result<()> {
        let (disk, partial) = (&self.0.disk, format!("{dir}/partial"));
        let name = format!("{}-{:08x}.{extension}", file.id, checksum(source).await?);
        if disk.list(dir).await?.iter().any(|entry| entry.name == name) {
            return Ok(());
        }
        // Leave enough disk space for client writes.
        let free_bytes = self.free_bytes().await?;
        if free_bytes / 2 < file.bytes {
            return Err(Error::DiskFull { free_bytes });
        }
        match copy_file(disk, source, &partial).await {
            Ok(()) => disk.rename(&partial, &format!("{dir}/{name}")).await,
            Err(error) => disk.remove_file(&partial).await.and(Err(error)),
        }
    }
}

async fn checksum(file: &impl DiskFile) -> Result<u32> {
    let mut checksum = 0;
    for offset in (0..file.length().await?).step_by(COPY_BYTES) {
        checksum = crc32c::crc32c_append(checksum, &file.read_at(offset, COPY_BYTES).await?);
    }
    Ok(checksum)
}

async fn copy_file<D: Disk>(disk: &D, source: &D::File, path: &str) -> Result<()> {
    let target = disk.open(path, OpenMode::Write).await?;
    let copy = async {
        let length = source.length().await?;
        for offset in (0..length).step_by(COPY_BYTES) {
            let mut buffer = AlignedBuffer::with_capacity(COPY_BYTES);
            buffer.extend_from_slice(&source.read_at(offset, COPY_BYTES).await?);
            buffer.pad();
            target.write_at(offset, buffer).await?;
        }
        target.truncate(length).await?;
        target.sync().await
    };
    let copied = copy.await;
    target.close().await?;
    copied
}
