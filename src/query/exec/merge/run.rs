//! Merges many short groups at once, into a [run](crate::rows::RowBatch).
//!
//! A run takes groups from the chunks that are loaded, and ends before the first group that is the last of
//! any chunk, because that group may continue. The order of the rows is computed first, and then each column
//! is copied in one pass.

use std::cmp::Ordering;

use tidemark_engine::scan::gather::{RowRef, gather};
use tidemark_engine::scan::request::{Groups, PartialCall, PartialColumn, PartialKind};

use super::cursor::StreamCursor;
use super::{MergedChunk, MergedScan};
use crate::error::Result;
use crate::exec::run_limit::RunLimit;
use crate::source::ChunkStream;

/// The most cursors that a run inspects, summed over its groups. Each takes about 20 ns.
const VISITS_MAX: usize = 16 << 10;
/// Runs start at this length and double, so that little is computed for a reader that stops early.
const FIRST_RUN_GROUPS: usize = 128;

impl<S: ChunkStream> MergedScan<S> {
    /// Returns a run of rows, if the next group can begin one. All cursors must be loaded.
    pub(super) fn take_row_run(&mut self, limit: RunLimit) -> Option<MergedChunk> {
        let (run, order) = self.take_groups(limit, true, |_, _| true)?;
        Some(self.gather_run(run, &order))
    }

    /// Returns a run of groups whose candidates are final: they come from one core and have no equal times.
    pub(crate) async fn next_candidate_run(&mut self, limit: RunLimit) -> Result<Option<MergedChunk>> {
        self.first_cursor(false).await?;
        let is_final = |cursors: &[StreamCursor<S>], members: &[usize]| {
            let cursor = &cursors[members[0]];
            members.len() == 1 && cursor.times()[cursor.rows()].windows(2).all(|pair| pair[0] != pair[1])
        };
        Ok(self.take_groups(limit, true, is_final).map(|(run, order)| self.gather_run(run, &order)))
    }

    /// Returns a run of partial aggregates without summaries: its groups, windows and columns. A window has
    /// a row from each core that has values for it. The run ends at a tie in `first` or `last` if those are
    /// among `untied`, which is either empty or the scan's calls.
    pub(crate) async fn next_partial_run(
        &mut self,
        limit: RunLimit,
        has_windows: bool,
        untied: &[PartialCall],
    ) -> Result<Option<(Groups, Vec<i64>, Vec<PartialColumn>)>> {
        let Some(first) = self.first_cursor(false).await? else { return Ok(None) };
        let has_no_tie = |cursors: &[StreamCursor<S>], members: &[usize]| {
            let can_tie = |call: &usize| matches!(untied[*call].kind, PartialKind::First | PartialKind::Last);
            !(0..untied.len()).filter(can_tie).any(|call| may_tie(cursors, members, call))
        };
        let Some((run, order)) = self.take_groups(limit, has_windows, has_no_tie) else { return Ok(None) };
        let columns = (0..self.cursors[first].partials().len()).map(|call| self.gather_partial(call, &order));
        Ok(Some((run, self.gather_times(&order), columns.collect())))
    }

    /// Consumes groups for as long as `accepts` returns true for the indexes of their cursors. Returns them
    /// and their rows, which are in the order of the cursors unless `sorts` is set. Keeps all chunks loaded.
    fn take_groups(
        &mut self,
        limit: RunLimit,
        sorts: bool,
        accepts: impl Fn(&[StreamCursor<S>], &[usize]) -> bool,
    ) -> Option<(Groups, Vec<RowRef>)> {
        if !self.cursors.iter().any(StreamCursor::has_next_group) {
            return None;
        }
        let (mut run, mut order, mut members) = (Groups::default(), Vec::new(), Vec::new());
        let groups_max = limit.series.min(FIRST_RUN_GROUPS + self.groups_in_runs);
        for _ in 0..groups_max.min(VISITS_MAX / self.cursors.len()) {
            self.find_earliest(&mut members);
            let cursors = || members.iter().map(|at| &self.cursors[*at]);
            let (start, rows) = (order.len(), cursors().map(|cursor| cursor.rows().len()).sum::<usize>());
            if !cursors().all(StreamCursor::has_next_group)
                || start + rows > limit.rows
                || !accepts(&self.cursors, &members)
            {
                break;
            }
            for &at in members.iter().filter(|at| self.cursors[**at].is_loaded()) {
                order.extend(self.cursors[at].rows().map(|row| (at as u32, row as u32)));
            }
            if sorts && members.len() > 1 {
                order[start..].sort_by(|a, b| self.compare_rows(*a, *b));
            }
            if let Some(group) = self.cursors[members[0]].group().filter(|_| order.len() > start) {
                run.push_copy(group, order.len());
            }
            members.iter().for_each(|at| self.cursors[*at].skip_group());
        }
        self.groups_in_runs += run.len();
        (!run.is_empty()).then_some((run, order))
    }

    /// Sets `members` to the indexes of the cursors that are in the earliest group.
    #[inline]
    fn find_earliest(&self, members: &mut Vec<usize>) {
        let mut earliest = None;
        for (at, cursor) in self.cursors.iter().enumerate() {
            let Some(group) = cursor.group() else { continue };
            match earliest.map_or(Ordering::Less, |earliest| self.directed(group.cmp(&earliest))) {
                Ordering::Greater => continue,
                Ordering::Equal => {}
                Ordering::Less => members.clear(),
            }
            earliest = Some(group);
            members.push(at);
        }
    }

    fn gather_run(&self, run: Groups, order: &[RowRef]) -> MergedChunk {
        let (times, columns) = (self.gather_times(order), self.gather_columns(order));
        MergedChunk { group: run.group(run.len() - 1), run: Some(run), times, columns }
    }

    fn gather_partial(&self, call: usize, order: &[RowRef]) -> PartialColumn {
        let parts = self.cursors.iter().map(|cursor| match cursor.partials().get(call) {
            Some(part) => (std::slice::from_ref(&part.values), part.times.as_slice()),
            None => Default::default(),
        });
        let (values, times): (Vec<_>, Vec<_>) = parts.unzip();
        // Some sums may have carries while others have none.
        let time = |(cursor, row): &RowRef| times[*cursor as usize].get(*row as usize).copied().unwrap_or(0);
        let has_times = times.iter().any(|times| !times.is_empty());
        let times = if has_times { order.iter().map(time).collect() } else { Vec::new() };
        PartialColumn { values: gather(&values, order).remove(0), times, tied: false }
    }
}

/// Returns whether several series of a group without windows may have the timestamp that `call` selects.
fn may_tie<S>(cursors: &[StreamCursor<S>], members: &[usize], call: usize) -> bool {
    let time = |member: &usize| cursors[*member].partials()[call].times.get(cursors[*member].at);
    members.iter().enumerate().any(|(at, member)| {
        cursors[*member].partials()[call].tied
            || members[..at].iter().any(|other| time(other) == time(member))
    })
}
