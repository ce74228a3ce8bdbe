//! Builds the [`Plan`] of a bound SELECT and of its subqueries.
//!
//! Auxiliary columns are the fields and tags that are selected outside any function call, such as `host` in
//! `SELECT max(v), host`.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::rc::Rc;

use hashbrown::HashMap;
use tidemark_engine::data::TagFilter;
use tidemark_engine::scan::filter::IntegerDivision;
use tidemark_engine::scan::request::{Expr as ScanExpr, ScanColumn};
use tidemark_influxql::ast::Fill;
use tidemark_model::FieldType;

use super::calls::plan_call;
use super::eval::ColumnExpr;
use super::inputs::{Input, Inputs};
use super::operators::Operator;
use super::pushdown::{ScanSupport, push_down_functions};
use super::subqueries::plan_subqueries;
use super::tree::{MeasurementScan, Output, Plan, PlannedSource, RowOrder, ScanCondition, SubquerySource};
use crate::bind::null_if_missing;
use crate::bind::scan_filter::{split_condition, text};
use crate::bind::tree::{BoundSelect, InputColumn, Node, Relation, RowLimits, StoredMeasurement, Typed};
use crate::bind::types::Type;
use crate::compile::Dialect;
use crate::context::QueryContext;
use crate::error::{Result, bail};
use crate::functions::fill::fill_value;
use crate::functions::table::Function;

/// Builds the plan for a top-level SELECT.
pub(crate) async fn plan(
    select: &BoundSelect,
    context: &QueryContext,
    mut support: ScanSupport,
) -> Result<Plan> {
    let has_fills = select.dialect == Dialect::Extended && select.reads_subquery();
    let pruned = has_fills.then(|| Box::new(select.without_needless_fills(&[])));
    let select = pruned.as_deref().unwrap_or(select);
    let count = select.dimensions.len();
    let planner = Planner { select, outermost_dimension_count: count, context, part_count: &Cell::new(0) };
    let mut plan = planner.plan(select.dimensions.clone(), count).await?;
    plan_subqueries(&mut plan, select.dialect, context.limits().windows_max());
    context.yield_if_due().await?;
    // `max-select-point` counts the points that reach the coordinator.
    support.has_extended_scans &= context.limits().points_max == 0;
    push_down_functions(&mut plan, support);
    Ok(plan)
}

/// The approximate CPU cost per field of one planning pass over the select list, in nanoseconds. The planner
/// yields periodically, because a wildcard can expand to thousands of fields.
const FIELD_NS: u64 = 300;
/// The most parts that one statement is split into. All of them run at once.
const PARTS_MAX: usize = 64;
/// The most variants of a condition that are remembered for sharing. They differ in which names are fields.
const CONDITIONS_MAX: usize = 16;

pub(super) struct Planner<'a> {
    pub(super) select: &'a BoundSelect,
    outermost_dimension_count: usize,
    context: &'a QueryContext,
    /// The number of parts that the whole statement has been split into so far.
    pub(super) part_count: &'a Cell<usize>,
}

