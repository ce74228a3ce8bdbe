//! Converts the files of an export for the backup tool of an earlier release, which cannot read format 3.
//!
//! Each file is rewritten alone, with its versions and its masked rows, so the rest of the manifest still
//! applies. The copies have temporary IDs, and are removed when the export expires or the disk fills.

use std::rc::Rc;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Store;
use super::state::export::{Export, temporary_id};
use crate::codec::{Encodings, Format};
use crate::compact::file::ShardFile;
use crate::compact::manifest::{FileEntry, Manifest};
use crate::compact::merge::{Merge, VersionFilter};
use crate::data::Version;
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::journal::JournalOptions;
use crate::shard::Shard;

/// A copy is taken to need at most this many times the space of its file.
const GROWTH_MAX: u64 = 2;

/// Once the copies take more than the free space divided by this, those that were read longest ago go.
const FREE_SPACE_DIVISOR: u64 = 4;

/// The number of shards that the tool downloads at once, whose copies must stay.
const DOWNLOADS: usize = 2;

impl<D: Disk> Store<D> {
    /// Returns `files` in [`Format::Basic`], and lists the copies in `manifest` in place of the originals.
    pub(super) async fn convert_for_export(
        &self,
        shard: &Shard<D>,
        files: &[Rc<ShardFile<D>>],
        manifest: &mut Manifest,
        now_ns: u64,
    ) -> Result<Vec<Rc<ShardFile<D>>>> {
        let mut converted = files.to_vec();
        for (file, entry) in converted.iter_mut().zip(&mut manifest.files) {
            let id = temporary_id(xxh3_64_with_seed(&entry.id.to_le_bytes(), now_ns));
            match self.convert_file(shard, file, id).await {
                // The receiver finds out that a file is corrupt, and still gets the others.
                Ok(None) | Err(Error::Corrupted { .. }) => continue,
                Ok(Some(copy)) => *file = copy,
                Err(error) => return Err(error),
            }
            for (_, masked) in &mut manifest.tombstones {
                masked.iter_mut().filter(|masked| **masked == entry.id).for_each(|masked| *masked = id);
                masked.sort_unstable();
            }
            *entry = file.entry;
        }
        Ok(converted)
    }

    /// Fails unless a copy of `bytes` leaves twice the space that the WAL needs to accept writes.
    async fn make_room_for_copy(&self, bytes: u64) -> Result<()> {
        let (free_bytes, wal) = (self.free_bytes().await?, JournalOptions::preallocated());
        let room = free_bytes.saturating_sub(2 * (wal.free_bytes_min + wal.segment_bytes));
        let copied_bytes = |export: &Export<D>| -> u64 {
            let entries = export.files.iter().map(|file| file.entry);
            entries.filter(|it| !export.is_temporary && it.id >= temporary_id(0)).map(|it| it.bytes).sum()
        };
        let mut exports = self.0.exports.borrow_mut();
        if exports.iter().map(copied_bytes).sum::<u64>() + bytes > room / FREE_SPACE_DIVISOR {
            let with_copies = exports.iter().filter(|export| copied_bytes(export) > 0);
            let mut expiries = Vec::from_iter(with_copies.map(|export| export.expires_at_ns));
            expiries.sort_unstable();
            let kept_from_ns = expiries.iter().rev().nth(DOWNLOADS - 1).copied().unwrap_or(0);
            exports.retain(|export| copied_bytes(export) == 0 || export.expires_at_ns >= kept_from_ns);
            self.0.background.signal.raise();
        }
        if bytes > room { Err(Error::DiskFull { free_bytes }) } else { Ok(()) }
    }

    /// Returns `None` if the file needs no conversion.
    async fn convert_file(
        &self,
        shard: &Shard<D>,
        file: &Rc<ShardFile<D>>,
        id: u64,
    ) -> Result<Option<Rc<ShardFile<D>>>> {
        let inner = &*self.0;
        if file.reader().await?.meta().format == Format::Basic {
            return Ok(None);
        }
        self.make_room_for_copy(file.entry.bytes.saturating_mul(GROWTH_MAX)).await?;
        let (path, files, cache) = (shard.path(id), std::slice::from_ref(file), &inner.block_cache);
        let filter = VersionFilter::All(Version::default()..Version::default());
        let (pool, basic) = (&inner.pools.compaction, Encodings::hot(Format::Basic));
        let merge =
            Merge::start(&inner.disk, pool, cache, &path, files, Rc::default(), filter, basic).await?;
        let meta = self.finish_export_merge(merge).await?;
        Ok(meta.map(|meta| self.temporary_file(shard, FileEntry { id, bytes: meta.bytes, ..file.entry })))
    }
}
