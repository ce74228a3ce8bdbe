//! Applies HAVING, ORDER BY and the limits to the rows of a query; see [`crate::plan::arrange`].
//!
//! Without sorting, batches stream through. Sorted rows count against the query's memory budget.

mod rank;
mod sort_key;
mod sorted_rows;

use std::collections::BTreeMap;
use std::rc::Rc;

use tidemark_engine::scan::filter::selected_rows;

pub(super) use self::rank::RankStream;
use self::sorted_rows::SortedRows;
use super::project::{chunk_rows, project};
use super::row_stream::Cursor;
use crate::context::QueryContext;
use crate::error::Result;
use crate::plan::Plan;
use crate::plan::operators::Arrangement;
use crate::rows::{RowBatch, SeriesId};

pub(crate) struct ArrangeStream<'a> {
    plan: &'a Plan,
    steps: &'a Arrangement,
    source: Cursor<'a>,
    context: QueryContext,
    /// Without sorting, the current series and the number of its rows that have passed HAVING.
    streamed: Option<(Rc<SeriesId>, u64)>,
    /// The number of series that SOFFSET and SLIMIT have counted.
    series_count: u64,
    /// The series that is being sorted or returned, and those that follow it, by sort key.
    current: Option<SortedRows>,
    ranked: BTreeMap<Vec<u8>, SortedRows>,
}

/// Returns the number of items to read for an offset and a limit, where 0 is no limit.
fn end_of(offset: u64, limit: u64) -> u64 {
    if limit == 0 { u64::MAX } else { offset.saturating_add(limit) }
}

impl<'a> ArrangeStream<'a> {
    pub(super) fn new(
        plan: &'a Plan,
        steps: &'a Arrangement,
        source: Cursor<'a>,
        context: QueryContext,
    ) -> Self {
        let (streamed, series_count, current, ranked) = Default::default();
        Self { plan, steps, source, context, streamed, series_count, current, ranked }
    }

    pub(super) async fn next(&mut self) -> Result<Option<RowBatch>> {
        let next = if self.steps.row_order.is_empty() {
            self.next_streamed().await
        } else {
            self.next_sorted().await
        };
        if next.is_err() {
            // Freeing a million rows at once would stall the core.
            let _cleanup = self.context.begin_cleanup();
            for mut rows in std::mem::take(&mut self.ranked).into_values().chain(self.current.take()) {
                rows.skip(u64::MAX).await;
            }
        }
        Ok(next?.map(|batch| RowBatch {
            columns: project(self.plan, &batch.series.tags, None, &batch.times, batch.columns),
            ..batch
        }))
    }

    /// Returns the rows of the next batch that pass HAVING. With `series`, stops at the end of that series.
    async fn next_filtered(&mut self, series: Option<&SeriesId>) -> Result<Option<RowBatch>> {
        let next = self.source.next_if(|next| series.is_none_or(|series| next == series));
        let Some(mut batch) = next.await? else { return Ok(None) };
        if let Some(having) = &self.steps.having {
            let selected = selected_rows(&having.select(&batch.times, &batch.columns));
            batch.retain_rows(&selected);
            self.context.yield_if_due().await?;
        }
        Ok(Some(batch))
    }

    async fn next_streamed(&mut self) -> Result<Option<RowBatch>> {
        let plan = self.plan;
        let (rows_end, series_end) = (end_of(plan.offset, plan.limit), end_of(plan.soffset, plan.slimit));
        // The rest of the only series need not be read.
        let is_full = |it: &Self| {
            it.streamed.as_ref().is_some_and(|(_, rows)| *rows >= rows_end)
                && plan.dimensions.is_empty()
                && plan.reads_one_measurement()
        };
        while self.series_count <= series_end
            && !is_full(self)
            && let Some(mut batch) = self.next_filtered(None).await?
        {
            let before = self
                .streamed
                .take()
                .filter(|(series, _)| *series == batch.series)
                .map_or(0, |(_, rows)| rows);
            let after = before + batch.times.len() as u64;
            self.streamed = Some((batch.series.clone(), after));
            self.series_count += u64::from((before..after).contains(&plan.offset));
            let [start, end] =
                [plan.offset, rows_end].map(|row| (row.clamp(before, after) - before) as usize);
            if start < end && self.series_count > plan.soffset && self.series_count <= series_end {
                batch.retain_range(start..end);
                return Ok(Some(batch));
            }
        }
        Ok(None)
    }

    async fn next_sorted(&mut self) -> Result<Option<RowBatch>> {
        let series_end = end_of(self.plan.soffset, self.plan.slimit);
        loop {
            if let Some(rows) = &mut self.current {
                if self.series_count <= self.plan.soffset {
                    rows.skip(u64::MAX).await;
                }
                if let Some(batch) = rows.pop_batch(chunk_rows(self.plan)).await? {
                    return Ok(Some(batch));
                }
            }
            while self.series_count < series_end
                && (self.ranked.is_empty() || self.plan.ranks_series())
                && let Some(series) = self.source.peek().await?
            {
                self.rank(series).await?;
                if self.ranked.len() as u64 > series_end
                    && let Some((_, mut worst)) = self.ranked.pop_last()
                {
                    worst.skip(u64::MAX).await;
                }
            }
            let Some((_, rows)) = self.ranked.pop_first() else { return Ok(None) };
            self.current = Some(rows);
            self.series_count += 1;
        }
    }

    /// Sorts and limits the rows of the next series. Adds it to `ranked` unless no rows remain.
    async fn rank(&mut self, series: Rc<SeriesId>) -> Result<()> {
        let plan = self.plan;
        self.current = Some(SortedRows::new(series.clone(), &self.context)?);
        while let Some(batch) = self.next_filtered(Some(&series)).await?
            && let Some(rows) = &mut self.current
        {
            rows.push(&batch, &self.steps.row_order, end_of(plan.offset, plan.limit)).await?;
        }
        let Some(mut rows) = self.current.take() else { return Ok(()) };
        rows.skip(plan.offset).await;
        if let Some(mut key) = rows.first_key(&self.steps.series_order) {
            sort_key::push_series(&mut key, plan, &series);
            self.ranked.insert(key, rows);
        }
        Ok(())
    }
}
