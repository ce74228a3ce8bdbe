//! The clocks of the production backends.

use std::sync::LazyLock;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

/// The origin of monotonic time for all cores.
static STARTED: LazyLock<Instant> = LazyLock::new(Instant::now);

pub(crate) fn wall_ns() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as i64)
}

pub(crate) fn monotonic_ns() -> u64 {
    STARTED.elapsed().as_nanos() as u64
}
