//! Per-shard retry delays, so that a shard that keeps failing does not delay the others.

use std::collections::BTreeMap;
use std::time::Duration;

use tidemark_engine::model::ShardId;

/// The delay after a shard's first failure. It doubles with each further failure.
const INITIAL_DELAY: Duration = Duration::from_secs(2);

/// Tracks the consecutive failures of each shard. Times are monotonic, in nanoseconds.
pub(super) struct ShardBackoff {
    delay_max: Duration,
    failures: BTreeMap<ShardId, Failures>,
}

#[derive(Default)]
struct Failures {
    count: u32,
    retry_at_ns: u64,
}

impl ShardBackoff {
    pub(super) fn new(delay_max: Duration) -> Self {
        Self { delay_max, failures: BTreeMap::new() }
    }

    pub(super) fn is_due(&self, shard: ShardId, now_ns: u64) -> bool {
        self.failures.get(&shard).is_none_or(|failures| now_ns >= failures.retry_at_ns)
    }

    pub(super) fn failure_count(&self, shard: ShardId) -> u32 {
        self.failures.get(&shard).map_or(0, |failures| failures.count)
    }

    pub(super) fn record_failure(&mut self, shard: ShardId, now_ns: u64) {
        let failures = self.failures.entry(shard).or_default();
        let delay = INITIAL_DELAY.saturating_mul(2u32.saturating_pow(failures.count)).min(self.delay_max);
        failures.count = failures.count.saturating_add(1);
        failures.retry_at_ns = now_ns + delay.as_nanos() as u64;
    }

    /// Forgets the shards that no longer need a retry.
    pub(super) fn retain(&mut self, is_pending: impl Fn(ShardId) -> bool) {
        self.failures.retain(|shard, _| is_pending(*shard));
    }
}
