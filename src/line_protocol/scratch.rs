//! The memory that a parser reuses from one body to the next.
//!
//! A row layout is a measurement plus the names and types of a line's fields, in order.

use super::fast_state::FastPath;
use super::line::Line;
use super::tables::ParseCache;

/// Buffers and cached series and row layouts, reused across bodies. Each concurrent parser needs its own.
#[derive(Debug, Default)]
pub struct Scratch {
    pub(super) cache: ParseCache,
    pub(super) line: Line,
    /// The slow path's buffers: the encoded field values, the bytes that identify the line's row layout, and
    /// the canonical series key.
    pub(super) values: Vec<u8>,
    pub(super) signature: Vec<u8>,
    pub(super) key: Vec<u8>,
    pub(super) fast: FastPath,
}

impl Scratch {
    /// Takes the latest new series key that is not valid UTF-8, for logging. Such keys are stored unchanged.
    pub fn take_non_utf8_key(&mut self) -> Option<String> {
        self.cache.non_utf8_key.take()
    }
}
