//! Executes a plan, turning the sources' rows or partial aggregates into result rows, one series at a time.
//!
//! A [`SelectStream`] is pull-based. It buffers one chunk per core and the state of the current series, with
//! two exceptions that count against the query's memory budget. A subquery that groups by more tags than its
//! outer query buffers each outer series to sort it by time, and functions buffer the windows that they need.
//!
//! - [`call_streams`] decides which calls need their own stream, and [`sources`] reads the sources of each stream.
//! - [`series_limit`] and [`selector_columns`] restrict the scans.
//! - [`merge`] combines the output of the cores, and [`tie_order`] orders rows with equal timestamps.
//! - [`calls`] evaluates function calls.
//! - [`regroup`] regroups the series of a subquery.

pub mod call_streams;
pub mod calls;
pub mod first_last;
pub mod go_heap;
pub mod merge;
pub mod regroup;
pub mod selector_columns;
pub mod series_limit;
pub mod sources;
pub mod tie_order;

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;

use futures_lite::future::or;
use tidemark_engine::model::{Column, ColumnData, FieldType, Value};
use tidemark_influxql::ast::Fill;

use super::control::{Control, FILLED_BYTES, Limits};
use super::error::{QueryError, Result};
use super::functions::fill;
use super::plan::{CallInput, CallNode, CallPlan, Output, Plan};
use super::rows::{self, RowBatch, SeriesId};
use super::source::DataSource;
use call_streams::Lanes;
use calls::{CallState, Ending, join};
use regroup::Gathered;
use sources::InBatch;

/// Maximum rows and approximate maximum cells per result chunk, the unit of encoding and sending.
const PIECE_ROWS: usize = 8192;
const PIECE_CELLS: usize = 64 << 10;
/// Estimated cost of emitting one cell, in nanoseconds.
const CELL_NS: u64 = 10;
/// Estimated cost of one row in one call, in nanoseconds.
const CALL_NS: u64 = 20;
/// Estimated fixed cost per call and series, in nanoseconds.
const CALL_BEGUN_NS: u64 = 200;

/// Streams the rows of one SELECT, ordered by measurement, outer tags and time.
pub struct SelectStream<'a, D: DataSource> {
    plan: &'a Plan,
    control: Control,
    seed: u64,
    lanes: Lanes<'a, D>,
    group: Option<Group<'a>>,
    ready: VecDeque<RowBatch>,
    gathered: Gathered,
    /// Early termination state per call; see [`CallState::first_outside`] and [`CallState::finish`].
    endings: Vec<Ending>,
    ended: bool,
}

/// The state of the current series.
struct Group<'a> {
    series: Rc<SeriesId>,
    skipped: bool,
    calls: Vec<CallState<'a>>,
    held: i64,
    offset_left: u64,
    /// Rows still allowed by LIMIT, or `None` if there is no limit.
    limit_left: Option<u64>,
    /// The last value of each raw field, for `fill(previous)`.
    previous: Vec<Option<Value>>,
}

impl<'a, D: DataSource> SelectStream<'a, D> {
    pub fn new(plan: &'a Plan, source: &'a D, control: Control, seed: u64) -> Self {
        let lanes = Lanes::new(plan, source, &control, seed);
        Self {
            plan,
            control,
            seed,
            lanes,
            group: None,
            ready: VecDeque::new(),
            gathered: Gathered::default(),
            endings: vec![Ending::new(plan.calls.len() > 1); plan.calls.len()],
            ended: false,
        }
    }

