//! Transposes cached rows into columns.
//!
//! A *row layout* is a measurement plus the ordered list of fields that a row has. A *cell* is one row of one
//! column. A *version* is the (HLC timestamp, node ID) of a write; if versions are read, the highest one wins
//! a duplicate timestamp.

use std::collections::{HashSet, VecDeque};
use std::ops::Range;
use std::rc::Rc;

use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64;

use super::encoding::expect_varint;
use super::out_of_order::OutOfOrderRows;
use crate::index::active::{RowLayout, RowLayoutPosition};
use crate::limits::{CELLS_MAX, CHUNK_BYTES_MAX, rows_max};
use crate::model::batch::value_length;
use crate::model::varint::unzigzag;
use crate::model::{Column, ColumnData, Field, FieldType, Rows, Version, versions};

/// Limits on the cells and encoded value bytes of rows that are reordered after being decoded.
const UNSORTED_CELLS_MAX: usize = 2 * CELLS_MAX;
const UNSORTED_BYTES_MAX: usize = 2 * CHUNK_BYTES_MAX;

/// The output buffer of incremental reads. Its columns are reused from one series to the next as long as the
/// row layout stays the same.
///
/// Every column has a cell for every row, even if the value is missing. To bound memory use, a long series is
/// therefore split into *parts* of consecutive rows. The caller can take completed parts while the read
/// continues.
#[derive(Debug, Default)]
pub struct RowBuffer {
    /// Completed parts that precede `rows`, sorted and deduplicated.
    parts: VecDeque<Rows>,
    pub(super) rows: Rows,
    /// Used only when the series' rows are out of order.
    pub(super) out_of_order: OutOfOrderRows,
    mapping: ColumnMapping,
    /// Expected number of rows, used to preallocate the columns.
    capacity: usize,
}

impl std::ops::Deref for RowBuffer {
    type Target = Rows;

    /// Returns the rows that follow the completed parts.
    fn deref(&self) -> &Rows {
        &self.rows
    }
}

impl RowBuffer {
    /// Resets the buffer for a series with about `capacity` rows.
    pub(super) fn begin(&mut self, capacity: usize) {
        self.parts.clear();
        self.rows.times.clear();
        self.out_of_order.clear();
        if self.mapping.must_discard_columns {
            self.rows = Rows::default();
            self.mapping = ColumnMapping::default();
        }
        self.rows.columns.iter_mut().for_each(Column::clear);
        self.mapping.bytes = 0;
        self.capacity = capacity;
    }

    pub(super) fn restart(&mut self) {
        self.begin(self.capacity);
    }

    /// Restarts the current series in order to locate and sort its `rows` rows first.
    pub(super) fn restart_out_of_order(&mut self, rows: usize) {
        self.restart();
        self.out_of_order.begin(rows);
    }

    /// Moves the buffer's contents into a transposer that appends more rows. Pass the transposer to
    /// [`finish_step`](Self::finish_step) afterwards.
    pub(super) fn resume<'a>(
        &mut self,
        layouts: &'a [Rc<RowLayout>],
        requested_fields: Option<&'a [Vec<u8>]>,
        order: InputOrder,
    ) -> Transposer<'a> {
        let (rows, mapping) = (std::mem::take(&mut self.rows), std::mem::take(&mut self.mapping));
        let (parts, requested_fields) =
            (std::mem::take(&mut self.parts), requested_fields.map(FieldFilter::new));
        let (capacity, first_unmerged_row) = (self.capacity, rows.len().saturating_sub(1));
        let (batch_versions, overflowed, has_merged) = (None, false, false);
        Transposer {
            layouts,
            requested_fields,
            batch_versions,
            parts,
            rows,
            first_unmerged_row,
            capacity,
            mapping,
            order,
            overflowed,
            has_merged,
        }
    }

    /// Applies [`Rows::strip_versions`] to the rows that follow the completed parts.
    pub(crate) fn strip_versions(&mut self, replicated: &Range<Version>) {
        self.rows.strip_versions(replicated);
    }

    /// Concatenates all parts.
    pub(crate) fn into_rows(self) -> Rows {
        let mut parts = self.parts.into_iter().chain([self.rows]);
        let mut rows = parts.next().unwrap_or_default();
        parts.for_each(|part| rows.append(&part));
        rows
    }

    /// Moves the transposer's rows back into this buffer. Returns false if it dropped any rows.
    pub(super) fn finish_step(&mut self, mut rows: Transposer<'_>) -> bool {
        rows.pad_columns();
        rows.merge_by_version();
        (self.parts, self.rows, self.mapping) = (rows.parts, rows.rows, rows.mapping);
        !rows.overflowed
    }

    /// Removes and returns the first completed part. The final part of a series is never returned here.
    pub(crate) fn take_part(&mut self) -> Option<Rows> {
        self.parts.pop_front()
    }

    pub(crate) fn has_part(&self) -> bool {
        !self.parts.is_empty()
    }

    /// Returns the timestamp of the first row.
    pub(crate) fn first_time(&self) -> Option<i64> {
        self.parts.front().unwrap_or(&self.rows).times.first().copied()
    }

    /// Returns the approximate memory in use, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        let rows: usize = self.parts.iter().chain([&self.rows]).map(Rows::bytes).sum();
        (rows + self.out_of_order.bytes()) as u64
    }
}

