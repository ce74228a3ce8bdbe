//! Evaluates subqueries without function calls during the scan; see [`Derivation`].

use std::borrow::Cow;

use super::filter::{IntegerDivision, Program, SeriesMatch, SeriesProgram, selected_rows, take_rows};
use super::projection::{OutputRows, convert_column};
use super::request::{Derivation, Expr};
use crate::error::{Error, Result};
use crate::model::{Column, ColumnData, FieldType, series_key};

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

    fn arguments<'a>(&self, columns: &'a [Column]) -> Vec<Option<&'a Column>> {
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
        for (step, series) in self.0.iter().zip(&series.0) {
            rows = step.apply(series, rows);
        }
        if !self.is_empty() && rows.columns.iter().any(has_nan) {
            return Err(Error::Limit { name: "NaN values in derived columns".into(), requested: 1, max: 0 });
        }
        Ok(rows)
    }
}

impl Step {
    fn apply(&self, series: &SeriesStep, OutputRows { mut times, columns }: OutputRows) -> OutputRows {
        let expressions = self.expressions.iter().zip(&series.expressions);
        let columns: Vec<Column> =
            expressions.map(|(expr, program)| program.evaluate(&times, &expr.arguments(&columns))).collect();
        let filter = self.filter.as_ref().zip(series.filter.as_ref());
        let selected = filter
            .map(|(filter, program)| selected_rows(&program.select(&times, &filter.arguments(&columns))));
        if let Some(selected) = &selected {
            times = selected.iter().map(|row| times[*row]).collect();
        }
        let output = |(at, field_type): &(u32, FieldType)| {
            let column = columns.get(*at as usize)?;
            let column = selected.as_ref().map_or_else(|| column.clone(), |rows| take_rows(column, rows));
            convert_column(column, *field_type, true)
        };
        let outputs = self.outputs.iter();
        let columns =
            outputs.map(|at| output(at).unwrap_or_else(|| Column::absent(at.1, times.len()))).collect();
        OutputRows { times, columns }
    }
}

fn has_nan(column: &Column) -> bool {
    let ColumnData::Float(values) = &column.data else { return false };
    // The first test vectorizes.
    values.iter().fold(false, |found, value| found | value.is_nan())
        && values.iter().enumerate().any(|(row, value)| value.is_nan() && column.is_present(row))
}
