//! Merges the cores' candidates for a selector, and orders their ties.
//!
//! A *tie* is a set of rows with the same time and value. Its order shows in the result only if the rows
//! differ in another column. Candidates arrive in series key order, which is right for most selectors. For
//! `top` and `bottom`, InfluxDB sorts a tie by the selected tags, and beyond that its order depends on all
//! earlier rows (see [`crate::exec::tie_order`]). Only in that last case does the query need rows.

use std::cmp::Ordering;
use std::rc::Rc;

use tidemark_engine::data::Column;
use tidemark_engine::scan::candidates::{CANDIDATE_NS, CandidateTable};
use tidemark_engine::scan::order_key;
use tidemark_engine::scan::request::{Ranking, ScanChunk, ScanGroup, Selection};
use tidemark_engine::task::YieldBudget;
use tidemark_model::series_key;

use super::scan_list::ScanList;
use crate::bind::types::Type;
use crate::context::QueryContext;
use crate::error::Result;
use crate::exec::read_ahead::{ReadAhead, StepSource};
use crate::exec::read_mode::{ReadMode, SeriesOverlap, highest_overlap};
use crate::exec::series_limit::series_keys;
use crate::exec::tie_order::TIED_SERIES_MAX;
use crate::plan::{MeasurementScan, Plan};
use crate::rows::{self, RowBatch, SeriesId};
use crate::source::DataSource;
use crate::window::time_range;

/// Returns the rows that remain candidates when those of all cores are compared.
pub(super) async fn merge(
    selection: &Selection,
    plan: &Plan,
    group: &ScanGroup,
    chunks: Vec<ScanChunk>,
    context: &QueryContext,
) -> Result<Vec<ScanChunk>> {
    if chunks.len() == 1 {
        return Ok(chunks);
    }
    let mut table = CandidateTable::new(selection.clone(), !plan.ascending);
    for chunk in chunks {
        context.consume_cpu_budget(CANDIDATE_NS * table.add_chunk(chunk)? as u64).await?;
        context.check_memory(table.bytes())?;
    }
    Ok(table.finish(group, &YieldBudget::new()).await)
}

/// Converts chunks to batches, such that rows with equal timestamps are in one batch.
pub(super) async fn to_batches(
    series: &Rc<SeriesId>,
    chunks: Vec<ScanChunk>,
    context: &QueryContext,
) -> Result<Vec<RowBatch>> {
    let mut batches: Vec<RowBatch> = Vec::with_capacity(chunks.len());
    for chunk in chunks {
        let ScanChunk::Rows { times, columns, .. } = chunk else { continue };
        let mut batch = RowBatch::new(series.clone(), times, columns);
        if let Some(previous) = batches.last_mut() {
            let moved = batch.times.iter().take_while(|time| previous.times.last() == Some(time)).count();
            previous.times.extend_from_slice(&batch.times[..moved]);
            previous
                .columns
                .iter_mut()
                .zip(&batch.columns)
                .for_each(|(to, from)| rows::append(to, from, 0..moved));
            batch.retain_range(moved..batch.times.len());
            context.yield_if_due().await?;
        }
        batches.extend((!batch.times.is_empty()).then_some(batch));
    }
    Ok(batches)
}

/// Orders the ties of one measurement after the other. It looks up the series only when it finds a tie that
/// shows.
pub(super) struct TieBreaker<'a, D> {
    /// The rule for the current measurement.
    rule: Option<TieRule>,
    /// The highest overlap of all measurements.
    overlap: Option<SeriesOverlap>,
    ahead: ReadAhead<'a, D, TieRule>,
}

enum TieRule {
    SeriesKey,
    /// By these tag columns. The order of rows with equal tags is unknown.
    Tags(Vec<usize>),
}

impl<'a, D: DataSource> TieBreaker<'a, D> {
    pub(super) fn new(list: &ScanList<'a, D>) -> Self {
        Self { rule: None, overlap: None, ahead: list.read_ahead() }
    }

    pub(super) fn begin_measurement(&mut self, index: usize) {
        self.rule = None;
        self.ahead.skip_to(index);
    }

