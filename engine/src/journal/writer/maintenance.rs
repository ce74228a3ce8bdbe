//! Releases old segments and manages spares, under a lock that appends never wait for.

use super::Journal;
use crate::disk::Disk;
use crate::error::Result;
use crate::journal::segment::{Segment, Spare, quarantine, spare_name};

impl<D: Disk> Journal<D> {
    /// Releases the segments whose records all have sequence numbers less than `below`, oldest first. If a
    /// removal fails, the journal remains writable and the next call retries it.
    pub async fn release(&self, below: u64) -> Result<()> {
        let _guard = self.maintenance_lock.lock().await;
        self.remove_superseded().await?;
        while let Some(segment) = self.releasable(below) {
            self.check_writable()?;
            let is_recycled = segment.is_recyclable
                && self.options.recycles(segment.file_bytes)
                && !segment.is_corrupt
                && self.spare_count() < self.state.borrow().spares_max;
            let release_result = match is_recycled {
                true => self.recycle(&segment).await,
                false => self.remove(&segment).await,
            };
            release_result.map_err(|error| self.handle_io_error(error))?;
            let mut state = self.state.borrow_mut();
            state.sealed.pop_front();
            state.live_bytes -= segment.used_bytes;
            if is_recycled {
                state.spares.push(Spare { epoch: segment.id.epoch, file_bytes: segment.file_bytes });
            }
        }
        Ok(())
    }

    /// Returns the size of the records that [`Journal::release`] would release.
    pub(crate) fn releasable_bytes(&self, below: u64) -> u64 {
        let state = self.state.borrow();
        let next = state.sealed.iter().skip(1).chain(state.active.as_ref().map(|active| &active.segment));
        let releasable =
            state.sealed.iter().zip(next).take_while(|(_, next)| next.id.first_sequence <= below);
        releasable.map(|(segment, _)| segment.used_bytes).sum()
    }

    /// Returns the free space of the journal's file system.
    pub(crate) async fn free_bytes(&self) -> Result<u64> {
        self.disk.free_bytes_in(&self.dir).await
    }

    /// Returns whether a spare should be created now, before the active segment fills up.
    pub(crate) fn needs_spare(&self) -> bool {
        let state = self.state.borrow();
        let is_half_full =
            state.active.as_ref().is_some_and(|active| active.offset * 2 > self.options.segment_bytes);
        state.is_preallocating && is_half_full && state.spares.is_empty() && state.write_error.is_none()
    }

    /// Zeroes a spare segment if one is needed. This takes about 10 ms of disk time and does not block the
    /// core.
    pub(crate) async fn make_spare(&self) -> Result<()> {
        let _guard = self.maintenance_lock.lock().await;
        if !self.needs_spare() {
            return Ok(());
        }
        self.check_free_space(self.options.segment_bytes).await?;
        let epoch = self.allocate_epoch();
        self.create_zeroed("spare.tmp", &self.path(&spare_name(epoch)), self.options.segment_bytes).await?;
        self.state.borrow_mut().spares.push(Spare { epoch, file_bytes: self.options.segment_bytes });
        Ok(())
    }

    /// Sets how many released segments are kept for reuse, and removes the spares beyond that.
    pub(crate) async fn limit_spares(&self, count: usize) -> Result<()> {
        self.state.borrow_mut().spares_max = count;
        self.remove_spares(count).await
    }

    /// Removes the spare segments. Called when the core is idle.
    pub(crate) async fn drop_spares(&self) -> Result<()> {
        self.remove_spares(0).await
    }

    async fn remove_spares(&self, kept: usize) -> Result<()> {
        let _guard = self.maintenance_lock.lock().await;
        if self.spare_count() <= kept {
            return Ok(());
        }
        let take_next = || {
            let spares = &mut self.state.borrow_mut().spares;
            (spares.len() > kept).then(|| spares.remove(0))
        };
        while let Some(spare) = take_next() {
            let removed = self.disk.remove_file(&self.path(&spare_name(spare.epoch))).await;
            removed.inspect_err(|_| self.state.borrow_mut().spares.push(spare))?;
        }
        self.disk.sync_dir(&self.dir).await
    }

    // The following methods require `maintenance_lock`.

    /// Returns the oldest segment if all of its records have sequence numbers less than `below`.
    fn releasable(&self, below: u64) -> Option<Segment> {
        let state = self.state.borrow();
        let oldest = state.sealed.front()?;
        // Never release the newest segment, because replay derives the next sequence number from its name.
        let next = state.sealed.get(1).or(state.active.as_ref().map(|active| &active.segment))?;
        (next.id.first_sequence <= below).then_some(*oldest)
    }

    async fn recycle(&self, segment: &Segment) -> Result<()> {
        let spare = self.path(&spare_name(segment.id.epoch));
        self.disk.rename(&self.path(&segment.name()), &spare).await?;
        self.disk.sync_dir(&self.dir).await
    }

    async fn remove(&self, segment: &Segment) -> Result<()> {
        match segment.is_corrupt {
            true => quarantine(&self.disk, &self.dir, &segment.name()).await?,
            false => self.disk.remove_file(&self.path(&segment.name())).await?,
        }
        self.disk.sync_dir(&self.dir).await
    }

    pub(super) async fn remove_superseded(&self) -> Result<()> {
        loop {
            let Some(segment) = self.state.borrow().superseded.last().copied() else {
                return Ok(());
            };
            self.check_writable()?;
            self.remove(&segment).await.map_err(|error| self.handle_io_error(error))?;
            self.state.borrow_mut().superseded.pop();
        }
    }
}
