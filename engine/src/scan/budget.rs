//! Memory accounting for scans.

use std::cell::{Cell, RefCell};

use crate::error::{Error, Result};
use crate::pool::Reservation;

/// Optional state up to this size is always allowed, because reading rows would not need less.
const OPTIONAL_BYTES_MIN: u64 = 256 << 10;

/// Tracks a scan's memory against its own limit and, if it has a reservation, against the core's query pool.
/// Dropping the budget releases everything.
pub(crate) struct Budget {
    /// Bytes currently reserved.
    used: Cell<u64>,
    peak: Cell<u64>,
    /// The scan's limit in bytes.
    max: u64,
    /// The scan's share of the memory pool that all queries on this core use.
    reservation: Option<RefCell<Reservation>>,
}

impl Budget {
    pub(crate) fn new(max: u64, reservation: Option<Reservation>) -> Self {
        Self { used: Cell::new(0), peak: Cell::new(0), max, reservation: reservation.map(RefCell::new) }
    }

    /// Reserves `bytes`. Returns `Error::Budget` if that would exceed the scan's limit or the core's pool.
    pub(crate) fn reserve(&self, bytes: u64) -> Result<()> {
        let requested = self.used.get() + bytes;
        if requested > self.max {
            return Err(Error::Budget { requested, max: self.max });
        }
        if let Some(reservation) = &self.reservation {
            let mut reservation = reservation.borrow_mut();
            reservation
                .grow(bytes)
                .map_err(|_| Error::Budget { requested, max: self.used.get() + reservation.pool_free() })?;
        }
        self.used.set(requested);
        self.peak.set(self.peak.get().max(requested));
        Ok(())
    }

    pub(crate) fn release(&self, bytes: u64) {
        let bytes = bytes.min(self.used.get());
        self.used.set(self.used.get() - bytes);
        if let Some(reservation) = &self.reservation {
            reservation.borrow_mut().shrink(bytes);
        }
    }

    /// Resizes one reservation from `reserved` to `new_size` bytes, and updates `reserved` on success.
    pub(crate) fn resize(&self, reserved: &mut u64, new_size: u64) -> Result<()> {
        if new_size > *reserved {
            self.reserve(new_size - *reserved)?;
        } else {
            self.release(*reserved - new_size);
        }
        *reserved = new_size;
        Ok(())
    }

    /// Works like [`resize`](Self::resize), for state that the query can do without by reading rows. Such
    /// state leaves half of the core's pool to the queries that have no alternative.
    pub(crate) fn resize_optional(&self, reserved: &mut u64, new_size: u64) -> Result<()> {
        if let Some(reservation) = &self.reservation
            && new_size > OPTIONAL_BYTES_MIN.max(*reserved)
        {
            let reservation = reservation.borrow();
            let max = *reserved + reservation.pool_free().saturating_sub(reservation.pool_max() / 2);
            if new_size > max {
                return Err(Error::Budget { requested: new_size, max });
            }
        }
        self.resize(reserved, new_size)
    }

    #[cfg(test)]
    pub(crate) fn used(&self) -> u64 {
        self.used.get()
    }

    /// Returns the peak usage in bytes.
    pub(crate) fn peak(&self) -> u64 {
        self.peak.get()
    }

    /// Returns the bytes left under the scan's own limit. The core's pool may have less available.
    pub(crate) fn free(&self) -> u64 {
        self.max - self.used.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pool::Pool;

    #[test]
    fn optional_state_of_all_scans_leaves_half_of_the_pool() {
        let pool = Pool::new("query", 16 << 20);
        let [first, second] = [(); 2].map(|()| Budget::new(8 << 20, pool.reserve(0).ok()));
        assert_eq!(first.resize_optional(&mut 0, 6 << 20), Ok(()));
        assert!(matches!(second.resize_optional(&mut 0, 3 << 20), Err(Error::Budget { .. })));
        assert_eq!(second.reserve(8 << 20), Ok(()));
    }
}