/// The order of the input rows, which determines what happens at the memory limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InputOrder {
    /// Sorted by timestamp. A new part starts at the limit.
    ByTime,
    /// Unsorted. Further rows are dropped at the limit.
    Unsorted,
    /// Unsorted, but few enough that no limit applies.
    Unlimited,
}

/// Maps the fields of the most recent row layout to columns.
#[derive(Debug, Default)]
struct ColumnMapping {
    layout: Option<RowLayoutPosition>,
    /// The column of each field, or `None` if the field is not selected.
    columns: Vec<Option<usize>>,
    /// Columns that have the name of one of the row layout's fields but a different type. Computed at the
    /// first overwrite.
    other_types: Option<Vec<usize>>,
    lookup: ColumnLookup,
    /// Limits on the rows and encoded value bytes in the current part, given its number of columns.
    rows_max: usize,
    bytes_max: usize,
    /// Encoded value bytes added to the current part so far.
    bytes: usize,
    /// Whether every field goes to the column with the same index.
    is_identity: bool,
    /// Whether the fast path applies: all fields are integers and the row layout fills every column except
    /// the version column.
    is_all_integers: bool,
    /// Whether the columns must be discarded before the next series, because they come from more than one
    /// row layout, include a version column, or follow a completed part.
    must_discard_columns: bool,
    /// Whether a duplicate row has overwritten or filled in a value since the last `pad_columns`. If so, a
    /// column's presence bitmap may have become unnecessary.
    has_merged_rows: bool,
    /// Position of the version column.
    version_column: Option<usize>,
}

/// A hash index from field names to columns. It is updated lazily and stays empty while there are few
/// columns.
#[derive(Debug, Default)]
struct ColumnLookup(HashTable<u32>);

impl ColumnLookup {
    /// Returns the column with this name and type.
    fn position(&mut self, fields: &[Field], field: &Field) -> Option<usize> {
        if fields.len() <= LINEAR_SEARCH_MAX {
            return fields.iter().position(|existing| existing == field);
        }
        self.candidates(fields, field).find(|at| fields[*at] == *field)
    }

    /// Appends the columns with this name and another type to `columns`.
    fn other_types(&mut self, fields: &[Field], field: &Field, columns: &mut Vec<usize>) {
        let is_other = |at: &usize| fields[*at].conflicts_with(field);
        if fields.len() <= LINEAR_SEARCH_MAX {
            return columns.extend((0..fields.len()).filter(is_other));
        }
        columns.extend(self.candidates(fields, field).filter(is_other));
    }

    /// Returns the columns that may have this field's name.
    fn candidates(&mut self, fields: &[Field], field: &Field) -> impl Iterator<Item = usize> {
        let hash = |at: u32| xxh3_64(&fields[at as usize].name);
        for at in self.0.len() as u32..fields.len() as u32 {
            self.0.insert_unique(hash(at), at, |at| hash(*at));
        }
        self.0.iter_hash(xxh3_64(&field.name)).map(|at| *at as usize)
    }
}

/// Maximum number of names for which a lookup uses a linear search.
const LINEAR_SEARCH_MAX: usize = 16;

