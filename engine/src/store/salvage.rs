//! Salvages a corrupt replica that no other owner can repair, so that the others can copy what is left of it.
//!
//! The readable rows are [united](super::union) with those of all other owners. Such a *donor* may
//! itself be corrupt or stale. The rest is given up. Every file that may hold such rows is first copied to
//! [`QUARANTINE_DIR`], which the engine never reads or empties.

use super::repair::{keep_rows_from, refusal};
use super::state::export::temporary_id;
use super::union::{Source, differences, recent_deletes, transfer_of, upload_id};
use super::{Store, Transfer};
use crate::compact::gap::Gap;
use crate::compact::manifest::{FileEntry, Manifest};
use crate::data::{ShardRef, Version};
use crate::disk::{AlignedBuffer, Disk, DiskFile, OpenMode};
use crate::error::{Error, Result};
use crate::shard::Shard;

/// Relative to the data directory.
const QUARANTINE_DIR: &str = "quarantine";

const COPY_BYTES: usize = 1 << 20;

impl<D: Disk> Store<D> {
    /// Like [`unite`](Self::unite), but gives up the rows that no replica can supply, and claims only the
    /// local replica's coverage. `last_delete` is the version of the newest delete in the shard's group. The
    /// donors' files must have been uploaded under their [`upload_id`].
    pub async fn salvage(
        &self,
        shard: ShardRef,
        donors: &[Manifest],
        last_delete: Version,
        token: u64,
    ) -> Result<Transfer> {
        let shard = self.writable_shard(shard)?;
        let salvaged = self.write_salvaged(&shard, donors, last_delete, temporary_id(token)).await;
        for (index, donor) in donors.iter().enumerate() {
            self.remove_uploads(&shard, index, donor).await?;
        }
        self.stop_on_write_error(salvaged)
    }

    async fn write_salvaged(
        &self,
        shard: &Shard<D>,
        donors: &[Manifest],
        last_delete: Version,
        id: u64,
    ) -> Result<Transfer> {
        let state = shard.replica_state();
        let (_, file_set, local) = self.flush_for_export(shard.reference()).await?;
        let mut sources: Vec<Source> = Vec::new();
        for donor in donors {
            let is_stale = differences(&state, &local, donor).is_err();
            if is_stale && donor.watermark.timestamp > state.watermark {
                return Err(refusal("it has writes that the local replica has lost"));
            }
            sources.push(Source { manifest: donor.clone(), is_stale });
        }
        // Any replica may have dropped the versions below its own watermark.
        let settled =
            donors.iter().map(|donor| donor.watermark).fold(Version::new(state.watermark, 0), Version::max);
        // A stale donor may have missed deletes whose tombstones are gone. Its older rows would undo them.
        let may_lack_deletes = |source: &Source| {
            source.is_stale
                && last_delete > Version::default()
                && source.manifest.watermark.timestamp <= last_delete.timestamp
        };
        let is_cut: Vec<bool> = sources.iter().map(may_lack_deletes).collect();
        for source in sources.iter_mut().filter(|source| may_lack_deletes(source)) {
            keep_rows_from(&mut source.manifest, settled.timestamp.min(last_delete.timestamp + 1), Some(0));
        }
        // One donor's watermark may have passed a delete that another donor lacks.
        let deletes = recent_deletes(&local, Version::new(state.watermark, 0));
        let union = self.write_union(shard, &file_set, &sources, &deletes, id, settled).await?;

        let is_corrupt =
            |replica: usize, file: &FileEntry| union.gaps[replica].iter().any(|gap| gap.file.id == file.id);
        let is_doubtful = |replica: usize, file: &FileEntry| {
            let overlaps = |gap: &Gap| gap.time.start <= file.time_max && file.time_min < gap.time.end;
            union.has_doubtful_loser[replica] && union.gaps.iter().flatten().any(overlaps)
        };
        let mut kept = Vec::new();
        for file in local.files.iter().filter(|file| is_corrupt(0, file) || is_doubtful(0, file)) {
            kept.push((shard.path(file.id), file, if is_corrupt(0, file) { "corrupt" } else { "local" }));
        }
        for (index, donor) in donors.iter().enumerate() {
            let is_unused = is_cut[index] && !union.gaps[0].is_empty();
            let files = donor.files.iter();
            let files =
                files.filter(|file| is_unused || is_corrupt(index + 1, file) || is_doubtful(index + 1, file));
            kept.extend(files.map(|file| (shard.incoming_path(upload_id(index, file.id)), file, "donor")));
        }
        if let Err(error) = self.quarantine(shard, &kept).await {
            return self.0.disk.remove_file(&shard.incoming_path(id)).await.and(Err(error));
        }
        Ok(transfer_of(union.file, &local, &local, settled))
    }

    /// Durably copies files, each given by its path, its entry and an extension.
    ///
    /// A copy's name has a checksum of its contents. Files of different donors therefore never replace each
    /// other, and a retry needs no more space.
    pub(super) async fn quarantine(
        &self,
        shard: &Shard<D>,
        files: &[(String, &FileEntry, &str)],
    ) -> Result<()> {
        // The engine's own files are unaffected by a failure, so it must not make the store read-only.
        self.copy_to_quarantine(shard, files).await.map_err(|error| {
            Error::Invalid(format!("cannot copy files to {QUARANTINE_DIR}/ in data.dir: {error}"))
        })
    }

    async fn copy_to_quarantine(&self, shard: &Shard<D>, files: &[(String, &FileEntry, &str)]) -> Result<()> {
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
