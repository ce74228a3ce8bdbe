//! Converts stored columns to the requested output. Determines which fields to decode, applies the row
//! filter, and converts types.

use std::borrow::Cow;
use std::cell::{Cell, OnceCell};
use std::ops::Range;
use std::rc::Rc;

use hashbrown::HashMap;
use smallvec::SmallVec;
use tidemark_memory::{QueryAccount, Reservation};
use tidemark_model::{FieldType, series_key};

use super::derive::{Derivations, SeriesDerivations};
use super::filter::{IntegerDivision, Program, SeriesMatch, SeriesProgram, retain_rows, retain_values};
use super::request::{Groups, ScanChunk, ScanColumn, ScanGroup, ScanRequest};
use super::source::{Block, Sources, StoredRows};
use crate::data::{Bitmap, Column, ColumnData, Rows, StringColumn, TagNames};
use crate::disk::Disk;
use crate::error::Result;
use crate::limits::{BLOCK_ROWS_MAX, rows_max};

/// The fields that a scan decodes and the columns that it outputs. One per scan.
pub(crate) struct Projection {
    /// The distinct names of the stored fields to decode.
    pub fields: Vec<Vec<u8>>,
    /// Every index into `fields`.
    pub all_fields: Vec<usize>,
    /// The most rows of a batch. Every column uses memory in every row.
    pub batch_rows: usize,
    pub outputs: Vec<Output>,
    /// The names of the tag outputs, each with its index in `outputs`.
    tags: TagNames,
    /// For each output, true if no later output uses the same field, so that the decoded column can be moved
    /// instead of cloned.
    is_last_use: Vec<bool>,
    filter: Option<Program>,
    /// For each field of the filter, its index in `fields`.
    filter_fields: Vec<usize>,
    /// The number of leading `fields` that are outputs. Only the filter reads the others.
    output_fields: usize,
    derivations: Derivations,
    /// The column types after the derivations.
    pub types: Vec<FieldType>,
    /// The projection of every series, once it is known not to depend on tags.
    shared: OnceCell<Rc<SeriesProjection>>,
}

/// One output column. `field_index` indexes [`Projection::fields`]; see [`convert_column`] for `cast`.
pub(crate) enum Output {
    Field { field_index: usize, as_type: FieldType, cast: bool },
    Tag { name: Vec<u8> },
}

/// The row filter and tag values for one series.
pub(crate) struct SeriesProjection {
    /// `None` if all rows pass.
    filter: Option<SeriesProgram>,
    /// For each output, the tag value if the output is a tag that the series has. Empty if none is.
    tags: Vec<Option<Vec<u8>>>,
    derivations: SeriesDerivations,
}

/// Projected rows, with one column per output.
#[derive(Debug, Clone, Default)]
pub struct OutputRows {
    pub times: Vec<i64>,
    pub columns: Vec<Column>,
}

/// The rows that were read last. A scan reuses the buffers from block to block and from series to series.
#[derive(Default)]
pub(crate) struct Batch {
    pub stored: StoredRows,
    /// The columns are meaningless if there are no rows.
    pub rows: OutputRows,
    /// The columns that a derivation has replaced.
    underived: Vec<Column>,
    /// Set while the rows are large.
    pub charge: Option<Reservation<QueryAccount>>,
    /// True once the buffers have grown too large to keep without a charge.
    pub was_large: bool,
}

impl Batch {
    /// Returns the rows with little spare capacity, because memory budgets count lengths.
    pub(crate) fn take_rows(&mut self) -> OutputRows {
        self.charge = None;
        match 2 * self.rows.len() < self.rows.times.capacity().max(BLOCK_ROWS_MAX) {
            true => self.rows.clone(),
            false => std::mem::take(&mut self.rows),
        }
    }
}

