//! The minimum rate of a request body.
//!
//! A sender must deliver as many bytes as its request holds once per [`TURNOVER_MS`]. Only time spent waiting
//! for the socket counts, and a slow sender is disconnected only while other requests wait for its memory.

use std::cell::{Cell, RefCell};

use tidemark_memory::{Pool, Reservation};

const TURNOVER_MS: u64 = 60_000;

/// How far a sender may fall behind. This is half of the default `write-timeout`, so that waiters outlast it.
const LAG_MS_MAX: u64 = 5_000;

/// Disconnecting a request that holds less would help nobody.
const HELD_BYTES_MIN: u64 = 1 << 10;

/// The progress of the body that a connection is receiving.
#[derive(Default)]
pub(super) struct Upload {
    /// The pool that the body is charged to, and its charge.
    charge: RefCell<Option<(Pool, u64)>>,
    lag_ms: Cell<u64>,
    last_tick_ms: Cell<Option<u64>>,
}

impl Upload {
    pub(super) fn set_charge(&self, reservation: &Reservation) {
        if reservation.bytes() >= HELD_BYTES_MIN {
            self.charge.replace(Some((reservation.account().clone(), reservation.bytes())));
        }
    }

    pub(super) fn record_bytes(&self, count: usize) {
        if let Some((_, held)) = &*self.charge.borrow() {
            self.lag_ms.set(self.lag_ms.get().saturating_sub(count as u64 * TURNOVER_MS / held));
        }
    }

    pub(super) fn end(&self) {
        self.charge.take();
        self.lag_ms.take();
        self.last_tick_ms.take();
    }

    /// Advances the time, and returns whether the sender must be disconnected.
    pub(super) fn tick(&self, now_ms: u64, awaits_socket: bool) -> bool {
        let charge = self.charge.borrow();
        let Some((pool, _)) = &*charge else { return false };
        let elapsed_ms = now_ms.saturating_sub(self.last_tick_ms.replace(Some(now_ms)).unwrap_or(now_ms));
        if awaits_socket {
            self.lag_ms.set((self.lag_ms.get() + elapsed_ms).min(LAG_MS_MAX));
        }
        awaits_socket && self.lag_ms.get() == LAG_MS_MAX && pool.is_stalled()
    }
}
