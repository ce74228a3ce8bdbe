//! The plan tree, which the planner builds and the executor runs.
//!
//! A partial aggregate is one core's result for a window, such as its sum and count for a mean. Auxiliary
//! columns are the fields and tags that are selected outside any function call, such as `host` in
//! `SELECT max(v), host`.

use std::rc::Rc;

use tidemark_engine::data::TagFilter;
use tidemark_engine::scan::request::{
    BinaryOp as ScanOp, Expr as ScanExpr, ScanColumn, SchemaQuery, SchemaQueryKind,
};
use tidemark_influxql::ast::Fill;
use tidemark_model::{FieldType, TimeRange};

use super::eval::ColumnExpr;
use super::inputs::Input;
use super::operators::Operator;
use super::pushdown::Pushdown;
use crate::bind::scan_filter::binary;
use crate::bind::tree::StoredMeasurement;
use crate::bind::types::Type;
use crate::functions::holt_winters::HoltWinters;
use crate::functions::reduce::Reduce;
use crate::functions::transform::Transform;
use crate::window::Windows;

/// The plan of one SELECT.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub operator: Operator,
    /// Columns read from the sources, in order.
    pub inputs: Vec<Input>,
    /// The GROUP BY tags, starting with those of the outer query.
    pub dimensions: Vec<String>,
    /// The number of leading `dimensions` that the outer query groups by, or all if there is none.
    pub outer_dimension_count: usize,
    /// The number of leading `dimensions` whose tag sets SLIMIT counts. In InfluxQL, they are those of the
    /// outermost query.
    pub outermost_dimension_count: usize,
    /// The computed tags that sort as numbers.
    pub numeric_tags: Vec<(String, FieldType)>,
    pub sources: Vec<PlannedSource>,
    pub calls: Vec<CallPlan>,
    /// Indexes into `inputs` of the auxiliary columns, which accompany selected points or are returned
    /// unchanged.
    pub aux: Vec<usize>,
    /// The number of `aux` columns that the statement itself names. The rest are tags for the outer query.
    pub selected_aux_count: usize,
    pub outputs: Vec<Output>,
    /// The output column names, excluding the time column.
    pub names: Vec<String>,
    /// For SELECT INTO, the tags of each written point. Their outputs follow the named columns.
    pub point_tags: Vec<String>,
    /// The time range and the GROUP BY time() interval.
    pub windows: Windows,
    pub fill: Fill,
    /// For each call, whether it is computed from `time_of`. A numeric fill would turn its nulls into 1970.
    pub is_point_time: Vec<bool>,
    pub ascending: bool,
    pub limit: u64,
    pub offset: u64,
    /// Whether OFFSET and LIMIT count the results of each call separately, as in InfluxDB, instead of rows.
    pub limits_each_call: bool,
    pub slimit: u64,
    pub soffset: u64,
    /// The inclusive time range to read. It can exceed the query's range, because calls such as `derivative`
    /// need the preceding window.
    pub read_range: (i64, i64),
    /// The work that the cores do. Set only if every call can be pushed down.
    pub pushdown: Option<Pushdown>,
    /// Whether no selected field has a known type, in which case the result is empty.
    pub has_empty_result: bool,
}

#[derive(Debug, Clone)]
pub(crate) enum PlannedSource {
    Measurement(Box<MeasurementScan>),
    Subquery(Box<SubquerySource>),
}

/// A WHERE clause as it applies to a measurement. Measurements share it, because it may list thousands of
/// values.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct ScanCondition {
    /// The part that selects series by their tags.
    pub series: Option<TagFilter>,
    /// The rest, which is evaluated for each row.
    pub rows: Option<ScanExpr>,
}

/// The scan of one measurement.
#[derive(Debug, Clone)]
pub(crate) struct MeasurementScan {
    pub measurement: Rc<StoredMeasurement>,
    pub condition: Rc<ScanCondition>,
    /// Further conditions that the series must meet.
    pub restrictions: Vec<TagFilter>,
    /// A further condition that the rows must meet.
    pub row_restriction: Option<ScanExpr>,
    pub columns: Vec<ScanColumn>,
    /// For each of [`Plan::inputs`], its index in `columns`, or `None` if this measurement lacks it.
    pub positions: Vec<Option<usize>>,
}

impl MeasurementScan {
    /// Returns the filter for the series that the scan selects.
    pub(crate) fn series(&self) -> Option<TagFilter> {
        if self.restrictions.is_empty() {
            return self.condition.series.clone();
        }
        Some(TagFilter::all(self.condition.series.iter().chain(&self.restrictions).cloned()))
    }

    /// Returns the filter for the rows that the scan selects.
    pub(crate) fn rows(&self) -> Option<ScanExpr> {
        let parts = self.condition.rows.iter().chain(&self.row_restriction).cloned();
        parts.reduce(|left, right| binary(ScanOp::And, left, right))
    }

