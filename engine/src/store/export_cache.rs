//! Exports a shard for a backup without writing, because the disk is full or the store is read-only.
//!
//! Each cache generation is encoded as a TSM file in memory. The exported manifest lists these *cache files*
//! after those on disk, so a receiver needs to know nothing about them. Rows that cannot be encoded are
//! listed too, as a file that fails to be read. No receiver can then take the export for complete.
//!
//! The ID of a cache file is a [temporary ID](temporary_id) that follows from its contents, and does not
//! advance `next_file`. A backup therefore never sees one ID with two contents, or IDs that go back, which it
//! would report as lost files.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;

use tidemark_memory::Reservation;
use tidemark_model::TimeRange;
use xxhash_rust::xxh3::xxh3_64;

use super::Store;
use super::background::manifest_entry;
use super::state::export::{CacheFile, Export, temporary_id};
use super::versions::version_floor;
use crate::cache::Cache;
use crate::codec::Format;
use crate::compact::manifest::{FileEntry, Manifest};
use crate::compact::plan::LEVEL_SNAPSHOT;
use crate::compact::snapshot::write_snapshot;
use crate::data::Version;
use crate::disk::memory::{MemoryDisk, MemoryFile};
use crate::disk::{BLOCK_BYTES, Disk};
use crate::error::{Error, Result};
use crate::shard::{CacheView, FileSet, Shard};
use crate::tsm::BlockCache;
use crate::tsm::footer::FOOTER_BYTES;

/// The manifest entry of a cache file, and its contents or the reason that there are none.
type Encoded = (FileEntry, Result<MemoryFile>);

impl<D: Disk> Store<D> {
    /// Returns the shard's files on disk, its cache files, and a manifest that lists both.
    pub(super) async fn encode_for_export(
        &self,
        shard: &Shard<D>,
        format: Format,
    ) -> Result<(FileSet<D>, Vec<CacheFile>, Manifest)> {
        let inner = &*self.0;
        let replayed = self.wait_for_wal_replay().await;
        // No snapshot or delete may come between the files and the cache.
        let _guard = inner.shard_files_lock.lock().await;
        let file_set = shard.file_set(&inner.disk, &inner.block_cache).await?;
        let (mut manifest, mut cache_files) = ((*file_set.manifest).clone(), Vec::new());
        let mut add = |manifest: &mut Manifest, (entry, contents): Encoded| {
            // The generations may have equal contents.
            let id = entry.id ^ cache_files.len() as u64;
            manifest.files.push(FileEntry { id, ..entry });
            cache_files.push(CacheFile { id, contents });
        };
        if let Err(error) = replayed {
            // Nothing says which rows are still in the WAL.
            add(&mut manifest, (unreadable_entry(0, TimeRange::ALL), Err(error)));
        } else {
            let cache = shard.cache();
            let sealed = cache.sealed().map(|sealed| (sealed, self.settled_version(shard, false)));
            // No row is ever added to an export, so its last file needs no versions for later conflicts.
            for (generation, settled) in sealed.into_iter().chain([(cache.hot(), Version::new(u64::MAX, 0))])
            {
                let omitted_versions = version_floor(&manifest.files)..settled;
                if let Some(encoded) =
                    self.encode_generation(&cache, generation, format, &omitted_versions).await
                {
                    add(&mut manifest, encoded);
                }
            }
        }
        match shard.is_dropped.get() || inner.is_closing.get() {
            true => Err(Error::Closed),
            false => Ok((file_set, cache_files, manifest)),
        }
    }

    /// Encodes a generation as a snapshot would, yielding as often. Returns `None` if it has no rows.
    async fn encode_generation(
        &self,
        cache: &CacheView,
        generation: &Rc<RefCell<Cache>>,
        format: Format,
        omitted_versions: &Range<Version>,
    ) -> Option<Encoded> {
        if generation.borrow().is_empty() {
            return None;
        }
        let (inner, store) = (&*self.0, self.clone());
        let disk = MemoryDisk::new(move |bytes| store.reserve_for_cache_file(bytes));
        let written = write_snapshot(
            &disk,
            "cache",
            format.min(inner.file_format.get()),
            cache.index(),
            generation,
            &BlockCache::new(0),
            &inner.pools.compaction,
            omitted_versions,
            &inner.yield_budget,
        )
        .await;
        Some(match written.transpose()? {
            Ok(meta) => {
                let file = disk.into_file();
                // The footer's checksums cover the whole file.
                let hash = xxh3_64(&file.read(meta.bytes - FOOTER_BYTES as u64, FOOTER_BYTES));
                (manifest_entry(temporary_id(hash), LEVEL_SNAPSHOT, &meta, omitted_versions), Ok(file))
            }
            Err(error) => {
                let generation = generation.borrow();
                (unreadable_entry(generation.rows(), generation.time_range()), Err(error))
            }
        })
    }

    /// Reserves memory from the pools that a store has little use for while it cannot write. If they are
    /// full, discards the cache files that were read longest ago, which their receivers have probably saved.
    fn reserve_for_cache_file(&self, bytes: u64) -> Result<Reservation> {
        let pools = &self.0.pools;
        loop {
            if let Some(pool) = [&pools.compaction, &pools.write].into_iter().find(|it| it.free() >= bytes) {
                return Ok(pool.try_reserve(bytes)?);
            }
            let (mut exports, full) =
                (self.0.exports.borrow_mut(), Error::from(pools.compaction.full_error()));
            let holds_memory = |it: &&mut Export<D>| it.cache_files.iter().any(|file| file.contents.is_ok());
            let Some(oldest) = exports.iter_mut().filter(holds_memory).min_by_key(|it| it.expires_at_ns)
            else {
                return Err(full);
            };
            oldest.cache_files.iter_mut().for_each(|file| file.contents = Err(full.clone()));
        }
    }
}

/// Returns the entry for cached rows that could not be encoded. `rows` is 0 if their number is unknown.
fn unreadable_entry(rows: u64, time: TimeRange) -> FileEntry {
    FileEntry {
        id: temporary_id(0),
        level: LEVEL_SNAPSHOT,
        bytes: BLOCK_BYTES as u64,
        rows,
        time_min: time.start,
        time_max: time.end.saturating_sub(1),
        versions: None,
        floor: Version::default(),
    }
}
