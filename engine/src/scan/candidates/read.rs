//! Reads series into a [`CandidateTable`], skipping the blocks whose statistics rule out a candidate.

use std::cell::LazyCell;

use super::window::Rank;
use super::{CANDIDATE_NS, CandidateTable};
use crate::disk::Disk;
use crate::error::Result;
use crate::scan::context::ReadContext;
use crate::scan::cursor::advance;
use crate::scan::order_key::value_for_comparison;
use crate::scan::request::Ranking;
use crate::scan::rows::Buffers;
use crate::scan::source::{Block, LimitHint, UnreadBlock};
use crate::scan::tag_sets::{TagSets, next_series};
use crate::scan::window::window_bounds;

/// Approximate costs in nanoseconds of a block and of a value.
const BLOCK_NS: u64 = 100;
const VALUE_NS: u64 = 4;

/// A block that spans more windows than this is read without a look at its statistics.
const CHECKED_WINDOWS_MAX: usize = 16;

/// The most blocks that are sorted by their statistics before they are read.
const SORTED_BLOCKS_MAX: usize = 128;

/// Adds the series of the current tag set to the table. `reserved_bytes` is the table's share of the budget.
pub(crate) async fn read_tag_set<D: Disk>(
    context: &ReadContext<'_, D>,
    tag_sets: &mut TagSets<D>,
    table: &mut CandidateTable,
    reserved_bytes: &mut u64,
    Buffers { reader, batch }: &mut Buffers,
) -> Result<()> {
    let ReadContext { sources, projection, time, budget, .. } = *context;
    let (cursor, hint) =
        (&mut reader.cursor, LimitHint { descending: table.prefers_late_rows(), ..LimitHint::NONE });
    // Blocks with a known best rank, the most promising one last. In time order, each block of a counter
    // would beat the one before it, and none could be skipped.
    let mut waiting: Vec<(Rank, UnreadBlock)> = Vec::new();
    while let Some(matched) = next_series!(tag_sets, sources) {
        // Looking up tags is wasted on a series whose blocks are all ruled out.
        let series = LazyCell::new(|| projection.for_series(matched.key));
        table.begin_series();
        cursor.open(sources, matched.locations, time, hint);
        let mut is_collecting = true;
        loop {
            sources.yield_budget.record(BLOCK_NS);
            is_collecting = waiting.is_empty() || (is_collecting && waiting.len() < SORTED_BLOCKS_MAX);
            is_collecting = is_collecting && advance!(cursor, context, matched.key);
            let mut best = if is_collecting { None } else { waiting.pop() };
            let is_only = waiting.is_empty() && cursor.is_at_last_block();
            let unread = match &mut best {
                Some((_, unread)) => unread,
                None if is_collecting => cursor.block(),
                None => break,
            };
            if is_collecting
                && !is_only
                && let Some(rank) = table.best_rank(context, &unread.block)
            {
                if table.windows.get(&0).is_none_or(|window| rank <= window.cutoff(table.series)) {
                    waiting
                        .insert(waiting.partition_point(|(other, _)| *other > rank), (rank, unread.clone()));
                }
            } else if table.may_select_from(context, unread) {
                let Some(series) = &*series else { break };
                while !unread.is_finished() && projection.may_pass(series, sources, &unread.block) {
                    if context.try_read(series, unread, LimitHint::NONE, batch)?.is_none() {
                        Box::pin(context.read(series, unread, LimitHint::NONE, batch)).await?;
                    }
                    let rows = &batch.rows;
                    let added = if rows.is_empty() {
                        0
                    } else {
                        table.add_rows(matched.key, &rows.times, &rows.columns)?
                    };
                    if table.bytes() != *reserved_bytes {
                        budget.resize_optional(reserved_bytes, table.bytes())?;
                    }
                    sources
                        .yield_budget
                        .consume(VALUE_NS * rows.len() as u64 + CANDIDATE_NS * added as u64)
                        .await;
                }
            }
            unread.finish();
        }
        waiting.clear();
    }
    Ok(())
}

impl CandidateTable {
    fn prefers_late_rows(&self) -> bool {
        self.selection.ranking == Ranking::Latest
            || (self.selection.ranking == Ranking::Distinct && self.descending)
    }

    /// Returns a lower bound on the ranks in a block, if there is one window and the ranking is by value.
    fn best_rank<D: Disk>(&self, context: &ReadContext<'_, D>, block: &Block) -> Option<Rank> {
        let key = match (self.selection.ranking, self.selection.window) {
            (Ranking::Largest, None) => self.key_bounds(context, block)?.1,
            (Ranking::Smallest, None) => self.key_bounds(context, block)?.0,
            _ => return None,
        };
        Some(self.ranker(&[]).rank(block.time_min, key))
    }

    /// Returns false only if no row of the block can become a candidate.
    fn may_select_from<D: Disk>(&self, context: &ReadContext<'_, D>, unread: &UnreadBlock) -> bool {
        let (ranking, block) = (self.selection.ranking, &unread.block);
        let (mut from, last) = (unread.time.start, unread.time.end - 1);
        if ranking == Ranking::Random || self.windows.is_empty() {
            return true;
        }
        let (min, max) = self.key_bounds(context, block).unwrap_or((0, u64::MAX));
        let time = if self.prefers_late_rows() { last } else { from };
        let best = self.ranker(&[]).rank(time, if ranking == Ranking::Smallest { min } else { max });
        for _ in 0..CHECKED_WINDOWS_MAX {
            let (start, end) = self.selection.window.map_or((0, None), |window| window_bounds(window, from));
            let is_ruled_out = self.windows.get(&start).is_some_and(|window| match ranking {
                Ranking::Distinct => {
                    max.wrapping_sub(min) < block.rows as u64
                        && (min..=max).all(|key| window.has_number(key, best.0))
                }
                _ => best > window.cutoff(self.series),
            });
            match end {
                _ if !is_ruled_out => return true,
                Some(end) if end <= last => from = end,
                _ => return false,
            }
        }
        true
    }

    /// Returns the order keys of the block's smallest and largest value, if they are known.
    fn key_bounds<D: Disk>(&self, context: &ReadContext<'_, D>, block: &Block) -> Option<(u64, u64)> {
        let (field, field_type) = context.projection.stored_field(self.selection.column as usize)?;
        let known = context.sources.statistics(block)?;
        let statistics =
            known.of(known.column(field).filter(|column| column.field_type() == field_type)?)?;
        Some([false, true].map(|is_max| value_for_comparison(&statistics.extreme(is_max))).into())
    }
}
