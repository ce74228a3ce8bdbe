//! Chooses how a SELECT reads its sources when rows in a tag set may have equal timestamps.
//!
//! InfluxDB reads the sources once per call, and only the rows that have a value for that call's field. The
//! order of tied rows depends on all rows read, so it can differ between calls. Calls whose results depend on
//! that order get one stream per field. All other calls share a stream, as do all calls if ties are
//! impossible.
//!
//! Partial aggregation also uses a single stream; [`super::first_last`] resolves its `first` and `last` ties.
//!
//! Without an interval, `first` and `last` consider one row per series, from the first (or last) shard group
//! that has any. The result is the better of the top two rows in InfluxDB's heap, regardless of the other
//! rows.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::HashSet;
use std::rc::Rc;

use tidemark_engine::model::TagNames;
use tidemark_engine::scan::request::{BinaryOp, Expr as ScanExpr, PartialKind, ScanColumn};

use super::selector_columns;
use super::series_limit::series_keys;
use super::sources::{InBatch, Legs};
use super::tie_order::{TIED_SERIES_MAX, TieOrder};
use crate::control::Control;
use crate::error::Result;
use crate::functions::reduce::Reduce;
use crate::plan::rewrite::time_range;
use crate::plan::types::Type;
use crate::plan::{CallInput, CallNode, MeasurementScan, Plan, PlannedSource};
use crate::rows::SeriesId;
use crate::source::DataSource;

/// How a stream reads its rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// Reads all inputs together, or partial aggregates. Ties are ordered only for raw queries.
    Together,
    /// Reads the rows that have a value for this input, in InfluxDB's order.
    Ordered(usize),
    /// Reads the first two rows of each tag set that have a value for `column`, in the given direction.
    Edge { column: usize, descending: bool },
    /// Reads all inputs, but only at the timestamps of the selected points; see [`super::selector_columns`].
    Selected { column: usize, kind: PartialKind },
}

impl Way {
    /// Returns the mode that matches how InfluxDB reads for the call.
    fn of(plan: &Plan, node: &CallNode) -> Self {
        match node {
            CallNode::Transform { from: CallInput::Call(inner), .. }
            | CallNode::HoltWinters { from: CallInput::Call(inner), .. } => Self::of(plan, &inner.node),
            CallNode::Transform { from: CallInput::Column(column), .. } => Self::ordered(plan, *column),
            CallNode::Reduce {
                function, from: CallInput::Column(column), windows, at_window, per, ..
            } => match function {
                Reduce::First | Reduce::Last if windows.interval.is_none() => {
                    match Self::ordered(plan, *column) {
                        Self::Ordered(column) => Self::Edge { column, descending: *function == Reduce::Last },
                        other => other,
                    }
                }
                Reduce::Mode => Self::ordered(plan, *column),
                Reduce::Top(_) | Reduce::Bottom(_) if per.is_empty() => Self::ordered(plan, *column),
                Reduce::Percentile(_) if !at_window || !plan.aux.is_empty() => Self::ordered(plan, *column),
                _ => Self::Together,
            },
            _ => Self::Together,
        }
    }

    fn ordered(plan: &Plan, column: usize) -> Self {
        if plan.inputs[column].kind == Type::Tag { Self::Together } else { Self::Ordered(column) }
    }

    /// Returns whether rows are read in descending time order.
    pub fn is_descending(self, plan: &Plan) -> bool {
        match self {
            Self::Edge { descending, .. } => descending,
            _ => !plan.ascending,
        }
    }

