//! Resolves ties between series for `first` and `last` without an interval, when the cores aggregate.
//!
//! The cores prefer the larger value among all tied rows. InfluxDB builds a heap of each series' first row
//! and prefers the larger value among the top two only (see [`super::call_streams`]). The first rows are read only
//! if the cores report a tie.

use hashbrown::HashMap;
use tidemark_engine::model::Column;
use tidemark_engine::scan::request::{PartialCall, PartialKind, ScanGroup};

use super::call_streams::{Meeting, Way, meeting};
use super::merge::Merged;
use super::sources::open;
use crate::control::Control;
use crate::error::Result;
use crate::plan::{MeasurementScan, Plan};
use crate::rows;
use crate::source::DataSource;

/// Tie resolution state for one scan of partial aggregates.
#[derive(Default)]
pub struct Edges {
    /// Whether there are too many series to reproduce InfluxDB's order. `None` until checked.
    are_too_many: Option<bool>,
    /// Cached results by call and tag set.
    found: HashMap<PartialCall, HashMap<ScanGroup, (i64, Column)>>,
}

impl Edges {
    /// Replaces tied results in `merged` with the rows that InfluxDB would select.
    pub async fn settle<D: DataSource>(
        &mut self,
        scan: &MeasurementScan,
        plan: &Plan,
        source: &D,
        control: &Control,
        merged: &mut Merged,
    ) -> Result<()> {
        let Merged::Partials { group, partials, .. } = merged else { return Ok(()) };
        let Some(folded) = plan.partials.as_ref().filter(|_| plan.windows.interval.is_none()) else {
            return Ok(());
        };
        for (call, partial) in folded.calls.iter().zip(partials) {
            if !partial.tied || !matches!(call.kind, PartialKind::First | PartialKind::Last) {
                continue;
            }
            if self.are_too_many.is_none() {
                let meeting = meeting(source, scan, plan, control.limits().budget_bytes).await?;
                self.are_too_many = Some(meeting == Meeting::TooMany);
            }
            if self.are_too_many == Some(true) {
                return Ok(());
            }
            if !self.found.contains_key(call) {
                let found = read(scan, plan, source, control, call).await?;
                self.found.insert(*call, found);
            }
            if let Some((time, value)) = self.found.get(call).and_then(|found| found.get(group)) {
                partial.times = vec![*time];
                partial.values = value.clone();
            }
        }
        Ok(())
    }
}

/// Reads the result of `call` for every tag set.
async fn read<D: DataSource>(
    scan: &MeasurementScan,
    plan: &Plan,
    source: &D,
    control: &Control,
    call: &PartialCall,
) -> Result<HashMap<ScanGroup, (i64, Column)>> {
    let mut found = HashMap::new();
    let way = Way::Edge { column: call.column, descending: call.kind == PartialKind::Last };
    let Some(scan) = way.narrowed(plan, scan) else { return Ok(found) };
    let mut edges = open(&scan, plan, source, control, plan.read, way).await?;
    while let Some(edge) = edges.next().await? {
        let Merged::Rows { group, times, columns } = edge else { continue };
        let ([first, ..], [column, ..]) = (times.as_slice(), columns.as_slice()) else { continue };
        let is_second = times.get(1) == Some(first) && rows::compare(column, 1, column, 0).is_gt();
        let at = usize::from(is_second);
        found.insert(group, (*first, rows::slice(column, at..at + 1)));
    }
    control.scanned(edges.peak_bytes());
    Ok(found)
}
