//! The memory that a parser reuses from one body to the next.
//!
//! A row layout is a measurement plus the names and types of a line's fields, in order.

use super::fast_state::FastPath;
use super::limits::Limits;
use super::line::{Field, Line, Tag};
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
    pub fn new(limits: Limits) -> Self {
        Self { line: Line { limits, ..Line::default() }, ..Self::default() }
    }

    /// Frees the caches and buffers.
    pub fn release_memory(&mut self) {
        let non_utf8_key = self.take_non_utf8_key();
        *self = Self::new(self.line.limits);
        self.cache.non_utf8_key = non_utf8_key;
    }

    pub fn allocated_bytes(&self) -> usize {
        self.cache.allocated_bytes()
            + self.line.tags.capacity() * size_of::<Tag>()
            + self.line.fields.capacity() * size_of::<Field>()
            + self.values.capacity()
            + self.signature.capacity()
            + self.key.capacity()
            + self.fast.values.capacity()
    }

    /// Takes the latest new series key that is not valid UTF-8, for logging. Such keys are stored unchanged.
    pub fn take_non_utf8_key(&mut self) -> Option<String> {
        self.cache.non_utf8_key.take()
    }
}