    /// Restricts `scan` to the columns and rows that this mode needs. Returns `None` if there is nothing to
    /// read.
    pub fn narrowed<'a>(self, plan: &Plan, scan: &'a MeasurementScan) -> Option<Cow<'a, MeasurementScan>> {
        let (Self::Ordered(driver) | Self::Edge { column: driver, .. }) = self else {
            return Some(Cow::Borrowed(scan));
        };
        let ScanColumn::Field { name, .. } = &scan.columns[scan.positions[driver]?] else { return None };
        let mut narrowed = scan.clone();
        narrowed.columns.clear();
        let is_read = |input: usize| input == driver || plan.aux.contains(&input);
        for (input, position) in narrowed.positions.iter_mut().enumerate() {
            *position = position.filter(|_| is_read(input)).map(|at| {
                narrowed.columns.push(scan.columns[at].clone());
                narrowed.columns.len() - 1
            });
        }
        if !plan.aux.is_empty() {
            // `field = field` is true exactly when the field is present.
            let field = || Box::new(ScanExpr::Field(name.clone()));
            let is_there = ScanExpr::Binary { op: BinaryOp::Equal, left: field(), right: field() };
            narrowed.rows = Some(match narrowed.rows.take() {
                None => is_there,
                Some(rows) => {
                    ScanExpr::Binary { op: BinaryOp::And, left: Box::new(rows), right: Box::new(is_there) }
                }
            });
        }
        Some(Cow::Owned(narrowed))
    }

    /// Returns the order for rows with equal timestamps, or `None` if it need not be reproduced.
    pub async fn tie_order<D: DataSource>(
        self,
        source: &D,
        scan: &MeasurementScan,
        plan: &Plan,
        budget_bytes: u64,
    ) -> Result<Option<TieOrder>> {
        if matches!(self, Self::Selected { .. }) {
            return Ok(None);
        }
        if self == Self::Together
            && (!plan.calls.is_empty() || meeting(source, scan, plan, budget_bytes).await? != Meeting::Some)
        {
            return Ok(None);
        }
        let time = time_range(plan.read.0, plan.read.1);
        Ok(Some(TieOrder {
            texts: plan.aux[..plan.own_aux].iter().map_while(|at| scan.positions[*at]).collect(),
            ranges: source.group_ranges(&scan.at.place, time),
            descending: self.is_descending(plan),
            is_edge: matches!(self, Self::Edge { .. }),
        }))
    }
}

#[derive(Debug, PartialEq, Eq)]
pub enum Meeting {
    /// Every tag set has at most one series.
    None,
    Some,
    /// There are too many series to reproduce InfluxDB's order.
    TooMany,
}

/// Determines whether several series share a tag set, and so may have rows with equal timestamps.
pub async fn meeting<D: DataSource>(
    source: &D,
    scan: &MeasurementScan,
    plan: &Plan,
    budget_bytes: u64,
) -> Result<Meeting> {
    let grouped =
        |tag: &Vec<u8>| plan.dimensions.iter().any(|dimension| dimension.as_bytes() == tag.as_slice());
    if scan.at.schema.tag_keys.iter().all(grouped) {
        return Ok(Meeting::None);
    }
    let time = time_range(plan.read.0, plan.read.1);
    let keys = series_keys(source, scan, time, TIED_SERIES_MAX + 1, budget_bytes).await?;
    Ok(if keys.len() as u64 > TIED_SERIES_MAX {
        Meeting::TooMany
    } else if shares_a_tag_set(&keys, &plan.dimensions) {
        Meeting::Some
    } else {
        Meeting::None
    })
}

/// Returns whether any two series belong to the same tag set.
fn shares_a_tag_set(keys: &[Vec<u8>], dimensions: &[String]) -> bool {
    let mut met = HashSet::with_capacity(keys.len());
    let dimensions = TagNames::new(dimensions.iter().map(String::as_bytes));
    !keys.iter().all(|key| met.insert(dimensions.values(key)))
}

/// The input streams of one SELECT, merged series by series.
pub struct Lanes<'a, D: DataSource> {
    plan: &'a Plan,
    source: &'a D,
    control: Control,
    seed: u64,
    /// Empty until the first call to `next`.
    lanes: Vec<Lane<'a, D>>,
}

struct Lane<'a, D: DataSource> {
    /// Indexes of the calls that consume this stream.
    calls: Rc<[usize]>,
    legs: Legs<'a, D>,
    head: Option<InBatch>,
    ended: bool,
}

impl<'a, D: DataSource> Lanes<'a, D> {
    pub fn new(plan: &'a Plan, source: &'a D, control: &Control, seed: u64) -> Self {
        Self { plan, source, control: control.clone(), seed, lanes: Vec::new() }
    }

    /// Returns whether [`skip_source`](Self::skip_source) would drop only rows of the last batch's
    /// measurement. With several streams, one may already be reading the next measurement, and a subquery may
    /// return several.
    pub fn can_leave(&self) -> bool {
        matches!(self.lanes.as_slice(), [lane] if !lane.legs.is_interleaved())
            && (!self.plan.reads_subquery() || self.plan.reads_one_measurement())
    }

