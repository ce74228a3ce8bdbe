//! Sorts whole series, and applies SOFFSET and SLIMIT; see [`crate::plan::series`]. Only the best are held.

use std::collections::BTreeMap;

use tidemark_engine::scan::filter::cast_value;
use tidemark_model::Value;

use super::{end_of, sort_key};
use crate::bind::tree::SeriesKey;
use crate::context::QueryContext;
use crate::error::Result;
use crate::exec::held_rows::HeldRows;
use crate::exec::row_stream::Cursor;
use crate::plan::Plan;
use crate::plan::operators::Ranking;
use crate::rows::{RowBatch, SeriesId};

/// Estimated cost of computing and placing the key of a series, in nanoseconds.
const SERIES_NS: u64 = 500;
/// An entry in a half-full tree, and the spare capacity of its queue.
const SERIES_BYTES: u64 = 512;

pub(crate) struct RankStream<'a> {
    plan: &'a Plan,
    ranking: &'a Ranking,
    /// `None` once it has been read.
    rows: Option<Cursor<'a>>,
    /// Has one row for a series, and the same order of series as `rows`.
    values: Option<Cursor<'a>>,
    ranked: BTreeMap<Vec<u8>, HeldRows>,
    context: QueryContext,
}

impl<'a> RankStream<'a> {
    pub(in crate::exec) fn new(
        plan: &'a Plan,
        ranking: &'a Ranking,
        rows: Cursor<'a>,
        values: Option<Cursor<'a>>,
        context: QueryContext,
    ) -> Self {
        Self { plan, ranking, rows: Some(rows), values, ranked: BTreeMap::new(), context }
    }

    pub(crate) async fn next(&mut self) -> Result<Option<RowBatch>> {
        if let Some(rows) = self.rows.take() {
            let result = self.rank(rows).await;
            let _cleanup = self.context.begin_cleanup();
            for _ in 0..if result.is_ok() { self.plan.soffset } else { u64::MAX } {
                let Some((_, mut skipped)) = self.ranked.pop_first() else { break };
                skipped.discard(&self.context).await;
            }
            result?;
        }
        while let Some(mut best) = self.ranked.first_entry() {
            match best.get_mut().pop() {
                None => drop(best.remove()),
                batch => return Ok(batch),
            }
        }
        Ok(None)
    }

    async fn rank(&mut self, mut rows: Cursor<'_>) -> Result<()> {
        let series_end = end_of(self.plan.soffset, self.plan.slimit);
        while let Some(series) = rows.peek().await? {
            let key = self.key_of(&series).await?;
            if self.ranked.len() as u64 == series_end {
                let Some(worst) = self.ranked.last_entry().filter(|worst| key < *worst.key()) else {
                    while rows.next_if(|next| *next == *series).await?.is_some() {}
                    continue;
                };
                worst.remove().discard(&self.context).await;
            }
            let key_bytes = key.capacity() as u64;
            let held = self.ranked.entry(key).or_insert_with(|| HeldRows::new(&self.context));
            held.memory.grow(SERIES_BYTES + key_bytes)?;
            while let Some(batch) = rows.next_if(|next| *next == *series).await? {
                held.push(batch)?;
            }
        }
        self.values = None;
        Ok(())
    }

    async fn key_of(&mut self, series: &SeriesId) -> Result<Vec<u8>> {
        let (plan, mut row, mut key) = (self.plan, None, Vec::new());
        if let Some(values) = &mut self.values {
            let ascending = plan.subqueries().all(|source| source.ascending);
            while values.next_if(|next| next != series && (next < series) == ascending).await?.is_some() {}
            row = values.next_if(|next| next == series).await?;
        }
        let value = |key: &SeriesKey<usize>| match key {
            SeriesKey::Name => Some(Value::String(series.name.clone())),
            SeriesKey::Tag(name, kind) => {
                let at = plan.dimensions.iter().position(|it| it == name)?;
                cast_value(Value::String(series.tags[at].clone()), kind.field_type()?)
            }
            SeriesKey::Value(column) => row.as_ref()?.columns[*column].get(0),
        };
        self.ranking
            .keys
            .iter()
            .for_each(|(it, ascending)| sort_key::push_value(&mut key, value(it), *ascending));
        sort_key::push_series(&mut key, plan, series);
        self.context.consume_cpu_budget(SERIES_NS + key.len() as u64).await?;
        Ok(key)
    }
}
