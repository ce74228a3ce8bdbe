//! An in-memory simulated disk. Its behavior depends only on a seed, not on the run or the executor.
//!
//! It is more hostile than most real disks, within the guarantees of [`crate::disk`]:
//! 1. Unsynced data is held in a volatile cache. A power failure ([`SimDisk::crash`]) preserves any subset of
//!    its 4 KiB blocks, may tear a block at 512-byte boundaries, and leaves any file length between the
//!    durable and the current one.
//! 2. After a power failure, each directory keeps the first n of its changes since the last `sync_dir`, for a
//!    random n. Renames are atomic.
//! 3. As on Linux, unsynced data is still readable after a failed sync but never becomes durable.
//! 4. A write that has not returned may be applied completely, partially or not at all.
//!
//! Tests can inject bit flips, truncation, a full disk, EIO on the n-th write, sync or read, delays and
//! pauses. They can also stop the disk at its n-th *change* (a write, sync, creation, rename, removal or
//! truncation), to simulate a power failure at every possible point.

mod state;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;

use super::{AlignedBuffer, BLOCK_BYTES, Claim, DirEntry, Disk, DiskFile, OpenMode, Operation};
use crate::error::{Error, Result};
use state::{DirChange, Entry, Inode, Outcome, Random, State, apply_to_entries, normalize_path, parent_of};

/// Starts a wait on the simulation's clock, which the engine does not have.
pub type Delay = Rc<dyn Fn() -> Pin<Box<dyn Future<Output = ()>>>>;

/// The initial settings of a simulated disk.
#[derive(Debug, Clone, Copy, Default)]
pub struct SimOptions {
    pub seed: u64,
    /// An operation completes after a random number of polls up to this limit. 0 means immediately.
    pub delay_polls_max: u32,
    /// The disk size. `None` means unlimited.
    pub capacity_bytes: Option<u64>,
}

/// How operations behave on a stopped disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopMode {
    /// Operations return EIO.
    Fails,
    /// Operations never complete.
    Hangs,
}

/// A simulated disk. Clones are handles to the same disk.
#[derive(Clone)]
pub struct SimDisk {
    state: Rc<RefCell<State>>,
    has_claim: bool,
}

/// An open file of a [`SimDisk`].
pub struct SimFile {
    disk: SimDisk,
    path: String,
    inode: Rc<RefCell<Inode>>,
    mode: OpenMode,
}

impl SimDisk {
    /// Creates an empty disk whose operations complete immediately.
    pub fn new(seed: u64) -> Self {
        Self::with_options(SimOptions { seed, ..SimOptions::default() })
    }

    pub fn with_options(options: SimOptions) -> Self {
        Self::from_entries(options, BTreeMap::new())
    }

    fn from_entries(options: SimOptions, entries: BTreeMap<String, Entry>) -> Self {
        let state = State {
            options,
            random: Random(options.seed),
            durable_entries: entries.clone(),
            entries,
            ..State::default()
        };
        Self { state: Rc::new(RefCell::new(state)), has_claim: false }
    }

    /// Returns the number of writes, syncs, creations, renames, removals and truncations so far.
    pub fn changes(&self) -> u64 {
        self.state.borrow().changes
    }

    pub fn writes(&self) -> u64 {
        self.state.borrow().writes
    }

    /// Returns the total number of bytes written.
    pub fn written_bytes(&self) -> u64 {
        self.state.borrow().written_bytes
    }

    /// Returns the paths of the files that were removed before they were closed.
    pub fn removed_while_open(&self) -> Vec<String> {
        self.state.borrow().removed_while_open.clone()
    }

    /// Sets whether removing an existing file fails with EBUSY.
    pub fn fail_removals(&self, fails: bool) {
        self.state.borrow_mut().fails_removals = fails;
    }

    /// Returns the number of file and directory syncs so far.
    pub fn syncs(&self) -> u64 {
        self.state.borrow().syncs
    }

    pub fn reads(&self) -> u64 {
        self.state.borrow().reads
    }

    /// Stops the disk at the given zero-based change, counted as in [`SimDisk::changes`]. That change may
    /// partially take effect, but never reports success.
    pub fn stop_at_change(&self, change: u64, mode: StopMode) {
        self.state.borrow_mut().stop_at_change = Some((change, mode));
    }

