//! Flow control and stream scheduling.
//!
//! - **Requests** are admitted in full or not at all. The client starts a request only if it fits in the
//!   server's window together with all other open calls. Partially sent requests therefore cannot deadlock,
//!   and no frame is needed to return credit, because the end of the response returns it.
//! - **Responses** are sent as fast as the client consumes them. For each stream, the client grants credit as
//!   a cumulative byte count, so repeating a grant is harmless.
//! - **Scheduling** is round-robin, one frame at a time. Urgent streams go before all others.

use std::collections::VecDeque;

use super::Reason;

/// Fixed cost of a request in addition to its size. It bounds the number of concurrent calls.
const CALL_BYTES: u64 = 512;

/// Tracks the in-flight requests of one class (urgent or normal) on a connection. Both sides do the same
/// accounting.
#[derive(Debug)]
pub struct Requests {
    limit: u64,
    used: u64,
}

impl Requests {
    pub fn new(limit_bytes: u32) -> Self {
        Self { limit: u64::from(limit_bytes), used: 0 }
    }

    /// Returns the cost of a request. A request larger than the limit uses the entire window.
    fn cost(&self, size: u32) -> u64 {
        (u64::from(size) + CALL_BYTES).min(self.limit)
    }

    /// Reserves space for a request and returns whether it fit.
    pub fn begin(&mut self, size: u32) -> bool {
        let fits = self.used + self.cost(size) <= self.limit;
        if fits {
            self.used += self.cost(size);
        }
        fits
    }

    pub fn end(&mut self, size: u32) {
        self.used -= self.cost(size);
    }

    pub fn is_empty(&self) -> bool {
        self.used == 0
    }
}

/// Flow control window of one response. Both counters are cumulative byte counts modulo 2^32.
#[derive(Debug, Clone, Copy)]
pub struct Allowance {
    given: u32,
    used: u32,
}

impl Allowance {
    pub fn new(given: u32) -> Self {
        Self { given, used: 0 }
    }

    /// Returns the number of bytes that may still be sent.
    pub fn room(&self) -> u32 {
        self.given.wrapping_sub(self.used)
    }

    pub fn spend(&mut self, bytes: usize) -> Result<(), Reason> {
        if bytes > self.room() as usize {
            return Err(Reason::Overdrawn);
        }
        self.used = self.used.wrapping_add(bytes as u32);
        Ok(())
    }

    /// Applies a cumulative grant from the peer. A smaller total is stale and is ignored.
    pub fn raise(&mut self, total: u32) {
        if total.wrapping_sub(self.given) <= u32::MAX / 2 {
            self.given = total;
        }
    }

    /// Grows the available window to `bytes` and returns the new total to send to the peer. Does nothing and
    /// returns `None` if the increase is too small to justify a frame.
    pub fn allow(&mut self, bytes: u32) -> Option<u32> {
        let more = bytes.saturating_sub(self.room());
        let is_worth = more > 0 && more >= bytes / 2;
        is_worth.then(|| {
            self.given = self.given.wrapping_add(more);
            self.given
        })
    }
}

/// Returns whether a stream is urgent. Urgent streams have even IDs.
pub fn is_urgent(stream: u32) -> bool {
    stream.is_multiple_of(2)
}

/// Round-robin queue of streams with data to send. Urgent streams go first.
#[derive(Debug, Default)]
pub struct Turns {
    urgent: VecDeque<u32>,
    others: VecDeque<u32>,
}

impl Turns {
    pub fn push(&mut self, stream: u32) {
        if is_urgent(stream) { self.urgent.push_back(stream) } else { self.others.push_back(stream) }
    }

    pub fn next(&mut self) -> Option<u32> {
        self.urgent.pop_front().or_else(|| self.others.pop_front())
    }

    pub fn is_empty(&self) -> bool {
        self.urgent.is_empty() && self.others.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_larger_than_the_limit_goes_alone() {
        let mut requests = Requests::new(10_000);
        assert!(requests.begin(1_000_000) && !requests.begin(0));
        requests.end(1_000_000);
        assert!(requests.begin(4_000) && requests.begin(4_000) && !requests.begin(4_000));
        requests.end(4_000);
        requests.end(4_000);
        assert!(requests.is_empty());
    }

    #[test]
    fn totals_pass_the_greatest_number_and_may_be_repeated() {
        let (mut sender, mut receiver) = (Allowance::new(100), Allowance::new(100));
        let mut sent = 0u64;
        while sent < 3 << 32 {
            let bytes = sender.room() as usize;
            assert!(sender.spend(bytes).is_ok() && receiver.spend(bytes).is_ok());
            assert!(sender.spend(1).is_err() && receiver.spend(1).is_err());
            sent += bytes as u64;
            let before = sender.given;
            let total = receiver.allow(1 << 29);
            assert!(total.is_some());
            sender.raise(total.unwrap_or_default());
            sender.raise(before);
            assert_eq!(sender.room(), 1 << 29);
        }
    }

    #[test]
    fn little_more_is_not_worth_a_frame() {
        let mut allowance = Allowance::new(100);
        assert!(allowance.spend(49).is_ok() && allowance.allow(100).is_none());
        assert!(allowance.spend(1).is_ok());
        assert_eq!(allowance.allow(100), Some(150));
    }
}
