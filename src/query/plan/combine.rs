//! Plans a SELECT whose functions cannot share one scan: a join, counter functions, `fill(carry)`,
//! `GROUP BY date_part()` or [nested](super::nested) functions.
//!
//! Such a query is split into parts. Each part reads an ordinary SELECT, which keeps its own pushdown, and
//! computes some of the calls. The results are joined on the tags, the date parts and the window.

use hashbrown::HashMap;
use tidemark_engine::scan::filter::IntegerDivision;
use tidemark_engine::scan::request::Expr as ScanExpr;
use tidemark_influxql::ast::{BinaryOp, Fill};
use tidemark_influxql::duration::{DAY, SECOND};
use tidemark_model::FieldType;

use super::calls::reduce_function;
use super::eval::ColumnExpr;
use super::operators::{Combination, Operator, Part, PartKind};
use super::planner::Planner;
use super::tree::{Output, Plan, PlannedSource};
use crate::bind::tree::{BoundSelect, LocalPart, Node, Typed};
use crate::bind::types::Type;
use crate::error::{Result, bail};
use crate::functions::counter::{CounterFunction, Hold};
use crate::functions::reduce::Reduce;
use crate::functions::schedule::Schedule;
use crate::functions::table::Function;
use crate::window::{Interval, MAX_TIME, MIN_TIME, Windows, gcd};

/// Windows shorter than this would hold too few points to be worth aggregating on the cores first.
const PARTIAL_WINDOW_MIN: i64 = 300 * SECOND;

