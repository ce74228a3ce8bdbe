//! What the generators of all workloads have in common.

use flate2::Compression;

use crate::client::{Client, encode};
use crate::sender::{GZIP_HEADER, Sender, gzip};
use crate::target::{Dialect, Target};

pub const MILLISECOND_NS: i64 = 1_000_000;
pub const SECOND_NS: i64 = 1_000_000_000;

/// The connections of a workload whose senders are a few queues or gateways.
pub const SHARED_CONNECTIONS: usize = 4;

/// Telegraf's default `metric_batch_size`.
pub const LINES_PER_REQUEST: usize = 1_000;

/// Produces a workload's requests, one *cycle* at a time. A cycle is one interval of the senders.
///
/// Every cycle has the same number of samples, and all of its timestamps lie in its interval. A series never
/// repeats a timestamp, so a server must store every sample.
pub trait Generator {
    /// Returns the number of field values in a cycle.
    fn samples_per_cycle(&self) -> u64;

    /// Returns the uncompressed requests of the next cycle, whose interval begins at `start_ns`.
    fn next_cycle(&mut self, start_ns: i64) -> Vec<Request>;
}

#[derive(PartialEq, Eq)]
pub struct Request {
    /// The index of the connection that sends it.
    pub connection: usize,
    pub body: Vec<u8>,
}

/// Splits lines, which end with their line breaks, into requests that take turns on the shared connections.
pub fn batch_lines(lines: &[String]) -> Vec<Request> {
    let batches = lines.chunks(LINES_PER_REQUEST).zip((0..SHARED_CONNECTIONS).cycle());
    batches.map(|(lines, connection)| Request { connection, body: lines.concat().into_bytes() }).collect()
}

/// How request bodies are encoded and where they are sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    RemoteWrite,
    Lines,
    GzipLines,
}

const REMOTE_WRITE_HEADERS: &str = "Content-Encoding: snappy\r\nContent-Type: application/x-protobuf\r\n\
                                    X-Prometheus-Remote-Write-Version: 0.1.0\r\n";

impl Protocol {
    pub fn compress(self, body: Vec<u8>) -> Vec<u8> {
        let mut body = match self {
            Self::RemoteWrite => {
                snap::raw::Encoder::new().compress_vec(&body).expect("BUG: a request exceeds Snappy's limit")
            }
            Self::Lines => body,
            Self::GzipLines => gzip(&body, Compression::default()),
        };
        // All bodies stay in memory, and Snappy's buffer is larger than its input.
        body.shrink_to_fit();
        body
    }

    /// Returns a sender with its own connection, which it opens on first use.
    pub fn sender(self, target: &Target) -> Sender {
        let (route, headers) = match (self, target.dialect) {
            (Self::RemoteWrite, Dialect::Influx) => ("/api/v1/prom/write", REMOTE_WRITE_HEADERS),
            (Self::RemoteWrite, Dialect::Victoria) => ("/api/v1/write", REMOTE_WRITE_HEADERS),
            (Self::Lines, _) => ("/write", ""),
            (Self::GzipLines, _) => ("/write", GZIP_HEADER),
        };
        let path = format!("{route}?db={}", encode(&target.database));
        Sender::Http { client: Client::new(&target.address), path, headers }
    }
}