/// The set of field names to read.
enum FieldFilter<'a> {
    Few(&'a [Vec<u8>]),
    Many(HashSet<&'a [u8]>),
}

impl<'a> FieldFilter<'a> {
    fn new(names: &'a [Vec<u8>]) -> Self {
        if names.len() <= LINEAR_SEARCH_MAX {
            return Self::Few(names);
        }
        Self::Many(names.iter().map(Vec::as_slice).collect())
    }

    fn contains(&self, name: &[u8]) -> bool {
        match self {
            Self::Few(names) => names.iter().any(|requested| requested == name),
            Self::Many(names) => names.contains(name),
        }
    }
}

/// Decodes rows into columns, merging adjacent rows that have the same timestamp.
pub(super) struct Transposer<'a> {
    layouts: &'a [Rc<RowLayout>],
    /// `None` selects all fields.
    requested_fields: Option<FieldFilter<'a>>,
    /// Batch versions by batch number. If set, rows get a version column, which resolves duplicate
    /// timestamps.
    batch_versions: Option<&'a [Version]>,
    parts: VecDeque<Rows>,
    /// Columns that the current row layout does not use may be shorter than the others.
    rows: Rows,
    /// When reading versions, the index of the first row that has not been checked for duplicate timestamps.
    first_unmerged_row: usize,
    capacity: usize,
    mapping: ColumnMapping,
    order: InputOrder,
    /// Whether rows were dropped at the memory limit.
    overflowed: bool,
    /// Whether any adjacent rows with the same timestamp were merged.
    has_merged: bool,
}

impl<'a> Transposer<'a> {
    /// Creates a transposer for a small number of rows in any order.
    pub(crate) fn new(
        layouts: &'a [Rc<RowLayout>],
        requested_fields: Option<&'a [Vec<u8>]>,
        capacity: usize,
    ) -> Self {
        let mut buffer = RowBuffer { capacity, ..RowBuffer::default() };
        buffer.resume(layouts, requested_fields, InputOrder::Unlimited)
    }

    /// Adds a version column to the output if `batch_versions` is set.
    pub(crate) fn with_versions(mut self, batch_versions: Option<&'a [Version]>) -> Self {
        self.batch_versions = batch_versions;
        self
    }

    #[inline]
    pub(crate) fn push(&mut self, layout: RowLayoutPosition, timestamp: i64, mut values: &[u8]) {
        let rows = self.rows.times.len();
        let is_ready = self.mapping.layout == Some(layout)
            && rows < self.mapping.rows_max
            && self.mapping.bytes < self.mapping.bytes_max;
        if !is_ready && !self.prepare_for_row(layout, timestamp) {
            return;
        }
        self.mapping.bytes += values.len();
        if self.rows.times.last() == Some(&timestamp) && self.batch_versions.is_none() {
            self.merge(layout, values);
            return;
        }
        self.rows.times.push(timestamp);
        if self.mapping.is_all_integers {
            for column in &mut self.rows.columns {
                // Skips the version column, which holds strings.
                if let ColumnData::Integer(out) = &mut column.data {
                    out.push(unzigzag(expect_varint(&mut values)));
                }
            }
        } else if self.mapping.is_identity {
            for column in &mut self.rows.columns[..self.mapping.columns.len()] {
                push_value(column, &mut values);
            }
        } else {
            for (field, column) in self.layouts[layout as usize].fields.iter().zip(&self.mapping.columns) {
                match *column {
                    Some(at) => push_value(&mut self.rows.columns[at], &mut values),
                    None => values = skip_value(field.field_type, values),
                }
            }
        }
        if let Some(batch_versions) = self.batch_versions {
            let batch_number = (!values.is_empty()).then(|| expect_varint(&mut values));
            self.push_version(
                batch_number.and_then(|batch_number| batch_versions.get(batch_number as usize)).copied(),
            );
        }
    }

