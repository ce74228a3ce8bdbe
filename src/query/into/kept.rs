//! Lets `SELECT … INTO` add the results that its target lacks, without replacing any.
//!
//! The unit is one field of one series in one window, because selectors such as `top` store their rows at
//! any time in the window.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use tidemark_engine::data::{Bitmap, Column};
use tidemark_influxql::ast::{
    BinaryOp, DataType, Dimension, Expr, Field, Measurement, MeasurementName, SelectStatement, Source,
    VarRef, WildcardKind,
};
use tidemark_memory::{QueryAccount, Reservation};
use tidemark_model::TimeRange;

use crate::QueryContext;
use crate::error::Result;
use crate::exec::{PlanStream, RowStream};
use crate::plan::Plan;
use crate::rows::{RowBatch, SeriesId};
use crate::select::{StatementContext, prepare};
use crate::source::DataSource;

/// Bounds the depth of the lookup's condition.
const TAG_CONDITIONS_MAX: usize = 32;

/// An entry of 16 bytes in a B-tree whose nodes are half full.
const ENTRY_BYTES: usize = 40;

/// The windows in which a statement must keep the results that its target has.
#[derive(Debug)]
pub struct KeptWindows {
    ranges: Vec<TimeRange>,
    /// From this time on, the statement does not even add results.
    end: Option<i64>,
    /// The start of each such window for which the statement had a row, and whether it kept any result.
    visited: RefCell<BTreeMap<i64, bool>>,
}

impl KeptWindows {
    pub fn new(ranges: Vec<TimeRange>, end: Option<i64>) -> Self {
        Self { ranges, end, visited: RefCell::default() }
    }

    pub fn has_kept_results(&self) -> bool {
        self.visited.borrow().values().any(|has_kept| *has_kept)
    }

    /// Returns the start of each window in which the statement added results and found none to keep.
    pub fn filled(&self) -> Vec<i64> {
        self.visited.borrow().iter().filter(|(_, has_kept)| !**has_kept).map(|(start, _)| *start).collect()
    }
}

/// Removes the values that would replace a kept result.
pub(super) struct KeptFilter<'a> {
    kept: &'a KeptWindows,
    plan: &'a Plan,
    target: &'a Measurement,
    series: Option<Rc<SeriesId>>,
    /// The window and column of each result that `series` had before the statement wrote to it.
    stored: BTreeSet<(i64, usize)>,
    /// Covers `stored` and the visited windows.
    charge: Reservation<QueryAccount>,
}

impl<'a> KeptFilter<'a> {
    pub(super) fn new(
        kept: &'a KeptWindows,
        plan: &'a Plan,
        target: &'a Measurement,
        context: &QueryContext,
    ) -> Self {
        Self { kept, plan, target, series: None, stored: BTreeSet::new(), charge: context.charge() }
    }

    /// Filters a batch that is about to be written to `measurement`.
    pub(super) async fn apply<D: DataSource>(
        &mut self,
        batch: &mut RowBatch,
        measurement: &[u8],
        source: &D,
        context: &StatementContext,
    ) -> Result<()> {
        if !self.kept.ranges.is_empty()
            && self.series.replace(Rc::clone(&batch.series)).as_ref() != Some(&batch.series)
        {
            // The lookup does not count toward the statement's limit on points.
            let context =
                StatementContext { now: context.now, query: context.query.for_lookup(), wants_advice: false };
            let (plan, _) = prepare(source, &self.lookup(measurement, &batch.series), &context).await?;
            let mut stream = PlanStream::new(&plan, source, context.query, context.now as u64);
            self.stored.clear();
            while let Some(found) = stream.next_boxed().await? {
                self.add_stored(&found, &plan.dimensions, &batch.series);
                self.update_charge(0)?;
            }
        }
        self.update_charge(batch.times.len())?;
        // A statement that starts over must not have marked any window as visited.
        super::batches::commit(&self.charge)?;
        self.remove_stored(batch);
        Ok(())
    }

    fn update_charge(&mut self, new_entries: usize) -> Result<()> {
        let entries = self.stored.len() + self.kept.visited.borrow().len() + new_entries;
        Ok(self.charge.cover((entries * ENTRY_BYTES) as u64)?)
    }

    /// Returns a statement that reads the results of `series`, and of any series with more tags.
    fn lookup(&self, measurement: &[u8], series: &SeriesId) -> SelectStatement {
        let column = |name: &String, kind| Expr::VarRef(VarRef { name: name.clone(), data_type: Some(kind) });
        let ranges = self.kept.ranges.iter();
        let bounds = [
            (BinaryOp::GreaterEqual, ranges.clone().map(|range| range.start).min()),
            (BinaryOp::Less, ranges.map(|range| range.end).max()),
        ];
        let bounds =
            bounds.map(|(op, time)| Expr::binary(op, Expr::var("time"), Expr::Time(time.unwrap_or(0))));
        // The conditions only save work, so a few are enough. `add_stored` compares all tags.
        let tags = self.plan.dimensions.iter().zip(&series.tags).filter_map(|(name, value)| {
            let value = String::from_utf8(value.clone()).ok().filter(|value| !value.is_empty())?;
            Some(Expr::binary(BinaryOp::Equal, column(name, DataType::Tag), Expr::String(value)))
        });
        let condition =
            tags.take(TAG_CONDITIONS_MAX).chain(bounds).reduce(|a, b| Expr::binary(BinaryOp::And, a, b));
        let name = MeasurementName::Name(String::from_utf8_lossy(measurement).into_owned());
        let fields =
            self.plan.names.iter().map(|name| Field { expr: column(name, DataType::AnyField), alias: None });
        SelectStatement {
            fields: fields.collect(),
            sources: vec![Source::Measurement(Measurement { name, ..self.target.clone() })],
            condition: condition.map(Arc::new),
            dimensions: vec![Dimension { expr: Expr::Wildcard(WildcardKind::All) }],
            ..SelectStatement::default()
        }
    }

    fn add_stored(&mut self, found: &RowBatch, dimensions: &[String], series: &SeriesId) {
        let plan = self.plan;
        let is_key =
            |(name, value): &(&String, &Vec<u8>)| !value.is_empty() && !plan.point_tags.contains(name);
        let [stored_key, key] = [(dimensions, &*found.series), (&plan.dimensions[..], series)]
            .map(|(names, series)| BTreeSet::from_iter(names.iter().zip(&series.tags).filter(is_key)));
        if stored_key != key {
            return;
        }
        for (at, column) in found.columns.iter().enumerate() {
            let rows = (0..found.times.len()).filter(|row| column.is_present(*row));
            self.stored.extend(rows.map(|row| (plan.windows.start_of(found.times[row]), at)));
        }
    }

    fn remove_stored(&self, batch: &mut RowBatch) {
        let (mut visited, rows) = (self.kept.visited.borrow_mut(), batch.times.len());
        let remove = |column: &mut Column, row| {
            column.present.get_or_insert_with(|| Bitmap::filled(rows, true)).set(row, false)
        };
        for (row, time) in batch.times.iter().enumerate() {
            if self.kept.end.is_some_and(|end| *time >= end) {
                batch.columns.iter_mut().for_each(|column| remove(column, row));
            }
            if !self.kept.ranges.iter().any(|range| (range.start..range.end).contains(time)) {
                continue;
            }
            let window = self.plan.windows.start_of(*time);
            for (at, column) in batch.columns.iter_mut().enumerate() {
                if self.stored.contains(&(window, at)) {
                    remove(column, row);
                    visited.insert(window, true);
                } else if column.is_present(row) {
                    visited.entry(window).or_default();
                }
            }
        }
    }
}
