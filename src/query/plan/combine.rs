//! Plans a SELECT whose functions cannot share one scan: a join, counter functions, `fill(carry)` or
//! `GROUP BY date_part()`.
//!
//! Such a query is split into parts. Each part reads an ordinary SELECT, which keeps its own pushdown, and
//! computes some of the calls. The results are joined on the tags, the date parts and the window.

use std::collections::HashMap;

use tidemark_calendar::date_part::DatePart;
use tidemark_engine::model::FieldType;
use tidemark_engine::scan::filter::IntegerDivision;
use tidemark_influxql::ast::{BinaryOp, Call, Expr, Field, Fill};
use tidemark_influxql::duration::{DAY, SECOND};

use super::calls::reduce_function;
use super::case::raw_argument;
use super::eval::ColumnExpr;
use super::operators::{Combination, Operator, Part, PartKind};
use super::planner::Planner;
use super::rewrite::{ResolvedSelect, ResolvedSource};
use super::schedule::take_schedule;
use super::tree::{CallNode, Output, Plan, PlannedSource};
use super::types::{FLOAT_SUM, SEGMENT, Type, is_counter_function, is_scalar_function};
use crate::compile::CompiledSelect;
use crate::compile::columns::column_names;
use crate::compile::date_part::part_of;
use crate::compile::walk::{collect_calls, collect_refs, replace_outermost};
use crate::error::{QueryError, Result, bail};
use crate::functions::counter::{CounterFunction, Hold};
use crate::functions::reduce::Reduce;
use crate::window::{Interval, MIN_TIME, Windows, gcd};

/// The most SELECTs that one query is split into. All of them run at once.
pub(super) const SOURCES_MAX: usize = 128;
/// Windows shorter than this would hold too few points to be worth aggregating on the cores first.
const PARTIAL_WINDOW_MIN: i64 = 300 * SECOND;

impl CompiledSelect {
    pub(super) fn is_combined<'a>(&self, mut columns: impl Iterator<Item = &'a Expr>) -> bool {
        !self.date_parts.is_empty()
            || self.fill.is_carry()
            || columns.any(|column| column.contains_call(&is_counter_function))
    }

    fn unsupported(&self, is_join: bool, what: impl std::fmt::Display) -> QueryError {
        let feature = match self.fill {
            _ if !self.date_parts.is_empty() => "GROUP BY date_part()",
            Fill::Carry { .. } => "fill(carry)",
            _ if is_join => "math across measurements",
            _ => "increase(), rate() or time_weighted_mean()",
        };
        QueryError::statement(format!("{what} is not supported with {feature}"))
    }
}

impl ResolvedSelect {
    pub(super) fn is_combined(&self) -> bool {
        !self.joined.is_empty() || self.compiled.is_combined(self.fields.iter().map(|field| &field.expr))
    }

    pub(super) fn reads_subquery(&self) -> bool {
        self.sources.iter().any(|source| matches!(source, ResolvedSource::Subquery(_)))
    }

    fn unsupported(&self, what: impl std::fmt::Display) -> QueryError {
        self.compiled.unsupported(!self.joined.is_empty(), what)
    }
}

/// The calls of one part, without qualifiers.
struct CallGroup<'a> {
    measurement: Option<&'a str>,
    is_shared: bool,
    indexes: Vec<usize>,
    calls: Vec<Call>,
}