impl Projection {
    pub(crate) fn new(request: &ScanRequest) -> Result<Self> {
        let mut fields: Vec<Vec<u8>> = Vec::new();
        let mut positions: HashMap<Vec<u8>, usize> = HashMap::new();
        let mut position = |name: &Vec<u8>| {
            *positions.entry_ref(name).or_insert_with(|| {
                fields.push(name.clone());
                fields.len() - 1
            })
        };
        let outputs: Vec<Output> = request
            .columns
            .iter()
            .map(|column| match column {
                ScanColumn::Field { name, as_type, cast } => {
                    Output::Field { field_index: position(name), as_type: *as_type, cast: *cast }
                }
                ScanColumn::Tag { name } => Output::Tag { name: name.clone() },
            })
            .collect();
        let tags = outputs.iter().enumerate().filter_map(|(at, output)| match output {
            Output::Tag { name } => Some((name.clone(), at)),
            Output::Field { .. } => None,
        });
        let tags = TagNames::with_positions(tags);
        let filter =
            request.rows.as_ref().map(|expr| Program::compile(expr, IntegerDivision::Integer)).transpose()?;
        let filter_fields = filter.iter().flat_map(Program::fields).map(position).collect();
        let mut is_used = vec![false; fields.len()];
        let mut is_last_use: Vec<bool> = outputs
            .iter()
            .rev()
            .map(|output| output.field_index().is_some_and(|at| !std::mem::replace(&mut is_used[at], true)))
            .collect();
        is_last_use.reverse();
        let output_fields = is_used.iter().filter(|is_used| **is_used).count();
        let (derivations, types) = (Derivations::compile(&request.derivations)?, request.column_types());
        Ok(Self {
            all_fields: (0..fields.len()).collect(),
            batch_rows: rows_max(outputs.len() + derivations.width()),
            fields,
            outputs,
            tags,
            is_last_use,
            filter,
            filter_fields,
            output_fields,
            derivations,
            types,
            shared: OnceCell::new(),
        })
    }

    /// Returns the number of columns that are produced for each row, including derived ones.
    #[inline]
    pub(crate) fn width(&self) -> usize {
        self.outputs.len() + self.derivations.width()
    }

    #[inline]
    pub(crate) fn has_derivations(&self) -> bool {
        !self.derivations.is_empty()
    }

    /// Returns the field and the requested type of a column, unless it is a tag or derived.
    pub(crate) fn stored_field(&self, column: usize) -> Option<(usize, FieldType)> {
        let output = self.outputs.get(column).filter(|_| !self.has_derivations())?;
        Some((output.field_index()?, output.field_type()))
    }

    /// Returns false only if the block's statistics show that none of its rows passes the row filter.
    #[inline]
    pub(crate) fn may_pass<D: Disk>(
        &self,
        series: &SeriesProjection,
        sources: &Sources<D>,
        block: &Block,
    ) -> bool {
        let bounds = |at: usize| sources.statistics(block)?.bounds(*self.filter_fields.get(at)?);
        series.filter.as_ref().is_none_or(|filter| filter.may_pass(&bounds))
    }

    /// Moves the stored rows of a batch to its output: filters them, converts them to the output columns, and
    /// applies the derivations. Rows that have none of the requested fields are dropped.
    #[inline]
    pub(crate) fn project(&self, series: &SeriesProjection, batch: &mut Batch) -> Result<()> {
        let Batch { stored, rows, underived, .. } = batch;
        if self.has_derivations() {
            std::mem::swap(&mut rows.columns, underived);
        }
        match stored.mixed.take() {
            None => self.project_uniform_types(series, stored, rows),
            Some(mixed) => *rows = self.project_mixed_types(series, &mixed, stored),
        }
        match self.has_derivations() && !rows.is_empty() {
            true => self.derivations.apply_in_place(&series.derivations, rows, underived),
            false => Ok(()),
        }
    }

    /// Specializes the projection for the series with this canonical key. Returns `None` if none of its rows
    /// can pass the filter.
    #[inline]
    pub(crate) fn for_series(&self, key: &[u8]) -> Option<Rc<SeriesProjection>> {
        self.shared.get().cloned().or_else(|| self.specialize(key))
    }

    fn specialize(&self, key: &[u8]) -> Option<Rc<SeriesProjection>> {
        let uses_tags = Cell::new(!self.tags.is_empty());
        let tag = |name: &[u8]| {
            uses_tags.set(true);
            series_key::tag_value(key, name)
        };
        let filter = match self.filter.as_ref().map(|program| program.match_series(&tag)) {
            None | Some(SeriesMatch::All) => None,
            Some(SeriesMatch::None) => return None,
            Some(SeriesMatch::Rows(program)) => Some(program),
        };
        let mut tags = Vec::new();
        self.tags.for_each(key, |at, value| {
            tags.resize(self.outputs.len(), None);
            tags[at].get_or_insert_with(|| value.to_vec());
        });
        let series = Rc::new(SeriesProjection { filter, tags, derivations: self.derivations.for_tags(tag)? });
        Some(if uses_tags.get() { series } else { self.shared.get_or_init(|| series).clone() })
    }