impl Planner<'_> {
    pub(super) async fn plan_combined(&self, dimensions: Vec<String>) -> Result<Plan> {
        let (select, partial_interval) = (self.select, partial_interval(self.select));
        let mut fields = select.fields.clone();
        if partial_interval.is_some() {
            fields.iter_mut().for_each(|field| field.replace(&mut split_mean));
        }
        // The calls on one member of a join share a part, unless they read earlier points.
        let (mut positions, mut types, mut is_point_time) = (HashMap::new(), Vec::new(), Vec::new());
        let mut groups = Vec::<(Option<(usize, bool)>, Vec<Typed>)>::new();
        for call in fields.iter().flat_map(Typed::calls) {
            self.consume_cpu_budget(2).await?;
            if *positions.entry(call).or_insert(types.len()) < types.len() {
                continue;
            }
            types.push(column_type(call));
            is_point_time.push(call.is_point_time());
            let needs_own_scan =
                |it: Function| it.is_counter() || (it.looks_back() && !select.computed_tags.is_empty());
            let is_shared = !select.fill.is_carry()
                && !call.is_nested()
                && !call.contains(|it| it.function().is_some_and(needs_own_scan));
            let member = is_shared.then(|| {
                call.columns().find_map(|it| Some((it.member?, it.is_repeated))).unwrap_or_default()
            });
            match groups.iter_mut().find(|group| is_shared && group.0 == member) {
                Some((_, calls)) => calls.push(call.clone()),
                None => {
                    self.count_parts(1)?;
                    groups.push((member, vec![call.clone()]));
                }
            }
        }
        let (mut plan, mut parts) = (self.empty_plan(dimensions), Vec::new());
        let tags = select.tags_of_parts(groups.iter().map(|group| &group.1[0]), &plan.dimensions);
        for ((_, calls), only_tags) in groups.into_iter().zip(tags) {
            let calls_at = calls.iter().map(|call| positions[call]).collect();
            let dimensions = match &only_tags {
                Some(tags) => tags.iter().map(|at| plan.dimensions[*at].clone()).collect(),
                None => plan.dimensions.clone(),
            };
            let part =
                self.plan_part(&mut plan, select.selecting(calls), dimensions, partial_interval).await?;
            parts.push(Part { calls: calls_at, only_tags, ..part });
        }
        let mut column = |expr: &Typed| {
            Some(ScanExpr::column(match &expr.node {
                Node::DatePart(LocalPart(part, _)) => {
                    Some(types.len() + select.date_parts.iter().position(|it| it == part)?)
                }
                _ => expr.function().map(|_| (!select.is_always_null(expr)).then(|| positions[expr]))?,
            }))
        };
        for field in &fields {
            plan.outputs.push(match &field.node {
                Node::GroupTag(key) => {
                    let at = plan.dimensions.iter().position(|it| it == key);
                    at.map_or(Output::Absent, |at| Output::dimension(at, field.kind))
                }
                _ => Output::Computed(Box::new(ColumnExpr::compile(
                    field,
                    IntegerDivision::Float,
                    &mut column,
                )?)),
            });
            self.consume_cpu_budget(1).await?;
        }
        let (date_parts, name) = (select.date_parts.clone(), select.join_name.clone());
        let operator = Operator::Combine(Combination { parts, types, date_parts, name });
        Ok(Plan { operator, fill: select.fill, is_point_time, ..plan })
    }

    /// Adds the sources that compute the calls of `select` to the plan. The caller completes the part.
    async fn plan_part(
        &self,
        plan: &mut Plan,
        mut select: BoundSelect,
        mut dimensions: Vec<String>,
        partial_interval: Option<Interval>,
    ) -> Result<Part> {
        let call = select.fields[0].clone();
        let part = |kind, source, earlier| Part { kind, calls: Vec::new(), source, earlier, only_tags: None };
        if call.is_nested() || (select.fill.is_carry() && call.args[0].function().is_some()) {
            let (select, kind) = self.select.nested_part(&call);
            return Ok(part(kind, self.add_source(plan, &select, dimensions).await?, None));
        }
        // Like `integral`, it reads the points of a group as one sequence, and only those in the time range.
        let is_integral = call.function() == Some(Function::ScheduledIntegral);
        let (last, max_age) =
            (Typed::call(Function::Last, vec![call.args[0].clone()]), max_age(&call, select.fill));
        let kind = if !self.select.date_parts.is_empty() {
            select = select.into_raw();
            by_date_parts(&mut select, partial_interval)
        } else if call.function().is_some_and(Function::is_counter) {
            if !is_integral {
                dimensions = select.with_stored_tags(dimensions)?;
                select.check_single_origin(&[&call.args[0]])?;
            }
            let mut steps = None;
            if let Some(condition) = call.step_condition() {
                steps = Some(Box::new(
                    Box::pin(self.plan_step_condition(plan, &select, condition, &dimensions)).await?,
                ));
            }
            let (function, schedule) = counter(&mut select, &call, max_age)?;
            PartKind::Counter(function, schedule.map(Box::new), steps)
        } else if select.fill.is_carry() {
            select.fields.push(last.clone());
            select.fill = Fill::None;
            // A window that starts at now() has begun.
            let hold = Hold::new(select.now.saturating_add(1), (select.windows.start, i64::MAX), max_age);
            let mut last_times = None;
            if max_age.is_some() || select.windows.end >= hold.forecast_start {
                let mut timed = select.selecting(vec![last.clone()]);
                if max_age.is_none() {
                    timed.narrow((hold.forecast_start, i64::MAX));
                }
                let source = self.add_source(plan, &timed, dimensions.clone()).await?;
                if let PlannedSource::Subquery(subquery) = &mut plan.sources[source] {
                    subquery.plan.calls.iter_mut().for_each(|call| call.node.keep_point_times());
                }
                last_times = Some(source);
            }
            PartKind::Carry { hold, last_times }
        } else {
            PartKind::Results
        };
        let looks_back =
            (matches!(kind, PartKind::Counter(..)) && !is_integral) || self.select.fill.is_carry();
        let mut earlier = None;
        if let Some(before) = looks_back.then(|| select.last_before_range(&call.args[0], max_age)).flatten() {
            earlier =
                Some(self.add_source(plan, &before, before.with_stored_tags(dimensions.clone())?).await?);
        }
        Ok(part(kind, self.add_source(plan, &select, dimensions).await?, earlier))
    }

    pub(super) async fn add_source(
        &self,
        plan: &mut Plan,
        select: &BoundSelect,
        dimensions: Vec<String>,
    ) -> Result<usize> {
        let count = dimensions.len();
        plan.push_source(Box::pin(self.for_select(select).plan_rows(dimensions, count)).await?);
        Ok(plan.sources.len() - 1)
    }
}