    /// Sets the version of the last row.
    fn push_version(&mut self, version: Option<Version>) {
        let at = self.mapping.version_column.unwrap_or_else(|| {
            let field = versions::row_version_field();
            self.rows.columns.push(Column::empty(field.field_type));
            self.rows.fields.push(field);
            self.rows.columns.len() - 1
        });
        // The next series may have no versions, so these columns must not be reused.
        (self.mapping.version_column, self.mapping.must_discard_columns) = (Some(at), true);
        let column = &mut self.rows.columns[at];
        column.append_absent(self.rows.times.len() - 1 - column.len());
        column.push_string(version.map(versions::to_bytes).as_ref().map(|bytes| &bytes[..]));
    }

    /// Overwrites the last row with the values of a row that has the same timestamp.
    #[cold]
    fn merge(&mut self, layout: RowLayoutPosition, mut values: &[u8]) {
        (self.mapping.has_merged_rows, self.has_merged) = (true, true);
        let last = self.rows.times.len() - 1;
        let fields = &self.layouts[layout as usize].fields;
        let other_types = self.mapping.other_types.get_or_insert_with(|| {
            let mut columns = Vec::new();
            fields
                .iter()
                .for_each(|field| self.mapping.lookup.other_types(&self.rows.fields, field, &mut columns));
            columns
        });
        for &at in other_types.iter() {
            let replaced = &mut self.rows.columns[at];
            replaced.truncate(last.min(replaced.len()));
        }
        for (field, column) in fields.iter().zip(&self.mapping.columns) {
            let Some(column) = column.map(|at| &mut self.rows.columns[at]) else {
                values = skip_value(field.field_type, values);
                continue;
            };
            column.truncate(last);
            push_value(column, &mut values);
        }
    }

    /// Prepares columns and capacity for a row of this layout. Returns false if the row must be dropped.
    #[cold]
    #[inline(never)]
    fn prepare_for_row(&mut self, layout: RowLayoutPosition, timestamp: i64) -> bool {
        if self.overflowed {
            return false;
        }
        if self.rows.times.is_empty() && self.mapping.layout != Some(layout) {
            // Discard columns left by an earlier series with a different row layout.
            self.rows.fields.clear();
            self.rows.columns.clear();
            self.mapping = ColumnMapping { bytes: self.mapping.bytes, ..ColumnMapping::default() };
        }
        let is_duplicate = self.rows.times.last() == Some(&timestamp);
        let (columns, new_fields) = self.map_columns(layout);
        let width = self.rows.columns.len() + new_fields.len();
        let rows = self.rows.times.len();
        let (rows_max, bytes_max) = self.limits(width);
        // With versions, rows that share a timestamp are merged later and must stay in the same part.
        let may_finish_part = !is_duplicate || self.batch_versions.is_none();
        let is_full = may_finish_part
            && (rows + usize::from(!is_duplicate) > rows_max || self.mapping.bytes >= bytes_max);
        if is_full && rows > usize::from(is_duplicate) {
            if self.order == InputOrder::Unsorted {
                self.overflowed = true;
                return false;
            }
            self.finish_part(is_duplicate);
            return self.prepare_for_row(layout, timestamp);
        }
        self.mapping.must_discard_columns |= rows > 0 && self.mapping.layout != Some(layout);
        (self.mapping.rows_max, self.mapping.bytes_max) = (rows_max, bytes_max);
        // The first row's fields are likely to appear in every row.
        let capacity = if rows == 0 { self.capacity.min(rows_max) } else { 0 };
        for field in new_fields {
            let mut column = Column::empty(field.field_type);
            column.reserve(capacity);
            self.rows.fields.push(field.clone());
            self.rows.columns.push(column);
        }
        for &at in columns.iter().flatten() {
            let column = &mut self.rows.columns[at];
            column.append_absent(rows - column.len());
        }
        self.mapping.is_identity = columns.iter().enumerate().all(|(at, column)| *column == Some(at));
        self.mapping.is_all_integers = self.mapping.is_identity
            && columns.len() == self.rows.columns.len()
            && self.layouts[layout as usize]
                .fields
                .iter()
                .all(|field| field.field_type == FieldType::Integer)
            && self
                .rows
                .columns
                .iter()
                .all(|column| column.present.is_none() && column.field_type() == FieldType::Integer);
        self.mapping.columns = columns;
        self.mapping.other_types = None;
        self.mapping.layout = Some(layout);
        true
    }

