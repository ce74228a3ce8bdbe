//! Builds the [`Plan`] of a resolved SELECT and of its subqueries.
//!
//! Auxiliary columns are the fields and tags that are selected outside any function call, such as `host` in
//! `SELECT max(v), host`.

use std::borrow::Cow;
use std::cell::Cell;

use hashbrown::HashMap;
use tidemark_engine::model::{FieldType, TagFilter, Value};
use tidemark_engine::scan::filter::IntegerDivision;
use tidemark_engine::scan::request::ScanColumn;
use tidemark_influxql::ast::{CASE, DataType, Expr, Field, Fill, VarRef};

use super::calls::widen_read_range;
use super::case;
use super::eval::ColumnExpr;
use super::inputs::{Input, Inputs};
use super::operators::Operator;
use super::placeholders::with_placeholders;
use super::pushdown::{ScanSupport, push_down_functions};
use super::rewrite::{ResolvedMeasurement, ResolvedSelect, ResolvedSource, type_in_schema, type_in_sources};
use super::row_order::RowOrder;
use super::subqueries::plan_subqueries;
use super::tree::{MeasurementScan, Output, Plan, PlannedSource, SubquerySource};
use super::types::{Type, check_cases, is_selector};
use super::where_clause::{split_condition, with_field_types};
use crate::compile::columns::{column_names, field_name, output_fields};
use crate::compile::date_part::DATE_PART;
use crate::compile::walk::{collect_calls, collect_refs, top_bottom_refs};
use crate::context::QueryContext;
use crate::error::{Result, bail};
use crate::functions::fill::fill_value;

/// Builds the plan for a top-level SELECT.
pub(crate) async fn plan(
    resolved: &ResolvedSelect,
    context: &QueryContext,
    mut support: ScanSupport,
) -> Result<Plan> {
    let mut dimensions = resolved.dimensions.clone();
    dimensions.sort();
    dimensions.dedup();
    let count = dimensions.len();
    let mut plan = Planner { resolved, outermost_dimension_count: count, context, part_count: &Cell::new(0) }
        .plan(dimensions, count, &[])
        .await?;
    plan_subqueries(&mut plan, context.limits().windows_max());
    context.yield_if_due().await?;
    // `max-select-point` counts the points that reach the coordinator.
    support.is_extended &= context.limits().points_max == 0;
    push_down_functions(&mut plan, support);
    Ok(plan)
}

/// The approximate CPU cost per field of one planning pass over the select list, in nanoseconds. The planner
/// yields periodically, because a wildcard can expand to thousands of fields.
const FIELD_NS: u64 = 300;

pub(super) struct Planner<'a> {
    pub(super) resolved: &'a ResolvedSelect,
    outermost_dimension_count: usize,
    context: &'a QueryContext,
    /// The number of parts that the whole statement has been split into so far.
    pub(super) part_count: &'a Cell<usize>,
}

