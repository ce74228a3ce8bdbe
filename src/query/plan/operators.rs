//! The kinds of plans, and the details of those that read other plans.

use tidemark_calendar::date_part::DatePart;
use tidemark_engine::model::FieldType;

use super::eval::ColumnExpr;
pub(crate) use crate::bind::tree::SortKey;
use crate::functions::counter::{CounterFunction, Hold};
use crate::functions::reduce::Reduce;
use crate::functions::schedule::Schedule;

/// How a plan turns the rows of its sources into its own. Only a `Select` has inputs and calls. The sources
/// of the others are subqueries, whose rows they read unchanged.
#[derive(Debug, Clone)]
pub(crate) enum Operator {
    Select,
    Combine(Combination),
    Arrange(Arrangement),
}

/// The joined rows have one column per call, then one per date part.
#[derive(Debug, Clone)]
pub(crate) struct Combination {
    pub parts: Vec<Part>,
    /// The result type of each call.
    pub types: Vec<FieldType>,
    pub date_parts: Vec<DatePart>,
    /// For a join, the name of every series.
    pub name: Option<Vec<u8>>,
}

#[derive(Debug, Clone)]
pub(crate) struct Part {
    pub kind: PartKind,
    /// The calls that the part computes, in the order of its source's columns.
    pub calls: Vec<usize>,
    /// Indexes into the plan's sources. `earlier` returns each series' last point before the time range.
    pub source: usize,
    pub earlier: Option<usize>,
}

#[derive(Debug, Clone)]
pub(crate) enum PartKind {
    /// The source returns the results.
    Results,
    /// The source returns the input of each function, which has the given type.
    ByDateParts(Vec<(Reduce, FieldType)>),
    /// The source returns the points, or the encoded segments, of each stored series.
    Counter(CounterFunction, Option<Box<Schedule>>),
    /// The source returns the result and the last raw value of each window. With a maximum age, the
    /// source at index `last_times` returns those raw values with their own timestamps.
    Carry { hold: Hold, last_times: Option<usize> },
}

/// Expressions and keys refer to the columns of the source.
#[derive(Debug, Clone)]
pub(crate) struct Arrangement {
    pub having: Option<ColumnExpr>,
    /// Empty if the rows, or the series, already arrive in order.
    pub row_order: Vec<SortKey>,
    pub series_order: Vec<SortKey>,
}
