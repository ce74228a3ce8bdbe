//! The kinds of plans, and the details of those that read other plans.

use tidemark_calendar::date_part::DatePart;
use tidemark_model::FieldType;

use super::eval::ColumnExpr;
use crate::bind::tree::SeriesKey;
pub(crate) use crate::bind::tree::SortKey;
use crate::bind::types::Type;
use crate::functions::counter::{CounterFunction, Hold};
use crate::functions::reduce::Reduce;
use crate::functions::schedule::Schedule;
use crate::functions::shift::Shift;
use crate::window::Windows;

/// How a plan turns the rows of its sources into its own. Only `Select` and `Regroup` have inputs and calls.
/// The sources of all but `Select` are subqueries, whose rows they read unchanged.
#[derive(Debug, Clone)]
pub(crate) enum Operator {
    Select,
    Combine(Combination),
    Arrange(Arrangement),
    Rank(Ranking),
    Regroup(Regrouping),
    /// Replaces these columns of the source with their sums over all series.
    Totals(Vec<usize>),
    /// Replaces these columns of the source with their latest earlier value in the series.
    Lags(Vec<usize>),
}

#[derive(Debug, Clone)]
pub(crate) struct Ranking {
    /// Each key with whether it ascends. A value is a column of the second source.
    pub keys: Vec<(SeriesKey<usize>, bool)>,
    /// Whether the keys give the usual order of series.
    pub restores_order: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct Regrouping {
    /// One for each of the plan's dimensions.
    pub origins: Vec<TagOrigin>,
    /// The types of the source's columns after the inputs.
    pub types: Vec<Type>,
    /// Whether the source returns a count and a [histogram](crate::functions::histogram) for each window.
    pub reads_histograms: bool,
    /// Whether the reader accepts the rows of a series in several turns.
    pub is_streamed: bool,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum TagOrigin {
    /// A dimension of the source.
    Tag(usize),
    /// A column of the source, counted after the inputs.
    Column(usize),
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
    /// Set if the sources group by only these of the plan's dimensions. Each result then applies to all
    /// groups that agree with it.
    pub only_tags: Option<Vec<usize>>,
}

/// The argument of `increase` or `rate` that selects steps.
#[derive(Debug, Clone)]
pub(crate) struct StepCondition {
    /// Its columns are the `states`.
    pub condition: ColumnExpr,
    pub states: Vec<State>,
}

#[derive(Debug, Clone)]
pub(crate) enum State {
    /// A dimension of the part's source, if it has the tag.
    Tag(Option<usize>),
    /// The plan's sources that return the field for consecutive time ranges, in the query's direction.
    Field(FieldType, Vec<usize>),
}

#[derive(Debug, Clone)]
pub(crate) enum PartKind {
    /// The source returns the results.
    Results,
    /// The source returns the results of earlier windows.
    Shifted(Shift),
    /// The source returns the values to add up, from the start of the period that contains `first`.
    RunningTotal { periods: Windows, first: i64 },
    /// The source returns the input of each function, which has the given type.
    ByDateParts(Vec<(Reduce, FieldType)>),
    /// The source returns the points, or the encoded segments, of each stored series.
    Counter(CounterFunction, Option<Box<Schedule>>, Option<Box<StepCondition>>),
    /// The source returns the result and the last raw value of each window. The source at index
    /// `last_times` returns those raw values with their own timestamps: all of them if there is a maximum
    /// age, and otherwise those of a forecast.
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