impl Planner<'_> {
    pub(super) async fn plan_combined(&self, dimensions: Vec<String>, outer_tags: &[String]) -> Result<Plan> {
        let (select, compiled) = (self.resolved, &self.resolved.compiled);
        let mut exprs = Vec::with_capacity(select.fields.len());
        for field in &select.fields {
            select.type_of(&field.expr)?;
            check_column(compiled, !select.joined.is_empty(), &field.expr)?;
            exprs.push(field.expr.clone());
            self.consume_cpu_budget(1).await?;
        }
        if let Some(tag) =
            dimensions.iter().find(|tag| compiled.date_parts.iter().any(|part| part.name() == *tag))
        {
            return Err(select.unsupported(format!("grouping by a tag named {tag}")));
        }
        let partial_interval = partial_interval(select);
        if partial_interval.is_some() {
            exprs.iter_mut().for_each(|expr| replace_outermost(expr, &mut |expr| split_mean(select, expr)));
        }
        let (groups, positions) = self.group_calls(&exprs).await?;
        select.check_qualifiers(&dimensions, &|name| {
            groups.iter().any(|group| group.measurement == Some(name))
        })?;
        let mut builder = Builder {
            planner: self,
            plan: self.empty_plan(dimensions),
            types: vec![FieldType::Float; positions.len()],
            partial_interval,
        };
        let mut parts = Vec::new();
        for group in groups {
            parts.push(builder.plan_part(group).await?);
        }
        let Builder { mut plan, types, .. } = builder;
        let column = |expr: &Expr| match (part_of(expr), expr) {
            (Some(part), _) => {
                compiled.date_parts.iter().position(|other| *other == part).map(|at| types.len() + at)
            }
            (None, Expr::Call(call)) if !is_scalar_function(&call.name) => {
                positions.get(&expr.to_string()).copied()
            }
            _ => None,
        };
        for expr in &exprs {
            let expr = ColumnExpr::compile(expr, IntegerDivision::Float, &|expr| column(expr).map(Some))?;
            plan.outputs.push(Output::Computed(Box::new(expr)));
            self.consume_cpu_budget(1).await?;
        }
        if compiled.statement.target.is_some() {
            plan.point_tags = compiled.date_parts.iter().map(|part| part.name().to_owned()).collect();
            plan.outputs.extend((types.len()..).take(plan.point_tags.len()).map(Output::Aux));
        }
        for tag in outer_tags {
            plan.outputs.push(
                plan.dimensions.iter().position(|name| name == tag).map_or(Output::Absent, Output::Dimension),
            );
        }
        let name = (!select.joined.is_empty()).then(|| select.joined.join("_").into_bytes());
        let operator =
            Operator::Combine(Combination { parts, types, date_parts: compiled.date_parts.clone(), name });
        Ok(Plan { operator, names: column_names(&select.fields, None), fill: compiled.fill, ..plan })
    }

    /// Assigns the distinct calls to parts. Also returns the index of each call by its text.
    async fn group_calls(&self, exprs: &[Expr]) -> Result<(Vec<CallGroup<'_>>, HashMap<String, usize>)> {
        let select = self.resolved;
        let (mut calls, mut groups, mut positions) =
            (Vec::new(), Vec::<CallGroup<'_>>::new(), HashMap::new());
        exprs.iter().for_each(|expr| collect_calls(expr, &mut calls));
        for expr in calls {
            self.consume_cpu_budget(1).await?;
            let index = positions.len();
            if *positions.entry(expr.to_string()).or_insert(index) != index {
                continue;
            }
            let (measurement, Expr::Call(call)) = select.unqualify(expr)? else { continue };
            if measurement.is_none() && !select.joined.is_empty() {
                bail!("{expr} has a name without a measurement of FROM; in a join, write measurement.field");
            }
            let is_shared = !select.compiled.fill.is_carry() && !is_counter_function(&call.name);
            match groups
                .iter_mut()
                .find(|group| is_shared && group.is_shared && group.measurement == measurement)
            {
                Some(group) => {
                    group.indexes.push(index);
                    group.calls.push(call);
                }
                None => {
                    groups.push(CallGroup { measurement, is_shared, indexes: vec![index], calls: vec![call] })
                }
            }
            if 2 * (self.part_count.get() + groups.len()) > SOURCES_MAX {
                return Err(select.unsupported(format!("computing more than {} functions", SOURCES_MAX / 2)));
            }
        }
        // Every part reads its own copy of a subquery, so the parts of nested queries multiply.
        self.part_count.set(self.part_count.get() + groups.len());
        Ok((groups, positions))
    }
}

