//! Reads the cached rows of a series into columns, for queries and snapshots alike.
//!
//! 1. *Locate* the rows within the time range, in every generation (chunks.rs).
//! 2. *Sort* their locations by timestamp, unless they arrived in that order.
//! 3. *Decode* the selected fields and merge rows that share a timestamp (decode.rs).
//!
//! A read runs in bounded *steps*, between which the caller can yield. It returns the rows that existed when
//! it began. To bound memory, a long series is returned in *parts* of consecutive rows, and a list that is
//! known to be sorted is located only a step ahead of decoding.

use tidemark_model::TimeRange;

use super::Cache;
use super::chunks::{ListCursor, RowLocation};
use super::decode::Decoder;
use crate::data::{IncrementalSort, Rows, Version};
use crate::index::active::{ActiveIndex, SeriesIndex};

/// A step ends once it has done about this many nanoseconds of work.
pub(super) const STEP_NS: u64 = 50_000;
/// Estimated nanoseconds to begin a read, and to fetch one row in sorted order.
const BEGIN_NS: u64 = 100;
const SORTED_ROW_NS: u64 = 3;

/// Number of rows that are queued for decoding at once, so that they are still in the CPU cache.
const QUEUE_ROWS: usize = 512;
/// Maximum number of rows whose sort buffers are retained for the next series.
const RETAINED_ROWS_MAX: usize = 8 * QUEUE_ROWS;

/// The time range and fields to read from a series. `None` selects all times or all fields.
#[derive(Debug, Clone, Copy)]
pub struct ReadSelection<'a> {
    pub time: Option<TimeRange>,
    pub fields: Option<&'a [Vec<u8>]>,
    /// Requests version columns if the cache tracks versions. They may be returned even if this is false.
    pub with_versions: bool,
}

impl<'a> ReadSelection<'a> {
    pub const ALL: ReadSelection<'static> = ReadSelection { time: None, fields: None, with_versions: false };

    /// Selects the rows within `time`, without requesting versions.
    pub(crate) fn new(time: TimeRange, fields: Option<&'a [Vec<u8>]>) -> Self {
        Self { time: Some(time), fields, with_versions: false }
    }
}

/// The state of the output after a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadProgress {
    /// The output is incomplete and must be passed to the next step unchanged.
    Pending,
    /// The output is a complete part, and more rows follow. The next step replaces it.
    Part,
    /// The output is the last part. It is empty, with arbitrary fields, only if no row was selected.
    Done,
}

/// Timestamps and locations of rows whose values have not been decoded.
#[derive(Debug, Default)]
struct LocatedRows {
    times: Vec<i64>,
    locations: Vec<RowLocation>,
}

impl LocatedRows {
    fn clear(&mut self) {
        self.times.clear();
        self.locations.clear();
    }

    fn bytes(&self) -> usize {
        size_of::<i64>() * self.times.capacity() + size_of::<RowLocation>() * self.locations.capacity()
    }
}

/// What a read does when its queue is empty.
#[derive(Debug, Clone, Copy, Default)]
enum Phase {
    /// Queues the next rows of the only list, which is sorted.
    Stream,
    /// Locates the rows of all lists.
    Locate {
        is_sorted: bool,
    },
    Sort,
    /// Looks for rows with equal timestamps that did not arrive in the order of their versions.
    CheckVersions {
        next: usize,
    },
    /// Queues the next rows in sorted order.
    Gather {
        next: usize,
    },
    #[default]
    End,
}

/// Reads one series after another, from any shard. It does not allocate as long as the series have the same
/// row layout and the caller reuses the output.
///
/// Methods take the generations to read as `caches`: one or two, oldest first.
#[derive(Debug, Default)]
pub struct SeriesReader {
    cursors: [ListCursor; 2],
    phase: Phase,
    /// Rows in arrival order, and the permutation that sorts them.
    unsorted: LocatedRows,
    order: IncrementalSort,
    /// Sorted rows, of which the first `decoded` are done.
    queue: LocatedRows,
    decoded: usize,
    decoder: Decoder,
    spent_ns: u64,
}