    /// Returns a request for the series that the scan selects.
    pub(crate) fn request(&self, kind: SchemaQueryKind, time: TimeRange, budget_bytes: u64) -> SchemaQuery {
        let (measurements, series) = (Some(vec![self.measurement.schema.measurement.clone()]), self.series());
        SchemaQuery { shards: Vec::new(), measurements, time, series, kind, limit: 0, budget_bytes }
    }
}

/// A subquery and the mapping from its output columns to the outer query's inputs.
#[derive(Debug, Clone)]
pub(crate) struct SubquerySource {
    pub plan: Plan,
    /// The outer query's condition, evaluated on the subquery's output columns.
    pub filter: Option<ColumnExpr>,
    /// For each of the outer query's [`Plan::inputs`], the index of the subquery's output column, if any.
    pub positions: Vec<Option<usize>>,
    /// Set if only the outer calls with this [range](CallNode::read_range) read the source. The subquery's
    /// results depend on its range, so the outer query has a copy of it for each.
    pub only_for: Option<(i64, i64)>,
    /// The order in which the outer query receives the rows of each of its series.
    pub order: RowOrder,
    /// Set if the subquery produces only the first rows of each series. The outer query fails if it needs
    /// more rows than that.
    pub prefix: Option<SubqueryRowLimit>,
}

/// The order of the rows of one series, from the strongest guarantee to the weakest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RowOrder {
    /// By time, in the query's direction.
    Time,
    /// One series of a subquery after the other, so only each batch is in time order.
    BySeries,
    /// An order for display, which no function reads: that of ORDER BY, or InfluxDB's order of selected
    /// points, which is by window and then by the tags of a subquery.
    Listed,
}

/// The source of an output column's values.
#[derive(Debug, Clone)]
pub(crate) enum Output {
    /// The unmodified result of a call.
    Call(usize),
    /// An auxiliary column, by index into [`Plan::aux`].
    Aux(usize),
    /// An expression over the call results followed by the auxiliary columns.
    Computed(Box<ColumnExpr>),
    /// A GROUP BY tag that the outer query reads.
    Dimension(usize),
    /// A computed tag that HAVING or ORDER BY reads as a number.
    NumericDimension(usize, FieldType),
    /// A per-row tag that the outer query reads, by index into [`Plan::aux`].
    Tag(usize),
    /// A column that is null in every row.
    Absent,
}

impl Output {
    pub(super) fn dimension(at: usize, kind: Type) -> Self {
        kind.field_type()
            .filter(|_| kind.is_number())
            .map_or(Self::Dimension(at), |it| Self::NumericDimension(at, it))
    }
}

impl Plan {
    pub(crate) fn is_select(&self) -> bool {
        matches!(self.operator, Operator::Select)
    }

    /// Returns the type of an input's column, which is float if it is unknown.
    pub(crate) fn input_type(&self, input: usize) -> FieldType {
        self.inputs[input].kind.field_type().unwrap_or(FieldType::Float)
    }

    /// Returns whether the cores reduce the rows for all of the plan's functions.
    pub(crate) fn is_pushed_down(&self) -> bool {
        if self.is_select() { self.pushdown.is_some() } else { self.subqueries().all(Self::is_pushed_down) }
    }

    pub(crate) fn scans(&self) -> impl Iterator<Item = &MeasurementScan> {
        self.sources.iter().filter_map(|source| match source {
            PlannedSource::Measurement(scan) => Some(&**scan),
            PlannedSource::Subquery(_) => None,
        })
    }

    pub(crate) fn subqueries(&self) -> impl Iterator<Item = &Self> {
        self.sources.iter().filter_map(|source| match source {
            PlannedSource::Subquery(subquery) => Some(&subquery.plan),
            PlannedSource::Measurement(_) => None,
        })
    }

    /// Adds a source to a plan that is not a `Select`.
    pub(super) fn push_source(&mut self, plan: Self) {
        let (filter, positions, only_for, prefix) = Default::default();
        let source = SubquerySource { plan, filter, positions, only_for, order: RowOrder::Time, prefix };
        self.sources.push(PlannedSource::Subquery(Box::new(source)));
    }

    /// Returns whether this subquery's series are merged into the coarser groups of the outer query.
    #[inline]
    pub(crate) fn is_regrouped(&self) -> bool {
        self.outer_dimension_count < self.dimensions.len()
    }

    /// Returns the number of rows per series that each call (or, without calls, the sources) must produce to
    /// satisfy OFFSET and LIMIT. This also bounds fill(), which could otherwise generate millions of windows.
    #[inline]
    pub(crate) fn rows_needed(&self) -> u64 {
        match self.limit {
            0 => u64::MAX,
            limit => limit.saturating_add(self.offset),
        }
    }

