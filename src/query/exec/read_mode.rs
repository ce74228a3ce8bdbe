//! Chooses how a SELECT reads its sources when rows in a tag set (one group of GROUP BY tag values) may have
//! equal timestamps. Such rows are called ties.
//!
//! InfluxDB reads the sources once per call, and only the rows that have a value for that call's field. The
//! order of tied rows depends on all rows read, so it can differ between calls. Calls whose results depend on
//! that order get one stream per field. All other calls share a stream, as do all calls if ties are
//! impossible.
//!
//! None of this applies while the functions are [pushed down](super::pushed).
//!
//! Without GROUP BY time(), `first` and `last` consider one row per series, from the first (or last) shard
//! group that has any. InfluxDB puts these rows in a heap and compares only the top two. If their timestamps
//! are equal, the larger value wins.
//!
//! A call is a function call in the select list.

use std::borrow::Cow;
use std::collections::HashSet;

use tidemark_engine::data::TagNames;
use tidemark_engine::scan::request::{BinaryOp, Expr as ScanExpr, PartialKind, ScanColumn};

use super::read_ahead::{ReadAhead, StepSource};
use super::series_limit::series_keys;
use super::tie_order::{TIED_SERIES_MAX, TieOrder};
use crate::bind::scan_filter::binary;
use crate::bind::types::Type;
use crate::context::QueryContext;
use crate::error::Result;
use crate::functions::reduce::Reduce;
use crate::plan::{CallInput, CallNode, MeasurementScan, Plan};
use crate::source::DataSource;
use crate::window::time_range;

/// How a stream reads its rows. Inputs are the fields and tags that the plan reads, identified by index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadMode {
    /// Reads all inputs together, in one stream that any number of calls can share.
    /// Ties follow InfluxDB's order only in queries without calls.
    AllInputs,
    /// Reads the rows that have a value for this input, in InfluxDB's order.
    Ordered(usize),
    /// Reads the first two rows of each tag set that have a value for `column`, in the given direction.
    FirstLast { column: usize, descending: bool },
    /// Reads all inputs, but only at the timestamps of the points that a selector such as `max` picks; see
    /// [`super::selector_columns`].
    Selected { column: usize, kind: PartialKind },
}

impl ReadMode {
    /// Returns the mode that matches how InfluxDB reads for the call.
    pub(super) fn for_call(plan: &Plan, node: &CallNode) -> Self {
        let column = match node.input() {
            // A tag has no rows of its own.
            CallInput::Column(column) if plan.inputs[*column].kind != Type::Tag => *column,
            CallInput::Call(inner) if !matches!(node, CallNode::Reduce { .. }) => {
                return Self::for_call(plan, &inner.node);
            }
            _ => return Self::AllInputs,
        };
        match node {
            CallNode::Transform { .. } => Self::Ordered(column),
            CallNode::Reduce { function, windows, uses_window_time, group_by, .. } => match function {
                Reduce::First | Reduce::Last if windows.interval.is_none() => {
                    Self::FirstLast { column, descending: *function == Reduce::Last }
                }
                Reduce::Mode => Self::Ordered(column),
                Reduce::Top(_) | Reduce::Bottom(_) if group_by.is_empty() => Self::Ordered(column),
                Reduce::Percentile(_) if !uses_window_time || !plan.aux.is_empty() => Self::Ordered(column),
                _ => Self::AllInputs,
            },
            _ => Self::AllInputs,
        }
    }

    /// Returns whether rows are read in descending time order.
    pub(crate) fn is_descending(self, plan: &Plan) -> bool {
        match self {
            Self::FirstLast { descending, .. } => descending,
            _ => !plan.ascending,
        }
    }

    /// Restricts `scan` to the columns and rows that this mode needs. Returns `None` if there is nothing to
    /// read.
    pub(crate) fn narrowed<'a>(
        self,
        plan: &Plan,
        scan: &'a MeasurementScan,
    ) -> Option<Cow<'a, MeasurementScan>> {
        let (Self::Ordered(value_input) | Self::FirstLast { column: value_input, .. }) = self else {
            return Some(Cow::Borrowed(scan));
        };
        let ScanColumn::Field { name, .. } = &scan.columns[scan.positions[value_input]?] else { return None };
        let mut narrowed = scan.clone();
        narrowed.columns.clear();
        let is_read = |input: usize| input == value_input || plan.aux.contains(&input);
        for (input, position) in narrowed.positions.iter_mut().enumerate() {
            *position = position.filter(|_| is_read(input)).map(|at| {
                narrowed.columns.push(scan.columns[at].clone());
                narrowed.columns.len() - 1
            });
        }
        if !plan.aux.is_empty() {
            // `field = field` is true exactly when the field is present.
            let field = || ScanExpr::Field(name.clone());
            let is_present = binary(BinaryOp::Equal, field(), field());
            narrowed.row_restriction = Some(is_present);
        }
        Some(Cow::Owned(narrowed))
    }

    /// Returns the order for rows with equal timestamps, or `None` if it need not be reproduced.
    pub(crate) async fn tie_order<D: DataSource>(
        self,
        storage: &StepSource<'_, D>,
        scan: &MeasurementScan,
        plan: &Plan,
        budget_bytes: u64,
    ) -> Result<Option<TieOrder>> {
        if matches!(self, Self::Selected { .. }) {
            return Ok(None);
        }
        if self == Self::AllInputs
            && (!plan.calls.is_empty()
                || series_overlap(storage, scan, plan, budget_bytes).await? != SeriesOverlap::SharedTagSet)
        {
            return Ok(None);
        }
        let time = time_range(plan.read_range.0, plan.read_range.1);
        let shard_group_ranges = storage.group_ranges(&scan.measurement.policy, time);
        storage.keep(size_of_val(shard_group_ranges.as_slice()) as u64);
        Ok(Some(TieOrder {
            tie_columns: plan.aux[..plan.selected_aux_count]
                .iter()
                .take_while(|at| matches!(plan.inputs[**at].kind, Type::Tag | Type::String))
                .map_while(|at| scan.positions[*at])
                .collect(),
            tag_count: plan.aux.iter().take_while(|at| plan.inputs[**at].kind == Type::Tag).count(),
            shard_group_ranges,
            descending: self.is_descending(plan),
            is_first_last: matches!(self, Self::FirstLast { .. }),
        }))
    }
}

