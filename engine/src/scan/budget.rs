//! Memory accounting for scans.
//!
//! A scan has two bounds. State that it cannot do without may reach the query's limit. State that only saves
//! time stays within a *target*, which is small enough for the scans of all cores to reach it together.

use std::cell::{Cell, RefCell};

use tidemark_memory::{QueryAccount, Reservation};

use crate::error::{Error, Result};
use crate::limits::CHUNK_BYTES_MAX;

/// Tracks a scan's memory, and charges it to the query. Dropping the budget releases everything.
pub(crate) struct Budget {
    /// Bytes currently reserved.
    used: Cell<u64>,
    peak: Cell<u64>,
    limit: u64,
    target: u64,
    /// The bound of [`Self::reserve`]: the limit or the target.
    max: u64,
    charge: RefCell<Reservation<QueryAccount>>,
}

impl Budget {
    pub(crate) fn new(limit: u64, charge: Option<Reservation<QueryAccount>>) -> Self {
        let charge = charge.unwrap_or_default();
        let target = charge.account().scan_target().min(limit);
        Self { used: Cell::new(0), peak: Cell::new(0), limit, target, max: limit, charge: charge.into() }
    }

    /// Raises the target so that half of it is free, however much the scan's files have taken.
    pub(crate) fn leave_room_after_opening(&mut self) {
        self.target = self.target.max(self.used.get() + self.target / 2).min(self.limit);
    }

    /// Keeps a scan that can read in several passes within the target.
    pub(crate) fn restrict_to_target(&mut self) {
        self.max = self.target;
    }

    /// Returns an empty budget with the same bounds, for memory that must not make this one's buffers
    /// smaller. Returns `None` if there is no account to charge.
    pub(crate) fn sibling(&self) -> Option<Self> {
        let charge = Some(self.charge()).filter(|charge| !charge.account().is_unlimited())?;
        Some(Self { max: self.max, ..Self::new(self.limit, Some(charge)) })
    }

    /// Returns an empty charge to the same account.
    pub(crate) fn charge(&self) -> Reservation<QueryAccount> {
        self.charge.borrow().sibling()
    }

    /// Replaces `charge` with one for rows that have just been decoded, if they are large.
    #[inline]
    pub(crate) fn charge_working_copies(
        &self,
        charge: &mut Option<Reservation<QueryAccount>>,
        bytes: u64,
    ) -> Result<()> {
        *charge = None;
        *charge = self.charge.borrow().for_working_copies(bytes)?;
        Ok(())
    }

    /// Returns the size at which a chunk of long rows ends.
    pub(crate) fn chunk_bytes(&self) -> usize {
        (self.target as usize / 8).clamp(CHUNK_BYTES_MAX / 8, CHUNK_BYTES_MAX)
    }

    /// Reserves `bytes`. Fails like a reservation of the query.
    pub(crate) fn reserve(&self, bytes: u64) -> Result<()> {
        self.reserve_within(bytes, self.max)
    }

    fn reserve_within(&self, bytes: u64, max: u64) -> Result<()> {
        let requested = self.used.get() + bytes;
        if requested > max {
            return Err(Error::Budget { requested, max });
        }
        self.charge.borrow_mut().cover(requested)?;
        self.used.set(requested);
        self.peak.set(self.peak.get().max(requested));
        Ok(())
    }

    pub(crate) fn release(&self, bytes: u64) {
        self.used.set(self.used.get().saturating_sub(bytes));
        let _ = self.charge.borrow_mut().cover(self.used.get());
    }

    /// Resizes one reservation from `reserved` to `new_size` bytes, and updates `reserved` on success.
    pub(crate) fn resize(&self, reserved: &mut u64, new_size: u64) -> Result<()> {
        self.resize_within(reserved, new_size, self.max)
    }

    /// Works like [`resize`](Self::resize), but ignores the target.
    pub(crate) fn resize_required(&self, reserved: &mut u64, new_size: u64) -> Result<()> {
        self.resize_within(reserved, new_size, self.limit)
    }

    /// Works like [`resize`](Self::resize), for state that the query can do without by reading rows.
    /// `Error::Budget` tells it to do so.
    pub(crate) fn resize_optional(&self, reserved: &mut u64, new_size: u64) -> Result<()> {
        match self.resize_within(reserved, new_size, self.target) {
            Err(error) if self.should_fall_back(&error) => {
                Err(Error::Budget { requested: new_size, max: *reserved })
            }
            result => result,
        }
    }

    fn resize_within(&self, reserved: &mut u64, new_size: u64, max: u64) -> Result<()> {
        if new_size > *reserved {
            self.reserve_within(new_size - *reserved, max)?;
        } else {
            self.release(*reserved - new_size);
        }
        *reserved = new_size;
        Ok(())
    }

    /// Returns whether `error` calls for a slower method that needs less memory. That would add to an
    /// overload, so a query that can still start over waits its turn instead.
    pub(crate) fn should_fall_back(&self, error: &Error) -> bool {
        let is_committed = self.charge.borrow().account().is_committed();
        matches!(error, Error::Budget { .. }) || (is_committed && *error == Error::QUERY_POOL_FULL)
    }

    #[cfg(test)]
    pub(crate) fn used(&self) -> u64 {
        self.used.get()
    }

    pub(crate) fn target(&self) -> u64 {
        self.target
    }

    /// Returns the peak usage in bytes.
    pub(crate) fn peak(&self) -> u64 {
        self.peak.get()
    }

    /// Returns whether `bytes` more would leave half of the target free.
    pub(crate) fn can_spare(&self, bytes: u64) -> bool {
        self.used.get() + bytes <= self.target / 2
    }

    /// Returns the bytes left under the target, from which buffers are sized.
    pub(crate) fn free(&self) -> u64 {
        self.target.saturating_sub(self.used.get())
    }
}
