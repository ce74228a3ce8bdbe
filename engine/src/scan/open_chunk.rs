//! Collects the rows of consecutive tag sets in one chunk.

use std::collections::VecDeque;

use super::chunk::chunk_rows;
use super::projection::OutputRows;
use super::request::{Groups, ScanChunk, ScanGroup};
use crate::data::StringColumn;

/// A chunk ends after the tag set with which it reaches this size.
pub(super) const OPEN_CHUNK_BYTES: usize = 128 << 10;

/// A chunk of rows that is being filled. Rows are appended first, and then assigned to a tag set.
#[derive(Default)]
pub(crate) struct OpenChunk {
    groups: Groups,
    pub rows: OutputRows,
    /// For each row, an index into `keys`.
    pub series: Vec<u32>,
    pub keys: StringColumn,
    /// Includes a key for every row, because tag columns are built from the keys later.
    pub bytes: usize,
}

impl OpenChunk {
    fn assigned_rows(&self) -> usize {
        self.groups.ends().last().copied().unwrap_or(0)
    }

    /// Assigns the new rows, if there are any, to a tag set. Flushes the chunk if it is full.
    pub(crate) fn end_tag_set(&mut self, group: &ScanGroup, out: &mut VecDeque<ScanChunk>) {
        if self.rows.len() > self.assigned_rows() {
            self.groups.push(group.values.iter().map(Vec::as_slice), self.rows.len());
        }
        if self.bytes >= OPEN_CHUNK_BYTES || self.rows.len() >= chunk_rows(self.rows.columns.len()) {
            self.flush(out);
        }
    }

    /// Moves the chunk to `out`, without the rows that have no tag set.
    pub(crate) fn flush(&mut self, out: &mut VecDeque<ScanChunk>) {
        self.rows.retain_range(0, self.assigned_rows());
        let Self { groups, rows: OutputRows { times, mut columns }, series, keys, .. } = std::mem::take(self);
        if !times.is_empty() {
            columns.iter_mut().for_each(|column| column.drop_full_bitmap());
            out.push_back(ScanChunk::Rows { groups, times, columns, series, series_keys: keys });
        }
    }
}