    /// The filter sees each value in its stored type, and each type has its own conversion.
    #[cold]
    fn project_mixed_types(
        &self,
        series: &SeriesProjection,
        mixed: &Rows,
        stored: &mut StoredRows,
    ) -> OutputRows {
        let (mut output, mut part) = (OutputRows::default(), OutputRows::default());
        for run in mixed.runs_of_one_type() {
            stored.copy_from(&run, 0..run.len(), &self.fields);
            self.project_uniform_types(series, stored, &mut part);
            output.append(&part, 0..part.len());
        }
        output
    }

    fn project_uniform_types(
        &self,
        series: &SeriesProjection,
        stored: &mut StoredRows,
        rows: &mut OutputRows,
    ) {
        std::mem::swap(&mut stored.times, &mut rows.times);
        let (times, stored) = (&mut rows.times, &mut stored.columns);
        if let Some(filter) = series.filter.as_ref().filter(|_| !times.is_empty()) {
            let field = |at: &usize| Some(&stored[*at]).filter(|column| !column.is_empty());
            let selected =
                filter.select(times, &SmallVec::<_, 4>::from_iter(self.filter_fields.iter().map(field)));
            if selected.count() < times.len() {
                retain_values(times, &selected);
                let columns = stored[..self.output_fields].iter_mut().filter(|column| !column.is_empty());
                columns.for_each(|column| retain_rows(column, &selected));
            }
        }
        let (length, mut has_dense_field) = (times.len(), false);
        if length == 0 {
            return;
        }
        if rows.columns.len() != self.outputs.len() {
            rows.columns.resize(self.outputs.len(), Column::empty(FieldType::Float));
        }
        for (at, (output, out)) in self.outputs.iter().zip(&mut rows.columns).enumerate() {
            let Output::Field { field_index, as_type, cast } = *output else {
                *out = tag_column(series.tag(at), length);
                continue;
            };
            let column = &mut stored[field_index];
            if self.is_last_use[at] && column.field_type() == as_type && !column.is_empty() {
                std::mem::swap(out, column);
            } else {
                *out = view_as(column, as_type, cast)
                    .map_or_else(|| Column::absent(as_type, length), Cow::into_owned);
            }
            has_dense_field |= out.present.is_none();
        }
        if !has_dense_field {
            self.drop_rows_without_field(rows);
        }
    }

    fn drop_rows_without_field(&self, rows: &mut OutputRows) {
        let mut has_field = Bitmap::filled(rows.times.len(), false);
        for (output, column) in self.outputs.iter().zip(&rows.columns) {
            let (Output::Field { .. }, Some(present)) = (output, &column.present) else { continue };
            for (word, present_word) in has_field.words.iter_mut().zip(&present.words) {
                *word |= present_word;
            }
        }
        if has_field.count() == rows.times.len() {
            return;
        }
        retain_values(&mut rows.times, &has_field);
        rows.columns.iter_mut().for_each(|column| retain_rows(column, &has_field));
    }
}

impl SeriesProjection {
    fn tag(&self, output: usize) -> Option<&[u8]> {
        self.tags.get(output)?.as_deref()
    }

    #[inline]
    pub(crate) fn filter(&self) -> Option<&SeriesProgram> {
        self.filter.as_ref()
    }
}

impl Output {
    #[inline]
    pub(crate) fn field_index(&self) -> Option<usize> {
        match self {
            Self::Field { field_index, .. } => Some(*field_index),
            Self::Tag { .. } => None,
        }
    }

    pub(crate) fn field_type(&self) -> FieldType {
        match self {
            Self::Field { as_type, .. } => *as_type,
            Self::Tag { .. } => FieldType::String,
        }
    }
}

