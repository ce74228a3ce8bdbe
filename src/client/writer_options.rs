//! The settings of the blocking and async writers.

use std::time::Duration;

/// Deprecated alias of [`WriterOptions`].
#[deprecated(note = "renamed to `WriterOptions`")]
pub type Batching = WriterOptions;

/// The batching and buffer limits of a [`Writer`](crate::Writer).
#[derive(Debug, Clone)]
pub struct WriterOptions {
    /// A batch is sent as soon as it has this many points.
    pub points: usize,
    /// A smaller batch is sent when its first point has waited this long.
    pub interval: Duration,
    /// The maximum bytes of line protocol that is queued, in flight, or kept after running out of retries. In
    /// addition, a writer without an error callback keeps up to about this many bytes (at least 1 MiB) of
    /// rejected batches, which its next flush returns.
    pub buffer_bytes: usize,
}

impl Default for WriterOptions {
    fn default() -> Self {
        Self { points: 5_000, interval: Duration::from_secs(1), buffer_bytes: 64 << 20 }
    }
}
