//! Reads a series into a [`CandidateTable`], skipping the blocks whose statistics rule out a candidate.

use super::window::Rank;
use super::{CANDIDATE_NS, CandidateTable};
use crate::disk::Disk;
use crate::error::Result;
use crate::limits::rows_max;
use crate::scan::cursor::{Cursor, CursorItem, UnreadBlock};
use crate::scan::order_key::value_for_comparison;
use crate::scan::request::Ranking;
use crate::scan::rows::ReadContext;
use crate::scan::source::{Block, MatchedSeries};
use crate::scan::window::window_bounds;

/// Approximate costs in nanoseconds of a block and of a value.
const BLOCK_NS: u64 = 500;
const VALUE_NS: u64 = 4;

/// A block that spans more windows than this is read without a look at its statistics.
const CHECKED_WINDOWS_MAX: usize = 8;

/// The most blocks that are sorted by their statistics before they are read.
const SORTED_BLOCKS_MAX: usize = 128;

/// Adds a series to the table. `reserved_bytes` is the table's share of the scan's budget.
pub(crate) async fn read_series<D: Disk>(
    context: &ReadContext<'_, D>,
    table: &mut CandidateTable,
    reserved_bytes: &mut u64,
    matched: MatchedSeries,
) -> Result<()> {
    let ReadContext { sources, projection, time, budget, .. } = *context;
    let Some(series) = projection.for_series(&matched.key) else { return Ok(()) };
    table.begin_series();
    let mut cursor = Cursor::new(sources, matched.locations, time, table.prefers_late_rows(), usize::MAX);
    // Blocks with a known best rank, the most promising one last. In time order, each block of a counter
    // would beat the one before it, and none could be skipped.
    let mut waiting: Vec<(Rank, UnreadBlock)> = Vec::new();
    let mut is_collecting = true;
    loop {
        sources.yield_budget.consume(BLOCK_NS).await;
        is_collecting = waiting.is_empty() || (is_collecting && waiting.len() < SORTED_BLOCKS_MAX);
        let next =
            if is_collecting { cursor.next(sources, &matched.key, &projection.fields).await? } else { None };
        let item = match next {
            Some(CursorItem::Unread(unread)) if let Some(rank) = table.best_rank(context, &unread.block) => {
                if table.windows.get(&0).is_none_or(|window| rank <= window.cutoff(table.series)) {
                    waiting.insert(waiting.partition_point(|(other, _)| *other > rank), (rank, unread));
                }
                continue;
            }
            Some(item) => item,
            None => {
                is_collecting = false;
                let Some((_, unread)) = waiting.pop() else { break };
                CursorItem::Unread(unread)
            }
        };
        let rows = match item {
            CursorItem::Rows(rows) => rows,
            CursorItem::Unread(unread) => {
                let block = &unread.block;
                if !projection.may_pass(&series, sources, block) || !table.may_select_from(context, block) {
                    continue;
                }
                cursor.read(sources, &unread, &projection.fields).await?
            }
        };
        for rows in rows.into_batches(rows_max(projection.width())) {
            let cells = (rows.len() * projection.width()) as u64;
            let rows = projection.project_and_derive(&series, rows)?;
            let added = table.add_rows(&matched.key, &rows.times, &rows.columns)?;
            budget.resize_optional(reserved_bytes, table.bytes())?;
            sources.yield_budget.consume(VALUE_NS * cells + CANDIDATE_NS * added as u64).await;
        }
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
    fn may_select_from<D: Disk>(&self, context: &ReadContext<'_, D>, block: &Block) -> bool {
        let ranking = self.selection.ranking;
        if ranking == Ranking::Random || self.windows.is_empty() {
            return true;
        }
        let (min, max) = self.key_bounds(context, block).unwrap_or((0, u64::MAX));
        let time = if self.prefers_late_rows() { block.time_max } else { block.time_min };
        let best = self.ranker(&[]).rank(time, if ranking == Ranking::Smallest { min } else { max });
        let mut from = block.time_min;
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
                Some(end) if end <= block.time_max => from = end,
                _ => return false,
            }
        }
        true
    }

    /// Returns the order keys of the block's smallest and largest value, if they are known.
    fn key_bounds<D: Disk>(&self, context: &ReadContext<'_, D>, block: &Block) -> Option<(u64, u64)> {
        let (name, field_type) = context.projection.stored_field(self.selection.column as usize)?;
        let stats =
            context.sources.column_stats(block, name)?.filter(|stats| stats.field_type == field_type)?;
        Some((value_for_comparison(&stats.min?), value_for_comparison(&stats.max?)))
    }
}
