//! Periodically rereads all files to detect corruption, when there is no other background work.
//!
//! A scrub covers the shards that exist when it starts. It pauses after each chunk to limit its rate to
//! [`BYTES_PER_SECOND`].

use super::Store;
use super::state::scrub::ScrubState;
use crate::data::{ShardId, ShardRef};
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::tsm::Scrub;

/// At this rate a core scrubs a terabyte in three days, using about 1% of its time.
const BYTES_PER_SECOND: u64 = 4 << 20;
/// Smaller chunks count as this size for rate limiting.
const CHUNK_BYTES_MIN: u64 = 4 << 10;
/// Approximate cost of looking up a shard's files.
const LOOKUP_NS: u64 = 1_000;
/// Delay before the first scrub, because the core is busy after startup.
const INITIAL_DELAY_NS: u64 = 3600 * 1_000_000_000;
/// Maximum number of unread corruption errors. Further errors are only counted, because a failing disk can
/// produce thousands.
const ERRORS_MAX: usize = 100;

impl<D: Disk> Store<D> {
    /// Returns when the next chunk is due, or `None` if no scrub is scheduled.
    pub(super) fn scrub_due(&self) -> Option<u64> {
        self.0.scrubbing.borrow().due_ns
    }

    /// Verifies the next chunk if it is due. Returns whether it was due.
    pub(super) async fn scrub_next_chunk_if_due(&self, now_ns: u64) -> bool {
        let inner = &*self.0;
        let interval_ns = inner.options.scrub_interval_ns;
        if interval_ns == 0 {
            return false;
        }
        // Only the background task calls this, so calls never overlap. If a call is canceled, the state is
        // lost and the next scrub starts from the beginning.
        let mut scrubbing = inner.scrubbing.take();
        let due_ns =
            *scrubbing.due_ns.get_or_insert(now_ns.saturating_add(INITIAL_DELAY_NS.min(interval_ns)));
        let is_due = now_ns >= due_ns;
        if is_due {
            let wait_ns = match self.scrub_chunk(&mut scrubbing).await {
                None => {
                    scrubbing.is_running = false;
                    inner.stats.borrow_mut().scrubs += 1;
                    interval_ns
                }
                Some(chunk_result) => self.record_chunk(&mut scrubbing, chunk_result),
            };
            scrubbing.due_ns = Some(now_ns.saturating_add(wait_ns));
        }
        *inner.scrubbing.borrow_mut() = scrubbing;
        is_due
    }

    /// Verifies the next chunk and returns its size, or `None` when the scrub is complete.
    async fn scrub_chunk(&self, scrubbing: &mut ScrubState<D>) -> Option<Result<u64>> {
        let inner = &*self.0;
        if !scrubbing.is_running {
            scrubbing.is_running = true;
            scrubbing.shards = inner.shards.borrow().keys().rev().copied().collect();
        }
        loop {
            if let Some(file) = &mut scrubbing.file {
                if let Some(chunk_result) = file.step(&inner.yield_budget).await {
                    return Some(chunk_result);
                }
                scrubbing.file = None;
                inner.stats.borrow_mut().scrub_files += 1;
            }
            let next = scrubbing.files.pop();
            if next.is_none() {
                scrubbing.shard = Some(scrubbing.shards.pop()?);
            }
            // There may be thousands of shards without files.
            inner.yield_budget.consume(LOOKUP_NS).await;
            // Skip shards and files that were dropped or compacted since the scrub began.
            let shard = scrubbing.shard.and_then(|shard| inner.shards.borrow().get(&shard).cloned());
            let Some(shard) = shard else {
                scrubbing.files.clear();
                continue;
            };
            let files = match shard.file_set(&inner.disk, &inner.block_cache).await {
                Ok(set) => set.files,
                Err(error) => return Some(Err(error)),
            };
            let Some(next) = next else {
                scrubbing.files = files.iter().rev().map(|file| file.entry.id).collect();
                continue;
            };
            let Some(file) = files.iter().find(|file| file.entry.id == next) else { continue };
            match file.temporary_reader().await {
                Ok(reader) => scrubbing.file = Some(Scrub::new(reader)),
                Err(error) => return Some(Err(error)),
            }
        }
    }