impl OutputRows {
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.times.len()
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.times.is_empty()
    }

    /// Returns the memory usage in bytes.
    #[inline]
    pub(crate) fn bytes(&self) -> u64 {
        let columns: usize = self.columns.iter().map(Column::bytes).sum();
        (self.times.len() * 8 + columns) as u64
    }

    /// Appends a range of rows that have the same columns.
    #[inline]
    pub(crate) fn append(&mut self, from: &Self, rows: Range<usize>) {
        if rows.is_empty() {
            return;
        }
        if self.columns.is_empty() {
            self.columns.extend(from.columns.iter().map(|column| Column::empty(column.field_type())));
        }
        self.times.extend_from_slice(&from.times[rows.clone()]);
        self.columns.iter_mut().zip(&from.columns).for_each(|(to, from)| to.append_range(from, rows.clone()));
    }

    /// Keeps only the rows in `start..end`.
    pub(crate) fn retain_range(&mut self, start: usize, end: usize) {
        if start == 0 && end == self.len() {
            return;
        }
        self.times = self.times[start..end].to_vec();
        for column in &mut self.columns {
            *column = column.slice(start, end);
        }
    }

    pub(super) fn into_chunk(self, group: ScanGroup, series: Vec<u32>, keys: Vec<Vec<u8>>) -> ScanChunk {
        let (groups, series_keys) = (Groups::one(&group, self.times.len()), keys.iter().collect());
        ScanChunk::Rows { groups, times: self.times, columns: self.columns, series, series_keys }
    }
}

fn tag_column(value: Option<&[u8]>, rows: usize) -> Column {
    let Some(value) = value else { return Column::absent(FieldType::String, rows) };
    let ends = (1..=rows).map(|row| (row * value.len()) as u32).collect();
    let data = ColumnData::String(StringColumn { ends, bytes: value.repeat(rows) });
    Column { data, present: None }
}

/// Converts a column to `as_type`. Integers always convert to floats; other numeric conversions require
/// `cast`. Returns `None` if the conversion is not allowed.
pub(crate) fn convert_column(column: Column, as_type: FieldType, cast: bool) -> Option<Column> {
    if column.field_type() == as_type {
        return Some(column);
    }
    Some(Column { data: convert_numbers(&column.data, as_type, cast)?, present: column.present })
}

/// Like [`convert_column`], for a column of [`StoredRows`]. Returns `None` if the rows do not have it.
pub(crate) fn view_as(column: &Column, as_type: FieldType, cast: bool) -> Option<Cow<'_, Column>> {
    Some(match column.field_type() == as_type {
        _ if column.is_empty() => return None,
        true => Cow::Borrowed(column),
        false => Cow::Owned(Column {
            data: convert_numbers(&column.data, as_type, cast)?,
            present: column.present.clone(),
        }),
    })
}

/// Converts numbers to another numeric type, by the rules of `convert_column`.
pub fn convert_numbers(data: &ColumnData, as_type: FieldType, cast: bool) -> Option<ColumnData> {
    Some(match (data, as_type) {
        (ColumnData::Integer(values), FieldType::Float) => {
            ColumnData::Float(values.iter().map(|value| *value as f64).collect())
        }
        (ColumnData::Unsigned(values), FieldType::Float) => {
            ColumnData::Float(values.iter().map(|value| *value as f64).collect())
        }
        (ColumnData::Float(values), FieldType::Integer) if cast => {
            ColumnData::Integer(values.iter().map(|value| *value as i64).collect())
        }
        (ColumnData::Float(values), FieldType::Unsigned) if cast => {
            ColumnData::Unsigned(values.iter().map(|value| *value as u64).collect())
        }
        (ColumnData::Integer(values), FieldType::Unsigned) if cast => {
            ColumnData::Unsigned(values.iter().map(|value| *value as u64).collect())
        }
        (ColumnData::Unsigned(values), FieldType::Integer) if cast => {
            ColumnData::Integer(values.iter().map(|value| *value as i64).collect())
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use tidemark_model::Value;

    use super::*;

    #[test]
    fn only_numeric_types_are_converted() {
        let mut floats = Column::empty(FieldType::Float);
        floats.push(Some(&Value::Float(-2.7)));
        floats.push(None);
        assert_eq!(convert_column(floats.clone(), FieldType::Integer, false), None);
        let integers = convert_column(floats.clone(), FieldType::Integer, true)
            .expect("failed to cast floats to integers");
        assert_eq!((integers.get(0), integers.get(1)), (Some(Value::Integer(-2)), None));
        let promoted =
            convert_column(integers, FieldType::Float, false).expect("failed to promote integers to floats");
        assert_eq!(promoted.get(0), Some(Value::Float(-2.0)));
        assert_eq!(convert_column(floats, FieldType::String, true), None);
    }
}