    /// Returns the column position of each field of a row layout, and the fields that need a new column.
    fn map_columns(&mut self, layout: RowLayoutPosition) -> (Vec<Option<usize>>, Vec<&'a Field>) {
        let mut columns = std::mem::take(&mut self.mapping.columns);
        columns.clear();
        let (mut new_fields, existing_fields) = (Vec::new(), &self.rows.fields);
        for field in &self.layouts[layout as usize].fields {
            let is_requested =
                self.requested_fields.as_ref().is_none_or(|wanted| wanted.contains(&field.name));
            // Fields are unique within a row layout, so there is no need to search `new_fields`.
            columns.push(is_requested.then(|| {
                self.mapping.lookup.position(existing_fields, field).unwrap_or_else(|| {
                    new_fields.push(field);
                    existing_fields.len() + new_fields.len() - 1
                })
            }));
        }
        (columns, new_fields)
    }

    /// Returns the limits on rows and encoded value bytes for `width` columns.
    fn limits(&self, width: usize) -> (usize, usize) {
        match self.order {
            InputOrder::ByTime => (rows_max(width), CHUNK_BYTES_MAX),
            InputOrder::Unsorted => (UNSORTED_CELLS_MAX / width.max(1), UNSORTED_BYTES_MAX),
            InputOrder::Unlimited => (usize::MAX, usize::MAX),
        }
    }

    /// Completes the current part. If `without_last` is set, the last row moves to the next part, because the
    /// incoming row has the same timestamp and must be merged with it.
    fn finish_part(&mut self, without_last: bool) {
        self.pad_columns();
        self.merge_by_version();
        self.first_unmerged_row = 0;
        let mut part = std::mem::take(&mut self.rows);
        if without_last {
            self.rows = part.slice(part.len() - 1, part.len());
            self.rows.drop_absent();
            part.truncate(part.len() - 1);
        }
        self.parts.push_back(part);
        self.mapping = ColumnMapping { must_discard_columns: true, ..ColumnMapping::default() };
    }

    /// Resolves duplicate timestamps by version, if the input is sorted and has versions.
    fn merge_by_version(&mut self) {
        if self.batch_versions.is_some() && self.order == InputOrder::ByTime {
            self.rows.deduplicate_from(self.first_unmerged_row);
        }
    }

    /// Returns whether any adjacent rows with the same timestamp were merged.
    pub(crate) fn has_merged(&self) -> bool {
        self.has_merged
    }

    /// Pads all columns with absent values up to the row count.
    fn pad_columns(&mut self) {
        let rows = self.rows.times.len();
        for column in &mut self.rows.columns {
            column.append_absent(rows - column.len());
            if self.mapping.has_merged_rows {
                column.drop_full_bitmap();
            }
        }
        self.mapping.has_merged_rows = false;
    }

    pub(crate) fn len(&self) -> usize {
        self.rows.times.len()
    }

    /// Returns the number of fields in the last row's layout.
    pub(crate) fn layout_field_count(&self) -> usize {
        self.mapping.columns.len()
    }

    pub(crate) fn finish(mut self) -> Rows {
        self.pad_columns();
        self.rows
    }
}

/// Returns the bytes after the first value.
fn skip_value(field_type: FieldType, values: &[u8]) -> &[u8] {
    &values[value_length(values, field_type).unwrap_or(values.len())..]
}

/// Decodes one value of the column's type from `values` and appends it to `column`.
#[inline(always)]
fn push_value(column: &mut Column, values: &mut &[u8]) {
    match &mut column.data {
        ColumnData::Integer(out) => out.push(unzigzag(expect_varint(values))),
        ColumnData::Unsigned(out) => out.push(expect_varint(values)),
        ColumnData::Float(out) => {
            let (head, rest) = values.split_first_chunk::<8>().expect("BUG: truncated float in the cache");
            *values = rest;
            out.push(f64::from_le_bytes(*head));
        }
        ColumnData::Boolean(out) => {
            let (head, rest) = values.split_first().expect("BUG: truncated boolean in the cache");
            *values = rest;
            out.push(*head != 0);
        }
        ColumnData::String(out) => {
            let length = expect_varint(values) as usize;
            let (head, rest) = values.split_at(length);
            *values = rest;
            out.push(head);
        }
    }
    if let Some(present) = &mut column.present {
        present.push(true);
    }
}
