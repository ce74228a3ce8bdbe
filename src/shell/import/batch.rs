//! The lines of one write request, and their places in the file.

use std::ops::Range;

/// Maximum number of lines in a batch, as in `influx`.
const LINES_MAX: usize = 5_000;
/// A batch is sent early once it reaches this size, because servers limit request bodies.
const BYTES_MAX: usize = 8 << 20;

/// Where a logical line is in the file.
#[derive(Clone, Copy)]
pub(crate) struct Place {
    /// The one-based numbers of its first and last physical lines.
    pub first_line: u64,
    pub last_line: u64,
    /// The offset of its end in the decoded text.
    pub end_offset: u64,
}

/// Newline-terminated lines.
#[derive(Default)]
pub(crate) struct Batch {
    bytes: Vec<u8>,
    /// The end offset of each line. Newlines do not suffice, because string fields can contain them.
    ends: Vec<usize>,
    pub places: Vec<Place>,
}

impl Batch {
    pub(crate) fn add(&mut self, line: &[u8], place: Place) {
        // Strip carriage returns, which InfluxDB treats as part of the line.
        let end = line.iter().rposition(|byte| !matches!(byte, b'\r' | b'\n')).map_or(0, |last| last + 1);
        self.bytes.extend_from_slice(&line[..end]);
        self.bytes.push(b'\n');
        self.ends.push(self.bytes.len());
        self.places.push(place);
    }

    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.len() >= LINES_MAX || self.bytes.len() >= BYTES_MAX
    }

    /// Returns the text of a range of lines that is not empty.
    pub(crate) fn text(&self, lines: Range<usize>) -> &[u8] {
        let start = lines.start.checked_sub(1).map_or(0, |previous| self.ends[previous]);
        &self.bytes[start..self.ends[lines.end - 1]]
    }

    pub(crate) fn line(&self, index: usize) -> &[u8] {
        self.text(index..index + 1)
    }
}
