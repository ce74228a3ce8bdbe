//! Flow control and stream scheduling.
//!
//! - **Requests** are admitted in full or not at all. The client starts a request only if it fits in the
//!   server's window together with all other open calls, so partially sent requests cannot deadlock. The end
//!   of the response frees the request's share of the window, so no separate frame is needed for that.
//! - **Responses** are sent as fast as the client consumes them. For each stream, the client grants credit as
//!   a cumulative byte count, so repeating a grant is harmless.
//! - **Scheduling** is round-robin, one frame at a time. Urgent streams go before all others.

use std::collections::VecDeque;

use super::CloseReason;

/// Fixed cost of a request in addition to its size. It bounds the number of concurrent calls.
const CALL_OVERHEAD_BYTES: u64 = 512;

/// Tracks the in-flight requests of one class (urgent or normal) on a connection. Both sides do the same
/// accounting.
#[derive(Debug)]
pub(crate) struct RequestWindow {
    limit: u64,
    used: u64,
}

impl RequestWindow {
    pub(crate) fn new(limit_bytes: u32) -> Self {
        Self { limit: u64::from(limit_bytes), used: 0 }
    }

    /// Returns the cost of a request. A request larger than the limit uses the entire window.
    fn cost(&self, size: u32) -> u64 {
        (u64::from(size) + CALL_OVERHEAD_BYTES).min(self.limit)
    }

    /// Reserves space for a request and returns whether it fit.
    pub(crate) fn try_reserve(&mut self, size: u32) -> bool {
        let fits = self.used + self.cost(size) <= self.limit;
        if fits {
            self.used += self.cost(size);
        }
        fits
    }

    pub(crate) fn release(&mut self, size: u32) {
        self.used -= self.cost(size);
    }
}

/// Flow control window of one response. Both counters are cumulative byte counts modulo 2^32.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ResponseWindow {
    granted: u32,
    used: u32,
}

impl ResponseWindow {
    pub(crate) fn new(granted: u32) -> Self {
        Self { granted, used: 0 }
    }

    /// Returns the number of bytes that may still be sent.
    pub(crate) fn available(&self) -> u32 {
        self.granted.wrapping_sub(self.used)
    }

    pub(crate) fn spend(&mut self, bytes: usize) -> Result<(), CloseReason> {
        if bytes > self.available() as usize {
            return Err(CloseReason::WindowExceeded);
        }
        self.used = self.used.wrapping_add(bytes as u32);
        Ok(())
    }

    /// Applies a cumulative grant from the peer. A smaller total is stale and is ignored.
    pub(crate) fn apply_grant(&mut self, total: u32) {
        if total.wrapping_sub(self.granted) <= u32::MAX / 2 {
            self.granted = total;
        }
    }

    /// Grows the available window to `bytes` and returns the new total to send to the peer. Does nothing and
    /// returns `None` if the increase is too small to justify a frame.
    pub(crate) fn grant(&mut self, bytes: u32) -> Option<u32> {
        let increase = bytes.saturating_sub(self.available());
        let should_grant = increase > 0 && increase >= bytes / 2;
        should_grant.then(|| {
            self.granted = self.granted.wrapping_add(increase);
            self.granted
        })
    }
}

/// Returns the class of a stream: 0 if it is urgent, 1 otherwise. Urgent streams have even IDs.
pub(crate) fn flow_class(stream: u32) -> usize {
    stream as usize % 2
}

/// Round-robin queue of streams with data to send. Urgent streams go first.
#[derive(Debug, Default)]
pub(crate) struct SendQueue([VecDeque<u32>; 2]);

impl SendQueue {
    pub(crate) fn push(&mut self, stream: u32) {
        self.0[flow_class(stream)].push_back(stream);
    }

    /// Lets a stream keep its turn.
    pub(crate) fn push_front(&mut self, stream: u32) {
        self.0[flow_class(stream)].push_front(stream);
    }

    pub(crate) fn pop(&mut self) -> Option<u32> {
        self.0.iter_mut().find_map(VecDeque::pop_front)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_request_uses_the_entire_window() {
        let mut window = RequestWindow::new(10_000);
        assert!(window.try_reserve(1_000_000) && !window.try_reserve(0));
        window.release(1_000_000);
        assert!(window.try_reserve(4_000) && window.try_reserve(4_000) && !window.try_reserve(4_000));
        window.release(4_000);
        window.release(4_000);
        assert_eq!(window.used, 0);
    }

    #[test]
    fn credit_wraps_around_and_ignores_stale_grants() {
        let (mut sender, mut receiver) = (ResponseWindow::new(100), ResponseWindow::new(100));
        let mut sent = 0u64;
        while sent < 3 << 32 {
            let bytes = sender.available() as usize;
            assert!(sender.spend(bytes).is_ok() && receiver.spend(bytes).is_ok());
            assert!(sender.spend(1).is_err() && receiver.spend(1).is_err());
            sent += bytes as u64;
            let before = sender.granted;
            let total = receiver.grant(1 << 29);
            assert!(total.is_some());
            sender.apply_grant(total.unwrap_or_default());
            sender.apply_grant(before);
            assert_eq!(sender.available(), 1 << 29);
        }
    }

    #[test]
    fn small_credit_increase_is_not_sent() {
        let mut window = ResponseWindow::new(100);
        assert!(window.spend(49).is_ok() && window.grant(100).is_none());
        assert!(window.spend(1).is_ok());
        assert_eq!(window.grant(100), Some(150));
    }
}