/// Fails unless a column has one value for each window and group.
pub(super) fn check_column(select: &CompiledSelect, is_join: bool, expr: &Expr) -> Result<()> {
    let (mut refs, mut calls, mut ungrouped) = (Vec::new(), Vec::new(), None);
    collect_refs(expr, &mut refs);
    if let Some(var) = refs.first() {
        let error = select.unsupported(is_join, format!("selecting {} outside a function", var.name));
        bail!("{error}; aggregate a field, or group by a tag");
    }
    let date_parts = &select.date_parts;
    replace_outermost(&mut expr.clone(), &mut |expr| {
        ungrouped =
            ungrouped.or(part_of(expr).filter(|part| !date_parts.is_empty() && !date_parts.contains(part)));
        None
    });
    if let Some(name) = ungrouped.map(DatePart::name) {
        bail!(
            "date_part: SELECT date_part('{name}', time) requires '{name}' to be a \
             GROUP BY date_part dimension"
        );
    }
    collect_calls(expr, &mut calls);
    for expr in calls {
        let Expr::Call(call) = expr else { continue };
        let is_nested = call.args[0].contains_call(&|name| !is_scalar_function(name));
        let is_supported = match call.name.as_str() {
            _ if call.args[0].contains_call(&is_counter_function) => false,
            "mean" | "median" | "mode" | "min" | "max" | "first" | "last" => true,
            "time_weighted_mean" => date_parts.is_empty(),
            _ if select.fill.is_carry() => false,
            "count" | "sum" | "spread" | "stddev" | "percentile" if !is_nested => true,
            "increase" | "rate" | "integral" | "sum_hll" | "merge_hll" => date_parts.is_empty(),
            _ => is_nested && date_parts.is_empty(),
        };
        if !is_supported {
            return Err(select.unsupported(is_join, expr));
        }
    }
    Ok(())
}

/// For `GROUP BY date_part()`, returns windows that each lie within one group, if the results of all
/// functions can be derived from their results for those windows.
fn partial_interval(select: &ResolvedSelect) -> Option<Interval> {
    let resolution = select.compiled.date_parts.iter().map(|part| part.resolution()).min()?;
    let needs_rows = |name: &str| {
        !is_scalar_function(name)
            && !matches!(name, "count" | "sum" | "mean" | "min" | "max" | "first" | "last")
    };
    if !select.reads_points() || select.fields.iter().any(|field| field.expr.contains_call(&needs_rows)) {
        return None;
    }
    common_interval(select, resolution)
}

/// Returns windows that divide both the query's windows and those of `resolution` nanoseconds of local time.
fn common_interval(select: &ResolvedSelect, resolution: i64) -> Option<Interval> {
    let windows = select.clone().narrowed().compiled.windows();
    let range = (windows.start, windows.end);
    let parts =
        Windows { interval: Some(Interval::fixed(resolution, 0)), ..windows }.fixed_subdivision(range)?;
    let query = if windows.interval.is_some() { windows.fixed_subdivision(range)? } else { parts };
    let every = gcd(gcd(parts.every, query.every), query.offset.checked_sub(parts.offset)?);
    (every >= PARTIAL_WINDOW_MIN).then(|| Interval::fixed(every, parts.offset % every))
}

/// Returns the windows in which the cores summarize the points of a counter function, if they do. A segment
/// counts as a whole, so its window divides the `lengths`: a schedule's resolution and a maximum age.
fn segment_windows(select: &ResolvedSelect, lengths: [Option<i64>; 2]) -> Option<Windows> {
    let windows = Some(select.compiled.windows()).filter(|_| select.reads_points())?;
    if lengths != [None; 2] {
        let interval = common_interval(select, lengths.into_iter().flatten().fold(DAY, gcd))?;
        return Some(Windows { interval: Some(interval), zone: None, ..windows });
    }
    if windows.interval.is_none_or(Interval::is_calendar) {
        return Some(windows);
    }
    let interval = windows.fixed_subdivision((windows.start, windows.end))?;
    (interval.every >= PARTIAL_WINDOW_MIN).then_some(Windows {
        interval: Some(interval),
        zone: None,
        ..windows
    })
}

/// Turns `mean(x)` into `1.0 * sum(x) / count(x)`, corrected for a sum that wraps.
fn split_mean(select: &ResolvedSelect, expr: &Expr) -> Option<Expr> {
    use BinaryOp::{Add, Divide, Multiply, Subtract};
    let args = expr.arguments_of("mean")?;
    let call = |name: &str| Expr::call(name, args.to_vec());
    let mut sum = Expr::binary(Multiply, Expr::Number(1.0), call("sum"));
    if matches!(select.type_of(args.first()?), Ok(Type::Integer | Type::Unsigned)) {
        // Adding the windows as floats loses the last digits, so it serves only to count the wraps.
        let modulus = || Expr::Number((1u128 << 64) as f64);
        let lost = Expr::binary(Subtract, call(FLOAT_SUM), sum.clone());
        let carry = Expr::call("round", vec![Expr::binary(Divide, lost, modulus())]);
        sum = Expr::binary(Add, sum, Expr::binary(Multiply, carry, modulus()));
    }
    Some(Expr::binary(Divide, sum, call("count")))
}

