//! Every upper bound of this crate, each with its reason.

use std::time::Duration;

/// Bytes hyper may buffer of one connection: a TSBS-like body of 200 KB arrives in one or two reads. Smaller makes more
/// system calls per body, larger costs memory per busy connection.
pub const READ_BUFFER_BYTES_MAX: usize = 256 << 10;

/// Headers of one request; a request line with a long query fits beside them in the read buffer.
pub const HEADERS_MAX: usize = 100;

/// Bytes of a request line that hyper gets. It rejects a URL of more than 65,534 bytes.
pub const REQUEST_LINE_BYTES_MAX: usize = 60 << 10;

/// Bytes of a query string beyond [`REQUEST_LINE_BYTES_MAX`]. InfluxDB accepts a head of 1 MiB.
pub const QUERY_OVERFLOW_BYTES_MAX: usize = 1 << 20;

/// A body of unknown length reserves memory in steps of this many bytes.
pub const BODY_STEP_BYTES: u64 = 1 << 20;

/// Of a body that is refused, so many bytes are read and dropped, so that the connection stays. As in Go's server, which
/// clients were tried with.
pub const BODY_REST_BYTES_MAX: u64 = 256 << 10;

/// A sender that is silent for so long in the middle of a refused body may wait for the answer.
pub const BODY_REST_SILENCE_MAX: Duration = Duration::from_secs(1);

/// What comes after the answer to a longer one is dropped for so long: a socket that is closed before takes the answer back.
pub const LINGER_MAX: Duration = Duration::from_secs(5);

/// Compressed bytes handed to inflate between two looks at the task queue.
pub const INFLATE_STEP_BYTES: usize = 32 << 10;

/// From the first byte of a request (or accept) to the end of its head: a slow sender of headers holds a slot only so
/// long.
pub const HEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// Without a single byte of a body that has begun.
pub const BODY_SILENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// Without taking a single byte of an answer.
pub const WRITE_SILENCE_TIMEOUT: Duration = Duration::from_secs(120);

/// How long a cancellable request runs before a client that has stopped sending is probed. A quicker response
/// leaves in one piece, for simple clients that read only once.
pub const PROBE_AFTER: Duration = Duration::from_millis(200);

/// A kept-alive connection without a request. Agents write every 10 s to a few minutes.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(900);

/// Bytes the kernel holds that were not sent yet, on connections where something urgent may come behind them. An answer behind a
/// full connection took 24 ms without this, and 2 to 4 ms with it.
pub const UNSENT_BYTES_MAX: u32 = 64 << 10;

/// Waiting connections in the kernel's queue of one listener.
pub const ACCEPT_BACKLOG: i32 = 1024;

/// A connection that asked nothing for so long does not count as load where a new one is placed.
pub const QUIET_AFTER: Duration = Duration::from_millis(500);
