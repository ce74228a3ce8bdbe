//! Rows that were encoded ahead of the response that contains them.

use std::ops::Range;

/// The rows of one chunk of a series. A response can be split between any two of them.
#[derive(Debug, Default)]
pub struct EncodedRows {
    pub(super) bytes: Vec<u8>,
    /// The offset in `bytes` at which each row ends.
    pub(super) ends: Vec<usize>,
}

impl EncodedRows {
    /// Calls `put_row` with the number of each of `rows` rows.
    pub(super) fn extend(&mut self, rows: usize, mut put_row: impl FnMut(&mut Vec<u8>, usize)) {
        for row in 0..rows {
            put_row(&mut self.bytes, row);
            self.ends.push(self.bytes.len());
        }
    }

    pub(super) fn get(&self, rows: Range<usize>) -> &[u8] {
        let offset = |row: usize| row.checked_sub(1).map_or(0, |previous| self.ends[previous]);
        &self.bytes[offset(rows.start)..offset(rows.end)]
    }
}
