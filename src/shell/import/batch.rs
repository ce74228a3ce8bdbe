//! The lines of one write request, and their places in the file.

use std::ops::Range;
use std::rc::Rc;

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

/// A CSV row as it is saved in a rejects file.
pub(crate) struct Row {
    /// The annotations and the header.
    pub preamble: Rc<str>,
    pub text: String,
}

impl Row {
    /// Returns the bytes that this row does not share with the previous one.
    fn bytes_after(&self, previous: Option<&Self>) -> usize {
        let is_shared = previous.is_some_and(|previous| Rc::ptr_eq(&previous.preamble, &self.preamble));
        self.text.len() + if is_shared { 0 } else { self.preamble.len() }
    }
}

/// Newline-terminated lines.
#[derive(Default)]
pub(crate) struct Batch {
    bytes: Vec<u8>,
    /// The end offset of each line. Newlines do not suffice, because string fields can contain them.
    ends: Vec<usize>,
    pub places: Vec<Place>,
    /// For CSV with `-rejects`, the row of each line.
    pub rows: Vec<Row>,
    /// The CSV rows between the lines that could not be converted, and why.
    pub bad_rows: Vec<(Place, Row, String)>,
    /// The memory of `rows` and `bad_rows`.
    row_bytes: usize,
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

    /// Keeps the row of the line that was added last.
    pub(crate) fn add_row(&mut self, row: Row) {
        self.row_bytes += row.bytes_after(self.rows.last());
        self.rows.push(row);
    }

    pub(crate) fn add_bad_row(&mut self, place: Place, row: Row, reason: String) {
        self.row_bytes += row.bytes_after(self.bad_rows.last().map(|(_, row, _)| row));
        self.bad_rows.push((place, row, reason));
    }

    /// Returns the number of lines to send.
    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ends.is_empty() && self.bad_rows.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.len() + self.bad_rows.len() >= LINES_MAX || self.bytes.len() + self.row_bytes >= BYTES_MAX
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
