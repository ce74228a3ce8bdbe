//! Collects short tag sets with summaries into a [run](crate::rows::RowBatch). The cores send them one at a
//! time, but the later stages then handle them together.

use tidemark_engine::scan::request::{PartialCall, PartialKind};
use tidemark_engine::scan::summary::{Moments, ValueCounts};

use super::{MergedPartials, Pushed};
use crate::exec::input_batch::InputBatch;
use crate::exec::run_limit::{RESCAN_VALUES_MIN, RunLimit};
use crate::rows::column_bytes;

/// Enough to share the fixed cost of a batch. More would be wasted if the query falls back to rows.
const SERIES_MAX: usize = 64;
/// The memory of a run for each row that its limit allows, which is an eighth of the budget behind that row.
const BYTES_PER_ROW: usize = 128;

pub(super) struct SummaryRun {
    /// What the run can still take.
    room: RunLimit,
    bytes_left: usize,
    pub batch: Option<InputBatch>,
}

impl SummaryRun {
    /// Returns `None` unless the calls have summaries, all of which can be part of a run.
    pub(super) fn new(calls: &[PartialCall], limit: RunLimit) -> Option<Self> {
        let mut kinds = calls.iter().map(|call| call.kind).filter(|kind| kind.has_summary()).peekable();
        kinds.peek()?;
        let room = RunLimit { series: limit.series.min(SERIES_MAX), ..limit };
        let run = Self { room, bytes_left: BYTES_PER_ROW * limit.rows, batch: None };
        kinds.all(|kind| matches!(kind, PartialKind::Moments | PartialKind::Values)).then_some(run)
    }

    /// Adds the next tag set, or returns it if it does not fit.
    pub(super) fn push(&mut self, next: Pushed) -> Option<Pushed> {
        let Pushed::Batch(InputBatch::Partials { series, partials }) = next else { return Some(next) };
        if self.reserve(&series.tags, &partials).is_none() {
            return Some(Pushed::Batch(InputBatch::Partials { series, partials }));
        }
        let mut partials = match self.batch.take() {
            Some(InputBatch::Partials { partials: mut all, .. }) => {
                append_summaries(&mut all.moments, all.windows.len(), partials.moments);
                append_summaries(&mut all.values, all.windows.len(), partials.values);
                all.columns.iter_mut().zip(&partials.columns).for_each(|(to, from)| to.append(from));
                all.windows.extend(partials.windows);
                all
            }
            _ => partials,
        };
        partials
            .run
            .get_or_insert_default()
            .push(series.tags.iter().map(Vec::as_slice), partials.windows.len());
        self.batch = Some(InputBatch::Partials { series, partials });
        None
    }

    fn reserve(&mut self, tags: &[Vec<u8>], next: &MergedPartials) -> Option<()> {
        self.room.series = self.room.series.checked_sub(1)?;
        self.room.rows = self.room.rows.checked_sub(next.windows.len())?;
        // A long series stays by itself, so that it can be scanned again.
        if next.windows.is_empty() || next.has_values(RESCAN_VALUES_MIN) {
            return None;
        }
        let values = next.values.iter().flatten().flatten().map(ValueCounts::bytes);
        let moments = next.moments.iter().flatten().map(Moments::bytes);
        let columns = next.columns.iter().map(|column| column_bytes(&column.values) as usize);
        let bytes = values.chain(moments).chain(columns).chain(tags.iter().map(Vec::len)).sum();
        self.bytes_left = self.bytes_left.checked_sub(bytes)?;
        Some(())
    }
}

/// Puts the summaries of each call after its first `rows` rows.
fn append_summaries<T: Default>(calls: &mut Vec<Vec<T>>, rows: usize, more: Vec<Vec<T>>) {
    calls.resize_with(calls.len().max(more.len()), Vec::new);
    for (to, from) in calls.iter_mut().zip(more).filter(|(_, from)| !from.is_empty()) {
        to.resize_with(rows, T::default);
        to.extend(from);
    }
}
