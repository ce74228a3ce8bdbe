//! The disk space and memory of the durable queues of one core.
//!
//! Of the memory, a quarter is for caches, and half for requests and appends. The queues get equal parts of
//! both, so a failing destination cannot starve another. The rest is for the one segment that is being read,
//! and one compressor.

use std::cell::Cell;

use tidemark_engine::disk::BLOCK_BYTES;
use tidemark_engine::task::notify::LocalMutex;
use tidemark_memory::Pool;
use tidemark_runtime::Runtime;

/// The default limit on a queue is this part of its file system, so that an outage leaves room for the data.
const FILE_SYSTEM_DIVISOR: u64 = 10;
const DEFAULT_LIMIT_BYTES_MIN: u64 = 1 << 20;
const DEFAULT_LIMIT_BYTES_MAX: u64 = 10 << 30;

/// The limit drops whole segments, and so at most about this part of a queue at once.
const SEGMENTS_MIN: u64 = 8;
const SEGMENT_BYTES_MAX: u64 = 4 << 20;

/// A request takes up to this much memory per byte of text: its chunks, their lines, and the body.
const REQUEST_BYTES_PER_TEXT_BYTE: u64 = 2;

/// Returns the limit on the files of each queue, given `[subscriber] durable-queue-size`.
pub(crate) fn queue_limit_bytes(configured: u64, file_system_bytes: u64) -> u64 {
    match configured {
        0 => {
            (file_system_bytes / FILE_SYSTEM_DIVISOR).clamp(DEFAULT_LIMIT_BYTES_MIN, DEFAULT_LIMIT_BYTES_MAX)
        }
        bytes => bytes,
    }
}

pub(super) struct Resources {
    pub runtime: Runtime,
    /// The limit on the files of each queue.
    pub limit_bytes: u64,
    pub segment_bytes: u64,
    /// Held while a segment is in memory, and while segments are removed. Appends never wait for it.
    pub segment_lock: LocalMutex,
    /// Held while a sender builds a body, so that one compressor exists at a time.
    pub compressor_lock: LocalMutex,
    /// Senders wait for it only if their parts are smaller than a chunk.
    pub requests: Pool,
    /// The number of queues that share the memory.
    pub queue_count: Cell<usize>,
}

impl Resources {
    pub(super) fn new(runtime: Runtime, limit_bytes: u64, memory_bytes: u64) -> Self {
        let segment_bytes = (limit_bytes / SEGMENTS_MIN).min(memory_bytes / 8).min(SEGMENT_BYTES_MAX);
        Self {
            runtime,
            limit_bytes,
            segment_bytes: segment_bytes.next_multiple_of(BLOCK_BYTES as u64),
            segment_lock: LocalMutex::new(),
            compressor_lock: LocalMutex::new(),
            requests: Pool::new("durable subscriptions", memory_bytes / 2),
            queue_count: Cell::new(1),
        }
    }

    fn request_part(&self) -> u64 {
        self.requests.limit() / self.queue_count.get().max(1) as u64
    }

    /// Returns the most text that one queue's request may have, unless it has a single chunk.
    pub(super) fn text_bytes_max(&self) -> usize {
        (self.request_part() / REQUEST_BYTES_PER_TEXT_BYTE) as usize
    }

    /// Returns the memory of a request with this much text.
    pub(super) fn request_bytes(text_bytes: usize) -> u64 {
        text_bytes as u64 * REQUEST_BYTES_PER_TEXT_BYTE
    }

    /// Returns the size of each of a queue's two caches. More than two segments gain nothing.
    pub(super) fn cache_bytes(&self) -> u64 {
        (self.request_part() / 4).min(2 * self.segment_bytes)
    }

    /// Returns the size at which a record takes no further chunk. Several records fit in a cache.
    pub(super) fn record_bytes(&self) -> u64 {
        (self.cache_bytes() / 4).max(BLOCK_BYTES as u64 * 16).min(self.segment_bytes / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_limit_is_a_tenth_of_the_file_system_within_bounds() {
        let check =
            |configured, file_system, limit| assert_eq!(queue_limit_bytes(configured, file_system), limit);
        check(0, 10 << 30, 1 << 30);
        check(0, u64::MAX, 10 << 30);
        check(0, 4 << 20, 1 << 20);
        check(50 << 30, 10 << 30, 50 << 30);
    }
}
