//! Splits function calls into partial aggregates, which the cores compute during the scan.
//!
//! A partial aggregate is one core's result for a window, such as its sum and count for a mean.

use hashbrown::HashMap;
use tidemark_engine::scan::request::{PartialCall, PartialKind};

use super::tree::{CallInput, CallNode, Plan};
use crate::bind::types::Type;
use crate::functions::reduce::Reduce;

/// The distinct partial aggregates that the cores compute.
#[derive(Debug, Clone, Default)]
pub(crate) struct PartialAggregates {
    pub calls: Vec<PartialCall>,
    positions: HashMap<(usize, PartialKind), usize>,
}

impl PartialAggregates {
    /// Returns the partial aggregates for the plan's calls, or `None` if any call cannot be split.
    pub(crate) fn for_plan(plan: &Plan, has_exact_sums: bool) -> Option<Self> {
        if !plan.aux.is_empty() {
            return None;
        }
        let mut partials = Self::default();
        for call in &plan.calls {
            let (column, kinds) = split(&call.node, plan, has_exact_sums)?;
            kinds.iter().for_each(|&kind| partials.add(PartialCall { column, kind }));
        }
        Some(partials)
    }

    fn add(&mut self, call: PartialCall) {
        let next = self.calls.len();
        if *self.positions.entry((call.column, call.kind)).or_insert(next) == next {
            self.calls.push(call);
        }
    }

    /// Returns the index of a partial aggregate in the cores' results.
    pub(crate) fn position(&self, column: usize, kind: PartialKind) -> Option<usize> {
        self.positions.get(&(column, kind)).copied()
    }
}

/// Returns the input of the innermost aggregate and the partial aggregates that make it up, or `None` if the
/// cores cannot compute it with InfluxQL's semantics.
fn split(node: &CallNode, plan: &Plan, has_exact_sums: bool) -> Option<(usize, &'static [PartialKind])> {
    let CallNode::Reduce { function, input, windows, uses_window_time, .. } = node else {
        let CallInput::Call(inner) = node.input() else { return None };
        return split(&inner.node, plan, has_exact_sums);
    };
    let column = match input {
        CallInput::Column(column) => *column,
        CallInput::Call(_) => node.count_distinct_column()?,
    };
    let kind = plan.inputs[column].kind;
    if (windows.start, windows.end) != plan.read_range || kind == Type::Tag {
        return None;
    }
    // Partial aggregates do not count selected strings against the memory budget, so allow one per tag set.
    let is_one_string = kind == Type::String && windows.interval.is_none();
    let kinds: &[PartialKind] = match function {
        Reduce::Count if matches!(input, CallInput::Column(_)) => &[PartialKind::Count],
        // Among booleans with equal timestamps, `first` prefers the smaller value.
        Reduce::First if kind.is_number() || is_one_string => &[PartialKind::First],
        Reduce::Last if kind != Type::String || is_one_string => &[PartialKind::Last],
        Reduce::Sketch(aggregate) if aggregate.merges => &[PartialKind::SketchUnion],
        Reduce::Sketch(_) => &[PartialKind::Sketch],
        _ if !kind.is_number() => return None,
        Reduce::Mean | Reduce::FloatSum if kind != Type::Float && !has_exact_sums => return None,
        Reduce::Segment => &[PartialKind::Segments],
        Reduce::Sum | Reduce::FloatSum => &[PartialKind::Sum],
        Reduce::Mean => &[PartialKind::Sum, PartialKind::Count],
        Reduce::Spread => &[PartialKind::Min, PartialKind::Max],
        Reduce::Min => &[PartialKind::Min],
        Reduce::Max => &[PartialKind::Max],
        Reduce::Stddev => &[PartialKind::Moments],
        Reduce::Count | Reduce::Median | Reduce::Mode | Reduce::Histogram => &[PartialKind::Values],
        // Otherwise the result's timestamp shows which of several equal values was selected.
        Reduce::Percentile(_) if *uses_window_time => &[PartialKind::Values],
        _ => return None,
    };
    Some((column, kinds))
}
