//! The unit of a scan's result. A chunk holds many short tag sets, or a part of a long one, so that the cost
//! of a message and of an allocation is shared by about a thousand rows in both cases.

use super::groups::Groups;
use super::summary::WindowSummary;
use crate::data::{Column, ColumnData, StringColumn, kernel};
use crate::limits::rows_max;

/// Chunks are joined only while they are smaller than this, which is the size of a message between cores.
const JOINED_BYTES_MAX: u64 = 64 << 10;
/// The same limit for the tag columns that are built later, which may repeat a series key in every row.
const TAG_BYTES_MAX: usize = 256 << 10;
/// A chunk with more rows is cheaper to pass on than to copy.
const COPIED_ROWS_MAX: usize = 255;

/// Target number of rows per chunk: large enough to amortize the cost of a message, and small enough for the
/// L1 and L2 caches.
pub(crate) const CHUNK_ROWS: usize = 1024;

/// Returns the number of rows per chunk for this many columns.
pub(super) fn chunk_rows(columns: usize) -> usize {
    CHUNK_ROWS.min(rows_max(columns))
}

/// A part of a scan's result, with about a thousand rows.
///
/// Tag sets are sorted by their values, and the rows of each by time. Both orders are reversed in a
/// descending scan. A chunk lists a tag set once, and its last tag set may continue in the next chunk.
#[derive(Debug, Clone, PartialEq)]
pub enum ScanChunk {
    Rows {
        groups: Groups,
        times: Vec<i64>,
        /// One column per requested column.
        columns: Vec<Column>,
        /// For each row, an index into `series_keys`. Used to order rows with equal timestamps from different
        /// cores.
        series: Vec<u32>,
        /// The canonical keys of the series in this chunk, in the order of their tag sets.
        series_keys: StringColumn,
    },
    Partials {
        groups: Groups,
        /// The start times of the non-empty windows, in scan order. Without windows, this is the start of the
        /// time range.
        windows: Vec<i64>,
        /// One column per requested call.
        partials: Vec<PartialColumn>,
    },
    /// Precedes the `Partials` of its only tag set. The summaries are in no particular order.
    Summaries { groups: Groups, summaries: Vec<WindowSummary> },
}

impl ScanChunk {
    #[inline]
    pub fn groups(&self) -> &Groups {
        let (Self::Rows { groups, .. } | Self::Partials { groups, .. } | Self::Summaries { groups, .. }) =
            self;
        groups
    }

    pub fn is_empty(&self) -> bool {
        match self {
            Self::Rows { times, .. } | Self::Partials { windows: times, .. } => times.is_empty(),
            Self::Summaries { summaries, .. } => summaries.is_empty(),
        }
    }

    /// Returns the memory usage in bytes.
    pub fn bytes(&self) -> u64 {
        let bytes = match self {
            Self::Rows { times, columns, series_keys, .. } => {
                series_keys.size() + 12 * times.len() + columns.iter().map(Column::bytes).sum::<usize>()
            }
            Self::Partials { windows, partials, .. } => {
                let column = |partial: &PartialColumn| partial.values.bytes() + 8 * partial.times.len();
                8 * windows.len() + partials.iter().map(column).sum::<usize>()
            }
            Self::Summaries { summaries, .. } => summaries.iter().map(WindowSummary::bytes).sum(),
        };
        (self.groups().bytes() + bytes) as u64
    }

    /// Returns whether the chunk has short tag sets, and room for more.
    pub fn has_room(&self) -> bool {
        let (rows, columns) = match self {
            Self::Rows { times, series_keys: keys, .. }
                if times.len() * keys.size() > TAG_BYTES_MAX * keys.len() =>
            {
                return false;
            }
            Self::Rows { times, columns, .. } => (times.len(), columns.len()),
            Self::Partials { windows, partials, .. } => (windows.len(), partials.len()),
            Self::Summaries { .. } => return false,
        };
        self.groups().width() > 0
            && (1..chunk_rows(columns)).contains(&rows)
            && rows <= COPIED_ROWS_MAX * self.groups().len()
            && self.bytes() < JOINED_BYTES_MAX
    }

