//! Decodes sorted rows into columns, and merges those that share a timestamp.
//!
//! Rows are decoded in *runs* that have the same row layout and distinct timestamps. Each operation of the
//! layout's plan is one loop over the run. Its iterations are independent, so the CPU overlaps them.
//!
//! Until a part is complete, columns that the latest rows do not have may be shorter than the others.

use tidemark_model::varint::unzigzag;

use super::Cache;
use super::chunks::RowLocation;
use super::encoding::{expect_bytes, expect_string, skip_varints, varint_at};
use super::plan::{Operation, Planner};
use crate::data::{Column, ColumnData, Rows, versions};
use crate::index::active::ActiveIndex;
use crate::limits::{CHUNK_BYTES_MAX, rows_max};

/// Limits on a run, which keep it in the CPU's first-level cache.
const RUN_ROWS_MAX: usize = 128;
const RUN_BYTES_MAX: usize = 32 << 10;

/// Estimated nanoseconds per run, per value that is decoded or skipped, per field of a new plan, and per
/// cell that is merged by version.
const RUN_NS: usize = 40;
const VALUE_NS: usize = 4;
const PLAN_FIELD_NS: usize = 60;
const MERGE_CELL_NS: usize = 30;

#[derive(Debug, Default)]
pub(super) struct Decoder {
    /// Whether rows get version columns, which then resolve duplicate timestamps.
    pub with_versions: bool,
    /// Whether timestamps may repeat.
    pub may_repeat: bool,
    planner: Planner,
    /// Whether the output holds an incomplete part.
    is_in_part: bool,
    /// Encoded size of the part's rows that have strings.
    part_bytes: usize,
    /// The first row that has yet to be merged by version.
    unmerged: Option<usize>,
    /// A row that was moved out of a full part, because the next row has the same timestamp.
    carried: Option<Rows>,
}

impl Decoder {
    /// Prepares for a new series.
    pub(super) fn begin(&mut self, fields: Option<&[Vec<u8>]>) {
        self.planner.select(fields);
        (self.with_versions, self.may_repeat, self.is_in_part, self.carried) = (false, false, false, None);
    }

    pub(super) fn begin_step(&mut self, out: &mut Rows) {
        if std::mem::replace(&mut self.is_in_part, true) {
            return;
        }
        self.part_bytes = 0;
        out.times.clear();
        out.columns.iter_mut().for_each(Column::clear);
        if let Some(row) = self.carried.take() {
            *out = row;
            self.planner.reset(out);
        }
    }

    pub(super) fn end_step(&mut self, out: &mut Rows, ends_part: bool) {
        self.merge_by_version(out);
        self.is_in_part = !ends_part;
        if ends_part && (self.may_repeat || !self.planner.has_one_plan()) {
            pad_columns(out);
            out.columns.iter_mut().for_each(Column::drop_full_bitmap);
        }
    }

    /// Appends the first run of the given rows. Returns its length and estimated cost in nanoseconds, or
    /// `None` if the part is full.
    pub(super) fn append(
        &mut self,
        index: &ActiveIndex,
        caches: &[&Cache],
        times: &[i64],
        rows: &mut [RowLocation],
        out: &mut Rows,
    ) -> Option<(usize, u64)> {
        let (position, mut cost_ns) = (rows[0].layout, RUN_NS);
        let layout = &index.layouts()[position as usize];
        if out.is_empty() {
            self.planner.begin_part(position, layout, self.with_versions, out);
        }
        let plan = self.planner.get(position).unwrap_or_else(|| {
            cost_ns += PLAN_FIELD_NS * layout.fields.len();
            self.planner.compile(position, layout, self.with_versions, &out.fields)
        });
        let repeats = out.times.last() == Some(&times[0]);
        let (width, earlier_rows) = (plan.width.max(out.fields.len()), out.len() - usize::from(repeats));
        let room = rows_max(width).saturating_sub(earlier_rows);
        if earlier_rows > 0 && (room == 0 || self.part_bytes >= CHUNK_BYTES_MAX) {
            return self.make_room(repeats, out).then_some((0, cost_ns as u64));
        }
        if plan.width > out.fields.len() {
            // The first row's fields are likely to appear in every row.
            let capacity = if out.is_empty() { times.len().min(room) } else { 0 };
            out.times.reserve(capacity);
            self.planner.add_columns(&plan, layout, capacity, out);
        }
        if repeats && self.with_versions {
            self.unmerged.get_or_insert(earlier_rows);
        } else if repeats {
            out.times.pop();
            self.planner.truncate_fields(&plan, earlier_rows, out);
        }
        let mut length = times.len().min(room).min(RUN_ROWS_MAX);
        if self.may_repeat {
            let continues = |at: &usize| times[at - 1] < times[*at] && rows[*at].layout == position;
            length = 1 + (1..length).take_while(continues).count();
        }
        let (length, bytes) = run_length(&rows[..length]);
        let (cache, operations) = (caches[usize::from(rows[0].generation)], self.planner.operations(&plan));
        decode_run(cache, operations, &mut rows[..length], out);
        out.times.extend_from_slice(&times[..length]);
        self.part_bytes += if plan.reads_strings { bytes } else { 0 };
        cost_ns += bytes / 8 + VALUE_NS * length * operations.len();
        cost_ns += self.unmerged.map_or(0, |_| MERGE_CELL_NS * length * width);
        Some((length, cost_ns as u64))
    }

