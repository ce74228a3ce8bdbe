//! The fast path for series that repeat so rarely that caching them costs more than parsing them.
//!
//! With a million clients, each body contains different series. When the series cache fills up with few hits,
//! the parser bypasses it and only canonicalizes and hashes each key, until `reuse_sampler` detects repeats.
//! Row layouts are still cached. As in `fast`, a line is either parsed exactly as the slow path would parse
//! it, or left to the slow path.
//!
//! A row layout is a measurement plus the names and types of a line's fields, in order.

use tidemark_model::series_key;

use super::canonical::{Canonicalizer, KeyForm};
use super::fast::{FastResult, read_tail};
use super::fast_state::FastPath;
use super::masks::Classifier;
use super::structure::DelimiterScanner;
use super::{Options, Point, Scratch, Sink, SinkAction, UNCACHED_SERIES};

/// Tries to parse the line at `at` and pass it to the sink. Returns `None` if it needs the slow path.
#[inline(always)]
pub(super) fn read_line(
    cpu: impl Classifier,
    body: &[u8],
    at: usize,
    line: u32,
    now: i64,
    options: &Options,
    scratch: &mut Scratch,
    sink: &mut dyn Sink,
) -> Option<FastResult> {
    let Scratch {
        cache, fast: FastPath { scanner, values, last_timestamp, predictor, canonicalizer }, ..
    } = scratch;
    if options.validate_keys {
        return None;
    }
    let mut predicted = predictor.last_layout.checked_sub(1)?;
    // Try the previous line's row layout, then the layout that last followed it.
    for _ in 0..2 {
        let layout = cache.layout(predicted);
        if let Some(pattern) = &layout.pattern
            && let Some(name_end) = pattern.name_end(body, at)
            && let Some((end, form)) = canonicalizer
                .read_same_layout(cpu, body, at, name_end)
                .or_else(|| scan_key(body, at, name_end, options, scanner, canonicalizer))
            && let Some(tail) = read_tail(body, end + 1, pattern, options, now, values, last_timestamp)
        {
            let key = match form {
                KeyForm::Canonical => &body[at..end],
                KeyForm::Reordered => canonicalizer.key(),
            };
            let hash = series_key::hash(key);
            let point = Point {
                line,
                series: UNCACHED_SERIES,
                hash,
                key,
                layout,
                timestamp: tail.timestamp,
                values: &values[..tail.values_len],
                text: &body[at..tail.end],
            };
            if sink.point(&point) == SinkAction::Pause {
                return Some(FastResult::Paused);
            }
            predictor.record_line_layout(predicted);
            cache.record_uncached(hash);
            return Some(FastResult::Accepted { next: tail.end + 1 });
        }
        predicted = predictor.next_line_layout.get(predicted as usize)?.checked_sub(1)?;
    }
    None
}

/// Scans a key whose tag names differ from those that `canonicalizer` has cached. Returns the key's end and
/// whether it was canonical as sent, or `None` unless its measurement ends at `name_end`.
#[inline(never)]
fn scan_key(
    body: &[u8],
    at: usize,
    name_end: usize,
    options: &Options,
    scanner: &mut DelimiterScanner,
    canonicalizer: &mut Canonicalizer,
) -> Option<(usize, KeyForm)> {
    let delimiters = scanner.find(body, at)?;
    let (first, last) = (*delimiters.positions.first()? as usize, *delimiters.positions.last()? as usize);
    if first != name_end {
        return None;
    }
    Some((last, canonicalizer.read(body, at, delimiters, options)?))
}
