//! Transposes cached rows into columns.

use std::collections::{HashSet, VecDeque};
use std::ops::Range;
use std::rc::Rc;

use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64;

use super::out_of_order::Scattered;
use super::take;
use crate::index::active::{Shape, ShapePosition};
use crate::limits::{CELLS_MAX, PIECE_BYTES_MAX, rows_max};
use crate::model::batch::value_length;
use crate::model::varint::{take_varint, unzigzag};
use crate::model::{Column, ColumnData, Field, FieldType, Rows, Version, versions};

/// Limits on the cells and encoded value bytes of rows that are reordered after being decoded.
const MOVED_CELLS_MAX: usize = 2 * CELLS_MAX;
const MOVED_BYTES_MAX: usize = 2 * PIECE_BYTES_MAX;

/// The output buffer of incremental reads. Its columns are reused from one series to the next as long as the
/// shape stays the same.
///
/// Every column has a slot for every row, so a long series is split into parts to bound memory use. The
/// caller can take completed parts while the read continues.
#[derive(Debug, Default)]
pub struct ReusedRows {
    /// Completed parts that precede `rows`, sorted and deduplicated.
    pieces: VecDeque<Rows>,
    pub(super) rows: Rows,
    /// Used only when the series' rows are out of order.
    pub(super) scattered: Scattered,
    layout: Layout,
    capacity: usize,
}

impl std::ops::Deref for ReusedRows {
    type Target = Rows;

    /// Returns the rows that follow the completed parts.
    fn deref(&self) -> &Rows {
        &self.rows
    }
}

impl ReusedRows {
    /// Resets the buffer for a series with about `capacity` rows.
    pub(super) fn begin(&mut self, capacity: usize) {
        self.pieces.clear();
        self.rows.times.clear();
        self.scattered.clear();
        if self.layout.is_mixed {
            self.rows = Rows::default();
            self.layout = Layout::default();
        }
        self.rows.columns.iter_mut().for_each(Column::clear);
        self.layout.bytes = 0;
        self.capacity = capacity;
    }

    pub(super) fn begin_anew(&mut self) {
        self.begin(self.capacity);
    }

    /// Restarts the current series in order to locate and sort its `rows` rows first.
    pub(super) fn begin_scattered(&mut self, rows: usize) {
        self.begin_anew();
        self.scattered.begin(rows);
    }

    /// Moves the buffer's contents into a transposer that appends more rows. Return them with
    /// [`take_back`](Self::take_back).
    pub(super) fn go_on<'a>(
        &mut self,
        shapes: &'a [Rc<Shape>],
        wanted: Option<&'a [Vec<u8>]>,
        order: Order,
    ) -> Transposed<'a> {
        let (rows, layout) = (std::mem::take(&mut self.rows), std::mem::take(&mut self.layout));
        let (pieces, wanted) = (std::mem::take(&mut self.pieces), wanted.map(Wanted::new));
        let (capacity, unmerged) = (self.capacity, rows.len().saturating_sub(1));
        let (numbered, is_over, has_merged) = (None, false, false);
        Transposed {
            shapes,
            wanted,
            numbered,
            pieces,
            rows,
            unmerged,
            capacity,
            layout,
            order,
            is_over,
            has_merged,
        }
    }

    /// Applies [`Rows::strip_versions`] to the rows that follow the completed parts.
    pub fn forget_versions(&mut self, settled: &Range<Version>) {
        self.rows.forget_versions(settled);
    }

    /// Concatenates all parts.
    pub fn into_rows(self) -> Rows {
        let mut pieces = self.pieces.into_iter().chain([self.rows]);
        let mut all = pieces.next().unwrap_or_default();
        pieces.for_each(|piece| all.append(&piece));
        all
    }

    /// Moves the transposer's rows back into this buffer. Returns false if it dropped any rows.
    pub(super) fn take_back(&mut self, mut rows: Transposed<'_>) -> bool {
        rows.fill_up();
        rows.merge_by_version();
        (self.pieces, self.rows, self.layout) = (rows.pieces, rows.rows, rows.layout);
        !rows.is_over
    }

    /// Removes and returns the first completed part. The final part of a series is never returned here.
    pub fn take_piece(&mut self) -> Option<Rows> {
        self.pieces.pop_front()
    }

    pub fn has_piece(&self) -> bool {
        !self.pieces.is_empty()
    }

    /// Returns the timestamp of the first row.
    pub fn first_time(&self) -> Option<i64> {
        self.pieces.front().unwrap_or(&self.rows).times.first().copied()
    }

    /// Returns the approximate memory in use, in bytes.
    pub fn bytes(&self) -> u64 {
        let rows: usize = self.pieces.iter().chain([&self.rows]).map(Rows::bytes).sum();
        (rows + self.scattered.bytes()) as u64
    }
}

