//! Decides how the cores that own the shards reduce the rows of a SELECT before they send them.
//!
//! Aggregates become [partial aggregates](super::partials). A single selector that cannot be split that way
//! receives only its *candidates*, the rows that it may return. Both also work through subqueries without
//! function calls, which the cores evaluate in the same pass.

use hashbrown::HashSet;
use tidemark_engine::data::Window;
use tidemark_engine::scan::request::{Derivation, Expr, Ranking, Selection};
use tidemark_influxql::ast::Fill;
use tidemark_model::FieldType;

use super::partials::PartialAggregates;
use super::tree::{CallInput, CallNode, MeasurementScan, Output, Plan, PlannedSource, SubquerySource};
use crate::bind::types::Type;
use crate::functions::reduce::Reduce;

/// The work that a plan leaves to the cores.
#[derive(Debug, Clone)]
pub(crate) struct Pushdown {
    pub reduction: Reduction,
    /// The windows of the cores. Several may make up one window in a time zone.
    pub window: Option<Window>,
    /// The subqueries between the measurement and the plan, innermost first.
    pub derivations: Vec<Derivation>,
    /// Whether the reduction may turn out too large or inconclusive, in which case the query reads rows.
    pub may_fall_back: bool,
}

#[derive(Debug, Clone)]
pub(crate) enum Reduction {
    Partials(PartialAggregates),
    Candidates(Selection),
}

/// What the scans of all nodes can do. It is less during an upgrade.
#[derive(Clone, Copy)]
pub(crate) struct ScanSupport {
    /// Summaries, candidates and derivations.
    pub has_extended_scans: bool,
    /// Integer sums with carries, which a mean needs.
    pub has_exact_sums: bool,
}

/// Sets the pushdown of the plan and its subqueries.
pub(super) fn push_down_functions(plan: &mut Plan, support: ScanSupport) {
    for source in &mut plan.sources {
        if let PlannedSource::Subquery(subquery) = source {
            push_down_functions(&mut subquery.plan, support);
        }
    }
    // Reading rows stops at the LIMIT in this case, whereas the cores would reduce all windows.
    let stops_early =
        plan.rows_needed() < u64::MAX && plan.dimensions.is_empty() && plan.windows.interval.is_some();
    plan.pushdown = choose(plan, support)
        .filter(|pushdown| !pushdown.may_fall_back || (support.has_extended_scans && !stops_early));
}

fn choose(plan: &Plan, support: ScanSupport) -> Option<Pushdown> {
    if plan.calls.is_empty() || !plan.is_select() {
        return None;
    }
    let derivations = derivations(plan)?;
    let window = match plan.windows.interval {
        None => None,
        Some(_) => Some(plan.windows.for_scan(plan.read_range)?),
    };
    let reduction = match PartialAggregates::for_plan(plan, support.has_exact_sums) {
        Some(partials) => Reduction::Partials(partials),
        None => Reduction::Candidates(selection(plan, window)?),
    };
    let has_fixed_size = match &reduction {
        Reduction::Partials(partials) => partials.calls.iter().all(|call| !call.kind.has_summary()),
        Reduction::Candidates(_) => false,
    };
    let may_fall_back = !has_fixed_size || !derivations.is_empty() || plan.windows.is_irregular();
    Some(Pushdown { reduction, window, derivations, may_fall_back })
}

/// Returns the rows that the plan's only call selects, if the cores can find them.
fn selection(plan: &Plan, window: Option<Window>) -> Option<Selection> {
    let [call] = plan.calls.as_slice() else { return None };
    let CallNode::Reduce { function, input, group_by, .. } = &call.node else { return None };
    let (function, column) = match input {
        CallInput::Column(column) => (function, *column),
        CallInput::Call(_) => (&Reduce::Distinct, call.node.count_distinct_column()?),
    };
    let kind = plan.inputs[column].kind;
    let are_tags =
        group_by.iter().all(|input| plan.inputs[*input].kind == Type::Tag && !plan.reads_subquery());
    if kind == Type::Tag || !are_tags {
        return None;
    }
    let (ranking, count) = match *function {
        Reduce::Top(count) => (Ranking::Largest, count),
        Reduce::Bottom(count) => (Ranking::Smallest, count),
        Reduce::Max => (Ranking::Largest, 1),
        Reduce::Min => (Ranking::Smallest, 1),
        // Without windows, these read only one end of each series.
        Reduce::First if window.is_some() && kind != Type::Boolean => (Ranking::Earliest, 1),
        Reduce::Last if window.is_some() => (Ranking::Latest, 1),
        // Samples of the parts of a window would not add up to a uniform sample.
        Reduce::Sample(count) if !plan.windows.is_irregular() => (Ranking::Random, count),
        Reduce::Distinct => (Ranking::Distinct, 1),
        _ => return None,
    };
    let count = u32::try_from(count).ok().filter(|count| *count <= Selection::COUNT_MAX)?;
    let best_per_tags = group_by.iter().map(|input| *input as u32).collect();
    Some(Selection { window, column: column as u32, ranking, count, best_per_tags, seed: 0 })
}