    /// Skips the remaining rows of each stream's current source.
    pub fn leave(&mut self) {
        self.lanes.iter_mut().for_each(|lane| lane.legs.leave());
    }

    /// Closes all sources, yielding between them. No rows follow.
    pub async fn let_go(&mut self) {
        for lane in &mut self.lanes {
            lane.legs.let_go().await;
        }
    }

    /// Returns the next batch and the indexes of the calls that consume it. Each series is complete before
    /// the next begins.
    pub async fn next(&mut self) -> Result<Option<(Rc<[usize]>, InBatch)>> {
        if self.lanes.is_empty() {
            self.open().await?;
        }
        if let [lane] = self.lanes.as_mut_slice() {
            let batch = lane.legs.next().await?;
            return Ok(batch.map(|batch| (lane.calls.clone(), batch)));
        }
        for lane in &mut self.lanes {
            if lane.head.is_none() && !lane.ended {
                lane.head = lane.legs.next().await?;
                lane.ended = lane.head.is_none();
            }
        }
        let mut least: Option<(usize, &SeriesId)> = None;
        for (at, lane) in self.lanes.iter().enumerate() {
            let Some(series) = lane.head.as_ref().map(|head| &**head.series()) else { continue };
            let wanted = if self.plan.ascending { Ordering::Less } else { Ordering::Greater };
            if least.is_none_or(|(_, least)| series.cmp(least) == wanted) {
                least = Some((at, series));
            }
        }
        let Some((at, _)) = least else { return Ok(None) };
        let lane = &mut self.lanes[at];
        Ok(lane.head.take().map(|batch| (lane.calls.clone(), batch)))
    }

    async fn open(&mut self) -> Result<()> {
        let mut ways: Vec<(Way, Vec<usize>)> = Vec::new();
        for (at, call) in self.plan.calls.iter().enumerate() {
            let way = Way::of(self.plan, &call.node);
            match ways.iter_mut().find(|(known, _)| *known == way) {
                Some((_, calls)) => calls.push(at),
                None => ways.push((way, vec![at])),
            }
        }
        let is_plain = self.plan.partials.is_some() || ways.iter().all(|(way, _)| *way == Way::Together);
        if is_plain || !self.meets().await? {
            let way = selector_columns::way(self.plan).unwrap_or(Way::Together);
            ways = vec![(way, (0..self.plan.calls.len()).collect())];
        }
        let Self { plan, source, control, seed, .. } = self;
        self.lanes = ways
            .into_iter()
            .map(|(way, calls)| Lane {
                calls: calls.into(),
                legs: Legs::new(plan, *source, control, *seed, way),
                head: None,
                ended: false,
            })
            .collect();
        Ok(())
    }

    /// Returns whether ties are possible in some measurement and no measurement has too many series to order.
    async fn meets(&self) -> Result<bool> {
        let budget_bytes = self.control.limits().budget_bytes;
        let mut meets = false;
        for planned in &self.plan.sources {
            let PlannedSource::Measurement(scan) = planned else { continue };
            match meeting(self.source, scan, self.plan, budget_bytes).await? {
                Meeting::None => {}
                Meeting::Some => meets = true,
                Meeting::TooMany => return Ok(false),
            }
        }
        Ok(meets)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn two_series_of_one_tag_set_are_found() {
        let keys = |texts: &[&str]| texts.iter().map(|text| text.as_bytes().to_vec()).collect::<Vec<_>>();
        let by_host = ["host".to_owned()];
        assert!(!super::shares_a_tag_set(&keys(&["m,dc=x,host=a", "m,dc=x,host=b", "m,dc=x"]), &by_host));
        assert!(super::shares_a_tag_set(&keys(&["m,dc=x,host=a", "m,dc=y,host=a"]), &by_host));
        assert!(super::shares_a_tag_set(&keys(&["m,dc=x", "m,dc=y"]), &by_host));
        assert!(!super::shares_a_tag_set(&keys(&["m,host=a"]), &[]));
        assert!(super::shares_a_tag_set(&keys(&["m,host=a", "m,host=b"]), &[]));
    }
}