    /// Appends the next chunk of the same scan if it is small and begins a tag set. Returns whether it did.
    pub fn try_append(&mut self, next: &Self) -> bool {
        if !next.has_room() || next.groups().values(0) == self.groups().values(self.groups().len() - 1) {
            return false;
        }
        let (groups, times, more_times) = match (self, next) {
            (
                Self::Rows { groups, times, columns, series, series_keys },
                Self::Rows { times: more_times, columns: more, series: indexes, series_keys: keys, .. },
            ) => {
                columns.iter_mut().zip(more).for_each(|(column, more)| column.append(more));
                series.extend(indexes.iter().map(|index| series_keys.len() as u32 + index));
                series_keys.append_range(keys, 0..keys.len());
                (groups, times, more_times)
            }
            (
                Self::Partials { groups, windows, partials },
                Self::Partials { windows: more_windows, partials: more, .. },
            ) if partials.iter().zip(more).all(|(partial, more)| partial.tied == more.tied) => {
                partials.iter_mut().zip(more).for_each(|(partial, more)| partial.append(more));
                (groups, windows, more_windows)
            }
            _ => return false,
        };
        for (at, end) in next.groups().ends().iter().enumerate() {
            groups.push_copy(next.groups().values(at), times.len() + end);
        }
        times.extend_from_slice(more_times);
        true
    }

    /// Returns a copy of one tag set.
    pub fn copy_group(&self, at: usize) -> Self {
        let (mut groups, rows) = (Groups::default(), self.groups().rows(at));
        let (start, end) = (rows.start, rows.end);
        groups.push_copy(self.groups().values(at), rows.len());
        match self {
            Self::Rows { times, columns, series, series_keys: all_keys, .. } => {
                let (series, mut series_keys) = (&series[start..end], StringColumn::default());
                let first = series.iter().copied().min().unwrap_or(0);
                let keys_end = series.iter().max().map_or(0, |last| *last as usize + 1);
                series_keys.append_range(all_keys, first as usize..keys_end);
                let series = series.iter().map(|index| index - first).collect();
                let columns = columns.iter().map(|column| column.slice(start, end)).collect();
                Self::Rows { groups, times: times[rows].to_vec(), columns, series, series_keys }
            }
            Self::Partials { windows, partials, .. } => {
                let partials = partials.iter().map(|partial| partial.slice(start, end)).collect();
                Self::Partials { groups, windows: windows[rows].to_vec(), partials }
            }
            Self::Summaries { .. } => self.clone(),
        }
    }

    /// Returns a chunk for each tag set.
    pub fn split(self) -> impl Iterator<Item = Self> {
        let (count, mut whole) = (self.groups().len(), Some(self));
        (0..count).filter_map(move |at| match count {
            1 => whole.take(),
            _ => whole.as_ref().map(|whole| whole.copy_group(at)),
        })
    }
}

/// The partial aggregates of one call, with one row per window. Windows without a value are absent in
/// `values`.
#[derive(Debug, Clone, PartialEq)]
pub struct PartialColumn {
    /// Integers for counts; otherwise the type of the input column.
    pub values: Column,
    /// The timestamps of the selected values for `Min`, `Max`, `First` and `Last`.
    ///
    /// For a `Sum` of integers that has wrapped in any window, the *carries*: how many times 2^64 must be
    /// added to each value. They share this field because earlier releases accept and ignore it in a sum.
    ///
    /// Empty otherwise.
    pub times: Vec<i64>,
    /// For `First` and `Last`, whether several series had a value at the selected timestamp. The flag is
    /// exact for a single window, so the tag sets of a chunk must agree on it. With several windows, true
    /// means only that this may have happened in at least one of them.
    pub tied: bool,
}

impl PartialColumn {
    /// Returns a copy of rows `start..end`.
    pub(crate) fn slice(&self, start: usize, end: usize) -> Self {
        let times = self.times.get(start..end).unwrap_or_default().to_vec();
        Self { values: self.values.slice(start, end), times, tied: self.tied }
    }

    /// Appends the rows of another column for the same call.
    pub fn append(&mut self, later: &Self) {
        // Only one of two sums may have carries.
        if !self.times.is_empty() || !later.times.is_empty() {
            self.times.resize(self.values.len(), 0);
            self.times.extend_from_slice(&later.times);
            self.times.resize(self.values.len() + later.values.len(), 0);
        }
        self.values.append(&later.values);
    }

    /// Returns the result of a `Sum` as a float, which does not wrap.
    #[inline]
    pub fn float_sum(&self, row: usize) -> Option<f64> {
        match &self.values.data {
            _ if !self.values.is_present(row) => None,
            ColumnData::Float(sums) => Some(sums[row]),
            ColumnData::Integer(sums) => Some(kernel::sum_to_float(self.with_carry(row, sums[row]))),
            ColumnData::Unsigned(sums) => Some(kernel::sum_to_float(self.with_carry(row, sums[row]))),
            ColumnData::Boolean(_) | ColumnData::String(_) => None,
        }
    }

    /// Returns the exact result of a `Sum` whose value in `row` is `wrapped`.
    pub(crate) fn with_carry(&self, row: usize, wrapped: impl Into<i128>) -> i128 {
        let carry = self.times.get(row).copied().unwrap_or(0);
        (i128::from(carry) << 64).wrapping_add(wrapped.into())
    }
}
