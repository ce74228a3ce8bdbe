//! Salvages a corrupt replica that no other owner can repair, so that the others can copy what is left of it.
//!
//! The readable rows are [united](super::union) with those of a *donor*, which may itself be corrupt or
//! stale. The rest is given up. Every file that may hold such rows is first copied to [`QUARANTINE_DIR`],
//! which the engine never reads or empties.

use super::export::temporary_id;
use super::repair::{keep_rows_from, refusal};
use super::union::{Conflicts, differences, transfer_of};
use super::{Store, Transfer};
use crate::compact::manifest::Manifest;
use crate::disk::{AlignedBuffer, Disk, DiskFile, OpenMode};
use crate::error::{Error, Result};
use crate::model::{ShardRef, Version};
use crate::shard::Shard;

/// Relative to the data directory.
const QUARANTINE_DIR: &str = "quarantine";

const COPY_BYTES: usize = 1 << 20;

impl<D: Disk> Store<D> {
    /// Like [`unite`](Self::unite), but gives up the rows that neither replica can supply. `last_delete` is
    /// the version of the newest delete in the shard's group.
    pub async fn salvage(
        &self,
        shard: ShardRef,
        donor: &Manifest,
        last_delete: Version,
        token: u64,
    ) -> Result<Transfer> {
        let shard = self.writable_shard(shard)?;
        let salvaged = self.write_salvaged(&shard, donor, last_delete, temporary_id(token)).await;
        self.remove_uploads(&shard, donor).await?;
        self.stop_on_write_error(salvaged)
    }

    async fn write_salvaged(
        &self,
        shard: &Shard<D>,
        donor: &Manifest,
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
        let settled = donor.watermark.max((state.watermark, 0));
        let conflicts = if is_mergeable { Conflicts::Ranked } else { Conflicts::LocalWins };
        let union = self.write_union(shard, &file_set, &usable, id, settled, conflicts).await?;

        let [local_gaps, donor_gaps] = &union.gaps;
        let corrupt = local.files.iter().filter(|file| local_gaps.iter().any(|gap| gap.file.id == file.id));
        let mut paths: Vec<_> = corrupt.map(|file| (shard.path(file.id), file.id, "corrupt")).collect();
        let unused = donor.files.iter().filter(|file| {
            may_lack_deletes && !local_gaps.is_empty() || donor_gaps.iter().any(|gap| gap.file.id == file.id)
        });
        paths.extend(unused.map(|file| (shard.incoming_path(file.id), file.id, "donor")));
        if let Err(error) = self.quarantine(shard, &paths).await {
            self.0.disk.remove_file(&shard.incoming_path(id)).await?;
            return Err(error);
        }
        Ok(transfer_of(union.file, if is_mergeable { donor } else { &local }, &local, settled))
    }

    /// Durably copies files, each given by its path, its ID and an extension. A retry overwrites the copies.
    async fn quarantine(&self, shard: &Shard<D>, files: &[(String, u64, &str)]) -> Result<()> {
        let (disk, Some((_, first_id, _))) = (&self.0.disk, files.first()) else { return Ok(()) };
        let dir = format!("{QUARANTINE_DIR}/{}-{first_id}", shard.id.0);
        disk.create_dir_all(&dir).await?;
        for (path, id, extension) in files {
            let source = match disk.open(path, OpenMode::Read).await {
                Err(Error::Io { errno: libc::ENOENT, .. }) => continue,
                opened => opened?,
            };
            let copied = copy_file(disk, &source, &format!("{dir}/{id}.tsm.{extension}")).await;
            source.close().await?;
            copied?;
        }
        disk.sync_dir(&dir).await
    }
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
