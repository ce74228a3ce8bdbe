//! The parameters of a core's scheduling.

use std::time::Duration;

use crate::Priority;

/// Time slices for queries, after which a core polls for messages from other cores and completed I/O.
///
/// A write needs about eight such polls, so these values determine write latency while queries run. Shorter
/// slices slow queries down: by 2% at 250 µs, 4% at 100 µs, and 6% at 50 µs.
pub(crate) const INTERACTIVE_SLICE: Duration = Duration::from_micros(150);
pub(crate) const QUERY_SLICE: Duration = Duration::from_micros(100);

/// Time slice for all other work. With 5 ms (and 100 ms for background work), waiting for messages between
/// busy cores dominated write and query latency.
pub(crate) const DEFAULT_SLICE: Duration = Duration::from_micros(500);

/// An idle core may spin for this long before it sleeps, which cuts the latency of a message between busy
/// cores from 25 µs to 7 µs. Spinning for longer takes CPU time from other processes.
pub(crate) const SPIN_BEFORE_PARK: Duration = Duration::from_micros(20);

/// Time for a client on the same machine to wake up, read a response, and send its next query.
pub(crate) const SPIN_TIME: Duration = Duration::from_micros(100);

/// Returns a queue's CPU shares, which apply when all queues are busy, and its maximum time slice.
///
/// glommio allows at most 1,000 shares. On a core that is saturated with writes, a long query (one that has
/// run for more than 8 ms) gets one seventh of the time, the same as background work. With 400 shares it got
/// two fifths, which delayed writes.
pub(crate) fn queue_settings(priority: Priority) -> (usize, Duration) {
    match priority {
        Priority::Control => (1000, DEFAULT_SLICE),
        Priority::Ingest => (600, DEFAULT_SLICE),
        Priority::Interactive => (500, INTERACTIVE_SLICE),
        Priority::Query => (100, QUERY_SLICE),
        Priority::Background => (100, DEFAULT_SLICE),
    }
}
