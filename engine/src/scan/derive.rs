//! Evaluates subqueries without function calls during the scan; see [`Derivation`].

use std::borrow::Cow;

use smallvec::SmallVec;
use tidemark_model::{FieldType, series_key};

use super::filter::{IntegerDivision, Program, SeriesMatch, SeriesProgram, retain_rows, retain_values};
use super::projection::{OutputRows, convert_column};
use super::request::{Derivation, Expr};
use crate::data::{Column, ColumnData};
use crate::error::{Error, Result};

/// The compiled derivations of a scan.
pub struct Derivations(Vec<Step>);

/// The derivations with the tags of one series substituted.
pub struct SeriesDerivations(Vec<SeriesStep>);

struct Step {
    expressions: Vec<ColumnProgram>,
    filter: Option<ColumnProgram>,
    outputs: Vec<(u32, FieldType)>,
}

struct SeriesStep {
    expressions: Vec<SeriesProgram>,
    /// `None` if all rows pass.
    filter: Option<SeriesProgram>,
}

/// A program and the column index of each of its fields.
struct ColumnProgram {
    program: Program,
    columns: Vec<Option<usize>>,
}

impl ColumnProgram {
    fn compile(expr: &Expr, division: IntegerDivision) -> Result<Self> {
        let program = Program::compile(expr, division)?;
        Ok(Self { columns: program.fields().iter().map(|name| Expr::column_index(name)).collect(), program })
    }

    fn arguments<'a>(&self, columns: &'a [Column]) -> SmallVec<Option<&'a Column>, 4> {
        self.columns.iter().map(|at| columns.get((*at)?)).collect()
    }
}

impl Derivations {
    pub fn compile(derivations: &[Derivation]) -> Result<Self> {
        let compile = |Derivation { expressions, filter, outputs }: &Derivation| {
            let expressions =
                expressions.iter().map(|expr| ColumnProgram::compile(expr, IntegerDivision::Float));
            let filter = filter.as_ref().map(|expr| ColumnProgram::compile(expr, IntegerDivision::Integer));
            let (expressions, filter) = (expressions.collect::<Result<_>>()?, filter.transpose()?);
            Ok(Step { expressions, filter, outputs: outputs.clone() })
        };
        derivations.iter().map(compile).collect::<Result<_>>().map(Self)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the number of columns that are computed for each row.
    pub(crate) fn width(&self) -> usize {
        self.0.iter().map(|step| step.expressions.len() + step.outputs.len()).sum()
    }

    /// Returns `None` if no row of the series can pass the filters.
    pub fn for_series(&self, key: &[u8]) -> Option<SeriesDerivations> {
        self.for_tags(|name| series_key::tag_value(key, name))
    }

    /// Like [`for_series`](Self::for_series), given a function that looks up a tag of the series.
    pub(crate) fn for_tags<'a>(
        &self,
        tag: impl Fn(&[u8]) -> Option<Cow<'a, [u8]>>,
    ) -> Option<SeriesDerivations> {
        let specialize = |step: &Step| {
            let filter = match step.filter.as_ref().map(|filter| filter.program.match_series(&tag)) {
                None | Some(SeriesMatch::All) => None,
                Some(SeriesMatch::None) => return None,
                Some(SeriesMatch::Rows(filter)) => Some(filter),
            };
            let expressions = step.expressions.iter().map(|expr| expr.program.for_series(&tag)).collect();
            Some(SeriesStep { expressions, filter })
        };
        self.0.iter().map(specialize).collect::<Option<_>>().map(SeriesDerivations)
    }

    /// Derives rows. Fails with `Error::Limit` if a result is NaN, because what a function returns for NaN
    /// depends on the order of the rows.
    pub fn apply(&self, series: &SeriesDerivations, mut rows: OutputRows) -> Result<OutputRows> {
        self.apply_in_place(series, &mut rows, &mut Vec::new()).map(|()| rows)
    }

    /// Like [`apply`](Self::apply). Leaves the columns that it replaces in `inputs`, for their buffers.
    pub(crate) fn apply_in_place(
        &self,
        series: &SeriesDerivations,
        rows: &mut OutputRows,
        inputs: &mut Vec<Column>,
    ) -> Result<()> {
        for (step, series) in self.0.iter().zip(&series.0) {
            std::mem::swap(&mut rows.columns, inputs);
            step.apply(series, inputs, rows);
        }
        if !self.is_empty() && rows.columns.iter().any(has_nan) {
            return Err(Error::Limit { name: "NaN values in derived columns".into(), requested: 1, max: 0 });
        }
        Ok(())
    }
}

impl Step {
    fn apply(
        &self,
        series: &SeriesStep,
        inputs: &[Column],
        OutputRows { times, columns: outputs }: &mut OutputRows,
    ) {
        let expressions = self.expressions.iter().zip(&series.expressions);
        let mut columns: SmallVec<Column, 2> =
            expressions.map(|(expr, program)| program.evaluate(times, &expr.arguments(inputs))).collect();
        if let Some((filter, program)) = self.filter.as_ref().zip(series.filter.as_ref()) {
            let selected = program.select(times, &filter.arguments(&columns));
            retain_values(times, &selected);
            columns.iter_mut().for_each(|column| retain_rows(column, &selected));
        }
        outputs.clear();
        for &(at, field_type) in &self.outputs {
            let is_last = outputs.len() + 1 == self.outputs.len();
            let take = |column: &mut Column| {
                if is_last { std::mem::replace(column, Column::empty(field_type)) } else { column.clone() }
            };
            let column = columns
                .get_mut(at as usize)
                .and_then(|column| convert_column(take(column), field_type, true));
            outputs.push(column.unwrap_or_else(|| Column::absent(field_type, times.len())));
        }
    }
}

fn has_nan(column: &Column) -> bool {
    let ColumnData::Float(values) = &column.data else { return false };
    // The first test vectorizes.
    values.iter().fold(false, |found, value| found | value.is_nan())
        && values.iter().enumerate().any(|(row, value)| value.is_nan() && column.is_present(row))
}
