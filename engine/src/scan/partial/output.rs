//! Turns the tag sets of a [`PartialTable`] into chunks.

use std::collections::VecDeque;

use super::PartialTable;
use crate::scan::chunk::CHUNK_ROWS;
use crate::scan::open_chunk::OPEN_CHUNK_BYTES;
use crate::scan::request::{Groups, ScanChunk, ScanGroup};
use crate::scan::summary::WindowSummary;
use crate::task::YieldBudget;

/// The size from which a chunk of summaries is complete.
const SUMMARY_CHUNK_BYTES: usize = 256 << 10;
/// Approximate cost in nanoseconds of finishing the summaries of a window.
const SUMMARY_NS: u64 = 1_000;
/// The same for a segment, which is only passed on.
const SEGMENT_NS: u64 = 20;

impl PartialTable {
    /// Returns the chunks of a table with one tag set: its summaries, and then its windows in scan order.
    pub async fn into_chunks(
        mut self,
        group: ScanGroup,
        descending: bool,
        yield_budget: &YieldBudget,
    ) -> Vec<ScanChunk> {
        let mut chunks = VecDeque::new();
        self.emit_summaries(&group, yield_budget, &mut chunks).await;
        self.emit(0, &group, descending, &mut chunks);
        self.flush(&mut chunks);
        chunks.into()
    }

    /// Moves the summaries of a table with one tag set to `out`.
    pub(crate) async fn emit_summaries(
        &mut self,
        group: &ScanGroup,
        yield_budget: &YieldBudget,
        out: &mut VecDeque<ScanChunk>,
    ) {
        if !(0..self.slots.starts.len()).any(|slot| self.states.iter().any(|state| state.is_present(slot))) {
            return;
        }
        let (mut summaries, mut bytes) = (Vec::new(), 0);
        for builder in &mut self.summaries {
            if let Some(chunks) = builder.take_finished() {
                for summaries in chunks {
                    yield_budget.consume(SUMMARY_NS + SEGMENT_NS * summaries.len() as u64).await;
                    out.push_back(ScanChunk::Summaries { groups: Groups::one(group, 0), summaries });
                }
                continue;
            }
            let call = builder.call as u32;
            for (slot, &window) in self.slots.starts.iter().enumerate() {
                let mut cost_ns = SUMMARY_NS;
                builder.finish_slot(slot, |summary| {
                    cost_ns += summary.variable_cost_ns();
                    let summary = WindowSummary { call, window, summary };
                    bytes += summary.bytes();
                    summaries.push(summary);
                    if bytes >= SUMMARY_CHUNK_BYTES {
                        let summaries = std::mem::take(&mut summaries);
                        out.push_back(ScanChunk::Summaries { groups: Groups::one(group, 0), summaries });
                        bytes = 0;
                    }
                });
                yield_budget.consume(cost_ns).await;
            }
        }
        if !summaries.is_empty() {
            out.push_back(ScanChunk::Summaries { groups: Groups::one(group, 0), summaries });
        }
    }

    /// Adds the windows of a tag set to the next chunk, and moves complete chunks to `out`. A tag set is
    /// split only if it is longer than a chunk. Returns the number of values.
    pub(crate) fn emit(
        &mut self,
        tag_set: usize,
        group: &ScanGroup,
        descending: bool,
        out: &mut VecDeque<ScanChunk>,
    ) -> usize {
        let before = self.pending_slots.len();
        self.queue_slots(tag_set, descending);
        let (slots, count) = (&self.pending_slots, self.pending_slots.len() - before);
        if count == 0 {
            return 0;
        }
        let bytes = 16 * slots.len() * self.states.len() + self.pending_groups.bytes();
        // Without windows, a chunk's `tied` flags hold for each of its tag sets.
        let ties_differ = self.window.is_none()
            && self.states.iter().any(|state| state.is_tied(slots[0]) != state.is_tied(slots[before]));
        if slots.len() > CHUNK_ROWS || bytes > OPEN_CHUNK_BYTES || ties_differ {
            self.flush(out);
        }
        if count <= CHUNK_ROWS / 2 {
            self.pending_groups.push(group.values.iter().map(Vec::as_slice), self.pending_slots.len());
        } else {
            self.flush(out);
            for slots in std::mem::take(&mut self.pending_slots).chunks(CHUNK_ROWS) {
                let (windows, partials) = self.columns(slots);
                out.push_back(ScanChunk::Partials {
                    groups: Groups::one(group, slots.len()),
                    windows,
                    partials,
                });
            }
        }
        count * self.states.len()
    }

    /// Moves the next chunk to `out`, unless it is empty.
    pub(crate) fn flush(&mut self, out: &mut VecDeque<ScanChunk>) {
        let Some(&end) = self.pending_groups.ends().last() else { return };
        let (windows, partials) = self.columns(&self.pending_slots[..end]);
        self.pending_slots.drain(..end);
        out.push_back(ScanChunk::Partials {
            groups: std::mem::take(&mut self.pending_groups),
            windows,
            partials,
        });
    }
}