    /// Waits until the disk has stopped. With [`StopMode::Hangs`] the code under test never returns, so race
    /// it against this future.
    pub async fn stopped(&self) {
        self.wait_while(|state| state.stopped.is_none()).await;
    }

    /// Makes one write fail with EIO, after skipping `after` writes (0 fails the next one).
    pub fn fail_write(&self, after: u64) {
        let mut state = self.state.borrow_mut();
        state.fail_write_at = Some(state.writes + after);
    }

    /// Makes one file or directory sync fail with EIO, after skipping `after` syncs (0 fails the next one).
    pub fn fail_sync(&self, after: u64) {
        let mut state = self.state.borrow_mut();
        state.fail_sync_at = Some(state.syncs + after);
    }

    /// Makes one read fail with EIO, after skipping `after` reads (0 fails the next one).
    pub fn fail_read(&self, after: u64) {
        self.fail_reads(after, 1);
    }

    /// Makes `count` consecutive reads fail with EIO, after skipping `after` reads.
    pub fn fail_reads(&self, after: u64, count: u64) {
        let mut state = self.state.borrow_mut();
        let first = state.reads + after;
        state.fail_reads_at = first..first + count;
    }

    /// Delays each later operation by up to `delay_polls_max` polls.
    pub fn set_max_delay_polls(&self, delay_polls_max: u32) {
        self.state.borrow_mut().options.delay_polls_max = delay_polls_max;
    }

    /// Makes each later write wait for `delay`.
    pub fn set_write_delay(&self, delay: Option<Delay>) {
        self.state.borrow_mut().write_delay = delay;
    }

    /// Blocks operations until [`SimDisk::resume`] is called.
    pub fn pause(&self) {
        self.state.borrow_mut().is_paused = true;
    }

    pub fn resume(&self) {
        let mut state = self.state.borrow_mut();
        state.is_paused = false;
        state.stuck_files.clear();
        state.wake();
    }

    /// Lets handles with a claim exceed the capacity by `bytes`.
    pub fn set_reserve(&self, bytes: u64) {
        self.state.borrow_mut().reserve_bytes = bytes;
    }

