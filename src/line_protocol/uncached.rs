//! The fast path for series that repeat so rarely that caching them costs more than parsing them.
//!
//! With a million clients, each body contains different series. When the series cache fills up with few hits,
//! the parser bypasses it and only canonicalizes and hashes each key, until `reuse_sampler` detects repeats.
//! Shapes are still cached. As in `fast`, a line is either parsed exactly as the slow path would parse it, or
//! declined.

use tidemark_engine::model::series_key;

use super::canonical::{Canonical, Spelled};
use super::fast::{Fast, Read, read_rest};
use super::structure::Structure;
use super::{Flow, Options, PASSING, Point, Scratch, Sink};

/// Tries to parse the line at `at` and pass it to the sink. Returns `None` if it needs the slow path.
#[inline]
pub(super) fn read_line<S: Sink>(
    body: &[u8],
    at: usize,
    line: u32,
    now: i64,
    options: &Options,
    scratch: &mut Scratch,
    sink: &mut S,
) -> Option<Read> {
    let Scratch { tables, fast: Fast { structure, values, last_time, habits, canonical }, .. } = scratch;
    if options.validate_keys {
        return None;
    }
    let mut guess = habits.last_shape.checked_sub(1)?;
    for _ in 0..2 {
        let shape = tables.shape(guess);
        if let Some(pattern) = &shape.pattern
            && let Some(name_end) = pattern.name_end(body, at)
            && let Some((end, spelled)) = canonical
                .read_alike(body, at, name_end)
                .or_else(|| read_other_key(body, at, name_end, options, structure, canonical))
            && let Some(rest) = read_rest(body, end + 1, pattern, options, now, values, last_time)
        {
            let key = match spelled {
                Spelled::Canonical => &body[at..end],
                Spelled::Otherwise => canonical.key(),
            };
            let hash = series_key::hash(key);
            let point = Point {
                line,
                series: PASSING,
                hash,
                key,
                shape,
                timestamp: rest.timestamp,
                values: &values[..rest.values],
                text: &body[at..rest.end],
            };
            if sink.point(&point) == Flow::Pause {
                return Some(Read::Paused);
            }
            habits.note_line(guess);
            tables.note_passed(hash);
            return Some(Read::Taken { next: rest.end + 1 });
        }
        guess = habits.line_after.get(guess as usize)?.checked_sub(1)?;
    }
    None
}

/// Scans a key whose tag layout differs from the cached one, and returns its end and form. Returns `None`
/// unless its measurement ends at `name_end`.
#[inline(never)]
fn read_other_key(
    body: &[u8],
    at: usize,
    name_end: usize,
    options: &Options,
    structure: &mut Structure,
    canonical: &mut Canonical,
) -> Option<(usize, Spelled)> {
    let marks = structure.find(body, at)?;
    let (first, last) = (*marks.places.first()? as usize, *marks.places.last()? as usize);
    if first != name_end {
        return None;
    }
    Some((last, canonical.read(body, at, marks, options)?))
}