/// The order of the input rows, which determines what happens at the memory limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    /// Sorted by timestamp. A new part starts at the limit.
    ByTime,
    /// Unsorted. Further rows are dropped at the limit.
    Any,
    /// Unsorted, but few enough that no limit applies.
    Few,
}

/// Maps the fields of the most recent shape to columns.
#[derive(Debug, Default)]
struct Layout {
    shape: Option<ShapePosition>,
    /// The column of each field, or `None` if the field is not selected.
    columns: Vec<Option<usize>>,
    /// Columns that have the name of one of the shape's fields but a different type. Computed at the first
    /// overwrite.
    other_types: Option<Vec<usize>>,
    places: Places,
    /// Limits on rows and encoded value bytes at the current number of columns.
    rows_max: usize,
    bytes_max: usize,
    bytes: usize,
    /// Whether the fast path applies: all fields are integers and the shape fills every column except the
    /// version column.
    is_plain: bool,
    /// Whether the columns come from more than one shape.
    is_mixed: bool,
    /// Whether a duplicate row has overwritten a value or filled in a missing one.
    is_merged: bool,
    /// Position of the version column.
    versions: Option<usize>,
}

/// A hash index from field names to columns. It is updated lazily and stays empty while there are few
/// columns.
#[derive(Debug, Default)]
struct Places(HashTable<u32>);

impl Places {
    /// Returns the column with this name and type.
    fn position(&mut self, fields: &[Field], field: &Field) -> Option<usize> {
        if fields.len() <= WALKED_MAX {
            return fields.iter().position(|known| known == field);
        }
        self.candidates(fields, field).find(|at| fields[*at] == *field)
    }

