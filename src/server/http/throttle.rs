//! Limits the number of concurrent and queued writes.
//!
//! The limits are configured per node. Each core enforces its share, rounded up.

use std::cell::Cell;
use std::time::Duration;

use tidemark_memory::{Pool, Reservation};
use tidemark_runtime::Runtime;

use crate::cores::counters::GaugeGuard;
use crate::error::ApiError;

pub(crate) struct Throttle {
    /// Permits for concurrent writes, or `None` for no limit.
    permits: Option<Pool>,
    /// This core's share of `max-enqueued-write-limit`.
    waiting_max: u64,
    /// The number of writes that are waiting for a permit.
    waiting: Cell<u64>,
    /// How long a write may wait for a permit. Zero means no limit.
    wait_timeout: Duration,
}

impl Throttle {
    pub(crate) fn new(config: &tidemark_config::Http, cores: usize) -> Self {
        let share = |total: u64| total.div_ceil(cores.max(1) as u64);
        let permits = share(config.max_concurrent_write_limit);
        Self {
            permits: (permits > 0).then(|| Pool::new("write permits", permits)),
            waiting_max: share(config.max_enqueued_write_limit),
            waiting: Cell::default(),
            wait_timeout: config.enqueued_write_timeout.std(),
        }
    }

    /// Waits for a permit to run one write, if they are limited. Fails if the queue is full or the wait times
    /// out.
    pub(crate) async fn acquire(&self, runtime: &Runtime) -> Result<Option<Reservation>, ApiError> {
        let Some(permits) = &self.permits else { return Ok(None) };
        if let Ok(permit) = permits.try_reserve(1) {
            return Ok(Some(permit));
        }
        if self.waiting.get() >= self.waiting_max {
            return Err(ApiError::overload("request throttled, queue full"));
        }
        let _waiting = GaugeGuard::new(&self.waiting);
        let permit = if self.wait_timeout.is_zero() {
            Some(permits.reserve(1).await)
        } else {
            runtime.timeout(self.wait_timeout, permits.reserve(1)).await
        };
        match permit {
            Some(Ok(permit)) => Ok(Some(permit)),
            _ => Err(ApiError::overload("request throttled, exceeds timeout")),
        }
    }
}

#[cfg(all(test, feature = "sim"))]
#[allow(clippy::unwrap_used, reason = "a test may panic")]
mod tests {
    use tidemark_runtime::sim::Simulation;

    use super::*;

    #[test]
    fn excess_writes_are_queued_then_rejected() {
        let simulation = Simulation::new(1);
        let runtime = simulation.runtime();
        simulation.block_on(async move {
            let throttle = Throttle {
                permits: Some(Pool::new("write permits", 1)),
                waiting_max: 1,
                waiting: Cell::default(),
                wait_timeout: Duration::from_secs(30),
            };
            let first = throttle.acquire(&runtime).await.ok();
            let second = throttle.acquire(&runtime);
            let third = async {
                runtime.sleep(Duration::from_secs(1)).await;
                throttle.acquire(&runtime).await.err().map(|error| error.text)
            };
            let (second, third) = futures_lite::future::zip(second, third).await;
            assert_eq!(
                second.err().map(|error| error.text).as_deref(),
                Some("request throttled, exceeds timeout")
            );
            assert_eq!(third.as_deref(), Some("request throttled, queue full"));
            drop(first);
            assert!(throttle.acquire(&runtime).await.is_ok());
        });
    }
}