struct Builder<'a> {
    planner: &'a Planner<'a>,
    plan: Plan,
    types: Vec<FieldType>,
    partial_interval: Option<Interval>,
}

impl Builder<'_> {
    async fn plan_part(&mut self, group: CallGroup<'_>) -> Result<Part> {
        let whole = self.planner.resolved;
        let mut select = whole.without_result_clauses();
        if let Some(measurement) = group.measurement {
            whole.restrict(&mut select, measurement)?;
        }
        let mut exprs: Vec<Expr> = group.calls.iter().cloned().map(Expr::Call).collect();
        for (index, expr) in group.indexes.iter().zip(&exprs) {
            self.types[*index] = select.type_of(expr)?.field_type().unwrap_or(FieldType::Float);
        }
        let (call, mut dimensions) = (&group.calls[0], self.plan.dimensions.clone());
        let last = Expr::call("last", vec![call.args[0].clone()]);
        let max_age = max_age(call, whole.compiled.fill);
        let kind = if !whole.compiled.date_parts.is_empty() {
            let reducers = self.reducers(&select, &group.calls, &mut exprs)?;
            select = select.into_raw();
            if self.partial_interval.is_some() {
                select = select.narrowed();
                (select.compiled.interval, select.compiled.zone) = (self.partial_interval, None);
            }
            PartKind::ByDateParts(reducers)
        } else if is_counter_function(&call.name) {
            dimensions = with_stored_tags(&select, dimensions)?;
            select.check_single_origin(&[&call.args[0]])?;
            let function = counter_function(&select, call, max_age)?;
            let schedule = take_schedule(&mut select, &call.args[0])?;
            let resolution = schedule.as_ref().map(|schedule| schedule.resolution);
            if matches!(function, CounterFunction::TimeWeightedMean(_)) {
                if resolution.is_some_and(|resolution| resolution < SECOND) {
                    bail!("date_part: time_weighted_mean does not support parts shorter than a second");
                }
                if select.reads_points() {
                    select = select.ending_by(whole.compiled.now);
                }
            }
            match segment_windows(&select, [resolution, max_age]) {
                None => {
                    exprs = vec![raw_argument(&call.args[0], &select.sources)?];
                    select = select.into_raw();
                }
                Some(Windows { interval, zone, .. }) => {
                    let compiled = &mut select.compiled;
                    (compiled.interval, compiled.zone, compiled.fill) = (interval, zone, Fill::None);
                    exprs = vec![Expr::call(SEGMENT, vec![call.args[0].clone()])];
                }
            }
            PartKind::Counter(function, schedule.map(Box::new))
        } else if whole.compiled.fill.is_carry() {
            exprs.push(last.clone());
            select.compiled.fill = Fill::None;
            let mut last_times = None;
            if max_age.is_some() {
                let source = self.add_source(select.clone(), vec![last.clone()], dimensions.clone()).await?;
                keep_point_times(&mut self.plan.sources[source]);
                last_times = Some(source);
            }
            PartKind::Carry {
                hold: Hold { until: whole.compiled.now.saturating_add(1), max_age },
                last_times,
            }
        } else {
            PartKind::Results
        };
        let mut earlier = None;
        if !group.is_shared
            && !select.reads_subquery()
            && !matches!(kind, PartKind::Carry { hold, .. } if hold.until <= select.compiled.start)
            && (MIN_TIME + 1..=select.compiled.end).contains(&select.compiled.start)
        {
            let mut before = select.clone().into_raw();
            let start = select.compiled.start;
            let oldest = max_age.map_or(MIN_TIME, |age| start.saturating_sub(age).max(MIN_TIME));
            (before.compiled.start, before.compiled.end) = (oldest, start - 1);
            let per_series = with_stored_tags(&before, dimensions.clone())?;
            earlier = Some(self.add_source(before, vec![last], per_series).await?);
        }
        let source = self.add_source(select, exprs, dimensions).await?;
        Ok(Part { kind, calls: group.indexes, source, earlier })
    }

    /// Returns the function that computes each call from its source column. Unless those columns are partial
    /// results, replaces the calls in `exprs` with their arguments.
    fn reducers(
        &self,
        select: &ResolvedSelect,
        calls: &[Call],
        exprs: &mut [Expr],
    ) -> Result<Vec<(Reduce, FieldType)>> {
        let mut reducers = Vec::new();
        for (call, expr) in calls.iter().zip(exprs) {
            let (mut function, argument) = (reduce_function(call)?, select.type_of(&call.args[0])?);
            let mut input = argument.field_type().unwrap_or(FieldType::Float);
            if argument == Type::Tag || !function.accepts(input) {
                return Err(wrong_type(call, argument));
            }
            match self.partial_interval {
                None => *expr = raw_argument(&call.args[0], &select.sources)?,
                Some(_) if function == Reduce::Count => (function, input) = (Reduce::Sum, FieldType::Integer),
                Some(_) if function == Reduce::FloatSum => input = FieldType::Float,
                Some(_) => {}
            }
            reducers.push((function, input));
        }
        Ok(reducers)
    }

    async fn add_source(
        &mut self,
        mut select: ResolvedSelect,
        exprs: Vec<Expr>,
        dimensions: Vec<String>,
    ) -> Result<usize> {
        select.fields = exprs.into_iter().map(|expr| Field { expr, alias: None }).collect();
        let (planner, count) = (self.planner.for_select(&select), dimensions.len());
        self.plan.push_source(Box::pin(planner.plan_rows(dimensions, count, &[])).await?);
        Ok(self.plan.sources.len() - 1)
    }
}

