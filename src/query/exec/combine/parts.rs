//! Computes the calls of one part for one group.

use std::collections::BTreeMap;

use tidemark_engine::data::Column;
use tidemark_influxql::ast::Fill;
use tidemark_memory::Reservation;
use tidemark_model::FieldType;

use super::counters::CounterInput;
use super::periods::WindowPairs;
use super::slices::Slice;
use super::{CALL_NS, DateKey};
use crate::context::QueryContext;
use crate::error::Result;
use crate::exec::input_batch::cast;
use crate::exec::row_stream::Cursor;
use crate::exec::select_stream::window_limit_error;
use crate::functions::Points;
use crate::functions::counter::{CounterFunction, Hold};
use crate::functions::fill::{StringCopies, WindowFiller, fill_each};
use crate::functions::reduce::{Reduce, Reducer};
use crate::functions::steps::collect;
use crate::plan::Plan;
use crate::plan::operators::{Combination, Part, PartKind};
use crate::rows::{self, SeriesId};
use crate::window::result_time;

/// Estimated cost of one row, in nanoseconds.
pub(super) const ROW_NS: u64 = 30;

/// The running sources of a [`Part`].
pub(super) enum PartInput<'a> {
    Rows(Box<RowInput<'a>>),
    Counter(Box<CounterInput<'a>>),
}

impl PartInput<'_> {
    /// Returns the group of the next rows, which has the first `width` tags. `name` is that of a join.
    pub(super) async fn next_group(
        &mut self,
        name: Option<&[u8]>,
        width: usize,
        ascending: bool,
    ) -> Result<Option<SeriesId>> {
        let mut groups = Vec::new();
        let group = |own: &[u8], tags| SeriesId { name: name.unwrap_or(own).to_vec(), tags };
        match self {
            Self::Rows(input) => {
                for source in input.cursors() {
                    groups.extend(source.peek().await?.map(|it| group(&it.name, it.tags[..width].to_vec())));
                }
            }
            Self::Counter(input) => {
                for source in &mut input.sources {
                    let Some(head) = source.peek().await? else { continue };
                    groups.push(group(head.name(), head.tags().take(width).map(Vec::from).collect()));
                }
            }
        }
        Ok(if ascending { groups.into_iter().min() } else { groups.into_iter().max() })
    }
}

pub(super) struct RowInput<'a> {
    pub source: Cursor<'a>,
    pub earlier: Option<Cursor<'a>>,
    pub last_times: Option<Cursor<'a>>,
    pub pairs: WindowPairs,
}

impl<'a> RowInput<'a> {
    pub(super) fn cursors(&mut self) -> impl Iterator<Item = &mut Cursor<'a>> {
        self.earlier.iter_mut().chain([&mut self.source]).chain(&mut self.last_times)
    }
}

pub(super) struct PartReader<'a> {
    pub plan: &'a Plan,
    pub combination: &'a Combination,
    pub part: &'a Part,
    pub group: &'a SeriesId,
    pub context: &'a QueryContext,
}