    /// Adds the columns with this name and another type to `found`.
    fn other_types(&mut self, fields: &[Field], field: &Field, found: &mut Vec<usize>) {
        let is_other = |at: &usize| fields[*at].is_retyped(field);
        if fields.len() <= WALKED_MAX {
            return found.extend((0..fields.len()).filter(is_other));
        }
        found.extend(self.candidates(fields, field).filter(is_other));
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
const WALKED_MAX: usize = 16;

/// The set of field names to read.
enum Wanted<'a> {
    Few(&'a [Vec<u8>]),
    Many(HashSet<&'a [u8]>),
}

impl<'a> Wanted<'a> {
    fn new(names: &'a [Vec<u8>]) -> Self {
        if names.len() <= WALKED_MAX {
            return Self::Few(names);
        }
        Self::Many(names.iter().map(Vec::as_slice).collect())
    }

    fn has(&self, name: &[u8]) -> bool {
        match self {
            Self::Few(names) => names.iter().any(|wanted| wanted == name),
            Self::Many(names) => names.contains(name),
        }
    }
}

/// Decodes rows into columns, merging adjacent rows that have the same timestamp.
pub(super) struct Transposed<'a> {
    shapes: &'a [Rc<Shape>],
    /// `None` selects all fields.
    wanted: Option<Wanted<'a>>,
    /// Batch versions by batch number. If set, rows get a version column, which resolves duplicate
    /// timestamps.
    numbered: Option<&'a [Version]>,
    pieces: VecDeque<Rows>,
    /// Columns that the current shape does not use may be shorter than the others.
    rows: Rows,
    /// When reading versions, the first row from which timestamps may still repeat.
    unmerged: usize,
    capacity: usize,
    layout: Layout,
    order: Order,
    /// Whether rows were dropped at the memory limit.
    is_over: bool,
    has_merged: bool,
}

impl<'a> Transposed<'a> {
    /// Creates a transposer for a small number of rows in any order.
    pub fn new(shapes: &'a [Rc<Shape>], wanted: Option<&'a [Vec<u8>]>, capacity: usize) -> Self {
        let mut reused = ReusedRows { capacity, ..ReusedRows::default() };
        reused.go_on(shapes, wanted, Order::Few)
    }

    /// Adds a version column to the output if `batch_versions` is set.
    pub fn with_versions(mut self, numbered: Option<&'a [Version]>) -> Self {
        self.numbered = numbered;
        self
    }

    #[inline]
    pub fn push(&mut self, shape: ShapePosition, timestamp: i64, mut values: &[u8]) {
        let rows = self.rows.times.len();
        let is_ready = self.layout.shape == Some(shape)
            && rows < self.layout.rows_max
            && self.layout.bytes < self.layout.bytes_max;
        if !is_ready && !self.make_ready(shape, timestamp) {
            return;
        }
        self.layout.bytes += values.len();
        if self.rows.times.last() == Some(&timestamp) && self.numbered.is_none() {
            self.merge(shape, values);
            return;
        }
        self.rows.times.push(timestamp);
        if self.layout.is_plain {
            for column in &mut self.rows.columns {
                // Skips the version column, which holds strings.
                if let ColumnData::Integer(out) = &mut column.data {
                    out.push(unzigzag(take(&mut values)));
                }
            }
        } else {
            for (field, column) in self.shapes[shape as usize].fields.iter().zip(&self.layout.columns) {
                match *column {
                    Some(at) => push_value(&mut self.rows.columns[at], &mut values),
                    None => pass_value(field.field_type, &mut values),
                }
            }
        }
        if let Some(numbered) = self.numbered {
            let number = take_varint(&mut values);
            self.push_version(number.and_then(|number| numbered.get(number as usize)).copied());
        }
    }

    /// Sets the version of the last row.
    fn push_version(&mut self, version: Option<Version>) {
        let at = self.layout.versions.unwrap_or_else(|| {
            let field = versions::of_rows();
            self.rows.columns.push(Column::empty(field.field_type));
            self.rows.fields.push(field);
            self.rows.columns.len() - 1
        });
        // The next series may have no versions, so these columns must not be reused.
        (self.layout.versions, self.layout.is_mixed) = (Some(at), true);
        let column = &mut self.rows.columns[at];
        column.append_absent(self.rows.times.len() - 1 - column.len());
        column.push_text(version.map(versions::to_bytes).as_ref().map(|bytes| &bytes[..]));
    }

    /// Overwrites the last row with the values of a row that has the same timestamp.
    #[cold]
    fn merge(&mut self, shape: ShapePosition, mut values: &[u8]) {
        (self.layout.is_merged, self.has_merged) = (true, true);
        let last = self.rows.times.len() - 1;
        let fields = &self.shapes[shape as usize].fields;
        let other_types = self.layout.other_types.get_or_insert_with(|| {
            let mut found = Vec::new();
            fields
                .iter()
                .for_each(|field| self.layout.places.other_types(&self.rows.fields, field, &mut found));
            found
        });
        for &at in other_types.iter() {
            let replaced = &mut self.rows.columns[at];
            replaced.truncate(last.min(replaced.len()));
        }
        for (field, column) in fields.iter().zip(&self.layout.columns) {
            let Some(column) = column.map(|at| &mut self.rows.columns[at]) else {
                pass_value(field.field_type, &mut values);
                continue;
            };
            column.truncate(last);
            push_value(column, &mut values);
        }
    }

    /// Prepares columns and capacity for a row of this shape. Returns false if the row must be dropped.
    #[cold]
    #[inline(never)]
    fn make_ready(&mut self, shape: ShapePosition, timestamp: i64) -> bool {
        if self.is_over {
            return false;
        }
        if self.rows.times.is_empty() && self.layout.shape != Some(shape) {
            // Discard columns left by an earlier series with a different shape.
            self.rows.fields.clear();
            self.rows.columns.clear();
            self.layout = Layout { bytes: self.layout.bytes, ..Layout::default() };
        }
        let is_merged = self.rows.times.last() == Some(&timestamp);
        let (columns, new) = self.columns_of(shape);
        let width = self.rows.columns.len() + new.len();
        let rows = self.rows.times.len();
        let (rows_max, bytes_max) = self.bounds(width);
        // With versions, rows that share a timestamp are merged later and must stay in the same part.
        let may_end = !is_merged || self.numbered.is_none();
        let is_full =
            may_end && (rows + usize::from(!is_merged) > rows_max || self.layout.bytes >= bytes_max);
        if is_full && rows > usize::from(is_merged) {
            if self.order == Order::Any {
                self.is_over = true;
                return false;
            }
            self.end_piece(is_merged);
            return self.make_ready(shape, timestamp);
        }
        self.layout.is_mixed |= rows > 0 && self.layout.shape != Some(shape);
        (self.layout.rows_max, self.layout.bytes_max) = (rows_max, bytes_max);
        // The first row's fields are likely to appear in every row.
        let capacity = if rows == 0 { self.capacity.min(rows_max) } else { 0 };
        for field in new {
            let mut column = Column::empty(field.field_type);
            column.reserve(capacity);
            self.rows.fields.push(field.clone());
            self.rows.columns.push(column);
        }
        for &at in columns.iter().flatten() {
            let column = &mut self.rows.columns[at];
            column.append_absent(rows - column.len());
        }
        self.layout.is_plain = columns.iter().enumerate().all(|(at, column)| *column == Some(at))
            && columns.len() == self.rows.columns.len()
            && self.shapes[shape as usize].fields.iter().all(|field| field.field_type == FieldType::Integer)
            && self
                .rows
                .columns
                .iter()
                .all(|column| column.present.is_none() && column.field_type() == FieldType::Integer);
        self.layout.columns = columns;
        self.layout.other_types = None;
        self.layout.shape = Some(shape);
        true
    }

    /// Returns the column position of each field of a shape, and the fields that need a new column.
    fn columns_of(&mut self, shape: ShapePosition) -> (Vec<Option<usize>>, Vec<&'a Field>) {
        let mut columns = std::mem::take(&mut self.layout.columns);
        columns.clear();
        let (mut new, known) = (Vec::new(), &self.rows.fields);
        for field in &self.shapes[shape as usize].fields {
            let is_wanted = self.wanted.as_ref().is_none_or(|wanted| wanted.has(&field.name));
            // Fields are unique within a shape, so there is no need to search `new`.
            columns.push(is_wanted.then(|| {
                self.layout.places.position(known, field).unwrap_or_else(|| {
                    new.push(field);
                    known.len() + new.len() - 1
                })
            }));
        }
        (columns, new)
    }

    /// Returns the limits on rows and encoded value bytes for `width` columns.
    fn bounds(&self, width: usize) -> (usize, usize) {
        match self.order {
            Order::ByTime => (rows_max(width), PIECE_BYTES_MAX),
            Order::Any => (MOVED_CELLS_MAX / width.max(1), MOVED_BYTES_MAX),
            Order::Few => (usize::MAX, usize::MAX),
        }
    }

    /// Completes the current part. If `without_last` is set, the last row moves to the next part because more
    /// values for it follow.
    fn end_piece(&mut self, without_last: bool) {
        self.fill_up();
        self.merge_by_version();
        self.unmerged = 0;
        let mut piece = std::mem::take(&mut self.rows);
        if without_last {
            self.rows = piece.part(piece.len() - 1, piece.len());
            self.rows.drop_absent();
            piece.truncate(piece.len() - 1);
        }
        self.pieces.push_back(piece);
        self.layout = Layout { is_mixed: true, ..Layout::default() };
    }

    /// Resolves duplicate timestamps by version, if the input is sorted and has versions.
    fn merge_by_version(&mut self) {
        if self.numbered.is_some() && self.order == Order::ByTime {
            self.rows.merge_from(self.unmerged);
        }
    }

    /// Returns whether any adjacent rows with the same timestamp were merged.
    pub fn has_merged(&self) -> bool {
        self.has_merged
    }

    /// Pads all columns with absent values up to the row count.
    fn fill_up(&mut self) {
        let rows = self.rows.times.len();
        for column in &mut self.rows.columns {
            column.append_absent(rows - column.len());
            if self.layout.is_merged {
                column.forget_presence_of_all();
            }
        }
        self.layout.is_merged = false;
    }

    pub fn len(&self) -> usize {
        self.rows.times.len()
    }

    /// Returns the number of fields in the last row's shape.
    pub fn width(&self) -> usize {
        self.layout.columns.len()
    }

    pub fn finish(mut self) -> Rows {
        self.fill_up();
        self.rows
    }
}

/// Advances `values` past one value.
fn pass_value(field_type: FieldType, values: &mut &[u8]) {
    let length = value_length(values, field_type).unwrap_or(values.len());
    *values = &values[length..];
}

/// Decodes one value of the column's type from `values` and appends it to `column`.
#[inline]
fn push_value(column: &mut Column, values: &mut &[u8]) {
    match &mut column.data {
        ColumnData::Integer(out) => out.push(unzigzag(take(values))),
        ColumnData::Unsigned(out) => out.push(take(values)),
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
            let length = take(values) as usize;
            let (head, rest) = values.split_at(length);
            *values = rest;
            out.push(head);
        }
    }
    if let Some(present) = &mut column.present {
        present.push(true);
    }
}
