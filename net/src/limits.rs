//! The crate's limits and timeouts, with their rationale.

use std::time::Duration;

/// Maximum size of hyper's buffer per connection. A typical TSBS body of 200 KB arrives in one or two reads.
/// A smaller buffer needs more system calls, and a larger one more memory.
pub(crate) const READ_BUFFER_BYTES_MAX: usize = 256 << 10;

/// Maximum number of headers per request. This many typical headers fit in the read buffer along with a long
/// request line.
pub(crate) const HEADERS_MAX: usize = 100;

/// Maximum bytes of a request line passed to hyper, which rejects URLs over 65,534 bytes.
pub(crate) const REQUEST_LINE_BYTES_MAX: usize = 60 << 10;

/// Maximum bytes of a query string beyond [`REQUEST_LINE_BYTES_MAX`]. InfluxDB accepts 1 MiB of request
/// headers.
pub(crate) const QUERY_OVERFLOW_BYTES_MAX: usize = 1 << 20;

/// A body's buffer quadruples until it grows by this many bytes at a time.
pub(crate) const BODY_STEP_BYTES: u64 = 1 << 20;

/// Maximum bytes of a rejected body that are discarded to keep the connection open. Matches Go's server,
/// which clients are tested against.
pub(crate) const BODY_DRAIN_BYTES_MAX: u64 = 256 << 10;

/// A client that stalls this long within a rejected body is assumed to be waiting for the response.
pub(crate) const BODY_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// How long input is discarded after a final response. Closing with unread input resets the connection, which
/// can destroy the response.
pub(crate) const LINGER_MAX: Duration = Duration::from_secs(5);

/// Bytes of input and output to inflate between two yields.
pub(crate) const INFLATE_STEP_BYTES: usize = 256 << 10;

/// The memory of a gzip decoder: its window, its tables and its output buffers.
pub(crate) const INFLATE_STATE_BYTES: u64 = 128 << 10;

/// Time allowed from the first byte of a request to the end of its headers, so that a slow client cannot hold
/// a connection indefinitely.
pub(crate) const HEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time without progress while reading a body.
pub(crate) const BODY_READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum time without progress while writing a response.
pub(crate) const WRITE_STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// The same while other requests make no progress for lack of the memory that the response holds. A client
/// that reads 7 kB/s needs this long to reopen its window for the first time.
pub(crate) const CONTENDED_WRITE_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a cancellable request runs before a client that has stopped sending is probed for a disconnect. A
/// probe sends the first bytes of the response early, which breaks simple clients that read only once. The
/// delay keeps fast responses in a single write.
pub(crate) const PROBE_AFTER: Duration = Duration::from_millis(200);

/// How long a keep-alive connection may go without a request. Agents write every 10 s to a few minutes.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(900);

/// `TCP_NOTSENT_LOWAT` for RPC connections on which latency-sensitive calls could queue behind bulk data. On
/// a saturated connection, it cut response latency from 24 ms to between 2 and 4 ms.
pub(crate) const UNSENT_BYTES_MAX: u32 = 64 << 10;

/// Length of a listener's accept queue in the kernel.
pub(crate) const ACCEPT_BACKLOG: i32 = 1024;

/// A connection counts as idle after this long without a request. Idle connections are ignored when new
/// connections are balanced across cores, and free their buffers.
pub(crate) const IDLE_AFTER: Duration = Duration::from_millis(500);

/// While other connections lack memory, a client must send [`PROGRESS_BYTES_MIN`] in this time.
/// It allows for several TCP retransmissions.
pub(crate) const PROGRESS_TIMEOUT: Duration = Duration::from_secs(3);
pub(crate) const PROGRESS_BYTES_MIN: u64 = 2 << 10;

/// TCP keepalive starts after this much silence, and repeats at this interval. With Linux's default of nine
/// probes, an unreachable peer is dropped after five minutes.
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
