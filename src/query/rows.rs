//! Columnar row batches that are passed between query stages.

use std::ops::Range;
use std::rc::Rc;

use tidemark_engine::data::{Column, ColumnData, StringColumn};
pub(crate) use tidemark_engine::scan::filter::take_rows as take;
use tidemark_engine::scan::request::Groups;
use tidemark_model::FieldType;

/// Identifies a series of an intermediate or final result. Shared by all its batches.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct SeriesId {
    pub name: Vec<u8>,
    /// The values of the GROUP BY tags, in the order of `Plan::dimensions`.
    pub tags: Vec<Vec<u8>>,
}

/// Rows of one series, ordered by time, or a *run*: all rows of consecutive series of one measurement. A
/// stream returns runs only to a reader that asks for them.
#[derive(Debug, Clone)]
pub(crate) struct RowBatch {
    /// The series of the last row.
    pub series: Rc<SeriesId>,
    /// The series of a run.
    pub run: Option<Groups>,
    pub times: Vec<i64>,
    pub columns: Vec<Column>,
}

impl SeriesId {
    /// Returns a series of the run that `self` belongs to.
    pub(crate) fn in_run(&self, run: &Groups, at: usize) -> Rc<Self> {
        Rc::new(Self { name: self.name.clone(), tags: run.group(at).values })
    }
}

/// Returns the *splits* of a run: the rows at which each series but the first begins.
#[inline]
pub(crate) fn splits(run: Option<&Groups>) -> &[usize] {
    run.map_or(&[], |run| &run.ends()[..run.len() - 1])
}

/// Returns the rows of each series, given their [`splits`] and the total number of rows.
#[inline]
pub(crate) fn ranges(splits: &[usize], rows: usize) -> impl Iterator<Item = Range<usize>> + '_ {
    let mut start = 0;
    (0..splits.len() + 1).map(move |at| {
        let end = splits.get(at).copied().unwrap_or(rows);
        std::mem::replace(&mut start, end)..end
    })
}

impl RowBatch {
    /// Creates a batch of one series.
    pub(crate) fn new(series: Rc<SeriesId>, times: Vec<i64>, columns: Vec<Column>) -> Self {
        Self { series, run: None, times, columns }
    }

    /// Returns the rows of each series.
    #[inline]
    pub(crate) fn ranges(&self) -> impl Iterator<Item = Range<usize>> + '_ {
        ranges(splits(self.run.as_ref()), self.times.len())
    }

    /// Copies one series of a run. Returns `None` after the last.
    pub(crate) fn series_of_run(&self, at: usize) -> Option<Self> {
        let run = self.run.as_ref().filter(|run| at < run.len())?;
        Some(Self { series: self.series.in_run(run, at), ..self.slice(run.rows(at)) })
    }

    /// Makes the batch a run of `groups`, whose rows now begin at `splits`. Omits series without rows.
    pub(crate) fn set_run(&mut self, mut groups: Groups, splits: &[usize]) {
        let ranges = || ranges(splits, self.times.len());
        if ranges().any(|rows| rows.is_empty()) {
            let all = std::mem::take(&mut groups);
            for (at, rows) in ranges().enumerate().filter(|(_, rows)| !rows.is_empty()) {
                groups.push_copy(all.values(at), rows.end);
            }
            self.series = self.series.in_run(&groups, groups.len() - 1);
        } else {
            groups.ends_mut().iter_mut().zip(ranges()).for_each(|(end, rows)| *end = rows.end);
        }
        self.run = Some(groups);
    }

    /// Retains only the given range of rows.
    pub(crate) fn retain_range(&mut self, rows: Range<usize>) {
        if rows != (0..self.times.len()) {
            *self = self.slice(rows);
        }
    }

    /// Copies a range of rows.
    pub(crate) fn slice(&self, rows: Range<usize>) -> Self {
        let columns = self.columns.iter().map(|column| slice(column, rows.clone())).collect();
        Self::new(self.series.clone(), self.times[rows].to_vec(), columns)
    }

    /// Retains only the rows at the given indexes.
    pub(crate) fn retain_rows(&mut self, rows: &[usize]) {
        self.times = rows.iter().map(|row| self.times[*row]).collect();
        self.columns = self.columns.iter().map(|column| take(column, rows)).collect();
    }
}