impl SeriesReader {
    /// Starts reading a series, and abandons any read in progress.
    pub fn begin(&mut self, caches: &[&Cache], position: SeriesIndex, selection: ReadSelection<'_>) {
        self.cursors[1].next = 0;
        for (cursor, cache) in self.cursors.iter_mut().zip(caches) {
            *cursor = cache.cursor(position, selection.time);
        }
        let mut lists = self.cursors.iter().filter(|cursor| !cursor.is_at_end());
        self.phase = match (lists.next(), lists.next()) {
            (None, _) => Phase::End,
            (Some(only), None) if !only.list.is_out_of_order() => Phase::Stream,
            _ => Phase::Locate { is_sorted: true },
        };
        self.clear_rows();
        self.decoder.begin(selection.fields);
        if selection.with_versions && caches.iter().any(|cache| cache.tracks_versions) {
            self.decoder.with_versions = true;
        }
        self.spent_ns += BEGIN_NS;
    }

    /// Performs one step. The rows of a part are sorted and deduplicated, and include those that have none of
    /// the selected fields.
    pub fn step(&mut self, index: &ActiveIndex, caches: &[&Cache], out: &mut Rows) -> ReadProgress {
        let deadline = self.spent_ns + STEP_NS;
        self.decoder.begin_step(out);
        let progress = loop {
            let (times, locations) =
                (&self.queue.times[self.decoded..], &mut self.queue.locations[self.decoded..]);
            if times.is_empty() && matches!(self.phase, Phase::End) {
                self.clear_rows();
                break ReadProgress::Done;
            } else if self.spent_ns >= deadline {
                break ReadProgress::Pending;
            } else if times.is_empty() {
                self.advance(index, caches, deadline);
            } else if let Some((rows, cost_ns)) = self.decoder.append(index, caches, times, locations, out) {
                self.decoded += rows;
                self.spent_ns += cost_ns;
            } else {
                break ReadProgress::Part;
            }
        };
        self.decoder.end_step(out, progress != ReadProgress::Pending);
        progress
    }

    /// Returns the start of `time`, or its end if `descending`, that has about `rows` rows of a series.
    /// Abandons any read in progress.
    pub(crate) fn limit_range(
        &mut self,
        caches: &[&Cache],
        position: SeriesIndex,
        time: TimeRange,
        rows: usize,
        descending: bool,
    ) -> TimeRange {
        let narrow = |time, cache: &&Cache| {
            let (time, cost_ns) = match descending {
                true => cache.newest_range(position, time, rows.max(1), &mut self.queue.times),
                false => cache.oldest_range(position, time, rows.max(1)),
            };
            self.spent_ns += cost_ns;
            time
        };
        if descending { caches.iter().rfold(time, narrow) } else { caches.iter().fold(time, narrow) }
    }

    /// Returns the estimated nanoseconds of work done since the previous call.
    pub(crate) fn take_spent_ns(&mut self) -> u64 {
        std::mem::take(&mut self.spent_ns)
    }