impl Planner<'_> {
    pub(super) fn for_select<'b>(&'b self, select: &'b BoundSelect) -> Planner<'b> {
        Planner { select, ..*self }
    }

    /// Records the CPU cost of one pass over `fields` fields, and yields if the time slice is used up. Fails
    /// if the query was canceled.
    pub(super) async fn consume_cpu_budget(&self, fields: usize) -> Result<()> {
        self.context.consume_cpu_budget(FIELD_NS * fields as u64).await
    }

    /// Plans one SELECT that groups by the tags in `dimensions`. If it is a subquery, the first
    /// `outer_dimension_count` of them are the outer query's.
    pub(super) async fn plan(&self, dimensions: Vec<String>, outer_dimension_count: usize) -> Result<Plan> {
        match &self.select.error {
            Some(error) => Err(error.clone()),
            None if !self.select.series_order.is_empty() => {
                Box::pin(self.plan_ranked(dimensions, outer_dimension_count)).await
            }
            None if self.select.is_reversed() => {
                Box::pin(self.plan_reversed(dimensions, outer_dimension_count)).await
            }
            None if self.select.is_arranged() && !self.select.is_streamed() => {
                Box::pin(self.plan_arranged(dimensions, outer_dimension_count)).await
            }
            None => self.plan_rows(dimensions, outer_dimension_count).await,
        }
    }

    /// Works like [`Self::plan`], but ignores HAVING and sorts only by time.
    pub(super) async fn plan_rows(
        &self,
        dimensions: Vec<String>,
        outer_dimension_count: usize,
    ) -> Result<Plan> {
        if self.select.has_lags() {
            return Box::pin(self.plan_over_results(dimensions, Function::Lag)).await;
        } else if self.select.has_totals() {
            return Box::pin(self.plan_over_results(dimensions, Function::Total)).await;
        } else if self.select.is_combined {
            return Box::pin(self.plan_combined(dimensions)).await;
        } else if !self.select.computed_tags.is_empty() {
            return Box::pin(self.plan_regrouped(dimensions)).await;
        }
        let rewritten = self.select.with_computed_arguments();
        let planner = self.for_select(rewritten.as_deref().unwrap_or(self.select));
        let mut plan = Plan { outer_dimension_count, fill: self.select.fill, ..self.empty_plan(dimensions) };
        planner.plan_columns(&mut plan).await?;
        let mut conditions = Vec::new();
        for (at, source) in planner.select.sources.iter().enumerate() {
            match &source.relation {
                Relation::Measurement(stored) => {
                    plan.sources
                        .extend(planner.plan_measurement(at, stored, &plan.inputs, &mut conditions).await?);
                }
                Relation::Subquery(inner) => {
                    for only_for in planner.subquery_copies(&plan)? {
                        // Boxed, because subqueries nest.
                        plan.sources
                            .extend(Box::pin(planner.plan_subquery(at, inner, &plan, only_for)).await?);
                    }
                }
            }
        }
        Ok(plan)
    }

    /// Returns [`SubquerySource::only_for`] for each copy of a subquery.
    pub(super) fn subquery_copies(&self, plan: &Plan) -> Result<Vec<Option<(i64, i64)>>> {
        let ranges = BTreeSet::from_iter(plan.calls.iter().map(|call| call.node.read_range()));
        if ranges.len() < 2 || self.select.reads_points() {
            return Ok(vec![None]);
        }
        self.count_parts(ranges.len() - 1)?;
        Ok(ranges.into_iter().map(Some).collect())
    }

    /// Counts further scans. Each reads its own copy of a subquery, so those of nested queries multiply.
    pub(super) fn count_parts(&self, count: usize) -> Result<()> {
        if self.part_count.replace(self.part_count.get() + count) + count > PARTS_MAX {
            bail!("a statement cannot compute more than {PARTS_MAX} functions that need their own scan");
        }
        Ok(())
    }

    /// Sets the inputs, calls and outputs of a plan.
    pub(super) async fn plan_columns(&self, plan: &mut Plan) -> Result<()> {
        let (select, mut inputs) = (self.select, Inputs::default());
        // For each distinct call, its index in the plan, or `None` if its field does not exist.
        let (mut positions, mut calls, mut selected) = (HashMap::new(), Vec::new(), Vec::new());
        for field in &select.fields {
            for expr in field.find(|it| it.function().is_some() || it.as_column().is_some()) {
                match expr.as_column() {
                    Some(column) => selected.push(column),
                    None => calls.extend(positions.insert(expr, None).is_none().then_some(expr)),
                }
            }
            self.consume_cpu_budget(2).await?;
        }
        // The auxiliary columns are the first inputs, in the order in which InfluxDB compares them in a tie.
        selected.sort_by_key(|column| (&column.name, Reverse(column.kind)));
        selected.iter().for_each(|column| _ = inputs.position(column));
        plan.selected_aux_count = inputs.list.len();
        plan.aux = (0..plan.selected_aux_count).collect();
        let is_sole_selector =
            matches!(calls[..], [call] if call.function().is_some_and(Function::is_selector));
        for expr in &calls {
            if let Some(call) = plan_call(select, expr, select.windows, is_sole_selector, &mut inputs) {
                let (start, end) = call.node.read_range();
                plan.read_range = (plan.read_range.0.min(start), plan.read_range.1.max(end));
                positions.insert(expr, Some(plan.calls.len()));
                plan.calls.push(call);
                plan.is_point_time.push(expr.is_point_time());
            }
            self.consume_cpu_budget(2).await?;
        }
        plan.has_empty_result = match calls.is_empty() {
            true => selected.iter().all(|column| column.kind == Type::Unknown),
            false => plan.calls.is_empty(),
        };
        for field in &select.fields {
            // A subquery passes on a missing GROUP BY tag as the empty string. A measurement's is null.
            let is_group_tag = |column: &Input| {
                let mut sources = select.sources.iter().enumerate();
                column.kind == Type::Tag
                    && sources.any(|(at, source)| {
                        matches!(source.relation, Relation::Subquery(_)) && column.place_in(at).is_none()
                    })
            };
            let nullable = (select.dialect == Dialect::Extended
                && field.as_column().is_some_and(is_group_tag))
            .then(|| null_if_missing(field.clone()));
            let output = plan_output(nullable.as_ref().unwrap_or(field), plan, &positions, &mut inputs)?;
            plan.outputs.push(output);
            self.consume_cpu_budget(1).await?;
        }
        plan.inputs = inputs.list;
        Ok(())
    }

    /// Returns a plan with the query's names, windows, direction and limits, but no sources or columns.
    pub(super) fn empty_plan(&self, dimensions: Vec<String>) -> Plan {
        let (select, RowLimits { limit, offset, slimit, soffset }) = (self.select, self.select.limits);
        let numbers = select.computed_tags.iter().filter(|tag| tag.value.kind.is_number());
        Plan {
            operator: Operator::Select,
            numeric_tags: numbers
                .filter_map(|tag| Some((tag.name.clone(), tag.value.kind.field_type()?)))
                .collect(),
            pushdown: None,
            inputs: Vec::new(),
            outer_dimension_count: dimensions.len(),
            dimensions,
            outermost_dimension_count: self.outermost_dimension_count,
            sources: Vec::new(),
            calls: Vec::new(),
            aux: Vec::new(),
            selected_aux_count: 0,
            outputs: Vec::new(),
            names: select.names.clone(),
            point_tags: select.point_tags.clone(),
            windows: select.windows,
            fill: Fill::Null,
            is_point_time: Vec::new(),
            ascending: select.ascending,
            limit,
            offset,
            limits_each_call: select.limits_each_call,
            slimit,
            soffset,
            read_range: (select.windows.start, select.windows.end),
            has_empty_result: false,
        }
    }

    /// Plans the scan of the source with index `at`. Returns `None` if it has none of the requested fields or
    /// no series can match. `conditions` holds those of earlier sources, most recently used first.
    async fn plan_measurement(
        &self,
        at: usize,
        stored: &Rc<StoredMeasurement>,
        inputs: &[Input],
        conditions: &mut Vec<Rc<ScanCondition>>,
    ) -> Result<Option<PlannedSource>> {
        let (mut columns, mut positions) = (Vec::new(), Vec::with_capacity(inputs.len()));
        let cast = !self.context.keeps_stored_types();
        for input in inputs {
            let name = || input.name.clone().into_bytes();
            let column = match input.place_in(at).and(input.kind.field_type()) {
                Some(as_type) => Some(ScanColumn::Field { name: name(), as_type, cast }),
                None => (input.kind == Type::Tag).then(|| ScanColumn::Tag { name: name() }),
            };
            positions.push(column.is_some().then_some(columns.len()));
            columns.extend(column);
            self.consume_cpu_budget(1).await?;
        }
        if !columns.iter().any(|column| matches!(column, ScanColumn::Field { .. })) {
            return Ok(None);
        }
        self.context.yield_if_due().await?;
        let condition = self.select.sources[at].condition.as_ref();
        let (series, rows) =
            condition.map_or(Ok((None, None)), |condition| split_condition(condition, at))?;
        if series == Some(TagFilter::Constant(false)) {
            return Ok(None);
        }
        let own = ScanCondition { series, rows };
        let condition = match conditions.iter().position(|earlier| **earlier == own) {
            Some(position) => conditions.remove(position),
            None => Rc::new(own),
        };
        conditions.truncate(CONDITIONS_MAX - 1);
        conditions.insert(0, condition.clone());
        let (measurement, restrictions, row_restriction) = (stored.clone(), Vec::new(), None);
        let scan =
            MeasurementScan { measurement, condition, restrictions, row_restriction, columns, positions };
        Ok(Some(PlannedSource::Measurement(Box::new(scan))))
    }

    /// Plans the subquery with index `at`, and maps the inputs of `outer` to its output columns. Returns
    /// `None` if it supplies none of them.
    async fn plan_subquery(
        &self,
        at: usize,
        inner: &BoundSelect,
        outer: &Plan,
        only_for: Option<(i64, i64)>,
    ) -> Result<Option<PlannedSource>> {
        // The subquery groups by the outer query's tags, then by its own. A subquery without function calls,
        // LIMIT, OFFSET or fill(previous) can ignore its own GROUP BY tags, because its rows are merged in
        // time order for each outer tag set either way.
        let picks_series = inner.picks_own_series();
        let is_ungrouped = inner.is_raw
            && !picks_series
            && !inner.is_arranged()
            && (inner.limits.limit, inner.limits.offset) == (0, 0)
            && inner.fill != Fill::Previous
            && !inner.reads_subquery();
        let own = inner.dimensions.iter().filter(|tag| !is_ungrouped && !outer.dimensions.contains(tag));
        let dimensions = Vec::from_iter(outer.dimensions.iter().chain(own).cloned());
        let (mut inner, mut tags) = (inner.clone(), HashMap::<String, usize>::new());
        // A GROUP BY tag of either query becomes a further output column.
        let mut locate = |column: &InputColumn| {
            column.place_in(at).or_else(|| {
                let key =
                    inner.dimensions.iter().chain(&outer.dimensions).find(|key| **key == column.name)?;
                Some(*tags.entry_ref(key).or_insert_with(|| {
                    inner.fields.push(Typed::leaf(Node::GroupTag(key.clone()), Type::Tag));
                    inner.fields.len() - inner.hidden.len() - 1
                }))
            })
        };
        let positions =
            Vec::from_iter(outer.inputs.iter().map(|it| (it.kind != Type::Unknown).then(|| locate(it))?));
        if positions.iter().all(Option::is_none) {
            return Ok(None);
        }
        // A name that the subquery does not return evaluates to the empty string.
        let mut leaf =
            |expr: &Typed| Some(locate(expr.as_column()?).map_or(text(""), |at| ScanExpr::column(Some(at))));
        let condition = self.select.sources[at].condition.as_ref();
        let filter =
            condition.map(|it| ColumnExpr::compile(it, IntegerDivision::Integer, &mut leaf)).transpose()?;
        inner.widen((outer.windows.start, outer.windows.end), only_for.unwrap_or(outer.read_range));
        // As in InfluxDB, SLIMIT and SOFFSET take effect in the innermost query, which reads the series. As
        // each subquery is planned, the values of its outer query are added to its own.
        inner.limits.slimit = inner.limits.slimit.saturating_add(outer.slimit);
        inner.limits.soffset = inner.limits.soffset.saturating_add(outer.soffset);
        if picks_series && !dimensions.is_sorted() {
            inner.rank_by_tags(&dimensions);
        }
        let outermost_dimension_count =
            if picks_series { dimensions.len() } else { self.outermost_dimension_count };
        let planner = Planner { outermost_dimension_count, ..self.for_select(&inner) };
        let plan = planner.plan(dimensions, outer.dimensions.len()).await?;
        Ok(Some(PlannedSource::Subquery(Box::new(SubquerySource {
            plan,
            filter,
            positions,
            only_for,
            order: RowOrder::Time,
            prefix: None,
        }))))
    }
}