/// Returns the steps that turn scanned columns into the plan's inputs, or `None` if the cores cannot do so.
fn derivations(plan: &Plan) -> Option<Vec<Derivation>> {
    if let [PlannedSource::Subquery(subquery)] = plan.sources.as_slice() {
        let step = derivation(plan, subquery)?;
        let mut steps = derivations(&subquery.plan)?;
        steps.push(step);
        return Some(steps);
    }
    // The scanned columns must be the inputs, and no two sources may return the same series.
    let mut names: HashSet<&[u8]> = HashSet::new();
    let is_suitable = plan.sources.iter().all(|source| match source {
        PlannedSource::Measurement(scan) => {
            scan.positions.iter().all(Option::is_some) && names.insert(&scan.measurement.schema.measurement)
        }
        PlannedSource::Subquery(_) => false,
    });
    is_suitable.then(Vec::new)
}

/// Translates a subquery whose every row depends on one input row only.
fn derivation(outer: &Plan, subquery: &SubquerySource) -> Option<Derivation> {
    let inner = &subquery.plan;
    let is_row_wise = inner.is_select()
        && inner.calls.is_empty()
        && !inner.is_regrouped()
        && !inner.has_empty_result
        && (inner.limit, inner.offset, inner.slimit, inner.soffset) == (0, 0, 0, 0)
        && matches!(inner.fill, Fill::Null | Fill::None);
    let is_in_range = outer.read_range.0 <= inner.read_range.0 && inner.read_range.1 <= outer.read_range.1;
    if !is_row_wise || !is_in_range || inner.ascending != outer.ascending || !inner.reads_one_measurement() {
        return None;
    }
    let input = |aux: usize| Expr::column(inner.aux.get(aux).copied());
    let tag = |name: &String| Expr::Tag(name.clone().into_bytes());
    let expression = |output: &Output| match output {
        Output::Aux(aux) => Some(input(*aux)),
        Output::Computed(expr) => Some(expr.with_columns(&mut |aux| input(aux))),
        Output::Dimension(at) => Some(tag(&inner.dimensions[*at])),
        Output::Tag(aux) => (!inner.reads_subquery()).then(|| tag(&inner.inputs[inner.aux[*aux]].name)),
        Output::NumericDimension(..) => None,
        Output::Absent | Output::Call(_) => Some(Expr::column(None)),
    };
    let available: Vec<Expr> = inner.outputs.iter().map(expression).collect::<Option<_>>()?;
    // Compute only the columns that are used.
    let (mut expressions, mut positions) = (Vec::new(), vec![None; available.len()]);
    let mut position = |output: usize| {
        *positions[output].get_or_insert_with(|| {
            expressions.push(available[output].clone());
            expressions.len() - 1
        })
    };
    // A condition on a tag is evaluated once per series.
    let mut filter_column = |output: usize| match &available[output] {
        tag @ Expr::Tag(_) => tag.clone(),
        _ => Expr::column(Some(position(output))),
    };
    let filter = subquery.filter.as_ref().map(|filter| filter.with_columns(&mut filter_column));
    let outputs = subquery.positions.iter().zip(&outer.inputs);
    let outputs: Vec<(u32, FieldType)> = outputs
        .map(|(at, input)| Some((position((*at)?) as u32, input.kind.field_type()?)))
        .collect::<Option<_>>()?;
    Some(Derivation { expressions, filter, outputs })
}

impl Plan {
    /// For a plan with a pushdown, returns the query that reads the measurements, and their scans.
    pub(crate) fn pushed_scans(&self) -> (&Plan, Vec<&MeasurementScan>) {
        let mut scans = Vec::with_capacity(self.sources.len());
        for source in &self.sources {
            match source {
                PlannedSource::Measurement(scan) => scans.push(&**scan),
                PlannedSource::Subquery(subquery) => return subquery.plan.pushed_scans(),
            }
        }
        (self, scans)
    }
}
