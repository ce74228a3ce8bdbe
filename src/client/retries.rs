//! Exponential backoff with jitter and a time limit. The server's `Retry-After` sets a minimum delay.

use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use crate::Error;

const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// The retry state of one request.
pub(crate) struct Retries {
    started_at: Instant,
    time_limit: Duration,
    backoff: Duration,
}

impl Retries {
    pub fn new(limit: Duration) -> Self {
        Self { started_at: Instant::now(), time_limit: limit, backoff: INITIAL_BACKOFF }
    }

    /// Returns the delay before the next attempt, or `None` if the request should not be retried.
    pub fn next_delay(&mut self, error: &Error) -> Option<Duration> {
        let Error::Unavailable { retry_after, .. } = error else { return None };
        // Wait a random 50% to 100% of the backoff, so that clients that failed together do not retry
        // together.
        let jitter = RandomState::new().hash_one(0) as u32;
        let wait = self.backoff / 2 + (self.backoff / 2).mul_f64(f64::from(jitter) / f64::from(u32::MAX));
        self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
        let wait = wait.max(retry_after.unwrap_or_default());
        let is_in_time =
            self.started_at.elapsed().checked_add(wait).is_some_and(|then| then <= self.time_limit);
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
    fn backoff_grows_up_to_a_limit() {
        let mut retries = Retries::new(Duration::from_secs(3600));
        let waits: Vec<_> = (0..12).filter_map(|_| retries.next_delay(&unavailable(None))).collect();
        assert!((INITIAL_BACKOFF / 2..=INITIAL_BACKOFF).contains(&waits[0]), "{waits:?}");
        assert!((BACKOFF_MAX / 2..=BACKOFF_MAX).contains(&waits[11]), "{waits:?}");
    }

    #[test]
    fn retry_after_is_honored_within_the_time_limit() {
        let mut retries = Retries::new(Duration::from_secs(3600));
        let seconds = |seconds| Some(Duration::from_secs(seconds));
        assert_eq!(retries.next_delay(&unavailable(seconds(30))), seconds(30));
        assert_eq!(retries.next_delay(&unavailable(seconds(3601))), None);
        assert_eq!(retries.next_delay(&unavailable(seconds(u64::MAX))), None);
        assert_eq!(retries.next_delay(&Error::Refused { status: 400, message: String::new() }), None);
        assert_eq!(Retries::new(Duration::ZERO).next_delay(&unavailable(None)), None);
    }
}
