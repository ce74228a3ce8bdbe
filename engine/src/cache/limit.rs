//! Narrows a time range to the oldest or newest rows of a series, for `LIMIT`, `first()` and `last()`.
//!
//! The result affects only speed, because the caller reads the rest of the range if it needs more rows. A
//! search can therefore count duplicate timestamps, and can stop at any time.

use tidemark_model::TimeRange;

use super::Cache;
use super::read::STEP_NS;
use crate::index::active::SeriesIndex;

/// A search pays off only if the series has this many times more rows than are needed.
const SEARCH_FACTOR: usize = 4;

impl Cache {
    /// Returns a prefix of `time` that has at least `rows` rows, or else all of `time`, and the estimated
    /// cost in nanoseconds.
    pub(super) fn oldest_range(
        &self,
        position: SeriesIndex,
        time: TimeRange,
        rows: usize,
    ) -> (TimeRange, u64) {
        if self.row_count(position) / SEARCH_FACTOR < rows {
            return (time, 0);
        }
        let (mut cursor, mut count, mut last, mut cost_ns) =
            (self.cursor(position, Some(time)), 0, i64::MIN, 0);
        while count < rows && !cursor.is_at_end() && cost_ns < 2 * STEP_NS {
            cost_ns += self.visit_chunk(&mut cursor, |timestamp, _| {
                if count < rows {
                    (count, last) = (count + 1, last.max(timestamp));
                }
            });
        }
        (if count == rows { TimeRange::new(time.start, last + 1) } else { time }, cost_ns)
    }

    /// Like [`oldest_range`](Self::oldest_range), but returns a suffix. `newest` is scratch space.
    pub(super) fn newest_range(
        &self,
        position: SeriesIndex,
        mut time: TimeRange,
        rows: usize,
        newest: &mut Vec<i64>,
    ) -> (TimeRange, u64) {
        let list = self.cursor(position, Some(time)).list;
        if rows == 1 && list.rows() > 0 && time.contains(list.last_time) && self.is_last_row_newest(&list) {
            return (TimeRange::new(list.last_time, time.end), 0);
        }
        if list.rows() / SEARCH_FACTOR < rows {
            return (time, 0);
        }
        newest.clear();
        let (mut address, mut cost_ns) = (list.tail, 0);
        while address != 0 && cost_ns < 2 * STEP_NS {
            let earlier = self.earlier_chunks(address);
            // Short chunks can only be decoded together, from the head.
            let start = if earlier.is_some() { address } else { list.head };
            let (mut cursor, before) =
                (self.cursor_at(list, start, (time.start, time.end - 1)), newest.len());
            let mut visited = 0;
            while visited != address && !cursor.is_at_end() {
                visited = cursor.next;
                cost_ns += self.visit_chunk(&mut cursor, |timestamp, _| newest.push(timestamp));
            }
            if newest.len() >= rows && newest.len() > before {
                cost_ns += 10 * newest.len() as u64;
                newest.sort_unstable();
                newest.drain(..newest.len() - rows);
                time.start = newest[0];
            }
            address =
                earlier.filter(|(_, time_max)| *time_max >= time.start).map_or(0, |(previous, _)| previous);
        }
        (time, cost_ns)
    }
}