impl PartReader<'_> {
    /// Consumes the group's rows from the part's sources, and returns the results of each call.
    pub(super) async fn read(&self, input: &mut PartInput<'_>) -> Result<Vec<(DateKey, Vec<Points>)>> {
        let input = match input {
            PartInput::Rows(input) => &mut **input,
            PartInput::Counter(input) => return Ok(vec![(DateKey::new(), vec![self.count(input).await?])]),
        };
        let source = &mut input.source;
        let types: Vec<FieldType> =
            self.part.calls.iter().map(|call| self.combination.types[*call]).collect();
        let results = match &self.part.kind {
            PartKind::ByDateParts(functions) => return self.reduce_by_date(source, functions).await,
            PartKind::Results => self.read_results(source, &types).await?,
            PartKind::Shifted(shift) => {
                let points = self.read_results(source, &types).await?.remove(0);
                vec![self.shift(points, shift, &mut input.pairs).await?]
            }
            PartKind::RunningTotal { periods, first } => {
                let points = self.read_results(source, &types).await?.remove(0);
                vec![self.running_total(points, *periods, *first).await?]
            }
            PartKind::Counter(..) => unreachable!("a counter function has its own input"),
            PartKind::Carry { hold, .. } => vec![self.carry(input, *hold, types[0]).await?],
        };
        Ok(vec![(DateKey::new(), results)])
    }

    /// Returns whether series with this name can belong to the group.
    fn has_name(&self, name: &[u8]) -> bool {
        self.combination.name.is_some() || name == self.group.name
    }

    fn is_in_group(&self, series: &SeriesId) -> bool {
        self.has_name(&series.name) && series.tags.starts_with(&self.group.tags)
    }

    async fn read_results(&self, source: &mut Cursor<'_>, types: &[FieldType]) -> Result<Vec<Points>> {
        let mut results: Vec<Points> = types.iter().map(|kind| Points::empty(*kind, &[])).collect();
        while let Some(mut batch) = source.next_if(|series| self.is_in_group(series)).await? {
            // A selector that is alone in its part has the time of its point.
            if self.plan.windows.interval.is_none() && matches!(self.part.kind, PartKind::Results) {
                batch.times.fill(result_time(self.plan.windows.start));
            }
            for ((points, column), kind) in results.iter_mut().zip(&batch.columns).zip(types) {
                points.reserve_step(self.context).await?;
                points.append(&batch.times, &cast(column, (*kind).into()), [], 0..batch.times.len());
            }
            self.context.check_memory(results.iter().map(Points::bytes).sum())?;
        }
        Ok(results)
    }

    async fn reduce_by_date(
        &self,
        source: &mut Cursor<'_>,
        functions: &[(Reduce, FieldType)],
    ) -> Result<Vec<(DateKey, Vec<Points>)>> {
        let (windows, context) = (self.plan.windows, self.context);
        let new_reducer = |(function, input): &(Reduce, FieldType)| {
            Reducer::new(function.clone(), windows, true, *input, &[], 0)
        };
        let mut by_key: BTreeMap<DateKey, Vec<Reducer>> = BTreeMap::new();
        let mut memory = Reservation::new(context);
        while let Some(batch) = source.next_if(|series| self.is_in_group(series)).await? {
            let times = &batch.times;
            let parts: Vec<Vec<i64>> =
                self.combination.date_parts.iter().map(|part| part.of(times, windows.zone)).collect();
            let inputs = batch.columns.iter().zip(functions);
            let inputs: Vec<Column> =
                inputs.map(|(column, (_, input))| cast(column, (*input).into())).collect();
            let mut start = 0;
            while start < times.len() {
                let has_other_key = |row: &usize| parts.iter().any(|part| part[*row] != part[start]);
                let end = (start..times.len()).find(has_other_key).unwrap_or(times.len());
                let reducers = by_key.entry(parts.iter().map(|part| part[start]).collect()).or_default();
                if reducers.is_empty() {
                    memory.grow((functions.len() * size_of::<Reducer>()) as u64)?;
                    *reducers = functions.iter().map(new_reducer).collect();
                }
                for (reducer, input) in reducers.iter_mut().zip(&inputs) {
                    memory.shrink(reducer.bytes());
                    reducer.push(times, input, &[], start..end, context).await?;
                    memory.grow(reducer.bytes())?;
                }
                start = end;
            }
        }
        let mut results = Vec::with_capacity(by_key.len());
        for (key, mut reducers) in by_key {
            for reducer in &mut reducers {
                reducer.close_window(context).await?;
                context.consume_cpu_budget(CALL_NS).await?;
            }
            results.push((key, reducers.iter_mut().map(|reducer| reducer.out.drain()).collect()));
        }
        Ok(results)
    }

    async fn count(&self, input: &mut CounterInput<'_>) -> Result<Points> {
        let is_in_group = |slice: &Slice| {
            self.has_name(slice.name()) && slice.tags().zip(&self.group.tags).all(|(tag, own)| tag == own)
        };
        let fill = if matches!(input.function, CounterFunction::Integral { .. }) {
            Fill::None
        } else {
            self.plan.fill
        };
        self.fill(input.count(self.plan, self.context, is_in_group).await?, fill).await
    }

    async fn carry(&self, input: &mut RowInput<'_>, hold: Hold, kind: FieldType) -> Result<Points> {
        let (mut previous, mut until, mut newest) = (None, hold.range_end, None);
        if let Some(earlier) = &mut input.earlier {
            let points = self.read_results(earlier, &[kind]).await?.remove(0);
            if let Some(row) = self.newest_row(&points).await? {
                (until, newest) = (hold.end(points.times[row]), Some(points.times[row]));
                previous = points.values.get(row).filter(|_| self.plan.windows.start < until);
            }
        }
        let (mut last_times, mut memory) = (Vec::new(), Reservation::new(self.context));
        if let Some(source) = &mut input.last_times {
            let points = self.read_results(source, &[kind]).await?.remove(0);
            last_times = self.reverse_if_descending(points).await?.times;
            memory.grow(size_of_val(&last_times[..]) as u64)?;
        }
        // Without a maximum age, only the times of a forecast are read.
        let last_until = last_times.last().copied().or(newest).map_or(hold.now, |it| hold.end_of_last(it));
        let mut last_times = last_times.into_iter().peekable();
        let mut results = self.read_results(&mut input.source, &[kind, kind]).await?;
        let mut points = results.remove(0);
        points.aux.push(results.remove(0).values);
        if points.times.is_empty() && previous.is_some() && self.plan.windows.start < last_until {
            points.push(self.plan.windows.start_of(self.plan.windows.start), None);
        }
        let points = self.reverse_if_descending(self.fill(points, Fill::Null).await?).await?;
        let (mut values, mut copies) =
            (rows::with_capacity(&points.values, points.times.len()), StringCopies::default());
        let last_row = (0..points.times.len()).rfind(|row| points.aux[0].is_present(*row));
        for (row, start) in points.times.iter().enumerate() {
            while let Some(time) = last_times.next_if(|time| time < start) {
                until = hold.end(time);
            }
            if let Some(last) = points.aux[0].get(row) {
                rows::append(&mut values, &points.values, row..row + 1);
                previous = Some(last);
            } else {
                previous.take_if(|_| *start >= if Some(row) > last_row { last_until } else { until });
                copies.add(previous.as_ref(), self.context).await?;
                values.push(previous.as_ref());
            }
            self.context.consume_cpu_budget(ROW_NS).await?;
        }
        self.reverse_if_descending(Points { times: points.times, values, aux: Vec::new() }).await
    }

    /// Finds the newest value. Among equal timestamps, takes the largest, as `last` does in a window.
    async fn newest_row(&self, Points { times, values, .. }: &Points) -> Result<Option<usize>> {
        let mut best: Option<usize> = None;
        for row in (0..times.len()).filter(|row| values.is_present(*row)) {
            let order =
                |best: usize| times[row].cmp(&times[best]).then(rows::compare(values, row, values, best));
            if best.is_none_or(|best| order(best).is_gt()) {
                best = Some(row);
            }
            self.context.consume_cpu_budget(ROW_NS).await?;
        }
        Ok(best)
    }

    pub(super) async fn reverse_if_descending(&self, points: Points) -> Result<Points> {
        if self.plan.ascending {
            return Ok(points);
        }
        let length = points.times.len();
        let order = collect(length, self.context, |row| length - 1 - row).await?;
        let mut reversed = points.with_same_types(length);
        reversed.append_picked(&points, &order, None, self.context).await?;
        Ok(reversed)
    }

    async fn fill(&self, points: Points, fill: Fill) -> Result<Points> {
        let (plan, limits) = (self.plan, self.context.limits());
        let filled = fill_each(points.into(), u64::MAX, self.context, |points| {
            WindowFiller::new(points, fill, plan.windows, plan.ascending, limits.windows_max(), u64::MAX)
        });
        filled.await.map(|filled| filled.points).map_err(|error| window_limit_error(error, self.context))
    }
}