impl BoundSelect {
    /// Returns [`Part::only_tags`] for the parts that begin with these calls.
    fn tags_of_parts<'a>(
        &self,
        calls: impl Iterator<Item = &'a Typed>,
        dimensions: &[String],
    ) -> Vec<Option<Vec<usize>>> {
        // The tags that the measurements of each call have. `None` if it is not repeated, or reads none.
        let stored = Vec::from_iter(calls.map(|call| {
            let is_read = |at: usize| call.columns().any(|it| it.is_repeated && it.place_in(at).is_some());
            let sources =
                self.sources.iter().enumerate().filter(|it| self.join_name.is_some() && is_read(it.0));
            let measurements = Vec::from_iter(sources.flat_map(|it| it.1.relation.measurements()));
            let is_stored = |key: &str| {
                measurements.iter().any(|it| it.schema.tag_keys.iter().any(|it| it == key.as_bytes()))
            };
            let has_tag = |name: &String| match self.computed_tags.iter().find(|tag| tag.name == *name) {
                Some(tag) => {
                    tag.value.columns().next().is_none() || tag.value.columns().any(|it| is_stored(&it.name))
                }
                None => is_stored(name),
            };
            (!measurements.is_empty()).then(|| Vec::from_iter(dimensions.iter().map(has_tag)))
        }));
        let kept = |own: &Vec<bool>| {
            let is_lacked = |at: &usize| !own[*at] && stored.iter().flatten().any(|other| other[*at]);
            Some(Vec::from_iter((0..dimensions.len()).filter(|at| !is_lacked(at))))
                .filter(|it| it.len() < own.len())
        };
        // Without a measurement that has all tags, nothing would determine the groups.
        let has_groups = stored.iter().flatten().any(|own| kept(own).is_none());
        stored.iter().map(|own| own.as_ref().filter(|_| has_groups).and_then(kept)).collect()
    }
}

fn column_type(expr: &Typed) -> FieldType {
    expr.kind.field_type().unwrap_or(FieldType::Float)
}

/// Makes `select` return the results of its calls for each partial window, or else their arguments.
fn by_date_parts(select: &mut BoundSelect, partial_interval: Option<Interval>) -> PartKind {
    let mut reducers = Vec::new();
    for field in &mut select.fields {
        let mut function = reduce_function(field);
        match partial_interval {
            None => *field = field.args.swap_remove(0),
            Some(_) if function == Some(Reduce::Count) => function = Some(Reduce::Sum),
            Some(_) => {}
        }
        reducers.extend(function.zip(Some(column_type(field))));
    }
    if partial_interval.is_some() {
        select.narrow(select.range_with_data());
        (select.windows.interval, select.windows.zone) = (partial_interval, None);
    }
    PartKind::ByDateParts(reducers)
}

/// Makes `select` return the segments, or else the points, that a counter function reads.
fn counter(
    select: &mut BoundSelect,
    call: &Typed,
    max_age: Option<i64>,
) -> Result<(CounterFunction, Option<Schedule>)> {
    let (argument, schedule) = (call.args[0].clone(), select.take_schedule(call)?);
    let resolution = schedule.as_ref().map(|schedule| schedule.resolution);
    let unit = call.integer_argument(1).unwrap_or(SECOND);
    let tolerance_at = |at: usize| match call.args.get(at).map(|it| &it.node) {
        Some(Node::Integer(value)) => *value as f64,
        Some(Node::Float(bits)) => f64::from_bits(*bits),
        _ => 0.0,
    };
    let function = match (call.function(), select.input_end()) {
        (Some(Function::Increase), _) => CounterFunction::Increase { tolerance: tolerance_at(1) },
        (Some(Function::Rate), _) => CounterFunction::Rate { unit, tolerance: tolerance_at(2) },
        (Some(Function::ScheduledIntegral), _) => CounterFunction::Integral { unit },
        (_, None) => bail!(
            "a time-weighted function needs sources that end at the same time; set the end in the outer \
             WHERE"
        ),
        (_, Some(end)) => {
            let (start, mut end) = (select.windows.start, end.saturating_add(1));
            // Without this end, one point from a wrong clock would outweigh all others.
            if end > MAX_TIME && start < select.now {
                end = select.now;
                if select.reads_points() {
                    select.narrow((MIN_TIME, end));
                }
            }
            let hold = Hold::new(select.now, (start, end), max_age);
            match call.function() {
                Some(Function::TimeWeightedSum) => CounterFunction::TimeWeightedSum { hold, unit },
                _ => CounterFunction::TimeWeightedMean(hold),
            }
        }
    };
    let has_segments = function.can_read_segments() && call.step_condition().is_none();
    match segment_windows(select, [resolution, max_age]).filter(|_| has_segments) {
        None => *select = select.selecting(vec![argument]).into_raw(),
        Some(windows) => {
            (select.windows, select.fill) = (windows, Fill::None);
            select.fields = vec![Typed::call(Function::Segment, vec![argument])];
        }
    }
    Ok((function, schedule))
}

