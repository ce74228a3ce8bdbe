//! Aggregate pushdown: decides which function calls the CPU cores that own the shards can compute during the
//! scan, and splits those calls into partial aggregates.
//!
//! A partial aggregate is one core's result for a window, such as its sum and count for a mean.

use hashbrown::{HashMap, HashSet};
use tidemark_engine::scan::request::{PartialCall, PartialKind};

use super::inputs::Input;
use super::tree::{CallInput, CallNode, CallPlan, PlannedSource};
use super::types::Type;
use crate::functions::reduce::Reduce;
use crate::window::Windows;

/// The distinct partial aggregates that the cores compute.
#[derive(Debug, Default)]
pub(crate) struct PartialAggregates {
    pub calls: Vec<PartialCall>,
    positions: HashMap<(usize, PartialKind), usize>,
}

impl PartialAggregates {
    /// Returns the partial aggregates for `calls`, or `None` if any call cannot be pushed down.
    pub(crate) fn for_calls(
        calls: &[CallPlan],
        aux: &[usize],
        inputs: &[Input],
        sources: &[PlannedSource],
        read_range: (i64, i64),
        windows: Windows,
    ) -> Option<Self> {
        if calls.is_empty() || !aux.is_empty() || windows.zone.is_some() {
            return None;
        }
        let mut names: HashSet<&[u8]> = HashSet::new();
        for source in sources {
            let PlannedSource::Measurement(scan) = source else { return None };
            // Every measurement must supply every column, and no measurement name may appear twice.
            if scan.positions.iter().any(Option::is_none)
                || !names.insert(&scan.measurement.schema.measurement)
            {
                return None;
            }
        }
        let mut partials = Self::default();
        for call in calls {
            add_partials(&call.node, inputs, read_range, &mut partials)?;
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

/// Returns the partial aggregates that make up a function, or `None` if the cores cannot compute it with
/// InfluxQL's semantics for this type.
fn partial_kinds(function: &Reduce, kind: Type) -> Option<&'static [PartialKind]> {
    let is_number = kind.is_number();
    Some(match function {
        Reduce::Count => &[PartialKind::Count],
        Reduce::Sum if is_number => &[PartialKind::Sum],
        Reduce::Mean if is_number => &[PartialKind::Sum, PartialKind::Count],
        Reduce::Spread if is_number => &[PartialKind::Min, PartialKind::Max],
        Reduce::Min if is_number => &[PartialKind::Min],
        Reduce::Max if is_number => &[PartialKind::Max],
        Reduce::First if is_number => &[PartialKind::First],
        Reduce::Last if is_number => &[PartialKind::Last],
        _ => return None,
    })
}

/// Adds the partial aggregates that `node` needs to `partials`. Returns `None` if it cannot be pushed down.
fn add_partials(
    node: &CallNode,
    inputs: &[Input],
    read_range: (i64, i64),
    partials: &mut PartialAggregates,
) -> Option<()> {
    match node {
        CallNode::Reduce { function, input: CallInput::Column(column), windows, .. } => {
            if (windows.start, windows.end) != read_range || inputs[*column].kind == Type::Tag {
                return None;
            }
            for kind in partial_kinds(function, inputs[*column].kind)? {
                partials.add(PartialCall { column: *column, kind: *kind });
            }
            Some(())
        }
        CallNode::Transform { input: CallInput::Call(inner), .. }
        | CallNode::HoltWinters { input: CallInput::Call(inner), .. } => {
            add_partials(&inner.node, inputs, read_range, partials)
        }
        _ => None,
    }
}