    /// Puts the batch in InfluxDB's order. Returns false if the candidates do not determine it.
    pub(super) async fn apply(
        &mut self,
        list: &ScanList<'a, D>,
        index: usize,
        selection: &Selection,
        batch: &mut RowBatch,
    ) -> Result<bool> {
        let (plan, context) = (list.plan, &list.context);
        let is_ordered = matches!(ReadMode::for_call(plan, &plan.calls[0].node), ReadMode::Ordered(_));
        let may_show = !plan.aux.is_empty() && selection.ranking != Ranking::Random;
        let has_equal_times = || batch.times.windows(2).any(|pair| pair[0] == pair[1]);
        if !may_show || !(is_ordered || plan.reads_subquery()) || !has_equal_times() {
            return Ok(true);
        }
        context.consume_cpu_budget(CANDIDATE_NS * batch.times.len() as u64).await?;
        let column = selection.column as usize;
        if sorted_rows(batch, column, &[], plan.ascending).is_some() {
            return Ok(true);
        }
        if self.rule.is_none() {
            self.rule = Some(Box::pin(self.find_rule(list, index)).await?);
        }
        let Some(TieRule::Tags(tags)) = &self.rule else { return Ok(true) };
        let Some(order) = sorted_rows(batch, column, tags, plan.ascending) else { return Ok(false) };
        batch.columns = batch.columns.iter().map(|column| rows::take(column, &order)).collect();
        Ok(true)
    }

    async fn find_rule(&mut self, list: &ScanList<'a, D>, index: usize) -> Result<TieRule> {
        let (plan, budget_bytes) = (list.plan, list.context.limits().budget_bytes);
        if self.overlap.is_none() {
            self.overlap =
                Some(highest_overlap(list.storage, &list.scans, list.reader, &list.context).await?);
        }
        if self.overlap == Some(SeriesOverlap::TooManySeries) {
            return Ok(TieRule::SeriesKey);
        }
        if plan.reads_subquery() {
            return Ok(TieRule::Tags(Vec::new()));
        }
        self.ahead
            .take(index, |at, source| Box::pin(tag_rule(list.scans[at], plan, source, budget_bytes)))
            .await
    }
}

async fn tag_rule<D: DataSource>(
    scan: &MeasurementScan,
    plan: &Plan,
    storage: StepSource<'_, D>,
    budget_bytes: u64,
) -> Result<TieRule> {
    let time = time_range(plan.read_range.0, plan.read_range.1);
    let keys = series_keys(&storage, scan, time, TIED_SERIES_MAX + 1, budget_bytes).await?;
    // InfluxDB's comparison ends at a null, so one series without the tag can disturb the order of all
    // others.
    let is_in_every_series = |input: &usize| {
        let input = &plan.inputs[*input];
        input.kind == Type::Tag
            && keys.iter().all(|key| series_key::tag_value(key, input.name.as_bytes()).is_some())
    };
    Ok(TieRule::Tags(
        plan.aux[..plan.selected_aux_count].iter().copied().take_while(is_in_every_series).collect(),
    ))
}

/// Sorts the rows of each timestamp by the value in `column`, and then by `tags`. Returns `None` if different
/// rows remain tied.
fn sorted_rows(batch: &RowBatch, column: usize, tags: &[usize], ascending: bool) -> Option<Vec<usize>> {
    let keys = order_key::for_comparison(&batch.columns[column]);
    let compare = |a: &usize, b: &usize| {
        let mut by_tags = tags
            .iter()
            .map(|tag| rows::text(&batch.columns[*tag], *a).cmp(&rows::text(&batch.columns[*tag], *b)));
        let order = (batch.times[*a], keys[*a]).cmp(&(batch.times[*b], keys[*b]));
        let order = order.then_with(|| by_tags.find(|order| order.is_ne()).unwrap_or(Ordering::Equal));
        if ascending { order } else { order.reverse() }
    };
    let mut order: Vec<usize> = (0..batch.times.len()).collect();
    order.sort_by(compare);
    let differs = |column: &Column, a, b| {
        column.is_present(a) != column.is_present(b) || rows::compare(column, a, column, b).is_ne()
    };
    let is_visible_tie = |pair: &[usize]| {
        compare(&pair[0], &pair[1]).is_eq()
            && batch.columns.iter().any(|column| differs(column, pair[0], pair[1]))
    };
    (!order.windows(2).any(is_visible_tie)).then_some(order)
}