    /// Sets the capacity. `None` means unlimited.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state.borrow_mut().options.capacity_bytes = bytes;
    }

    /// Returns the space used by files that have not been removed.
    pub fn used_bytes(&self) -> u64 {
        self.state.borrow().used_bytes()
    }

    /// Simulates a power failure. Stops this disk and returns the disk that a restart would see.
    pub fn crash(&self) -> SimDisk {
        let seed = self.state.borrow_mut().random.next();
        self.crash_with_seed(seed)
    }

    /// Simulates killing the process. Stops this disk and returns one with all written data, including data
    /// that is not yet durable.
    pub fn kill(&self) -> SimDisk {
        let mut state = self.state.borrow_mut();
        if state.stopped.is_none() {
            state.stopped = Some(StopMode::Fails);
            state.wake();
        }
        let options = SimOptions { seed: state.random.next(), ..state.options };
        let next = Self::from_entries(options, state.entries.clone());
        {
            let mut next = next.state.borrow_mut();
            next.durable_entries = state.durable_entries.clone();
            next.pending_dir_changes = state.pending_dir_changes.clone();
        }
        next
    }

    /// Returns whether the disk is full, or a write to a file under `dir` has failed or hangs.
    pub fn refuses_writes(&self, dir: &str) -> bool {
        let state = self.state.borrow();
        state.free_bytes(false) == 0 || state.stuck_files.iter().any(|path| path.starts_with(dir))
    }

    /// Returns whether a read, write or sync has returned an injected EIO.
    pub fn has_failed(&self) -> bool {
        self.state.borrow().has_failed
    }

    /// Like [`SimDisk::crash`], but `seed` selects the unsynced changes that survive. Call it with different
    /// seeds to get several possible results of the same power failure.
    pub(crate) fn crash_with_seed(&self, seed: u64) -> SimDisk {
        let mut state = self.state.borrow_mut();
        if state.stopped.is_none() {
            state.stopped = Some(StopMode::Fails);
            state.wake();
        }
        let mut random = Random(seed);
        let entries = state.entries_after_crash(&mut random);
        let options = SimOptions { seed: random.next(), ..state.options };
        Self::from_entries(options, entries)
    }

    /// Returns an independent disk with only the durable contents of this one, which keeps running.
    pub fn durable_copy(&self) -> SimDisk {
        let state = self.state.borrow();
        let mut entries = BTreeMap::new();
        // Parents sort before their children. An entry is lost if its parent directory is.
        for (path, entry) in &state.durable_entries {
            let parent = parent_of(path);
            if !parent.is_empty() && !entries.contains_key(parent) {
                continue;
            }
            let entry = match entry {
                Entry::Dir => Entry::Dir,
                Entry::File(inode) => {
                    let bytes = inode.borrow().durable.clone();
                    Entry::File(Rc::new(RefCell::new(Inode {
                        durable: bytes.clone(),
                        bytes,
                        ..Inode::default()
                    })))
                }
            };
            entries.insert(path.clone(), entry);
        }
        Self::from_entries(SimOptions { seed: state.options.seed, ..SimOptions::default() }, entries)
    }

    /// Returns a durable copy in which the paths that `is_replaced` selects come from `source` instead.
    pub fn with_paths_from(&self, source: &SimDisk, is_replaced: impl Fn(&str) -> bool) -> SimDisk {
        let mut entries = std::mem::take(&mut self.durable_copy().state.borrow_mut().entries);
        let replacements = std::mem::take(&mut source.durable_copy().state.borrow_mut().entries);
        entries.retain(|path, _| !is_replaced(path));
        entries.extend(replacements.into_iter().filter(|(path, _)| is_replaced(path)));
        Self::from_entries(self.state.borrow().options, entries)
    }

    /// Returns the path and readable contents of every file.
    pub fn files(&self) -> Vec<(String, Vec<u8>)> {
        let state = self.state.borrow();
        let mut files = Vec::new();
        for (path, entry) in &state.entries {
            if let Entry::File(inode) = entry {
                files.push((path.clone(), inode.borrow().bytes.clone()));
            }
        }
        files
    }

    /// Creates or replaces a file durably. This does not count as a change.
    pub fn put_file(&self, path: &str, bytes: Vec<u8>) {
        let path = normalize_path(path);
        let inode = Inode { durable: bytes.clone(), bytes, ..Inode::default() };
        let entry = Entry::File(Rc::new(RefCell::new(inode)));
        let mut state = self.state.borrow_mut();
        let mut parent = parent_of(&path);
        while !parent.is_empty() {
            state.entries.insert(parent.to_owned(), Entry::Dir);
            state.durable_entries.insert(parent.to_owned(), Entry::Dir);
            parent = parent_of(parent);
        }
        state.entries.insert(path.clone(), entry.clone());
        state.durable_entries.insert(path, entry);
    }

    /// Flips the bits of `mask` in one stored byte.
    pub fn flip_bits(&self, path: &str, offset: usize, mask: u8) {
        self.corrupt(path, |inode| {
            for bytes in [&mut inode.bytes, &mut inode.durable] {
                if let Some(byte) = bytes.get_mut(offset) {
                    *byte ^= mask;
                }
            }
        });
    }

    /// Truncates a stored file, to simulate corruption.
    #[cfg(test)]
    pub(crate) fn truncate_file(&self, path: &str, length: usize) {
        self.corrupt(path, |inode| {
            inode.bytes.truncate(length);
            inode.durable.truncate(length);
            inode.dirty.retain(|&block| block * BLOCK_BYTES < length);
        });
    }

    fn corrupt(&self, path: &str, change: impl FnOnce(&mut Inode)) {
        let state = self.state.borrow();
        match state.entries.get(&normalize_path(path)) {
            Some(Entry::File(inode)) => change(&mut inode.borrow_mut()),
            _ => panic!("BUG: cannot corrupt {path}: not a file"),
        }
    }

    async fn wait_while(&self, condition: impl Fn(&State) -> bool) {
        poll_fn(|context| {
            let mut state = self.state.borrow_mut();
            if !condition(&state) {
                return Poll::Ready(());
            }
            state.wakers.push(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Simulates latency: yields a random number of times, then waits while the disk is paused.
    async fn delay(&self) {
        let mut polls = {
            let mut state = self.state.borrow_mut();
            match state.options.delay_polls_max {
                0 => 0,
                max => state.random.below(u64::from(max) + 1),
            }
        };
        poll_fn(|context| {
            if polls == 0 {
                return Poll::Ready(());
            }
            polls -= 1;
            context.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
        self.wait_while(|state| state.is_paused && state.stopped.is_none()).await;
    }

    /// Returns `Ok` while the disk is running. Otherwise fails or hangs, according to the stop mode.
    async fn check_running(&self, operation: Operation, path: &str) -> Result<()> {
        let stopped = self.state.borrow().stopped;
        match stopped {
            None => Ok(()),
            Some(StopMode::Fails) => Err(io_error(operation, path, libc::EIO)),
            Some(StopMode::Hangs) => std::future::pending().await,
        }
    }

    /// Completes an operation after its simulated latency. Returns EIO if `outcome` is `Fails`. If the disk
    /// has stopped, or `outcome` stops it, fails or hangs according to the stop mode.
    async fn complete(&self, outcome: Outcome, operation: Operation, path: &str) -> Result<()> {
        if outcome == Outcome::StopsDisk {
            self.state.borrow_mut().stop();
        } else {
            self.delay().await;
        }
        self.check_running(operation, path).await?;
        match outcome {
            Outcome::Fails => {
                self.state.borrow_mut().has_failed = true;
                self.state
                    .borrow_mut()
                    .stuck_files
                    .extend((operation != Operation::Read).then(|| path.to_owned()));
                Err(io_error(operation, path, libc::EIO))
            }
            _ => Ok(()),
        }
    }

    async fn apply_dir_change(&self, operation: Operation, path: &str, change: DirChange) -> Result<()> {
        self.check_running(operation, path).await?;
        let outcome = {
            let mut state = self.state.borrow_mut();
            let outcome = state.count_change();
            apply_to_entries(&mut state.entries, &change);
            state.pending_dir_changes.push(change);
            outcome
        };
        self.complete(outcome, operation, path).await
    }
}

impl Disk for SimDisk {
    type File = SimFile;

    async fn open(&self, path: &str, mode: OpenMode) -> Result<SimFile> {
        let path = normalize_path(path);
        self.check_running(Operation::Open, &path).await?;
        let existing = self.state.borrow().entries.get(&path).cloned();
        let inode = match existing {
            Some(Entry::File(inode)) => {
                self.delay().await;
                inode
            }
            Some(Entry::Dir) => return Err(io_error(Operation::Open, &path, libc::EISDIR)),
            None if mode == OpenMode::Read => return Err(io_error(Operation::Open, &path, libc::ENOENT)),
            None => {
                if !self.state.borrow().is_dir(parent_of(&path)) {
                    return Err(io_error(Operation::Open, &path, libc::ENOENT));
                }
                let inode = Rc::new(RefCell::new(Inode::default()));
                let change = vec![(path.clone(), Some(Entry::File(inode.clone())))];
                self.apply_dir_change(Operation::Open, &path, change).await?;
                inode
            }
        };
        inode.borrow_mut().handles += 1;
        Ok(SimFile { disk: self.clone(), path, inode, mode })
    }

    async fn rename(&self, from: &str, to: &str) -> Result<()> {
        let (from, to) = (normalize_path(from), normalize_path(to));
        let existing = self.state.borrow().entries.get(&from).cloned();
        let entry = match existing {
            Some(Entry::File(inode)) => Entry::File(inode),
            Some(Entry::Dir) => {
                return Err(Error::Invalid(format!("BUG: cannot rename {from}: it is a directory")));
            }
            None => return Err(io_error(Operation::Rename, &from, libc::ENOENT)),
        };
        if !self.state.borrow().is_dir(parent_of(&to)) {
            return Err(io_error(Operation::Rename, &to, libc::ENOENT));
        }
        let change = vec![(from.clone(), None), (to, Some(entry))];
        self.apply_dir_change(Operation::Rename, &from, change).await
    }

    async fn remove_file(&self, path: &str) -> Result<()> {
        let path = normalize_path(path);
        let existing = self.state.borrow().entries.get(&path).cloned();
        match existing {
            None => self.check_running(Operation::Remove, &path).await,
            Some(Entry::Dir) => Err(io_error(Operation::Remove, &path, libc::EISDIR)),
            Some(_) if self.state.borrow().fails_removals => {
                Err(io_error(Operation::Remove, &path, libc::EBUSY))
            }
            Some(Entry::File(inode)) => {
                if inode.borrow().handles > 0 {
                    self.state.borrow_mut().removed_while_open.push(path.clone());
                }
                self.apply_dir_change(Operation::Remove, &path, vec![(path.clone(), None)]).await
            }
        }
    }

    async fn remove_dir(&self, path: &str) -> Result<()> {
        let path = normalize_path(path);
        if !self.state.borrow().is_dir(&path) {
            return self.check_running(Operation::RemoveDirectory, &path).await;
        }
        if self.state.borrow().entries.keys().any(|name| parent_of(name) == path) {
            return Err(io_error(Operation::RemoveDirectory, &path, libc::ENOTEMPTY));
        }
        self.apply_dir_change(Operation::RemoveDirectory, &path, vec![(path.clone(), None)]).await
    }

    async fn create_dir_all(&self, path: &str) -> Result<()> {
        let path = normalize_path(path);
        self.check_running(Operation::CreateDirectory, &path).await?;
        let mut ends: Vec<usize> = path.match_indices('/').map(|(at, _)| at).collect();
        ends.push(path.len());
        for end in ends {
            let part = &path[..end];
            if !self.state.borrow().is_dir(part) {
                let change = vec![(part.to_owned(), Some(Entry::Dir))];
                self.apply_dir_change(Operation::CreateDirectory, part, change).await?;
            }
            self.sync_dir(parent_of(part)).await?;
        }
        Ok(())
    }

    async fn sync_dir(&self, path: &str) -> Result<()> {
        let path = normalize_path(path);
        self.check_running(Operation::SyncDirectory, &path).await?;
        if !self.state.borrow().is_dir(&path) {
            return Err(io_error(Operation::SyncDirectory, &path, libc::ENOENT));
        }
        let outcome = {
            let mut state = self.state.borrow_mut();
            state.count_sync()
        };
        let pending = self.state.borrow().pending_dir_changes.len();
        self.complete(outcome, Operation::SyncDirectory, &path).await?;
        self.state.borrow_mut().sync_dir_changes(&path, pending);
        Ok(())
    }

    async fn list(&self, path: &str) -> Result<Vec<DirEntry>> {
        let path = normalize_path(path);
        if !self.state.borrow().is_dir(&path) {
            self.check_running(Operation::List, &path).await?;
            self.delay().await;
            return Ok(Vec::new());
        }
        self.sync_dir(&path).await?;
        let state = self.state.borrow();
        let mut entries = Vec::new();
        for (name, entry) in &state.entries {
            if parent_of(name) != path || name.is_empty() {
                continue;
            }
            let file_name = name.rsplit('/').next().unwrap_or(name).to_owned();
            entries.push(match entry {
                Entry::Dir => DirEntry { name: file_name, is_dir: true, length: 0 },
                Entry::File(inode) => {
                    DirEntry { name: file_name, is_dir: false, length: inode.borrow().bytes.len() as u64 }
                }
            });
        }
        entries.sort_unstable();
        Ok(entries)
    }

    async fn free_bytes(&self) -> Result<u64> {
        self.check_running(Operation::FreeBytes, "").await?;
        Ok(self.state.borrow().free_bytes(self.has_claim))
    }

    fn with_claim(&self, claim: Option<Claim>) -> Self {
        Self { state: self.state.clone(), has_claim: claim.is_some() }
    }
}

impl SimFile {
    /// Writes to the volatile cache, extending the file if necessary.
    fn cache_write(&self, offset: usize, bytes: &[u8]) {
        let mut inode = self.inode.borrow_mut();
        let end = offset + bytes.len();
        if end > inode.bytes.len() {
            inode.bytes.resize(end, 0);
            inode.length_is_dirty = true;
        }
        inode.bytes[offset..end].copy_from_slice(bytes);
        inode.dirty.extend(offset / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES));
    }
}

impl DiskFile for SimFile {
    async fn read_at(&self, offset: u64, length: usize) -> Result<Vec<u8>> {
        self.disk.check_running(Operation::Read, &self.path).await?;
        let outcome = self.disk.state.borrow_mut().count_read();
        self.disk.complete(outcome, Operation::Read, &self.path).await?;
        let inode = self.inode.borrow();
        let start = (offset as usize).min(inode.bytes.len());
        let end = start.saturating_add(length).min(inode.bytes.len());
        Ok(inode.bytes[start..end].to_vec())
    }

    async fn write_at(&self, offset: u64, buffer: AlignedBuffer) -> Result<AlignedBuffer> {
        assert!(self.mode != OpenMode::Read, "BUG: write to {}, opened for reading", self.path);
        assert!(offset.is_multiple_of(BLOCK_BYTES as u64), "BUG: write to {} is not aligned", self.path);
        assert!(buffer.len().is_multiple_of(BLOCK_BYTES), "BUG: write to {} is not whole blocks", self.path);
        let delay = self.disk.state.borrow().write_delay.clone();
        if let Some(delay) = delay {
            delay().await;
        }
        if self.disk.state.borrow().is_paused {
            self.disk.state.borrow_mut().stuck_files.insert(self.path.to_string());
        }
        self.disk.check_running(Operation::Write, &self.path).await?;
        let offset = offset as usize;
        let bytes = buffer.as_slice();
        let (outcome, has_space) = {
            let mut state = self.disk.state.borrow_mut();
            let outcome = state.count_write();
            state.written_bytes += bytes.len() as u64;
            let growth_bytes = (offset + bytes.len()).saturating_sub(self.inode.borrow().bytes.len());
            (outcome, state.free_bytes(self.disk.has_claim) >= growth_bytes as u64)
        };
        let applied_bytes = match (has_space, outcome) {
            // A full or failing disk may apply part of the write.
            (false, _) | (_, Outcome::Fails) => {
                let blocks = (bytes.len() / BLOCK_BYTES) as u64;
                let free_blocks =
                    self.disk.state.borrow().free_bytes(self.disk.has_claim) / BLOCK_BYTES as u64;
                let written_blocks = self.disk.state.borrow_mut().random.below(blocks.min(free_blocks) + 1);
                &bytes[..written_blocks as usize * BLOCK_BYTES]
            }
            _ => bytes,
        };
        self.cache_write(offset, applied_bytes);
        self.disk.complete(outcome, Operation::Write, &self.path).await?;
        if !has_space {
            return Err(Error::DiskFull { free_bytes: self.disk.state.borrow().free_bytes(false) });
        }
        if self.mode == OpenMode::WriteDurable {
            self.inode.borrow_mut().sync_range(offset, offset + bytes.len());
        }
        Ok(buffer)
    }

    async fn sync(&self) -> Result<()> {
        self.disk.check_running(Operation::Sync, &self.path).await?;
        let outcome = self.disk.state.borrow_mut().count_sync();
        if outcome == Outcome::Fails {
            self.inode.borrow_mut().fail_sync(&mut self.disk.state.borrow_mut().random);
        }
        // A sync covers only the data written before it started.
        let blocks: Vec<usize> = self.inode.borrow().dirty.iter().copied().collect();
        self.disk.complete(outcome, Operation::Sync, &self.path).await?;
        let mut inode = self.inode.borrow_mut();
        for block in blocks {
            inode.sync_range(block * BLOCK_BYTES, (block + 1) * BLOCK_BYTES);
        }
        inode.sync_length();
        Ok(())
    }

    async fn length(&self) -> Result<u64> {
        self.disk.check_running(Operation::Length, &self.path).await?;
        Ok(self.inode.borrow().bytes.len() as u64)
    }

    async fn truncate(&self, length: u64) -> Result<()> {
        self.disk.check_running(Operation::Truncate, &self.path).await?;
        let outcome = self.disk.state.borrow_mut().count_change();
        {
            let mut inode = self.inode.borrow_mut();
            let length = length as usize;
            inode.bytes.resize(length, 0);
            inode.length_is_dirty = true;
            inode.dirty.retain(|&block| block * BLOCK_BYTES < length);
            if !length.is_multiple_of(BLOCK_BYTES) {
                inode.dirty.insert(length / BLOCK_BYTES);
            }
        }
        self.disk.complete(outcome, Operation::Truncate, &self.path).await
    }

    async fn close(self) -> Result<()> {
        self.inode.borrow_mut().handles -= 1;
        Ok(())
    }
}

fn io_error(operation: Operation, path: &str, errno: i32) -> Error {
    Error::Io { operation, path: path.to_owned(), errno }
}
