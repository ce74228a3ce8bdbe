//! Finds the separator and the title lines in the first records of a file.

use std::io::{BufRead, Read};

use crate::error::Result;
use crate::header::is_time_name;
use crate::options::Options;
use crate::records::{Dialect, Record, Records, declared_separator, split_annotation};
use crate::time_detector::is_date;

const SAMPLE_BYTES_MAX: u64 = 1 << 20;
const SAMPLE_RECORDS_MAX: usize = 100;

/// Of those that fit equally well, the last is used, because it is the least likely to be part of a cell.
const SEPARATORS: [u8; 4] = *b",|;\t";

/// Returns the dialect. Without `-skip`, its `skip` is the number of lines that seem to be titles.
pub(crate) fn detect(input: impl BufRead, options: &Options) -> Result<Dialect> {
    let mut head = Vec::new();
    input.take(SAMPLE_BYTES_MAX).read_to_end(&mut head)?;
    let skip = options.skip.unwrap_or(0);
    let sample = |separator| sample(&head, Dialect { skip, ..Dialect::plain(separator) });
    // In a rejects file, the declaration follows the heading.
    let lines = head.strip_prefix(tidemark_line_protocol::BYTE_ORDER_MARK).unwrap_or(&head);
    let lines = lines.split(|byte| matches!(byte, b'\r' | b'\n'));
    let separator = lines.take(2).find_map(declared_separator).unwrap_or_else(|| {
        SEPARATORS.into_iter().max_by_key(|separator| fitness(&sample(*separator))).unwrap_or(b',')
    });
    let records = sample(separator);
    let mut comments = records.iter().map(|record| record.get(0)).take_while(|cell| cell.starts_with('#'));
    let is_annotated = comments.any(|cell| split_annotation(cell).is_some());
    let titles = (options.skip.is_none() && !is_annotated).then(|| title_lines(&records, options)).flatten();
    Ok(Dialect { separator, skip: titles.unwrap_or(skip), is_annotated })
}

/// Returns the first records. An error ends the sample, and is left for the check to report.
fn sample(head: &[u8], dialect: Dialect) -> Vec<Record> {
    let mut records = Records::new(Box::new(head), dialect);
    std::iter::from_fn(|| records.next().ok()?.then(|| records.record.clone()))
        .take(SAMPLE_RECORDS_MAX)
        .collect()
}

/// The right separator isolates a time, and gives consecutive records the same number of cells.
fn fitness(records: &[Record]) -> (bool, usize) {
    let has_time =
        |record: &Record| record.len() > 1 && record.cells().any(|it| is_time_name(it) || is_date(it));
    let steady = records.windows(2).filter(|pair| pair[0].len() > 1 && pair[0].len() == pair[1].len());
    (records.iter().any(has_time), steady.count())
}

/// Returns the number of lines before the header, if the first record is not the header.
fn title_lines(records: &[Record], options: &Options) -> Option<u64> {
    let mut widths = Vec::from_iter(records.iter().map(Record::filled_len));
    widths.sort_unstable();
    let usual_width = *widths.get(widths.len() / 2)?;
    let is_header = |at: &usize| {
        let record = &records[*at];
        if let Some(name) = options.time.first() {
            return record.cells().any(|cell| cell.trim() == name);
        }
        let has_values = record.cells().any(|cell| is_date(cell) || cell.parse::<f64>().is_ok());
        let precedes_date = records.get(at + 1).is_some_and(|next| next.cells().any(is_date));
        let is_wide = record.filled_len() >= usual_width;
        !has_values && (record.cells().any(is_time_name) && (is_wide || *at == 0) || precedes_date && is_wide)
    };
    let header = (0..records.len()).find(is_header).filter(|at| *at > 0)?;
    Some(records[header].first_line - 1)
}