/// Whether the series of a measurement fall into the same tag sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SeriesOverlap {
    /// Every tag set has at most one series.
    Disjoint,
    /// Some tag set has several series, whose rows may have equal timestamps.
    SharedTagSet,
    /// There are too many series to reproduce InfluxDB's order.
    TooManySeries,
}

impl SeriesOverlap {
    pub(super) fn from_sample(keys: &[Vec<u8>], plan: &Plan) -> Self {
        if keys.len() as u64 > TIED_SERIES_MAX {
            Self::TooManySeries
        } else if shares_a_tag_set(keys, &plan.dimensions) {
            Self::SharedTagSet
        } else {
            Self::Disjoint
        }
    }
}

/// Determines whether several series share a tag set, and so may have rows with equal timestamps.
pub(crate) async fn series_overlap<D: DataSource>(
    storage: &StepSource<'_, D>,
    scan: &MeasurementScan,
    plan: &Plan,
    budget_bytes: u64,
) -> Result<SeriesOverlap> {
    Ok(SeriesOverlap::from_sample(&overlap_sample(storage, scan, plan, budget_bytes).await?, plan))
}

/// Returns the highest [`SeriesOverlap`] of any of the measurements.
pub(super) async fn highest_overlap<D: DataSource>(
    storage: &D,
    scans: &[&MeasurementScan],
    plan: &Plan,
    context: &QueryContext,
) -> Result<SeriesOverlap> {
    let (mut ahead, mut highest) = (ReadAhead::new(storage, context, scans.len()), SeriesOverlap::Disjoint);
    let budget_bytes = context.limits().budget_bytes;
    for index in 0..scans.len() {
        let overlap = ahead.take(index, |at, source| {
            Box::pin(async move { series_overlap(&source, scans[at], plan, budget_bytes).await })
        });
        highest = highest.max(overlap.await?);
        if highest == SeriesOverlap::TooManySeries {
            break;
        }
    }
    Ok(highest)
}

/// Returns enough series keys to determine their overlap, or none if the query groups by all tags.
pub(super) async fn overlap_sample<D: DataSource>(
    storage: &StepSource<'_, D>,
    scan: &MeasurementScan,
    plan: &Plan,
    budget_bytes: u64,
) -> Result<Vec<Vec<u8>>> {
    let is_grouped =
        |tag: &Vec<u8>| plan.dimensions.iter().any(|dimension| dimension.as_bytes() == tag.as_slice());
    if scan.measurement.schema.tag_keys.iter().all(is_grouped) {
        return Ok(Vec::new());
    }
    let time = time_range(plan.read_range.0, plan.read_range.1);
    series_keys(storage, scan, time, TIED_SERIES_MAX + 1, budget_bytes).await
}

/// Returns whether any two series belong to the same tag set.
pub(super) fn shares_a_tag_set(keys: &[Vec<u8>], dimensions: &[String]) -> bool {
    let mut seen = HashSet::with_capacity(keys.len());
    let dimensions = TagNames::new(dimensions.iter().map(String::as_bytes));
    !keys.iter().all(|key| seen.insert(dimensions.values(key)))
}

#[cfg(test)]
mod tests {
    #[test]
    fn detects_series_that_share_a_tag_set() {
        let keys = |texts: &[&str]| texts.iter().map(|text| text.as_bytes().to_vec()).collect::<Vec<_>>();
        let by_host = ["host".to_owned()];
        assert!(!super::shares_a_tag_set(&keys(&["m,dc=x,host=a", "m,dc=x,host=b", "m,dc=x"]), &by_host));
        assert!(super::shares_a_tag_set(&keys(&["m,dc=x,host=a", "m,dc=y,host=a"]), &by_host));
        assert!(super::shares_a_tag_set(&keys(&["m,dc=x", "m,dc=y"]), &by_host));
        assert!(!super::shares_a_tag_set(&keys(&["m,host=a"]), &[]));
        assert!(super::shares_a_tag_set(&keys(&["m,host=a", "m,host=b"]), &[]));
    }
}