/// Returns the size of a column in bytes.
pub(crate) fn column_bytes(column: &Column) -> u64 {
    let data = match &column.data {
        ColumnData::Float(values) => values.len() * 8,
        ColumnData::Integer(values) => values.len() * 8,
        ColumnData::Unsigned(values) => values.len() * 8,
        ColumnData::Boolean(values) => values.len(),
        ColumnData::String(values) => values.bytes.len() + values.ends.len() * 4,
    };
    data as u64 + column.present.as_ref().map_or(0, |bits| bits.words.len() as u64 * 8)
}

/// Returns an empty column with capacity for `rows` values like those of `column`.
pub(crate) fn with_capacity(column: &Column, rows: usize) -> Column {
    let data = match &column.data {
        ColumnData::Float(_) => ColumnData::Float(Vec::with_capacity(rows)),
        ColumnData::Integer(_) => ColumnData::Integer(Vec::with_capacity(rows)),
        ColumnData::Unsigned(_) => ColumnData::Unsigned(Vec::with_capacity(rows)),
        ColumnData::Boolean(_) => ColumnData::Boolean(Vec::with_capacity(rows)),
        ColumnData::String(strings) => ColumnData::String(StringColumn {
            ends: Vec::with_capacity(rows),
            bytes: Vec::with_capacity(rows * (strings.bytes.len() / column.len().max(1) + 1)),
        }),
    };
    Column { data, present: None }
}

/// Copies a range of rows.
pub(crate) fn slice(column: &Column, rows: Range<usize>) -> Column {
    let mut out = Column::empty(column.field_type());
    append(&mut out, column, rows);
    out
}

/// Appends a range of rows from another column, or nulls if the types differ.
pub(crate) fn append(to: &mut Column, from: &Column, rows: Range<usize>) {
    if to.field_type() == from.field_type() {
        to.append_range(from, rows)
    } else {
        rows.for_each(|_| to.push(None))
    }
}

/// Returns the string in `row`, or `None` if the value is null or not a string.
#[inline]
pub(crate) fn text(column: &Column, row: usize) -> Option<&[u8]> {
    match &column.data {
        ColumnData::String(values) if column.is_present(row) => Some(values.get(row)),
        _ => None,
    }
}

/// Returns a column of nulls. The type defaults to float.
pub(crate) fn absent(field_type: Option<FieldType>, rows: usize) -> Column {
    Column::absent(field_type.unwrap_or(FieldType::Float), rows)
}

/// Compares two values of the same type. As in InfluxDB, null compares equal to everything.
#[inline]
pub(crate) fn compare(a: &Column, at_a: usize, b: &Column, at_b: usize) -> std::cmp::Ordering {
    use std::cmp::Ordering::Equal;
    if !a.is_present(at_a) || !b.is_present(at_b) {
        return Equal;
    }
    match (&a.data, &b.data) {
        (ColumnData::Float(a), ColumnData::Float(b)) => a[at_a].partial_cmp(&b[at_b]).unwrap_or(Equal),
        (ColumnData::Integer(a), ColumnData::Integer(b)) => a[at_a].cmp(&b[at_b]),
        (ColumnData::Unsigned(a), ColumnData::Unsigned(b)) => a[at_a].cmp(&b[at_b]),
        (ColumnData::Boolean(a), ColumnData::Boolean(b)) => a[at_a].cmp(&b[at_b]),
        (ColumnData::String(a), ColumnData::String(b)) => a.get(at_a).cmp(b.get(at_b)),
        _ => Equal,
    }
}

/// Returns the indexes of the sorted `times` that lie in an inclusive range.
pub(crate) fn in_range(times: &[i64], (start, end): (i64, i64), ascending: bool) -> Range<usize> {
    if ascending {
        times.partition_point(|time| *time < start)..times.partition_point(|time| *time <= end)
    } else {
        times.partition_point(|time| *time > end)..times.partition_point(|time| *time >= start)
    }
}