    /// Returns the approximate memory in use, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.unsorted.bytes() + self.order.bytes() + self.queue.bytes() + self.decoder.bytes()
    }

    /// Frees all buffers if they exceed `bytes_max`. Abandons any read in progress.
    pub(crate) fn shrink_to(&mut self, bytes_max: usize) {
        if self.bytes() > bytes_max {
            *self = Self { spent_ns: self.spent_ns, ..Self::default() };
        }
    }

    /// Forgets the located rows, and frees their buffers if they are large.
    fn clear_rows(&mut self) {
        if self.unsorted.times.capacity().max(self.queue.times.capacity()) > RETAINED_ROWS_MAX {
            (self.unsorted, self.order, self.queue) = Default::default();
        }
        self.unsorted.clear();
        self.order.clear();
        self.queue.clear();
        self.decoded = 0;
    }

    /// Does a bounded amount of work toward refilling the queue.
    fn advance(&mut self, index: &ActiveIndex, caches: &[&Cache], deadline: u64) {
        self.queue.clear();
        self.decoded = 0;
        let count = self.unsorted.times.len();
        self.phase = match self.phase {
            Phase::Stream => match locate(caches, &mut self.cursors, &mut self.queue, &mut self.spent_ns) {
                true => Phase::End,
                false => Phase::Stream,
            },
            Phase::Locate { is_sorted } => self.locate_unsorted(caches, is_sorted),
            Phase::Sort if !self.order.is_complete(count) => {
                self.spent_ns += self.order.step(&self.unsorted.times);
                Phase::Sort
            }
            Phase::Sort if caches.iter().any(|cache| cache.tracks_versions) => {
                Phase::CheckVersions { next: 1 }
            }
            Phase::Sort => Phase::Gather { next: 0 },
            Phase::CheckVersions { next } => self.check_versions(index, caches, next, deadline),
            Phase::Gather { next } => {
                let end = count.min(next + QUEUE_ROWS);
                let (order, rows) = (&self.order.positions()[next..end], &self.unsorted);
                self.queue.times.extend(order.iter().map(|&at| rows.times[at as usize]));
                self.queue.locations.extend(order.iter().map(|&at| rows.locations[at as usize]));
                self.spent_ns += SORTED_ROW_NS * order.len() as u64;
                if end == count { Phase::End } else { Phase::Gather { next: end } }
            }
            Phase::End => Phase::End,
        };
    }

    fn locate_unsorted(&mut self, caches: &[&Cache], was_sorted: bool) -> Phase {
        let rows = &mut self.unsorted;
        let before = rows.times.len();
        if before > 16 * RETAINED_ROWS_MAX {
            // Reserve everything now, because a later reallocation would copy too much in one step.
            let total: usize = self.cursors[..caches.len()].iter().map(|cursor| cursor.list.rows()).sum();
            rows.times.reserve_exact(total - before);
            rows.locations.reserve_exact(total - before);
        }
        let is_complete = locate(caches, &mut self.cursors, rows, &mut self.spent_ns);
        let is_sorted = was_sorted && rows.times[before.saturating_sub(1)..].is_sorted_by(|a, b| a < b);
        if !is_complete {
            Phase::Locate { is_sorted }
        } else if is_sorted {
            std::mem::swap(rows, &mut self.queue);
            Phase::End
        } else {
            self.decoder.may_repeat = true;
            Phase::Sort
        }
    }

    /// Makes the decoder merge by version if merging in arrival order, which is much faster, would be wrong.
    fn check_versions(
        &mut self,
        index: &ActiveIndex,
        caches: &[&Cache],
        mut next: usize,
        deadline: u64,
    ) -> Phase {
        let (order, LocatedRows { times, locations }) = (self.order.positions(), &self.unsorted);
        let version = |row: RowLocation| -> Option<Version> {
            let cache = caches[usize::from(row.generation)];
            cache.version_of(&index.layouts()[row.layout as usize], cache.values(row))
        };
        while next < order.len() && !self.decoder.with_versions {
            if self.spent_ns >= deadline {
                return Phase::CheckVersions { next };
            }
            let (earlier, later) = (order[next - 1] as usize, order[next] as usize);
            if times[earlier] == times[later] {
                let (earlier, later) = (locations[earlier], locations[later]);
                self.decoder.with_versions =
                    version(later).is_some_and(|later| Some(later) < version(earlier));
                self.spent_ns += 20 + 10 * index.layouts()[later.layout as usize].fields.len() as u64;
            }
            self.spent_ns += SORTED_ROW_NS;
            next += 1;
        }
        Phase::Gather { next: 0 }
    }
}

impl Cache {
    /// Returns the selected rows of a series without yielding, or `None` if there are none. Intended for
    /// tests and benchmarks.
    pub fn read(
        &self,
        index: &ActiveIndex,
        position: SeriesIndex,
        selection: ReadSelection<'_>,
    ) -> Option<Rows> {
        let (mut reader, mut part, mut rows) = (SeriesReader::default(), Rows::default(), Rows::default());
        reader.begin(&[self], position, selection);
        loop {
            match reader.step(index, &[self], &mut part) {
                ReadProgress::Pending => {}
                ReadProgress::Part => rows.append(&part),
                ReadProgress::Done => break,
            }
        }
        rows.append(&part);
        (!rows.is_empty()).then_some(rows)
    }
}

/// Appends about `QUEUE_ROWS` rows to `out`, or fewer if they are slow to find. Returns true at the end.
#[inline(never)]
fn locate(caches: &[&Cache], cursors: &mut [ListCursor], out: &mut LocatedRows, spent_ns: &mut u64) -> bool {
    let (rows_max, deadline) = (out.times.len() + QUEUE_ROWS, *spent_ns + STEP_NS / 4);
    for (generation, (cache, cursor)) in (0..).zip(caches.iter().zip(cursors)) {
        if out.times.capacity() == 0 && !cursor.is_at_end() {
            // A scan starts with empty buffers, and growing them takes as long as locating 100 rows.
            let rows = cursor.list.rows().min(QUEUE_ROWS).next_power_of_two();
            out.times.reserve(rows);
            out.locations.reserve(rows);
        }
        while !cursor.is_at_end() {
            if out.times.len() >= rows_max || *spent_ns >= deadline {
                return false;
            }
            *spent_ns += cache.visit_chunk(cursor, |time, location| {
                out.times.push(time);
                out.locations.push(RowLocation { generation, ..location });
            });
        }
    }
    true
}