    /// Records the result for a chunk and returns the nanoseconds to wait before the next one.
    fn record_chunk(&self, scrubbing: &mut ScrubState<D>, chunk_result: Result<u64>) -> u64 {
        let mut stats = self.0.stats.borrow_mut();
        let bytes = match chunk_result {
            Ok(bytes) => bytes,
            Err(error) => {
                stats.scrub_corruptions += 1;
                if scrubbing.errors.len() < ERRORS_MAX {
                    scrubbing.errors.push_back(error);
                }
                0
            }
        };
        stats.scrub_bytes += bytes;
        bytes.max(CHUNK_BYTES_MIN).saturating_mul(1_000_000_000) / BYTES_PER_SECOND
    }

    /// Verifies all files of a shard at once. Continues after a file that fails, and returns the first error.
    pub async fn verify_shard(&self, shard: ShardRef) -> Result<()> {
        let (inner, shard) = (&*self.0, self.writable_shard(shard)?);
        let file_set = shard.file_set(&inner.disk, &inner.block_cache).await?;
        let mut result = Ok(());
        for file in file_set.files.iter() {
            let verified = async {
                let mut scrub = Scrub::new(file.temporary_reader().await?);
                while let Some(chunk_result) = scrub.step(&inner.yield_budget).await {
                    chunk_result?;
                }
                Ok(())
            };
            result = result.and(verified.await);
        }
        result
    }

    /// Waits until a reader has found a corrupt file. See [`take_corrupt_shards`](Self::take_corrupt_shards).
    pub async fn wait_for_corruption(&self) {
        self.0.block_cache.wait_for_corruption().await;
    }

    /// Returns the shards in which any reader has found a corrupt file since the last call. A file that has
    /// been replaced does not count.
    pub fn take_corrupt_shards(&self) -> Vec<ShardRef> {
        let (paths, shards) = (self.0.block_cache.take_corrupt_files(), self.0.shards.borrow());
        if paths.is_empty() {
            return Vec::new();
        }
        let (mut known, mut corrupt) = (self.0.corrupt_files.borrow_mut(), Vec::new());
        for (id, shard) in shards.iter() {
            let Some(set) = shard.loaded_files() else { continue };
            let found = set.files.iter().filter_map(|file| paths.get(file.path()).cloned());
            let found = Vec::from_iter(found);
            if !found.is_empty() {
                known.entry(*id).or_default().extend(found);
                corrupt.push(shard.reference());
            }
        }
        corrupt
    }

    /// Returns the shards in which corruption was found since the store opened, and has not been repaired.
    pub fn corrupt_shards(&self) -> Vec<ShardId> {
        let (mut known, shards) = (self.0.corrupt_files.borrow_mut(), self.0.shards.borrow());
        known.retain(|id, paths| {
            let Some(shard) = shards.get(id) else { return false };
            shard.loaded_files().is_none_or(|set| set.files.iter().any(|file| paths.contains(file.path())))
        });
        known.keys().copied().collect()
    }

    /// Returns the names of a shard's files in which corruption was found since it was last intact.
    pub fn corrupt_file_names(&self, shard: ShardId) -> Vec<String> {
        let known = self.0.corrupt_files.borrow();
        let paths = known.get(&shard).into_iter().flatten();
        paths.filter_map(|path| path.rsplit('/').next()).map(str::to_owned).collect()
    }

    /// Removes and returns the oldest unread error found by scrubbing.
    pub fn take_scrub_error(&self) -> Option<Error> {
        self.0.scrubbing.borrow_mut().errors.pop_front()
    }
}
