//! Read batches: many small scans or schema queries that travel to a core or a node in one request.
//!
//! A core runs the reads in order, and returns the complete results of as many as fit in its share of the
//! batch's memory. A read is answered only if every core has returned its result.

use std::sync::Arc;

use tidemark_engine::binary_enum;
use tidemark_engine::scan::request::{ScanChunk, ScanRequest, SchemaQuery, SchemaQueryReply};
use tidemark_memory::{QueryAccount, Reservation};
use tidemark_model::TimeRange;

/// The memory of a chunk apart from its values, and of the stream and the cursor that will return it.
const CHUNK_BYTES: u64 = 640;
/// The vector of a series key, and the allocator's rounding.
const KEY_BYTES: usize = 32;

/// One read of a batch. Its list of shards is empty.
#[derive(Debug, PartialEq)]
pub enum Read {
    Scan(ScanRequest),
    /// A schema query for series keys or for a cost.
    Lookup(SchemaQuery),
}

binary_enum!(Read, "unknown read kind", { 0 => Scan(request), 1 => Lookup(request) });

impl Read {
    /// The approximate ratio of a read's memory to its encoded size.
    pub const BYTES_PER_ENCODED_BYTE: u64 = 6;

    pub fn time(&self) -> TimeRange {
        match self {
            Self::Scan(request) => request.time,
            Self::Lookup(request) => request.time,
        }
    }
}

/// The reads of a batch, which the cores of a node share.
pub type Reads = Arc<Vec<Arc<Read>>>;

/// One core's complete result of a [`Read`].
#[derive(Debug)]
pub enum ReadResult {
    Scan { chunks: Vec<ScanChunk>, peak_bytes: u64 },
    Lookup(SchemaQueryReply),
}

impl ReadResult {
    /// Returns the memory that a chunk adds to a result.
    pub fn chunk_bytes(chunk: &ScanChunk) -> u64 {
        CHUNK_BYTES + chunk.bytes()
    }

    pub fn bytes(&self) -> u64 {
        let heap_bytes = match self {
            Self::Scan { chunks, .. } => chunks.iter().map(Self::chunk_bytes).sum(),
            Self::Lookup(SchemaQueryReply::Series(keys)) => {
                keys.iter().map(|key| (KEY_BYTES + key.len()) as u64).sum()
            }
            Self::Lookup(_) => 0,
        };
        size_of::<Self>() as u64 + heap_bytes
    }
}

/// One core's results for the first reads of a batch.
#[derive(Debug, Default)]
pub struct BatchReply {
    pub results: Vec<ReadResult>,
    /// Covers the [bytes](ReadResult::bytes) of the results.
    pub charge: Reservation<QueryAccount>,
}

/// The unread chunks of a scan that has ended.
pub struct BufferedScan {
    pub chunks: std::vec::IntoIter<ScanChunk>,
    pub peak_bytes: u64,
    pub charge: Reservation<QueryAccount>,
}