fn plan_output(
    field: &Typed,
    plan: &mut Plan,
    calls: &HashMap<&Typed, Option<usize>>,
    inputs: &mut Inputs,
) -> Result<Output> {
    // A nonexistent field has no type, but a numeric fill still gives it a value.
    let is_filled = matches!(plan.fill, Fill::Integer(_) | Fill::Number(_));
    let mut aux =
        |column: &Input| (column.kind != Type::Unknown || is_filled).then(|| inputs.position(column));
    // So it does for a call on such a field, if the type of its result is known, as in `mean(missing)`.
    let filled = |call: &Typed| match call.kind {
        _ if call.is_point_time() => None,
        Type::Tag => fill_value(plan.fill, FieldType::Float),
        kind => fill_value(plan.fill, kind.field_type().filter(|_| kind.is_number())?),
    };
    Ok(match (&field.node, field.function().map(|_| calls[field])) {
        (Node::Column(column), _) => aux(column).map_or(Output::Absent, Output::Aux),
        (_, Some(Some(call))) => Output::Call(call),
        (_, Some(None)) if filled(field).is_none() => Output::Absent,
        (Node::GroupTag(key), _) => match plan.dimensions.iter().position(|dimension| dimension == key) {
            Some(dimension) => Output::dimension(dimension, field.kind),
            // The query is raw, so all of its inputs are auxiliary.
            None => {
                let input = inputs.position(&Rc::new(InputColumn::new(key, Type::Tag, Vec::new())));
                plan.aux.extend(plan.aux.len()..inputs.list.len());
                Output::Tag(input)
            }
        },
        _ => Output::Computed(Box::new(ColumnExpr::compile(field, IntegerDivision::Float, &mut |expr| {
            if let Some(column) = expr.as_column() {
                return Some(ScanExpr::column(aux(column).map(|at| plan.calls.len() + at)));
            }
            let call = expr.function().map(|_| calls[expr])?;
            Some(filled(expr).filter(|_| call.is_none()).map_or(ScanExpr::column(call), ScanExpr::Literal))
        })?)),
    })
}