/// Appends the tags that tell the stored series of `select` apart to `dimensions`.
fn with_stored_tags(select: &ResolvedSelect, mut dimensions: Vec<String>) -> Result<Vec<String>> {
    let mut tags = select.tag_keys(&dimensions)?;
    dimensions.iter().for_each(|tag| _ = tags.remove(tag));
    dimensions.extend(tags);
    Ok(dimensions)
}

/// Makes the selector of a source return the times of its points instead of those of its windows.
fn keep_point_times(source: &mut PlannedSource) {
    if let PlannedSource::Subquery(subquery) = source
        && let [call] = subquery.plan.calls.as_mut_slice()
        && let CallNode::Reduce { uses_window_time, fill, .. } = &mut call.node
    {
        (*uses_window_time, *fill) = (false, None);
    }
}

/// Returns the shorter of the maximum ages that a call and its fill specify.
fn max_age(call: &Call, fill: Fill) -> Option<i64> {
    let of_fill = if let Fill::Carry { max_age } = fill { max_age } else { None };
    match (call.name.as_str(), call.args.get(1)) {
        ("time_weighted_mean", Some(&Expr::Duration(age))) => Some(age.min(of_fill.unwrap_or(age))),
        _ => of_fill,
    }
}

fn counter_function(select: &ResolvedSelect, call: &Call, max_age: Option<i64>) -> Result<CounterFunction> {
    let kind = select.type_of(&call.args[0])?;
    Ok(match (call.name.as_str(), call.args.get(1)) {
        _ if kind != Type::Unknown && !kind.is_number() => return Err(wrong_type(call, kind)),
        ("increase", _) => CounterFunction::Increase,
        ("rate", Some(Expr::Duration(unit))) => CounterFunction::Rate { unit: *unit },
        ("rate", _) => CounterFunction::Rate { unit: SECOND },
        _ => {
            let Some(end) = select.input_end() else {
                bail!(
                    "time_weighted_mean() needs sources that end at the same time; set the end in the outer \
                     WHERE"
                );
            };
            let until = end.saturating_add(1).min(select.compiled.now);
            CounterFunction::TimeWeightedMean(Hold { until, max_age })
        }
    })
}

fn wrong_type(call: &Call, kind: Type) -> QueryError {
    QueryError::statement(format!("the argument {} has the unsupported type {}", call.args[0], kind.name()))
}