    /// Returns the next batch. Its columns are the plan's outputs and its tags are the outer dimensions. No
    /// rows follow an error.
    pub fn next(&mut self) -> Pin<Box<dyn Future<Output = Result<Option<RowBatch>>> + '_>> {
        Box::pin(async move {
            let control = self.control.clone();
            let next = or(self.find_next(), async { Err(control.ended().await) }).await;
            if next.is_err() {
                // Dropping thousands of open scans at once would stall the core.
                let _leaving = control.leaving();
                self.lanes.let_go().await;
            }
            next
        })
    }

    async fn find_next(&mut self) -> Result<Option<RowBatch>> {
        loop {
            if let Some(batch) = self.ready.pop_front() {
                return Ok(Some(batch));
            }
            if self.ended {
                return Ok(None);
            }
            self.control.check()?;
            match self.lanes.next().await? {
                Some((calls, batch)) => {
                    self.take(&calls, batch).await?;
                    self.skip_beyond_limit();
                }
                None => {
                    self.finish_group().await?;
                    self.flush_gathered().await?;
                    self.ended = true;
                }
            }
        }
    }

    /// Processes a batch for the calls listed in `call_indexes`.
    async fn take(&mut self, fed: &[usize], batch: InBatch) -> Result<()> {
        if self.group.as_ref().is_none_or(|group| group.series != *batch.series()) {
            self.finish_group().await?;
            self.begin_group(batch.series().clone())?;
            self.control.spent(CALL_BEGUN_NS * self.plan.calls.len() as u64).await?;
        }
        let Some(group) = &mut self.group else { return Ok(()) };
        if group.skipped {
            return Ok(());
        }
        let plan = self.plan;
        match batch {
            InBatch::Partials { windows, partials, .. } => {
                self.control.read(windows.len() as u64)?;
                if let Some(calls) = &plan.partials {
                    for &at in fed {
                        group.calls[at].give(calls, &windows, &partials);
                        self.control.spent(CALL_BEGUN_NS + CALL_NS * windows.len() as u64).await?;
                    }
                }
            }
            InBatch::Truncated { windows, .. } => {
                let limits = self.control.limits();
                let max = limits.windows_max();
                return Err(too_many_windows(QueryError::BucketsMax { wanted: windows, max }, max, &limits));
            }
            InBatch::Rows(batch) => {
                self.control.read(batch.times.len() as u64)?;
                if plan.calls.is_empty() {
                    return self.raw(batch).await;
                }
                self.control.spent(CALL_NS * (batch.times.len() * fed.len()) as u64).await?;
                for &at in fed {
                    let (call, ending) = (&mut group.calls[at], &mut self.endings[at]);
                    if ending.is_ended || call.has_results(plan.rows_wanted()) {
                        continue;
                    }
                    match call.first_outside(plan, &batch.times, &batch.columns) {
                        None => call.push(plan, &batch.times, &batch.columns, &plan.aux),
                        Some(row) => {
                            // A subquery's window may begin before the time range. InfluxDB ends the call's
                            // output there.
                            ending.is_ended = true;
                            let mut before = batch.clone();
                            before.slice(0..row);
                            call.push(plan, &before.times, &before.columns, &plan.aux);
                        }
                    }
                }
                let held: u64 = group.calls.iter().map(CallState::bytes).sum();
                let change = held as i64 - group.held;
                group.held = held as i64;
                self.control.hold(change)?;
                if let [call] = group.calls.as_mut_slice()
                    && let Some(points) = call.take_ready()
                {
                    return match plan.is_gathered() {
                        true => self.hand_on(points.times, vec![points.values]).await,
                        false => self.emit(points.times, vec![points.values]).await,
                    };
                }
            }
        }
        Ok(())
    }

    /// Skips the remaining rows of the current series once its LIMIT is reached.
    fn skip_beyond_limit(&mut self) {
        let Some(group) = self.group.as_mut().filter(|group| !group.skipped) else { return };
        let has_results = |call: &CallState<'_>| call.has_results(self.plan.rows_wanted());
        if group.limit_left == Some(0) || (!group.calls.is_empty() && group.calls.iter().all(has_results)) {
            group.skipped = true;
            // Without GROUP BY tags the measurement has only one series, so the scan can stop.
            if self.plan.dimensions.is_empty() && self.lanes.can_leave() {
                self.lanes.leave();
            }
        }
    }

    fn begin_group(&mut self, series: Rc<SeriesId>) -> Result<()> {
        let plan = self.plan;
        let aux_types: Vec<FieldType> = plan
            .aux
            .iter()
            .map(|at| plan.inputs[*at].kind.field_type().unwrap_or(FieldType::Float))
            .collect();
        let calls = plan.calls.iter().map(|call| CallState::new(call, plan, &aux_types, self.seed)).collect();
        self.group = Some(Group {
            series,
            skipped: false,
            calls,
            held: 0,
            offset_left: plan.offset,
            limit_left: (plan.limit > 0).then_some(plan.limit),
            previous: vec![None; plan.aux.len()],
        });
        Ok(())
    }

    /// Fills and emits the rows of a query that has no calls.
    async fn raw(&mut self, batch: RowBatch) -> Result<()> {
        let plan = self.plan;
        let RowBatch { times, columns, .. } = batch;
        let mut inputs: Vec<Option<Column>> = columns.into_iter().map(Some).collect();
        let mut carried: Vec<Column> = plan
            .aux
            .iter()
            .map(|at| inputs[*at].take().unwrap_or_else(|| rows::absent(None, times.len())))
            .collect();
        match plan.fill {
            Fill::Integer(_) | Fill::Number(_) => {
                carried = carried.into_iter().map(|column| fill::fill_absent(column, plan.fill)).collect();
            }
            Fill::Previous => {
                if let Some(group) = &mut self.group {
                    for (column, previous) in carried.iter_mut().zip(&mut group.previous).take(plan.own_aux) {
                        *column = carry_forward(column, previous);
                    }
                }
            }
            _ => {}
        }
        self.emit(times, carried).await
    }

    async fn finish_group(&mut self) -> Result<()> {
        let Some(group) = &mut self.group else { return Ok(()) };
        let calls = std::mem::take(&mut group.calls);
        let held = std::mem::take(&mut group.held);
        if calls.is_empty() {
            self.group = None;
            return Ok(());
        }
        let limits = self.control.limits();
        let windows_max = limits.windows_max();
        let fills = regroup::pending_fill(self.plan).is_none();
        let rows_wanted = self.plan.rows_wanted();
        let mut finished = Vec::with_capacity(calls.len());
        for (call, ending) in calls.into_iter().zip(&mut self.endings) {
            let made = call.finish(fills, rows_wanted, windows_max, ending, &self.control).await;
            finished.push(made.map_err(|error| too_many_windows(error, windows_max, &limits))?);
            self.control.spent(CALL_BEGUN_NS).await?;
        }
        self.control.hold(-held)?;
        // OFFSET and LIMIT apply to each call's rows before the join adds nulls. A streamed call continues
        // its running count instead, and regrouped series are limited after they are combined.
        let is_streamed = matches!(
            self.plan.calls.as_slice(),
            [CallPlan { node: CallNode::Transform { from: CallInput::Column(_), .. }, .. }]
        );
        if !is_streamed && !self.plan.is_gathered() {
            for points in &mut finished {
                points.keep(regroup::page(self.plan, points.times.len()));
            }
        }
        let mut aux = Vec::new();
        if finished.len() == 1 && !self.plan.aux.is_empty() {
            aux = std::mem::take(&mut finished[0].aux);
            if aux.len() < self.plan.aux.len() {
                aux = self.plan.aux.iter().map(|_| rows::absent(None, finished[0].times.len())).collect();
            }
            aux = aux.into_iter().map(|column| fill::fill_absent(column, self.plan.fill)).collect();
        }
        let (times, mut columns) =
            join(finished, &mut self.endings, self.plan.ascending, self.plan.fill, &self.control).await?;
        columns.extend(aux);
        if self.plan.fill == Fill::Previous {
            columns = columns.iter().map(|column| carry_forward(column, &mut None)).collect();
        }
        if is_streamed && !self.plan.is_gathered() {
            self.emit(times, columns).await?;
        } else {
            self.hand_on(times, columns).await?;
        }
        self.group = None;
        Ok(())
    }

    /// Emits rows of the current series, applying OFFSET and LIMIT.
    async fn emit(&mut self, mut times: Vec<i64>, mut columns: Vec<Column>) -> Result<()> {
        let Some(group) = &mut self.group else { return Ok(()) };
        let skip = (times.len() as u64).min(group.offset_left) as usize;
        group.offset_left -= skip as u64;
        let keep = match group.limit_left {
            None => times.len() - skip,
            Some(left) => (times.len() - skip).min(usize::try_from(left).unwrap_or(usize::MAX)),
        };
        if let Some(left) = &mut group.limit_left {
            *left -= keep as u64;
        }
        if keep == 0 {
            return Ok(());
        }
        if keep < times.len() {
            self.control.spent(CELL_NS * columns.len() as u64).await?;
            times = times[skip..skip + keep].to_vec();
            columns = columns.iter().map(|column| rows::slice(column, skip..skip + keep)).collect();
        }
        self.hand_on(times, columns).await
    }

    /// Passes rows of the current series to the regrouper, or queues them in chunks. OFFSET and LIMIT are not
    /// applied here.
    async fn hand_on(&mut self, times: Vec<i64>, columns: Vec<Column>) -> Result<()> {
        let Some(series) = self.group.as_ref().map(|group| group.series.clone()) else { return Ok(()) };
        if times.is_empty() {
            return Ok(());
        }
        if self.plan.is_gathered() {
            if !self.gathered.continues(self.plan, &series) {
                self.flush_gathered().await?;
            }
            let bytes = self.gathered.push(&series, times, columns);
            return self.control.hold(bytes as i64);
        }
        let piece_rows = (PIECE_CELLS / (self.plan.outputs.len() + 1)).clamp(1, PIECE_ROWS);
        if times.len() <= piece_rows {
            return self.put_out(&series, times, columns).await;
        }
        for start in (0..times.len()).step_by(piece_rows) {
            let rows = start..(start + piece_rows).min(times.len());
            let piece = columns.iter().map(|column| rows::slice(column, rows.clone())).collect();
            self.put_out(&series, times[rows].to_vec(), piece).await?;
        }
        Ok(())
    }

    /// Projects the calls' results to output columns and queues them as one chunk.
    async fn put_out(&mut self, series: &Rc<SeriesId>, times: Vec<i64>, columns: Vec<Column>) -> Result<()> {
        self.control.spent(CELL_NS * (times.len() * (columns.len() + 1)) as u64).await?;
        let tag = |dimension: usize, _row: usize| series.tags.get(dimension).map_or(&[][..], Vec::as_slice);
        let columns = project(self.plan, &tag, &times, columns);
        self.ready.push_back(RowBatch { series: series.clone(), times, columns });
        Ok(())
    }

    /// Queues the outer series that was combined from its inner series.
    async fn flush_gathered(&mut self) -> Result<()> {
        let gathered = std::mem::take(&mut self.gathered);
        let (held, ordering) = (gathered.bytes() as i64, gathered.ordering_bytes() as i64);
        self.control.hold(ordering)?;
        let limits = self.control.limits();
        let rows_max = limits.windows_max();
        let finished = gathered.finish(self.plan, rows_max, &self.control).await;
        self.control.hold(-held - ordering)?;
        self.ready.extend(finished.map_err(|error| too_many_windows(error, rows_max, &limits))?);
        Ok(())
    }
}

