//! Produces the chunks of a scan for rows or for candidates, tag set by tag set.

use std::collections::VecDeque;

use super::candidates::{CandidateTable, read_tag_set};
use super::context::ReadContext;
use super::merger::SeriesMerger;
use super::open_chunk::OpenChunk;
use super::ordered::OrderedReader;
use super::request::{ScanChunk, ScanRequest};
use super::rows::{Buffers, TOP_ROWS_MAX, TopRows, append_series};
use super::tag_set_key::KEY_NS;
use super::tag_sets::{TagSetFilter, TagSets, next_series};
use crate::disk::Disk;
use crate::error::Result;

/// See [`ScanOutput::Rows`](super::request::ScanOutput::Rows).
pub(super) struct RowOutput {
    pub limit: u64,
    pub lookahead: bool,
    /// The reader of the tag set whose rows are being returned.
    pub reader: Option<Box<OrderedReader>>,
}

impl RowOutput {
    /// Adds the next chunks to the empty list `out`, or none at the end.
    pub(super) async fn next<D: Disk>(
        &mut self,
        context: &ReadContext<'_, D>,
        request: &ScanRequest,
        tag_sets: &mut TagSets<D>,
        buffers: &mut Buffers,
        out: &mut VecDeque<ScanChunk>,
    ) -> Result<()> {
        let mut chunk = OpenChunk::default();
        let limit = if self.limit == 0 {
            usize::MAX
        } else {
            (self.limit as usize).saturating_add(self.lookahead.into())
        };
        while out.is_empty() {
            if let Some(mut reader) = self.reader.take() {
                match reader.next(context).await {
                    Ok(Some(chunk)) => {
                        out.push_back(chunk);
                        self.reader = Some(reader);
                    }
                    Ok(None) => reader.finish(context),
                    Err(error) if context.budget.should_fall_back(&error) && reader.can_fall_back() => {
                        self.reader = Some(Box::new(reader.into_multi_pass(context)));
                        tag_sets.make_room(context.budget);
                    }
                    Err(error) => return Err(error),
                }
            } else if !tag_sets.try_next() && !Box::pin(tag_sets.next(context, request)).await? {
                break;
            } else if let Some(series) = tag_sets.only_series()
                && append_series(context, series, limit, buffers, &mut chunk).await?
            {
                chunk.end_tag_set(&tag_sets.group, out);
                context.sources.yield_budget.consume(KEY_NS).await;
            } else {
                chunk.flush(out);
                Box::pin(self.merge(context, request, tag_sets, buffers, out)).await?;
            }
        }
        chunk.flush(out);
        Ok(())
    }

    /// Adds all rows of the current tag set to `out`, or sets `reader`.
    async fn merge<D: Disk>(
        &mut self,
        context: &ReadContext<'_, D>,
        request: &ScanRequest,
        tag_sets: &mut TagSets<D>,
        buffers: &mut Buffers,
        out: &mut VecDeque<ScanChunk>,
    ) -> Result<()> {
        let (budget, mut result, mut merge) = (context.budget, Ok(()), None);
        if !self.lookahead && (1..=TOP_ROWS_MAX).contains(&self.limit) {
            let mut top = TopRows::new(self.limit);
            while result.is_ok()
                && let Some(series) = next_series!(tag_sets, context.sources)
            {
                result = top.add_series(context, series, buffers).await;
            }
            if result.is_ok() {
                top.finish(budget, tag_sets.group.clone(), out);
                return Ok(());
            }
            top.abandon(budget);
        } else {
            let mut merger = SeriesMerger::new(budget, self.limit, self.lookahead);
            while result.is_ok()
                && let Some(series) = next_series!(tag_sets, context.sources)
            {
                result = merger.add_series(context, series, buffers).await;
            }
            if result.is_ok() { merge = Some(merger) } else { merger.finish(budget) }
        }
        match result {
            // The reader takes several passes if it has no merge.
            Err(error) if budget.should_fall_back(&error) && !self.lookahead => tag_sets.make_room(budget),
            result => result?,
        }
        let (group, filter) = (tag_sets.group.clone(), TagSetFilter::new(request, &tag_sets.group));
        self.reader =
            Some(Box::new(OrderedReader::new(group, merge, filter, request.series_max, self.limit)));
        Ok(())
    }
}

pub(super) struct CandidateOutput {
    pub table: CandidateTable,
    /// The bytes reserved for the last tag set, which stay so until its chunks have been taken.
    pub reserved_bytes: u64,
}

impl CandidateOutput {
    /// Adds the next chunks to the empty list `out`, or none at the end.
    pub(super) async fn next<D: Disk>(
        &mut self,
        context: &ReadContext<'_, D>,
        request: &ScanRequest,
        tag_sets: &mut TagSets<D>,
        buffers: &mut Buffers,
        out: &mut VecDeque<ScanChunk>,
    ) -> Result<()> {
        let mut chunk = OpenChunk::default();
        while out.is_empty() {
            context.budget.release(std::mem::take(&mut self.reserved_bytes));
            if !tag_sets.try_next() && !Box::pin(tag_sets.next(context, request)).await? {
                break;
            }
            read_tag_set(context, tag_sets, &mut self.table, &mut self.reserved_bytes, buffers).await?;
            self.table.drain_into(&tag_sets.group, &context.sources.yield_budget, &mut chunk, out).await;
        }
        chunk.flush(out);
        Ok(())
    }
}
