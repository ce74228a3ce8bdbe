//! The first stage of `top` and `bottom` with tag arguments, as in `top(v, host, 3)`.

use std::collections::BTreeMap;
use std::ops::Range;

use tidemark_engine::data::Column;
use tidemark_model::FieldType;

use crate::context::QueryContext;
use crate::error::Result;
use crate::functions::order::sort_unique;
use crate::functions::reduce::{Reduce, Reducer};
use crate::functions::steps::{PASS_NS, collect, steps};
use crate::rows;
use crate::window::Windows;

/// Estimated cost of finding or dropping the reducer of a tag combination, in nanoseconds.
const REDUCER_NS: u64 = 200;

/// Keeps the best point of each tag combination and window.
pub(super) struct BestPerTags<'a> {
    /// The indexes of the tag columns.
    tags: &'a [usize],
    /// The initial state of each tag combination.
    template: Reducer,
    reducers: BTreeMap<Vec<Vec<u8>>, Reducer>,
    /// The memory that `reducers` hold.
    pub bytes: u64,
}

impl<'a> BestPerTags<'a> {
    pub(super) fn new(
        function: &Reduce,
        tags: &'a [usize],
        windows: Windows,
        input: FieldType,
        aux: &[FieldType],
    ) -> Self {
        let best = if matches!(function, Reduce::Top(_)) { Reduce::Max } else { Reduce::Min };
        let template = Reducer::new(best, windows, false, input, aux, 0);
        Self { tags, template, reducers: BTreeMap::new(), bytes: 0 }
    }

    /// Works like [`Reducer::push`]. `columns` holds all inputs, including the tags.
    pub(super) async fn push(
        &mut self,
        times: &[i64],
        values: &Column,
        aux: &[&Column],
        columns: &[Column],
        rows: Range<usize>,
        context: &QueryContext,
    ) -> Result<()> {
        for row in rows {
            let key = self.tags.iter().map(|at| rows::text(&columns[*at], row).unwrap_or_default().to_vec());
            let reducer = self.reducers.entry(key.collect()).or_insert_with(|| self.template.clone());
            self.bytes -= reducer.bytes();
            reducer.push(times, values, aux, row..row + 1, context).await?;
            self.bytes += reducer.bytes();
            context.consume_cpu_budget(REDUCER_NS).await?;
        }
        Ok(())
    }

    /// Passes the best points of all tag combinations to `selector`, in time order.
    pub(super) async fn finish(
        &mut self,
        selector: &mut Reducer,
        ascending: bool,
        context: &QueryContext,
    ) -> Result<()> {
        let mut best = self.template.out.with_same_types(0);
        self.bytes = 0;
        for mut reducer in std::mem::take(&mut self.reducers).into_values() {
            reducer.close_window(context).await?;
            let points = reducer.out;
            for rows in steps(0..points.times.len()) {
                context.consume_cpu_budget(PASS_NS * rows.len() as u64).await?;
                best.reserve_step(context).await?;
                best.append(&points.times, &points.values, &points.aux, rows);
            }
            context.consume_cpu_budget(REDUCER_NS).await?;
        }
        let length = best.times.len();
        let key = |row: usize| (if ascending { best.times[row] } else { !best.times[row] }, row as u64);
        let mut pairs = collect(length, context, |row| (key(row), row)).await?;
        sort_unique(&mut pairs, context).await?;
        let order = collect(length, context, move |at| pairs[at].1).await?;
        let mut sorted = best.with_same_types(length);
        sorted.append_picked(&best, &order, None, context).await?;
        let aux: Vec<&Column> = sorted.aux.iter().collect();
        selector.push(&sorted.times, &sorted.values, &aux, 0..length, context).await
    }
}