/// Converts a bucket limit error to a memory error if the memory budget determined the limit.
fn too_many_windows(error: QueryError, windows_max: u64, limits: &Limits) -> QueryError {
    match error {
        QueryError::BucketsMax { wanted, max } if max == windows_max && max != limits.buckets_max => {
            QueryError::Memory { wanted: wanted.saturating_mul(FILLED_BYTES), max: limits.budget_bytes }
        }
        other => other,
    }
}

fn carry_forward(column: &Column, previous: &mut Option<Value>) -> Column {
    let mut out = Column::empty(column.field_type());
    for row in 0..column.len() {
        if let Some(value) = column.get(row) {
            *previous = Some(value);
        }
        out.push(previous.as_ref());
    }
    out
}

/// Returns a string column with nulls replaced by empty strings.
fn present_text(column: &Column) -> Column {
    let mut out = Column::empty(FieldType::String);
    if let ColumnData::String(values) = &mut out.data {
        (0..column.len()).for_each(|row| values.push(rows::text(column, row).unwrap_or_default()));
    }
    out
}

/// Builds the output columns from the calls' results and the auxiliary columns. `tag(dimension, row)` returns
/// a tag value.
pub fn project<'a>(
    plan: &Plan,
    tag: &dyn Fn(usize, usize) -> &'a [u8],
    times: &[i64],
    columns: Vec<Column>,
) -> Vec<Column> {
    let calls = plan.calls.len();
    let mut outputs: Vec<Option<Column>> = plan.outputs.iter().map(|_| None).collect();
    for (output, made) in plan.outputs.iter().zip(&mut outputs) {
        *made = match output {
            Output::Computed(expr) => Some(expr.evaluate(times, &columns)),
            Output::Dimension(at) => {
                let mut column = Column::empty(FieldType::String);
                if let ColumnData::String(values) = &mut column.data {
                    (0..times.len()).for_each(|row| values.push(tag(*at, row)));
                }
                Some(column)
            }
            Output::Tag(at) => Some(present_text(&columns[calls + *at])),
            Output::Absent => Some(rows::absent(None, times.len())),
            Output::Call(_) | Output::Aux(_) => None,
        };
    }
    // Move each column on its last use, and clone it for earlier uses.
    let mut columns: Vec<Option<Column>> = columns.into_iter().map(Some).collect();
    let position = |output: &Output| match output {
        Output::Call(at) => Some(*at),
        Output::Aux(at) => Some(calls + *at),
        _ => None,
    };
    let mut uses = vec![0u32; columns.len()];
    for from in plan.outputs.iter().filter_map(position) {
        uses.get_mut(from).into_iter().for_each(|uses| *uses += 1);
    }
    for at in 0..plan.outputs.len() {
        let Some(from) = position(&plan.outputs[at]) else { continue };
        let left = uses.get_mut(from).map_or(0, |uses| {
            *uses -= 1;
            *uses
        });
        let column = if left > 0 {
            columns.get(from).cloned().flatten()
        } else {
            columns.get_mut(from).and_then(Option::take)
        };
        outputs[at] = Some(column.unwrap_or_else(|| rows::absent(None, times.len())));
    }
    outputs.into_iter().flatten().collect()
}
