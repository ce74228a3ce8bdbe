//! Converts stored columns to the requested output. Determines which fields to decode, applies the row
//! filter, and converts types.

use std::cell::{Cell, OnceCell};
use std::rc::Rc;

use hashbrown::HashMap;
use smallvec::{SmallVec, smallvec};

use super::derive::{Derivations, SeriesDerivations};
use super::filter::{IntegerDivision, Program, SeriesMatch, SeriesProgram, retain_rows, retain_values};
use super::request::{Groups, ScanChunk, ScanColumn, ScanGroup, ScanRequest};
use super::source::{Block, Sources};
use crate::disk::Disk;
use crate::error::Result;
use crate::model::{Bitmap, Column, ColumnData, FieldType, Rows, StringColumn, TagNames, Value, series_key};

/// The fields that a scan decodes and the columns that it outputs. One per scan.
pub(crate) struct Projection {
    /// The distinct names of the stored fields to decode.
    pub fields: Vec<Vec<u8>>,
    /// Maps a field name to its index in `fields`.
    positions: HashMap<Vec<u8>, usize>,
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
            fields,
            positions,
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
    pub(crate) fn width(&self) -> usize {
        self.outputs.len() + self.derivations.width()
    }

    pub(crate) fn has_derivations(&self) -> bool {
        !self.derivations.is_empty()
    }

    /// Returns the field and the requested type of a column, unless it is a tag or derived.
    pub(crate) fn stored_field(&self, column: usize) -> Option<(&[u8], FieldType)> {
        let output = self.outputs.get(column).filter(|_| !self.has_derivations())?;
        Some((&self.fields[output.field_index()?], output.field_type()))
    }

    /// Returns false only if the block's statistics show that none of its rows passes the row filter.
    pub(crate) fn may_pass<D: Disk>(
        &self,
        series: &SeriesProjection,
        sources: &Sources<D>,
        block: &Block,
    ) -> bool {
        let bounds = |at: usize| sources.bounds(block, &self.fields[*self.filter_fields.get(at)?]);
        series.filter.as_ref().is_none_or(|filter| filter.may_pass(&bounds))
    }

    /// Applies [`project`](Self::project) and then the derivations.
    pub(crate) fn project_and_derive(&self, series: &SeriesProjection, rows: Rows) -> Result<OutputRows> {
        self.derivations.apply(&series.derivations, self.project(series, rows))
    }

    /// Specializes the projection for the series with this canonical key. Returns `None` if none of its rows
    /// can pass the filter.
    pub(crate) fn for_series(&self, key: &[u8]) -> Option<Rc<SeriesProjection>> {
        if let Some(shared) = self.shared.get() {
            return Some(shared.clone());
        }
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

    /// Filters rows and converts them to the output columns. Rows that have none of the requested fields are
    /// dropped.
    pub(crate) fn project(&self, series: &SeriesProjection, rows: Rows) -> OutputRows {
        if !rows.has_mixed_types() {
            return self.project_uniform_types(series, rows);
        }
        // The filter sees each value in its stored type, and each type has its own conversion.
        let columns = self.outputs.iter().map(|output| Column::empty(output.field_type())).collect();
        let mut output = OutputRows { times: Vec::new(), columns };
        for run in rows.runs_of_one_type() {
            let run = self.project_uniform_types(series, run);
            output.times.extend(run.times);
            output
                .columns
                .iter_mut()
                .zip(&run.columns)
                .for_each(|(column, run_column)| column.append(run_column));
        }
        output
    }

    /// Implements [`project`](Self::project) for rows in which every field has a single type.
    fn project_uniform_types(&self, series: &SeriesProjection, rows: Rows) -> OutputRows {
        let Rows { mut times, fields, mut columns } = rows;
        let mut stored: SmallVec<[Option<Column>; 2]> = smallvec![None; self.fields.len()];
        for (field, column) in fields.iter().zip(columns.drain(..)) {
            if let Some(at) = self.positions.get(&field.name) {
                stored[*at] = Some(column);
            }
        }
        if let Some(filter) = &series.filter {
            let fields: SmallVec<[Option<&Column>; 4]> =
                self.filter_fields.iter().map(|at| stored[*at].as_ref()).collect();
            let selected = filter.select(&times, &fields);
            drop(fields);
            let count = selected.count();
            if count < times.len() {
                retain_values(&mut times, &selected);
                stored[..self.output_fields]
                    .iter_mut()
                    .flatten()
                    .for_each(|column| retain_rows(column, &selected));
            }
        }
        columns.reserve_exact(self.outputs.len());
        for (at, output) in self.outputs.iter().enumerate() {
            columns.push(match output {
                Output::Field { field_index, as_type, cast } => {
                    let column = if self.is_last_use[at] {
                        stored[*field_index].take()
                    } else {
                        stored[*field_index].clone()
                    };
                    column
                        .and_then(|column| convert_column(column, *as_type, *cast))
                        .unwrap_or_else(|| Column::absent(*as_type, times.len()))
                }
                Output::Tag { .. } => tag_column(series.tag(at), times.len()),
            });
        }
        let mut rows = OutputRows { times, columns };
        self.drop_rows_without_field(&mut rows);
        rows
    }

    /// Builds the single row of a series at `time`, without applying the row filter.
    ///
    /// `value` looks up a stored field by name. It returns `None` if the value at `time` is unknown, and
    /// `Some(None)` if the field has no value there. This method returns `None` if any value is unknown or
    /// the row has none of the requested fields.
    pub(crate) fn project_single_row(
        &self,
        series: &SeriesProjection,
        time: i64,
        value: impl Fn(&[u8]) -> Option<Option<Value>>,
    ) -> Option<OutputRows> {
        let mut has_field = false;
        let mut columns: Vec<Column> = Vec::with_capacity(self.outputs.len());
        for (at, output) in self.outputs.iter().enumerate() {
            columns.push(match output {
                Output::Field { field_index, as_type, cast } => {
                    let column = value(&self.fields[*field_index])?.map(|value| Column::from_value(&value));
                    let column = column.and_then(|column| convert_column(column, *as_type, *cast));
                    has_field |= column.is_some();
                    column.unwrap_or_else(|| Column::absent(*as_type, 1))
                }
                Output::Tag { .. } => tag_column(series.tag(at), 1),
            });
        }
        has_field.then(|| OutputRows { times: vec![time], columns })
    }

    /// Returns whether some output field has a value in every row, which guarantees that no row is dropped
    /// for having no fields.
    pub(crate) fn keeps_every_row(&self, rows: &Rows) -> bool {
        let finder = rows.finder();
        self.outputs.iter().any(|output| match output {
            Output::Field { field_index, as_type, .. } => {
                let column = finder.position(&self.fields[*field_index]).map(|at| &rows.columns[at]);
                column.is_some_and(|column| column.present.is_none() && column.field_type() == *as_type)
            }
            Output::Tag { .. } => false,
        })
    }

    fn drop_rows_without_field(&self, rows: &mut OutputRows) {
        let is_dense_field =
            |(output, column): (&Output, &Column)| output.field_index().is_some() && column.present.is_none();
        if self.outputs.iter().zip(&rows.columns).any(is_dense_field) {
            return;
        }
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

    pub(crate) fn filter(&self) -> Option<&SeriesProgram> {
        self.filter.as_ref()
    }
}

impl Output {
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
    pub(crate) fn len(&self) -> usize {
        self.times.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.times.is_empty()
    }

    /// Returns the memory usage in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        let columns: usize = self.columns.iter().map(Column::bytes).sum();
        (self.times.len() * 8 + columns) as u64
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
    use super::*;
    use crate::model::Value;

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
