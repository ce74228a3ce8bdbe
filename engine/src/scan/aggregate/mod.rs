//! Computes the partial aggregates of a scan.
//!
//! If the aggregates of all tag sets fit in memory together, the series are read in key order, which is the
//! order of the files, and only the results are sorted. Otherwise they are read tag set by tag set. The
//! series of a tag set are added in key order either way, so the results are the same to the last bit.

mod numbering;
mod series;

use std::collections::VecDeque;

use tidemark_model::FieldType;

use self::numbering::TagSetNumbers;
use self::series::Aggregator;
use super::chunk::CHUNK_ROWS;
use super::context::ReadContext;
use super::open_chunk::OPEN_CHUNK_BYTES;
use super::request::{PartialCall, ScanChunk, ScanRequest};
use super::rows::{Buffers, VALUE_NS};
use super::tag_set_key::{self, KEY_NS, KeyRef};
use super::tag_sets::{TagSets, access_pattern};
use crate::data::{StringColumn, Window};
use crate::disk::Disk;
use crate::error::Result;

/// Tag sets with more windows are worth passing on as soon as each is complete.
const KEY_ORDER_WINDOWS_MAX: u64 = 128;
const SHORTEST_MONTH_NS: u64 = 28 * 86_400 * 1_000_000_000;

pub(super) struct Aggregation {
    aggregator: Aggregator,
    /// True if the size of a window's state depends on its values.
    has_large_states: bool,
    stage: Stage,
}

enum Stage {
    ByKey,
    /// The table has all tag sets, and those in `order` have not been returned yet.
    Complete {
        keys: StringColumn,
        order: std::vec::IntoIter<KeyRef<u32>>,
    },
    ByTagSet,
}

impl Aggregation {
    pub(super) fn new<D: Disk>(
        context: &ReadContext<'_, D>,
        request: &ScanRequest,
        window: Option<Window>,
        calls: &[PartialCall],
    ) -> Self {
        let keeps_strings = |call: &PartialCall| {
            !call.kind.is_count() && context.projection.types[call.column] == FieldType::String
        };
        let has_large_states = calls.iter().any(|call| call.kind.has_summary() || keeps_strings(call));
        let time = context.time.intersect(&context.sources.total_span());
        let window_ns = window.map_or(u64::MAX, |window| match window {
            Window::Fixed { every, .. } => every as u64,
            Window::Months(_) => SHORTEST_MONTH_NS,
        });
        let is_small =
            !has_large_states && time.end.abs_diff(time.start) / window_ns <= KEY_ORDER_WINDOWS_MAX;
        let stage = if is_small && !request.dimensions.is_empty() && !time.is_empty() {
            Stage::ByKey
        } else {
            Stage::ByTagSet
        };
        Self {
            aggregator: Aggregator::new(context.projection, context.time, window, calls),
            has_large_states,
            stage,
        }
    }

    /// Adds the next chunks to the empty list `out`, or none at the end.
    pub(super) async fn next<D: Disk>(
        &mut self,
        context: &ReadContext<'_, D>,
        request: &ScanRequest,
        tag_sets: &mut TagSets<D>,
        buffers: &mut Buffers,
        out: &mut VecDeque<ScanChunk>,
    ) -> Result<()> {
        if matches!(self.stage, Stage::ByKey) {
            self.stage = Box::pin(self.add_by_key(context, request, buffers)).await?;
        }
        if let Stage::Complete { keys, order } = &mut self.stage {
            for KeyRef { at, .. } in order {
                tag_set_key::decode(keys.get(at as usize), &mut tag_sets.group);
                let values =
                    self.aggregator.table.emit(at as usize, &tag_sets.group, context.descending, out);
                context.sources.yield_budget.consume(KEY_NS + VALUE_NS * values as u64).await;
                if !out.is_empty() {
                    return Ok(());
                }
            }
            self.aggregator.table.flush(out);
        } else {
            while out.is_empty() && self.add_tag_sets(context, request, tag_sets, buffers, out).await? {}
        }
        if out.is_empty() {
            context.budget.release(std::mem::take(&mut self.aggregator.reserved_bytes));
        }
        Ok(())
    }

    async fn add_by_key<D: Disk>(
        &mut self,
        context: &ReadContext<'_, D>,
        request: &ScanRequest,
        buffers: &mut Buffers,
    ) -> Result<Stage> {
        let (mut all, mut numbers) =
            (TagSets::new(request), TagSetNumbers::new(&request.dimensions, context.budget));
        all.stream(context.sources.series(request.series.as_ref(), access_pattern(request)).await?);
        if !self.aggregator.add_series(context, &mut all, Some(&mut numbers), buffers).await? {
            self.aggregator.table.clear(&context.projection.types);
            return Ok(Stage::ByTagSet);
        }
        let TagSetNumbers { keys, mut refs, .. } = numbers;
        tag_set_key::sort(
            &mut refs,
            |at| keys.get(at as usize),
            context.descending,
            &context.sources.yield_budget,
        )
        .await;
        Ok(Stage::Complete { keys, order: refs.into_iter() })
    }

    /// Aggregates about a chunk's worth of tag sets. Returns false if there are no more.
    async fn add_tag_sets<D: Disk>(
        &mut self,
        context: &ReadContext<'_, D>,
        request: &ScanRequest,
        tag_sets: &mut TagSets<D>,
        buffers: &mut Buffers,
        out: &mut VecDeque<ScanChunk>,
    ) -> Result<bool> {
        let (aggregator, yield_budget) = (&mut self.aggregator, &context.sources.yield_budget);
        // The previous chunks have been taken.
        context.budget.release(std::mem::take(&mut aggregator.reserved_bytes));
        if !tag_sets.try_next() && !Box::pin(tag_sets.next(context, request)).await? {
            return Ok(false);
        }
        let bytes_max = (OPEN_CHUNK_BYTES / 2).min(context.budget.free() as usize / 8);
        for number in 0.. {
            aggregator.table.select(number);
            aggregator.add_series(context, tag_sets, None, buffers).await?;
            let table = &mut aggregator.table;
            if table.has_summaries() {
                table.emit_summaries(&tag_sets.group, yield_budget, out).await;
            }
            yield_budget
                .consume(VALUE_NS * table.emit(number, &tag_sets.group, context.descending, out) as u64)
                .await;
            let is_full = !out.is_empty() || table.bytes() >= bytes_max || number + 1 == CHUNK_ROWS;
            if is_full || self.has_large_states || !tag_sets.try_next() {
                break;
            }
        }
        aggregator.table.flush(out);
        aggregator.table.clear(&context.projection.types);
        Ok(true)
    }
}
