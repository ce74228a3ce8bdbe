//! Sizes the requests of a transfer, so that each takes a few seconds on any link.
//!
//! No timeout depends on the size. It bounds what a broken connection wastes, and how long concurrent
//! transfers go without a response.

use std::cell::Cell;
use std::time::Duration;

use tidemark_engine::disk::BLOCK_BYTES;

/// Takes two seconds at 256 kbit/s. A fast network reaches a megabyte with the third request.
const INITIAL_BYTES: u64 = 64 << 10;

/// A request that is faster grows by `GROWTH`, and one that is slower is halved.
const FAST: Duration = Duration::from_secs(2);
const SLOW: Duration = Duration::from_secs(10);
const GROWTH: u64 = 4;

const _: () = assert!(FAST.as_secs() * GROWTH < SLOW.as_secs(), "the size would oscillate");

pub(crate) struct RequestSize {
    bytes: Cell<u64>,
    bytes_max: u64,
}

impl RequestSize {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self { bytes: Cell::new(INITIAL_BYTES.min(bytes_max)), bytes_max }
    }

    /// Returns the size of the next request: the maximum, or a multiple of the disk's block size.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.get()
    }

    /// Records how long a request for `bytes` took, or `None` if it got no response.
    pub(crate) fn record(&self, bytes: u64, elapsed: Option<Duration>) {
        let next = match elapsed {
            Some(elapsed) if elapsed <= FAST => self.bytes().max(bytes.saturating_mul(GROWTH)),
            Some(elapsed) if elapsed <= SLOW => return,
            _ => self.bytes().div_ceil(2),
        };
        let aligned = next.checked_next_multiple_of(BLOCK_BYTES as u64).unwrap_or(next);
        self.bytes.set(aligned.min(self.bytes_max));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends requests, each as KiB and the seconds that it takes, and checks the next size in bytes.
    #[track_caller]
    fn check(bytes_max: u64, requests: &[(u64, Option<u64>)], expected: u64) {
        let size = RequestSize::new(bytes_max);
        requests.iter().for_each(|(kib, seconds)| size.record(kib << 10, seconds.map(Duration::from_secs)));
        assert_eq!(size.bytes(), expected);
    }

    #[test]
    fn size_follows_the_time_that_requests_take() {
        check(512_000, &[], 64 << 10);
        check(512_000, &[(64, Some(0))], 256 << 10);
        check(512_000, &[(64, Some(0)), (256, Some(2))], 512_000);
        check(512_000, &[(1, Some(0)), (1, Some(0))], 64 << 10);
        check(512_000, &[(64, Some(5))], 64 << 10);
        check(512_000, &[(64, Some(11))], 32 << 10);
        check(512_000, &[(64, None); 9], BLOCK_BYTES as u64);
        check(1, &[(64, None), (64, Some(0))], 1);
    }
}