/// For `GROUP BY date_part()`, returns windows that each lie within one group, if the results of all
/// functions can be derived from their results for those windows.
fn partial_interval(select: &BoundSelect) -> Option<Interval> {
    use Function::{Count, First, Last, Max, Mean, Min, Sum};
    let resolution = select.date_parts.iter().map(|part| part.resolution()).min()?;
    let mut functions = select.fields.iter().flat_map(Typed::calls).filter_map(Typed::function);
    let is_derivable = functions.all(|it| matches!(it, Count | Sum | Mean | Min | Max | First | Last));
    (is_derivable && select.reads_points()).then(|| common_interval(select, resolution))?
}

/// Returns windows that divide both the query's windows and those of `resolution` nanoseconds of local time.
fn common_interval(select: &BoundSelect, resolution: i64) -> Option<Interval> {
    let range @ (start, end) = select.range_with_data();
    let windows = Windows { start, end, ..select.windows };
    let parts =
        Windows { interval: Some(Interval::fixed(resolution, 0)), ..windows }.fixed_subdivision(range)?;
    let query = if windows.interval.is_some() { windows.fixed_subdivision(range)? } else { parts };
    let every = gcd(gcd(parts.every, query.every), query.offset.checked_sub(parts.offset)?);
    (every >= PARTIAL_WINDOW_MIN).then(|| Interval::fixed(every, parts.offset % every))
}

/// Returns the windows in which the cores summarize the points of a counter function, if they do. A segment
/// counts as a whole, so its window divides the `lengths`: a schedule's resolution and a maximum age.
fn segment_windows(select: &BoundSelect, lengths: [Option<i64>; 2]) -> Option<Windows> {
    let windows = select.reads_points().then_some(select.windows)?;
    let interval = match lengths {
        [None, None] if windows.interval.is_none_or(Interval::is_calendar) => return Some(windows),
        [None, None] => windows.fixed_subdivision((windows.start, windows.end))?,
        _ => common_interval(select, lengths.into_iter().flatten().fold(DAY, gcd))?,
    };
    let segment = Windows { interval: Some(interval), zone: None, ..windows };
    (interval.every >= PARTIAL_WINDOW_MIN).then_some(segment)
}

/// Turns `mean(x)` into `1.0 * sum(x) / count(x)`, corrected for a sum that wraps.
fn split_mean(expr: &Typed) -> Option<Typed> {
    use BinaryOp::{Add, Divide, Multiply, Subtract};
    expr.function().filter(|function| *function == Function::Mean)?;
    let call = |function| Typed::call(function, expr.args.clone());
    let mut sum = Typed::binary(Multiply, Typed::float(1.0), call(Function::Sum));
    if matches!(expr.args[0].kind, Type::Integer | Type::Unsigned) {
        // Adding the windows as floats loses the last digits, so it serves only to count the wraps.
        let modulus = || Typed::float((1u128 << 64) as f64);
        let lost = Typed::binary(Subtract, call(Function::FloatSum), sum.clone());
        let carry = Typed::call(Function::Round, vec![Typed::binary(Divide, lost, modulus())]);
        sum = Typed::binary(Add, sum, Typed::binary(Multiply, carry, modulus()));
    }
    Some(Typed::binary(Divide, sum, call(Function::Count)))
}

/// Returns the shorter of the maximum ages that a call and its fill specify.
fn max_age(call: &Typed, fill: Fill) -> Option<i64> {
    let of_fill = if let Fill::Carry { max_age } = fill { max_age } else { None };
    let of_call = match call.function() {
        Some(Function::TimeWeightedMean) => call.integer_argument(1),
        Some(Function::TimeWeightedSum) => call.integer_argument(2),
        _ => None,
    };
    of_fill.into_iter().chain(of_call).min()
}
