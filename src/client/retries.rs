//! Exponential backoff with jitter and a time limit. The server's `Retry-After` sets a minimum delay.

use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use crate::Error;

const FIRST_WAIT: Duration = Duration::from_millis(100);
const WAIT_MAX: Duration = Duration::from_secs(10);

/// The retry state of one request.
pub(crate) struct Retries {
    begun: Instant,
    limit: Duration,
    wait: Duration,
}

impl Retries {
    pub fn new(limit: Duration) -> Self {
        Self { begun: Instant::now(), limit, wait: FIRST_WAIT }
    }

    /// Returns the delay before the next attempt, or `None` if the request should not be retried.
    pub fn after(&mut self, error: &Error) -> Option<Duration> {
        let Error::Unavailable { retry_after, .. } = error else { return None };
        // Wait a random 50% to 100% of the backoff, so that clients that failed together do not retry
        // together.
        let part = RandomState::new().hash_one(0) as u32;
        let wait = self.wait / 2 + (self.wait / 2).mul_f64(f64::from(part) / f64::from(u32::MAX));
        self.wait = (self.wait * 2).min(WAIT_MAX);
        let wait = wait.max(retry_after.unwrap_or_default());
        let is_in_time = self.begun.elapsed().checked_add(wait).is_some_and(|then| then <= self.limit);
        is_in_time.then_some(wait)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unavailable(retry_after: Option<Duration>) -> Error {
        Error::Unavailable { message: String::new(), status: Some(503), retry_after }
    }

    #[test]
    fn waits_grow_up_to_a_limit() {
        let mut retries = Retries::new(Duration::from_secs(3600));
        let waits: Vec<_> = (0..12).filter_map(|_| retries.after(&unavailable(None))).collect();
        assert!((FIRST_WAIT / 2..=FIRST_WAIT).contains(&waits[0]), "{waits:?}");
        assert!((WAIT_MAX / 2..=WAIT_MAX).contains(&waits[11]), "{waits:?}");
    }

    #[test]
    fn the_server_says_when_and_the_limit_holds() {
        let mut retries = Retries::new(Duration::from_secs(60));
        let seconds = |seconds| Some(Duration::from_secs(seconds));
        assert_eq!(retries.after(&unavailable(seconds(30))), seconds(30));
        assert_eq!(retries.after(&unavailable(seconds(61))), None);
        assert_eq!(retries.after(&unavailable(seconds(u64::MAX))), None);
        assert_eq!(retries.after(&Error::Refused { status: 400, message: String::new() }), None);
        assert_eq!(Retries::new(Duration::ZERO).after(&unavailable(None)), None);
    }
}
