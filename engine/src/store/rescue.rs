//! Rewrites the readable rows of a corrupt shard to one new file, before a restore adds its uploads.
//!
//! That leaves out the *superseded* values: those that an unreadable part of a newer file may have
//! overwritten, and whose own file is in the backup. The uploads have the same or a newer value for each.

use super::Store;
use super::background::manifest_entry;
use super::union::open_files;
use super::versions::version_floor;
use crate::binary_struct;
use crate::compact::content::{Chunk, ContentReader};
use crate::compact::gap::Certainty;
use crate::compact::manifest::{FileEntry, Manifest};
use crate::compact::plan::LEVEL_FULL;
use crate::data::versions::is_version_column;
use crate::data::{Column, Version};
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::shard::{FileSet, Shard};
use crate::tsm::TsmWriter;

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
pub(super) struct Rescue<D: Disk> {
    source: FileSet<D>,
    file: Option<FileEntry>,
    /// The versions below it were dropped.
    settled: Version,
}

impl<D: Disk> Rescue<D> {
    /// Returns whether anything but newer files and their tombstones was added or removed since.
    pub(super) fn is_outdated(&self, now: &Manifest) -> bool {
        let before = &self.source.manifest;
        let masks = |manifest: &Manifest| {
            let masked = manifest.tombstones.iter().flat_map(|(_, files)| files);
            masked.filter(|id| before.files.iter().any(|file| file.id == **id)).count()
        };
        let ids = |manifest: &Manifest| manifest.files.iter().map(|file| file.id).collect::<Vec<_>>();
        !ids(now).starts_with(&ids(before)) || masks(now) != masks(before)
    }
}

impl<D: Disk> Store<D> {
    /// Writes the shard's readable values to the upload `id`, and quarantines its corrupt files.
    pub(super) async fn rescue(
        &self,
        shard: &Shard<D>,
        backed_up: &[FileIdentity],
        id: u64,
    ) -> Result<Rescue<D>> {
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
        let mut writer = TsmWriter::create(disk, &shard.path(id), self.hot_encodings()).await?;
        let mut has_superseded = false;
        let mut select = |mut chunks: Vec<Chunk>| {
            let mut chunk = chunks.remove(0);
            has_superseded |= remove_superseded(&mut chunk, &is_backed_up);
            chunk.rows.strip_versions(&(Version::default()..settled));
            vec![chunk.rows]
        };
        if let Err(error) = self.copy_rows(&mut reader, &mut writer, &mut select).await {
            return writer.abandon().await.and(Err(error));
        }
        let meta = writer.finish(Version::default(), version_floor(&source.manifest.files)).await?;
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
        let file = meta.map(|meta| manifest_entry(id, LEVEL_FULL, &meta, &(Version::default()..settled)));
        Ok(Rescue { source, file, settled })
    }

    /// Replaces the rescued files in `manifest`.
    pub(super) async fn install_rescue(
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
    rows.retain_positions(&kept);
    has_superseded
}
