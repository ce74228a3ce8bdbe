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
    /// The maximum bytes of line protocol in the buffer. This counts batches that are queued, in flight, or
    /// kept because their retries ran out.
    ///
    /// Batches that the server rejected do not count. Without an error callback, they are kept until the next
    /// flush, up to a separate limit of the same size (at least 1 MiB).
    pub buffer_bytes: usize,
}

impl Default for WriterOptions {
    fn default() -> Self {
        Self { points: 5_000, interval: Duration::from_secs(1), buffer_bytes: 64 << 20 }
    }
}
