//! Turns the rows of a subquery into the input of its outer query.
//!
//! A subquery fills and limits each of its own series. If it groups by more tags than the outer query,
//! several of its (inner) series make up one outer series. They are passed on one after the other if the
//! [plan](crate::plan::subqueries) allows it, and otherwise buffered and merged.

mod merge;

use std::collections::BTreeMap;
use std::rc::Rc;

use tidemark_engine::scan::filter::selected_rows;

pub(super) use self::merge::SeriesMerge;
use super::input_batch::{InputBatch, cast};
use super::row_stream::RowStream;
use crate::context::QueryContext;
use crate::error::Result;
use crate::plan::{Plan, RowOrder, SubquerySource};
use crate::rows::{self, RowBatch, SeriesId};

pub(super) struct SubqueryReader<'a> {
    outer: &'a Plan,
    subquery: &'a SubquerySource,
    stream: Box<dyn RowStream + 'a>,
    /// The current inner series, and the number of its rows so far.
    inner: Option<Rc<SeriesId>>,
    inner_rows: u64,
    /// The position of the current inner series among rows with equal timestamps.
    rank: i64,
    merges: BTreeMap<Rc<SeriesId>, SeriesMerge>,
    /// Follows the last batch of a series that is not merged.
    truncation: Option<InputBatch>,
}

impl<'a> SubqueryReader<'a> {
    pub(super) fn new(
        outer: &'a Plan,
        subquery: &'a SubquerySource,
        stream: Box<dyn RowStream + 'a>,
    ) -> Self {
        let (inner, inner_rows, rank, merges, truncation) = Default::default();
        Self { outer, subquery, stream, inner, inner_rows, rank, merges, truncation }
    }

    pub(super) async fn next(&mut self, context: &QueryContext) -> Result<Option<InputBatch>> {
        let (subquery, is_merged) = (self.subquery, self.subquery.is_merged());
        while self.truncation.is_none() {
            // Unless the series are ranked, an outer series is complete when the next one begins.
            if (self.merges.len() < 2 || subquery.plan.ranks_series())
                && let Some(mut batch) = self.stream.next_boxed().await?
            {
                let truncated_at = self.count_rows(&mut batch);
                let batch = self.to_input(batch);
                let series = batch.series.clone();
                if is_merged {
                    let merge = self
                        .merges
                        .entry(series)
                        .or_insert_with(|| SeriesMerge::new(&subquery.plan, subquery.order, context));
                    merge.push(batch, self.rank, truncated_at, context).await?;
                    continue;
                }
                self.truncation = truncation(subquery, series, truncated_at);
                if !batch.times.is_empty() {
                    return Ok(Some(InputBatch::Rows(batch)));
                }
                continue;
            }
            let first =
                if self.outer.ascending { self.merges.first_entry() } else { self.merges.last_entry() };
            let Some(mut first) = first else { break };
            let series = first.key().clone();
            if let Some(batch) = first.get_mut().pop(&series, context).await? {
                return Ok(Some(InputBatch::Rows(batch)));
            }
            self.truncation = truncation(subquery, series, first.remove().close(context).await);
        }
        Ok(self.truncation.take())
    }

    /// Returns more rows of the last batch's outer series, if they are ready. They span several inner series,
    /// so they are not in time order. The batch is a run without tags, which marks where each of those ends.
    pub(super) fn take_unordered(&mut self) -> Option<RowBatch> {
        if self.subquery.order != RowOrder::BySeries || self.subquery.prefix.is_some() {
            return None;
        }
        let batch = self.stream.take_ready(&self.inner.as_ref()?.tags[..self.outer.dimensions.len()])?;
        Some(self.to_input(batch))
    }

    /// Frees the buffered rows in steps.
    pub(super) async fn close(&mut self, context: &QueryContext) {
        while let Some((_, merge)) = self.merges.pop_first() {
            merge.close(context).await;
        }
    }

    /// Drops rows beyond the subquery's prefix, which may be incomplete. Returns the time at which it ends.
    fn count_rows(&mut self, batch: &mut RowBatch) -> Option<i64> {
        let plan = &self.subquery.plan;
        if self.inner.replace(batch.series.clone()).as_ref() != Some(&batch.series) {
            // InfluxDB orders the results of functions by ascending tags, even in a descending query.
            self.rank += if plan.ascending || plan.calls.is_empty() { 1 } else { -1 };
            self.inner_rows = 0;
        }
        let rows_max = self.subquery.prefix?.rows;
        batch.retain_range(0..batch.times.len().min((rows_max - self.inner_rows) as usize));
        self.inner_rows += batch.times.len() as u64;
        batch.times.last().copied().filter(|_| self.inner_rows == rows_max)
    }

    /// Returns the rows that match the outer WHERE clause, with the outer query's tags and input columns.
    fn to_input(&self, mut batch: RowBatch) -> RowBatch {
        if let Some(filter) = &self.subquery.filter {
            let selected = filter.select(&batch.times, &batch.columns);
            if selected.count() < batch.times.len() {
                let (kept, mut run) = (selected_rows(&selected), batch.run.take());
                for end in run.iter_mut().flat_map(|run| run.ends_mut()) {
                    *end = kept.partition_point(|row| *row < *end);
                }
                batch.retain_rows(&kept);
                batch.run = run;
            }
        }
        if self.subquery.plan.is_regrouped() {
            let tags = batch.series.tags[..self.outer.dimensions.len()].to_vec();
            batch.series = Rc::new(SeriesId { name: batch.series.name.clone(), tags });
        }
        let inputs = self.subquery.positions.iter().zip(&self.outer.inputs);
        let columns = inputs.map(|(position, input)| match position.and_then(|at| batch.columns.get(at)) {
            Some(column) => cast(column, input.kind),
            None => rows::absent(input.kind.field_type(), batch.times.len()),
        });
        RowBatch { columns: columns.collect(), ..batch }
    }
}

fn truncation(subquery: &SubquerySource, series: Rc<SeriesId>, time: Option<i64>) -> Option<InputBatch> {
    Some(InputBatch::Truncated { series, time: time?, windows: subquery.prefix?.windows })
}