    pub(super) fn bytes(&self) -> usize {
        self.planner.bytes() + self.carried.as_ref().map_or(0, Rows::bytes)
    }

    /// Shrinks a full part by merging rows, or else completes it and returns false. `repeats` is whether the
    /// next row has the part's last timestamp.
    #[cold]
    fn make_room(&mut self, repeats: bool, out: &mut Rows) -> bool {
        if self.unmerged.is_some() {
            self.merge_by_version(out);
            self.planner.reset(out);
            return true;
        }
        if repeats {
            pad_columns(out);
            self.carried.insert(out.slice(out.len() - 1, out.len())).drop_absent();
            out.truncate(out.len() - 1);
        }
        false
    }

    /// Merging may add version columns, but leaves the existing columns in their places.
    fn merge_by_version(&mut self, out: &mut Rows) {
        if let Some(first) = self.unmerged.take() {
            pad_columns(out);
            out.deduplicate_from(first);
        }
    }
}

/// Returns the number and encoded size of the leading rows that have the same row layout and generation.
#[inline(never)]
fn run_length(rows: &[RowLocation]) -> (usize, usize) {
    let (first, mut bytes) = (rows[0], 0);
    for (at, row) in rows.iter().enumerate() {
        if row.layout != first.layout || row.generation != first.generation || bytes >= RUN_BYTES_MAX {
            return (at, bytes);
        }
        bytes += (row.end - row.start) as usize;
    }
    (rows.len(), bytes)
}

#[inline(never)]
fn decode_run(cache: &Cache, operations: &[Operation], rows: &mut [RowLocation], out: &mut Rows) {
    let pages = cache.pages.as_slice();
    for operation in operations {
        match *operation {
            Operation::SkipBytes(count) => rows.iter_mut().for_each(|row| row.start += count as u32),
            Operation::SkipVarints(1) => rows.iter_mut().for_each(|row| _ = take_varint(pages, row)),
            Operation::SkipVarints(count) => {
                rows.iter_mut().for_each(|row| take(pages, row, |bytes| *bytes = skip_varints(bytes, count)));
            }
            Operation::SkipString => rows.iter_mut().for_each(|row| _ = take(pages, row, expect_string)),
            Operation::Read { column, .. } => read_values(pages, rows, padded_column(out, column)),
            Operation::ReadVersion { column } => read_versions(cache, rows, padded_column(out, column)),
        }
    }
}

/// Consumes the bytes of a row that `read` consumes. They extend to the end of the page, so that varints can
/// be read a word at a time.
#[inline(always)]
fn take<'a, T>(pages: &'a [Vec<u8>], row: &mut RowLocation, read: impl FnOnce(&mut &'a [u8]) -> T) -> T {
    let page = &pages[usize::from(row.page)];
    let mut bytes = &page[row.start as usize..];
    let value = read(&mut bytes);
    row.start = (page.len() - bytes.len()) as u32;
    value
}

#[inline(always)]
fn take_varint(pages: &[Vec<u8>], row: &mut RowLocation) -> u64 {
    let (value, length) = varint_at(&pages[usize::from(row.page)], row.start as usize);
    row.start += length as u32;
    value
}

/// Appends the next value of each row to `column`.
#[inline(always)]
fn read_values(pages: &[Vec<u8>], rows: &mut [RowLocation], column: &mut Column) {
    if let Some(present) = &mut column.present {
        rows.iter().for_each(|_| present.push(true));
    }
    let rows = rows.iter_mut();
    match &mut column.data {
        ColumnData::Integer(out) => out.extend(rows.map(move |row| unzigzag(take_varint(pages, row)))),
        ColumnData::Unsigned(out) => out.extend(rows.map(move |row| take_varint(pages, row))),
        ColumnData::Float(out) => {
            out.extend(rows.map(move |row| f64::from_le_bytes(take(pages, row, expect_bytes))))
        }
        ColumnData::Boolean(out) => out.extend(rows.map(move |row| take(pages, row, expect_bytes) != [0])),
        ColumnData::String(out) => rows.for_each(|row| out.push(take(pages, row, expect_string))),
    }
}

/// Appends the version of each row whose values are followed by a batch number.
fn read_versions(cache: &Cache, rows: &mut [RowLocation], column: &mut Column) {
    for row in rows {
        let number = (row.start < row.end).then(|| take_varint(&cache.pages, row) as usize);
        let version = number.and_then(|number| cache.batch_versions.get(number));
        column.push_string(version.copied().map(versions::to_bytes).as_ref().map(|bytes| &bytes[..]));
    }
}

/// Returns a column after padding it with absent values up to the row count.
#[inline]
fn padded_column(out: &mut Rows, at: usize) -> &mut Column {
    let column = &mut out.columns[at];
    if column.len() < out.times.len() {
        column.append_absent(out.times.len() - column.len());
    }
    column
}

fn pad_columns(out: &mut Rows) {
    for at in 0..out.columns.len() {
        padded_column(out, at);
    }
}
