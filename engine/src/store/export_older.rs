//! Converts the files of an export for the backup tool of an earlier release, which cannot read format 3.
//!
//! Each file is rewritten alone, with its versions and its masked rows, so the rest of the manifest still
//! applies. The result is always the same, so a copy is on disk only while it is downloaded. Listing it keeps
//! just its size and its footer, by which the tool recognizes a file that it already has.

use std::cell::RefCell;
use std::rc::Rc;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Store;
use super::state::export::{ConvertedFile, temporary_id};
use crate::codec::{Encodings, Format};
use crate::compact::file::ShardFile;
use crate::compact::manifest::{FileEntry, Manifest};
use crate::compact::merge::{Merge, VersionFilter};
use crate::data::{ShardRef, Version};
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::journal::JournalOptions;
use crate::tsm::footer::FOOTER_BYTES;

/// The room that a copy needs, as a multiple of its file: it may be twice as large, and the tool downloads
/// two at once.
const ROOM_FACTOR: u64 = 4;

impl<D: Disk> Store<D> {
    /// Lists copies in [`Format::Basic`] in `manifest`, in place of those of `files` that are newer.
    pub(super) async fn list_converted(
        &self,
        shard: ShardRef,
        files: &[Rc<ShardFile<D>>],
        manifest: &mut Manifest,
        now_ns: u64,
    ) -> Result<Vec<Rc<ConvertedFile<D>>>> {
        let mut listed = Vec::new();
        for (original, entry) in files.iter().zip(&mut manifest.files) {
            let (copy, footer) = match self.convert(shard, original, now_ns).await {
                Ok(Some(converted)) => converted,
                // The receiver finds out that a file is corrupt, and still gets the others.
                Ok(None) | Err(Error::Corrupted { .. }) => continue,
                Err(error) => return Err(error),
            };
            for (_, masked) in &mut manifest.tombstones {
                masked.iter_mut().filter(|id| **id == entry.id).for_each(|id| *id = copy.entry.id);
                masked.sort_unstable();
            }
            *entry = copy.entry;
            let (original, copy) = (Rc::clone(original), RefCell::default());
            listed.push(Rc::new(ConvertedFile { entry: *entry, footer, original, copy }));
            self.0.background.signal.raise();
        }
        Ok(listed)
    }

    /// Reads a byte range of a converted file. Removes the copy once its end has been read.
    pub(super) async fn read_converted(
        &self,
        shard: ShardRef,
        file: &ConvertedFile<D>,
        (offset, length): (u64, usize),
        now_ns: u64,
    ) -> Result<Vec<u8>> {
        if offset == file.entry.bytes - FOOTER_BYTES as u64 && length >= FOOTER_BYTES {
            return Ok(file.footer.clone());
        }
        let copy = match file.copy.take() {
            Some(copy) => copy,
            None => match self.convert(shard, &file.original, now_ns).await? {
                Some((copy, footer)) if footer == file.footer => copy,
                _ => return Err(Error::Closed),
            },
        };
        let bytes = self.read_file_range(&copy, offset, length).await;
        match offset.saturating_add(length as u64) < file.entry.bytes {
            true => _ = file.copy.replace(Some(copy)),
            false => self.0.background.signal.raise(),
        }
        bytes
    }

    /// Returns a temporary copy and its footer, or `None` if the file needs no conversion.
    async fn convert(
        &self,
        shard: ShardRef,
        file: &Rc<ShardFile<D>>,
        now_ns: u64,
    ) -> Result<Option<(Rc<ShardFile<D>>, Vec<u8>)>> {
        if file.reader().await?.meta().format == Format::Basic {
            return Ok(None);
        }
        let (inner, shard) = (&*self.0, self.writable_shard(shard)?);
        // Leave twice the space that the WAL needs to accept writes.
        let (free_bytes, wal) = (self.free_bytes().await?, JournalOptions::preallocated());
        let room = free_bytes.saturating_sub(2 * (wal.free_bytes_min + wal.segment_bytes));
        if room / ROOM_FACTOR < file.entry.bytes {
            return Err(Error::DiskFull { free_bytes });
        }
        let id = temporary_id(xxh3_64_with_seed(&file.entry.id.to_le_bytes(), now_ns));
        let (path, files, cache) = (shard.path(id), std::slice::from_ref(file), &inner.block_cache);
        let filter = VersionFilter::All(Version::default()..Version::default());
        let (pool, basic) = (&inner.pools.compaction, Encodings::hot(Format::Basic));
        let merge =
            Merge::start(&inner.disk, pool, cache, &path, files, Rc::default(), filter, basic).await?;
        let Some(meta) = self.finish_export_merge(merge).await? else { return Ok(None) };
        let copy = self.temporary_file(&shard, FileEntry { id, bytes: meta.bytes, ..file.entry });
        let footer = self.read_file_range(&copy, meta.bytes - FOOTER_BYTES as u64, FOOTER_BYTES).await?;
        Ok(Some((copy, footer)))
    }
}