    /// Returns whether there is a single source, and a single source in every subquery.
    pub(crate) fn reads_one_measurement(&self) -> bool {
        match self.sources.as_slice() {
            [PlannedSource::Measurement(_)] => true,
            [PlannedSource::Subquery(subquery)] => subquery.plan.reads_one_measurement(),
            _ => false,
        }
    }

    /// Returns whether a tag filter can select single tag sets. As a dimension, `_name` is an ordinary tag,
    /// but in a filter it stands for the measurement.
    pub(crate) fn can_filter_tag_sets(&self) -> bool {
        !self.dimensions.is_empty() && self.dimensions.iter().all(|name| name != "_name")
    }

    /// Returns the scan if the only source is a measurement, and neither SLIMIT nor SOFFSET restricts it.
    pub(crate) fn only_scan(&self) -> Option<&MeasurementScan> {
        match self.sources.as_slice() {
            [PlannedSource::Measurement(scan)] if (self.slimit, self.soffset) == (0, 0) => Some(scan),
            _ => None,
        }
    }

    pub(crate) fn reads_subquery(&self) -> bool {
        self.sources.iter().any(|source| matches!(source, PlannedSource::Subquery(_)))
    }

    /// Returns whether calls with different time ranges read different copies of the subqueries.
    pub(crate) fn has_subquery_copies(&self) -> bool {
        self.sources.iter().any(|it| matches!(it, PlannedSource::Subquery(it) if it.only_for.is_some()))
    }

    /// Returns the sources of the calls that read `range`.
    pub(crate) fn sources_for(&self, range: (i64, i64)) -> impl Iterator<Item = &PlannedSource> {
        self.sources.iter().filter(move |source| match source {
            PlannedSource::Subquery(subquery) => subquery.only_for.is_none_or(|only| only == range),
            PlannedSource::Measurement(_) => true,
        })
    }
}

/// One call of the select list.
#[derive(Debug, Clone)]
pub(crate) struct CallPlan {
    pub node: CallNode,
    /// The result type.
    pub output: FieldType,
}

#[derive(Debug, Clone)]
pub(crate) enum CallNode {
    Reduce {
        function: Reduce,
        input: CallInput,
        windows: Windows,
        /// Whether each result is stamped with the start of its window.
        uses_window_time: bool,
        /// `None` omits empty windows.
        fill: Option<Fill>,
        /// For `top` and `bottom` with tag arguments, the inputs to group by. Only the best point of each
        /// group is a candidate.
        group_by: Vec<usize>,
    },
    Transform {
        transform: Transform,
        input: CallInput,
        windows: Windows,
        /// Of the input rows before this time, only the last counts. A subquery's windows can add others.
        first_window: i64,
    },
    HoltWinters {
        params: HoltWinters,
        input: CallInput,
        windows: Windows,
    },
}

impl CallNode {
    pub(crate) fn input(&self) -> &CallInput {
        let (Self::Reduce { input, .. } | Self::Transform { input, .. } | Self::HoltWinters { input, .. }) =
            self;
        input
    }

    /// Makes a selector return the times of its points instead of those of its windows.
    pub(super) fn keep_point_times(&mut self) {
        if let Self::Reduce { uses_window_time, fill, .. } = self {
            (*uses_window_time, *fill) = (false, None);
        }
    }

    /// Returns the inclusive time range that the call reads.
    pub(crate) fn read_range(&self) -> (i64, i64) {
        let (Self::Reduce { windows, .. }
        | Self::Transform { windows, .. }
        | Self::HoltWinters { windows, .. }) = self;
        match self.input() {
            CallInput::Call(inner) => inner.node.read_range(),
            CallInput::Column(_) => (windows.start, windows.end),
        }
    }

    /// Returns whether the call has windows, whose results do not depend on later windows.
    pub(crate) fn ignores_later_windows(&self) -> bool {
        match self {
            Self::Reduce { fill, windows, .. } => windows.interval.is_some() && *fill != Some(Fill::Linear),
            Self::Transform { input: CallInput::Call(inner), .. } => inner.node.ignores_later_windows(),
            _ => false,
        }
    }

    /// Returns the input column if the call is `count(distinct(column))`.
    pub(crate) fn count_distinct_column(&self) -> Option<usize> {
        let Self::Reduce { function: Reduce::Count, input: CallInput::Call(inner), .. } = self else {
            return None;
        };
        match inner.node {
            Self::Reduce { function: Reduce::Distinct, input: CallInput::Column(column), .. } => Some(column),
            _ => None,
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) enum CallInput {
    /// An index into [`Plan::inputs`].
    Column(usize),
    Call(Box<CallPlan>),
}

/// A per-series row limit for a subquery. It is used when `fill()` over the subquery's whole time range would
/// produce more windows than `max-select-buckets` or the memory limit allows.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SubqueryRowLimit {
    /// The number of leading rows to produce for each series.
    pub rows: u64,
    /// The number of windows that filling the whole time range would produce.
    pub windows: u64,
}