impl Planner<'_> {
    pub(super) fn for_select<'b>(&'b self, resolved: &'b ResolvedSelect) -> Planner<'b> {
        Planner { resolved, ..*self }
    }

    /// Records the CPU cost of one pass over `fields` fields, and yields if the time slice is used up. Fails
    /// if the query was canceled.
    pub(super) async fn consume_cpu_budget(&self, fields: usize) -> Result<()> {
        self.context.consume_cpu_budget(FIELD_NS * fields as u64).await
    }

    /// Plans one SELECT that groups by the tags in `dimensions`. If it is a subquery, the first
    /// `outer_dimension_count` of them are the outer query's, and `outer_tags` lists the tags that the outer
    /// query reads. Those tags are output after the fields.
    async fn plan(
        &self,
        dimensions: Vec<String>,
        outer_dimension_count: usize,
        outer_tags: &[String],
    ) -> Result<Plan> {
        match self.resolved.is_arranged() {
            true => Box::pin(self.plan_arranged(dimensions, outer_dimension_count, outer_tags)).await,
            false => self.plan_rows(dimensions, outer_dimension_count, outer_tags).await,
        }
    }

    /// Works like [`Self::plan`], but ignores HAVING and sorts only by time.
    pub(super) async fn plan_rows(
        &self,
        dimensions: Vec<String>,
        outer_dimension_count: usize,
        outer_tags: &[String],
    ) -> Result<Plan> {
        if self.resolved.is_combined() {
            return Box::pin(self.plan_combined(dimensions, outer_tags)).await;
        }
        let rewritten = case::with_subquery(self.resolved)?;
        self.for_select(rewritten.as_ref().unwrap_or(self.resolved))
            .plan_select(dimensions, outer_dimension_count, outer_tags)
            .await
    }

    async fn plan_select(
        &self,
        dimensions: Vec<String>,
        outer_dimension_count: usize,
        outer_tags: &[String],
    ) -> Result<Plan> {
        let resolved = self.resolved;
        let compiled = &resolved.compiled;
        for field in &resolved.fields {
            // Type errors in the select list are reported even if no data matches.
            resolved.type_of(&field.expr)?;
            self.consume_cpu_budget(1).await?;
        }
        if let Some(condition) = &compiled.condition {
            check_cases(condition, &|var| self.var_type(var))?;
        }
        let mut statement = compiled.statement.clone();
        statement.fields.clone_from(&resolved.fields);
        let fields = output_fields(&statement);
        self.consume_cpu_budget(2 * fields.len()).await?;
        let names = column_names(&fields, None);
        self.consume_cpu_budget(fields.len()).await?;
        let windows = compiled.windows();

        let mut all_calls: Vec<&Expr> = Vec::new();
        let mut refs: Vec<&VarRef> = Vec::new();
        for field in &fields {
            collect_calls(&field.expr, &mut all_calls);
            collect_refs(&field.expr, &mut refs);
        }
        let point_tags = self.point_tags(&dimensions);
        refs.extend(&point_tags);
        let mut call_exprs: Vec<&Expr> = Vec::new();
        let mut calls_by_text: HashMap<String, Vec<usize>> = HashMap::new();
        for expr in all_calls {
            let same_text = calls_by_text.entry(expr.to_string()).or_default();
            if !same_text.iter().any(|index| call_exprs[*index] == expr) {
                same_text.push(call_exprs.len());
                call_exprs.push(expr);
            }
            self.consume_cpu_budget(1).await?;
        }
        refs.sort();
        refs.dedup();
        self.consume_cpu_budget(refs.len()).await?;
        let mut inputs = Inputs::default();
        // The auxiliary columns are the first inputs, in the same order.
        for var in &refs {
            inputs.get_or_insert(&var.name, self.var_type(var));
            self.consume_cpu_budget(1).await?;
        }
        let mut aux: Vec<usize> = (0..inputs.list.len()).collect();
        let selected_aux_count = aux.len();
        let is_sole_selector =
            call_exprs.len() == 1 && matches!(call_exprs[0], Expr::Call(call) if is_selector(&call.name));
        let mut calls = Vec::new();
        let mut call_positions: Vec<Option<usize>> = Vec::new();
        for expr in &call_exprs {
            let Expr::Call(call) = expr else { continue };
            self.consume_cpu_budget(1).await?;
            if resolved.type_of(expr)? == Type::Unknown {
                call_positions.push(None);
                continue;
            }
            let planned = self.plan_call(call, windows, is_sole_selector, &mut inputs)?;
            call_positions.push(planned.is_some().then_some(calls.len()));
            calls.extend(planned);
        }
        // Tags alone select no points.
        if call_exprs.is_empty()
            && !refs.is_empty()
            && !resolved.reads_subquery()
            && refs.iter().all(|var| self.var_type(var) == Type::Tag)
            && fields.iter().any(|field| field.expr.contains_call(&|name| matches!(name, CASE | DATE_PART)))
        {
            bail!("at least 1 non-time field must be queried");
        }
        let has_empty_result = if call_exprs.is_empty() {
            !refs.iter().any(|var| self.var_type(var) != Type::Unknown)
        } else {
            calls.is_empty()
        };

        // A nonexistent field has no type, but a numeric fill still gives it a value.
        let is_filled = matches!(compiled.fill, Fill::Integer(_) | Fill::Number(_));
        let column_index = |expr: &Expr| -> Option<Option<usize>> {
            if let Expr::Call(_) = expr
                && let Some(same_text) = calls_by_text.get(&expr.to_string())
                && let Some(index) = same_text.iter().find(|index| call_exprs[**index] == expr)
            {
                return Some(call_positions[*index]);
            }
            if let Expr::VarRef(var) = expr {
                let kind = self.var_type(var);
                let index = inputs.get(&var.name, kind).filter(|index| *index < selected_aux_count)?;
                return Some((kind != Type::Unknown || is_filled).then_some(calls.len() + index));
            }
            None
        };
        let placeholders = self.placeholders(&call_exprs, &call_positions)?;
        let substituted: Cow<'_, [Field]> = match placeholders.is_empty() {
            true => Cow::Borrowed(&fields),
            false => Cow::Owned(fields.iter().map(|field| with_placeholders(field, &placeholders)).collect()),
        };
        let mut outputs = Vec::with_capacity(fields.len() + outer_tags.len());
        for field in substituted.iter() {
            outputs.push(match column_index(field.expr.unparenthesized()) {
                Some(Some(index)) if index < calls.len() => Output::Call(index),
                Some(Some(index)) => Output::Aux(index - calls.len()),
                Some(None) => Output::Absent,
                None => Output::Computed(Box::new(ColumnExpr::compile(
                    case::with_empty_tags(&field.expr, &resolved.sources).as_ref().unwrap_or(&field.expr),
                    IntegerDivision::Float,
                    &column_index,
                )?)),
            });
            self.consume_cpu_budget(1).await?;
        }
        outputs.extend(point_tags.iter().filter_map(|tag| {
            let input = inputs.get(&tag.name, Type::Tag)?;
            aux.iter().position(|index| *index == input).map(Output::Aux)
        }));
        for tag in outer_tags {
            outputs.push(match dimensions.iter().position(|dimension| dimension == tag) {
                Some(index) => Output::Dimension(index),
                None if call_exprs.is_empty() => {
                    let input = inputs.get_or_insert(tag, Type::Tag);
                    Output::Tag(aux.iter().position(|index| *index == input).unwrap_or_else(|| {
                        aux.push(input);
                        aux.len() - 1
                    }))
                }
                None => Output::Absent,
            });
        }

        let mut read_range = (compiled.start, compiled.end);
        for call in &calls {
            widen_read_range(&call.node, &mut read_range);
        }
        // Typing a name visits every source, so it is not repeated for each of them.
        let condition = compiled.condition.as_deref().map(|it| with_field_types(it, &resolved.sources));
        let mut sources = Vec::with_capacity(resolved.sources.len());
        for source in &resolved.sources {
            match source {
                ResolvedSource::Measurement(measurement) => {
                    if let Some(scan) =
                        self.plan_measurement(measurement, &inputs.list, condition.as_deref()).await?
                    {
                        sources.push(PlannedSource::Measurement(Box::new(scan)));
                    }
                }
                ResolvedSource::Subquery(inner) => {
                    // Boxed, because subqueries nest.
                    let planned = Box::pin(self.plan_subquery(inner, &inputs.list, &dimensions, read_range));
                    if let Some(subquery) = planned.await? {
                        sources.push(PlannedSource::Subquery(Box::new(subquery)));
                    }
                }
            }
        }
        self.consume_cpu_budget(inputs.list.len() + calls.len()).await?;
        Ok(Plan {
            inputs: inputs.list,
            outer_dimension_count,
            sources,
            calls,
            aux,
            selected_aux_count,
            outputs,
            names,
            point_tags: point_tags.into_iter().map(|tag| tag.name.clone()).collect(),
            fill: compiled.fill,
            read_range,
            has_empty_result,
            ..self.empty_plan(dimensions)
        })
    }

    /// Returns a plan with the query's windows, direction and limits, but no sources or columns.
    pub(super) fn empty_plan(&self, dimensions: Vec<String>) -> Plan {
        let (compiled, statement) = (&self.resolved.compiled, &self.resolved.compiled.statement);
        Plan {
            operator: Operator::Select,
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
            names: Vec::new(),
            point_tags: Vec::new(),
            windows: compiled.windows(),
            fill: Fill::Null,
            ascending: compiled.ascending,
            limit: statement.limit,
            offset: statement.offset,
            slimit: statement.slimit,
            soffset: statement.soffset,
            read_range: (compiled.start, compiled.end),
            has_empty_result: false,
        }
    }

    /// Returns the tags named in `top` and `bottom`, which SELECT INTO writes as tags of the new points.
    /// Fields named there are not written.
    fn point_tags(&self, dimensions: &[String]) -> Vec<&VarRef> {
        let mut tags: Vec<&VarRef> = Vec::new();
        if self.resolved.compiled.statement.target.is_none() {
            return tags;
        }
        for var in self.resolved.fields.iter().flat_map(|field| top_bottom_refs(&field.expr)) {
            if self.var_type(var) == Type::Tag && !dimensions.contains(&var.name) && !tags.contains(&var) {
                tags.push(var);
            }
        }
        tags
    }

    pub(super) fn var_type(&self, var: &VarRef) -> Type {
        let kind = type_in_sources(&self.resolved.sources, var);
        // `::field` never means a tag.
        if kind == Type::Tag && var.data_type == Some(DataType::AnyField) { Type::Unknown } else { kind }
    }

    /// Returns the calls whose field does not exist (their entry in `positions` is `None`), each with the
    /// literal that `fill(number)` substitutes for it. Includes only calls whose result type is known without
    /// the field, such as `mean(missing)`.
    fn placeholders<'e>(
        &self,
        calls: &[&'e Expr],
        positions: &[Option<usize>],
    ) -> Result<Vec<(&'e Expr, Expr)>> {
        let mut placeholders = Vec::new();
        for (expr, _) in calls.iter().zip(positions).filter(|(_, position)| position.is_none()) {
            let field_type = match self.resolved.type_of(expr)? {
                Type::Tag => Some(FieldType::Float),
                other => other.field_type(),
            };
            let Some(field_type) = field_type else { continue };
            let literal = match fill_value(self.resolved.compiled.fill, field_type) {
                Some(Value::Float(value)) => Expr::Number(value),
                Some(Value::Integer(value)) => Expr::Integer(value),
                Some(Value::Unsigned(value)) => Expr::Unsigned(value),
                _ => continue,
            };
            placeholders.push((*expr, literal));
        }
        Ok(placeholders)
    }

    /// Plans the scan of a measurement. Returns `None` if it has none of the requested fields or no series
    /// can match.
    async fn plan_measurement(
        &self,
        measurement: &ResolvedMeasurement,
        inputs: &[Input],
        condition: Option<&Expr>,
    ) -> Result<Option<MeasurementScan>> {
        let mut columns = Vec::new();
        let mut positions = Vec::with_capacity(inputs.len());
        let mut has_field = false;
        for input in inputs {
            let local_type = type_in_schema(&measurement.schema, &input.name);
            let is_field = measurement
                .schema
                .fields
                .binary_search_by(|(name, _)| name.as_slice().cmp(input.name.as_bytes()))
                .is_ok();
            let column = match (input.kind, local_type) {
                (Type::Unknown, _) => None,
                (Type::Tag, _) => Some(ScanColumn::Tag { name: input.name.clone().into_bytes() }),
                (kind, _) if is_field => kind.field_type().map(|as_type| ScanColumn::Field {
                    name: input.name.clone().into_bytes(),
                    as_type,
                    cast: true,
                }),
                // The name is a field in another source but not in this one, so it has no value here.
                _ => None,
            };
            has_field |= matches!(column, Some(ScanColumn::Field { .. }));
            positions.push(column.map(|column| {
                columns.push(column);
                columns.len() - 1
            }));
            self.consume_cpu_budget(1).await?;
        }
        if !has_field {
            return Ok(None);
        }
        let (series, rows) = match condition {
            None => (None, None),
            Some(condition) => {
                self.context.yield_if_due().await?;
                split_condition(condition, measurement)?
            }
        };
        if series == Some(TagFilter::Constant(false)) {
            return Ok(None);
        }
        Ok(Some(MeasurementScan { measurement: measurement.clone(), series, rows, columns, positions }))
    }

    /// Plans a subquery and maps the outer query's `inputs` to its output columns. Returns `None` if it
    /// supplies none of them.
    async fn plan_subquery(
        &self,
        inner: &ResolvedSelect,
        inputs: &[Input],
        dimensions: &[String],
        read_range: (i64, i64),
    ) -> Result<Option<SubquerySource>> {
        // The subquery groups by the outer query's tags, then by its own. A subquery without function calls,
        // LIMIT, OFFSET or fill(previous) can ignore its own GROUP BY tags, because its rows are merged in
        // time order for each outer tag set either way.
        let statement = &inner.compiled.statement;
        let is_ungrouped = inner.compiled.is_raw
            && !inner.is_arranged()
            && (statement.limit, statement.offset) == (0, 0)
            && inner.compiled.fill != Fill::Previous
            && inner.sources.iter().all(|source| matches!(source, ResolvedSource::Measurement(_)));
        let mut inner_dimensions = dimensions.to_vec();
        let mut inner_only: Vec<String> = inner
            .dimensions
            .iter()
            .filter(|tag| !is_ungrouped && !dimensions.contains(tag))
            .cloned()
            .collect();
        inner_only.sort();
        inner_only.dedup();
        inner_dimensions.extend(inner_only);
        let mut widened = inner.clone();
        // If an outer call reads beyond the time range, a subquery that inherited the range must read that
        // far too.
        if widened.compiled.start == self.resolved.compiled.start {
            widened.compiled.start = read_range.0;
        }
        if widened.compiled.end == self.resolved.compiled.end {
            widened.compiled.end = read_range.1;
        }
        let fields = {
            let mut statement = inner.compiled.statement.clone();
            statement.fields.clone_from(&inner.fields);
            output_fields(&statement)
        };
        let mut outer_tags: Vec<String> = Vec::new();
        let mut locate = |name: &str| -> Option<usize> {
            if let Some(at) = fields.iter().position(|field| field_name(field) == name) {
                return Some(at);
            }
            // The name is a GROUP BY tag of either query.
            if inner.dimensions.iter().chain(dimensions).any(|dimension| dimension == name) {
                let at = outer_tags.iter().position(|tag| tag == name).unwrap_or_else(|| {
                    outer_tags.push(name.to_string());
                    outer_tags.len() - 1
                });
                return Some(fields.len() + at);
            }
            None
        };
        let positions: Vec<Option<usize>> = inputs
            .iter()
            .map(|input| if input.kind == Type::Unknown { None } else { locate(&input.name) })
            .collect();
        if positions.iter().all(Option::is_none) {
            return Ok(None);
        }
        let filter = match &self.resolved.compiled.condition {
            None => None,
            Some(condition) => {
                let mut condition = Expr::clone(condition);
                let mut located: Vec<(VarRef, usize)> = Vec::new();
                condition.walk_mut(&mut |expr| {
                    let Expr::VarRef(var) = expr else { return };
                    match locate(&var.name) {
                        Some(at) => located.push((var.clone(), at)),
                        // A name that the subquery does not return evaluates to the empty string.
                        None => *expr = Expr::String(String::new()),
                    }
                });
                Some(ColumnExpr::compile(&condition, IntegerDivision::Integer, &|expr| match expr {
                    Expr::VarRef(var) => {
                        located.iter().find(|(candidate, _)| candidate == var).map(|(_, at)| Some(*at))
                    }
                    _ => None,
                })?)
            }
        };
        // SLIMIT and SOFFSET take effect in the innermost query, which reads the series. As each subquery is
        // planned, the values of its outer query are added to its own.
        let outer = &self.resolved.compiled.statement;
        let statement = &mut widened.compiled.statement;
        statement.slimit = statement.slimit.saturating_add(outer.slimit);
        statement.soffset = statement.soffset.saturating_add(outer.soffset);
        let planner = self.for_select(&widened);
        let plan = planner.plan(inner_dimensions, dimensions.len(), &outer_tags).await?;
        Ok(Some(SubquerySource { plan, filter, positions, order: RowOrder::Time, prefix: None }))
    }
}
