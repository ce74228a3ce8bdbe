//! Protects a statement with computed tags or `AS *` from losing values, because its author may
//! drop the originals.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::slice;

use tidemark_influxql::ast::{Measurement, MeasurementName, SelectStatement, Source};
use tidemark_influxql::display::rfc3339;
use tidemark_memory::Reservation;
use tidemark_model::TimeRange;

use super::batches::PointRows;
use crate::bind::catalog::Catalog;
use crate::compile::compile;
use crate::context::QueryContext;
use crate::error::{Result, collision};
use crate::plan::{Plan, RowOrder};
use crate::rows::{RowBatch, SeriesId};
use crate::select::StatementContext;
use crate::source::{DataSource, resolve_policy};

/// A timestamp in a half-full tree.
const TIME_BYTES: u64 = 24;

/// Returns the sources of each measurement, if the statement should run once for each. Otherwise a name would
/// have one type for all of them, which the binder refuses if their types differ.
pub(super) async fn split_sources(
    source: &impl DataSource,
    statement: &SelectStatement,
    context: &StatementContext,
    memory: &mut Reservation<QueryContext>,
) -> Result<Vec<Vec<Source>>> {
    let is_copy = statement.has_series_clauses()
        && (statement.slimit, statement.soffset) == (0, 0)
        && compile(statement, context.now)
            .is_ok_and(|it| it.is_copy && it.keeps_measurements() && (it.is_raw || it.has_field_wildcard));
    let (catalog, mut by_name) = (Catalog { source, context: &context.query }, BTreeMap::<_, Vec<_>>::new());
    for listed in statement.sources.iter().filter(|_| is_copy) {
        let Source::Measurement(listed) = listed else { return Ok(Vec::new()) };
        let policy = resolve_policy(source, listed)?;
        for schema in catalog.schemas(slice::from_ref(&policy), &listed.name, TimeRange::ALL).await? {
            // Only a regex can select such a name.
            let Ok(name) = String::from_utf8(schema.measurement) else { return Ok(Vec::new()) };
            let text_bytes = 2 * name.len() + policy.database.len() + policy.retention_policy.len();
            memory.grow((4 * size_of::<Source>() + text_bytes) as u64)?;
            let measurement = Measurement { name: MeasurementName::Name(name.clone()), ..listed.clone() };
            by_name.entry(name).or_default().push(Source::Measurement(measurement));
        }
    }
    Ok(by_name.into_values().collect())
}

/// Returns the pairs of columns with one name. With `AS *`, a field has a column for each of its types.
fn namesakes(plan: &Plan) -> Vec<(usize, usize)> {
    let (mut by_name, mut pairs) = (BTreeMap::<_, Vec<usize>>::new(), Vec::new());
    for (at, name) in plan.names.iter().enumerate() {
        let earlier = by_name.entry(name).or_default();
        // There are five types.
        pairs.extend(earlier.iter().take(4).map(|first| (*first, at)));
        earlier.push(at);
    }
    pairs
}

/// Drops the points whose values would not get their own place in storage.
pub(super) struct CopyCheck<'a> {
    plan: &'a Plan,
    namesakes: Vec<(usize, usize)>,
    series: Option<Rc<SeriesId>>,
    /// The times that a later row of the series may repeat.
    times: BTreeSet<i64>,
    memory: Reservation<QueryContext>,
}

impl<'a> CopyCheck<'a> {
    pub(super) fn new(
        statement: &SelectStatement,
        plan: &'a Plan,
        context: &StatementContext,
    ) -> Option<Self> {
        compile(statement, context.now).ok().filter(|it| it.is_copy)?;
        let memory = Reservation::new(&context.query);
        Some(Self { plan, namesakes: namesakes(plan), series: None, times: BTreeSet::new(), memory })
    }

    pub(super) fn filter_rows(&mut self, batch: &mut RowBatch, context: &QueryContext) -> Result<()> {
        if self.series.replace(batch.series.clone()).as_ref() != Some(&batch.series) {
            (self.times, self.memory) = (BTreeSet::new(), Reservation::new(context));
        }
        // The tags of `top` or of date parts tell the rows of a window apart.
        let has_point_tags = !self.plan.point_tags.is_empty();
        let mut kept = Vec::with_capacity(batch.times.len());
        for (row, &time) in batch.times.iter().enumerate() {
            let has_value = |at: usize| batch.columns[at].is_present(row);
            if let Some((at, _)) = self.namesakes.iter().find(|it| has_value(it.0) && has_value(it.1)) {
                context.record_dropped(1, || {
                    format!(
                        "the field {} would get two values at {}; if its type changes in that window, choose \
                         one with a cast",
                        self.plan.names[*at],
                        rfc3339(time)
                    )
                });
            } else if has_point_tags || self.times.insert(time) {
                kept.push(row);
            } else {
                context.record_dropped(1, || collision(time));
            }
        }
        if kept.len() < batch.times.len() {
            batch.retain_rows(&kept);
        }
        if self.plan.row_order() == RowOrder::Time {
            if let Some(last) = batch.times.last() {
                self.times = BTreeSet::from([*last]);
            }
        } else if !has_point_tags {
            self.memory.grow(TIME_BYTES * kept.len() as u64)?;
        }
        Ok(())
    }

    /// Explains a tag value that the write path would alter, because two series could then become one.
    pub(super) fn altered_tag(points: &PointRows<'_>) -> Option<String> {
        let altered = points.tags.iter().find(|(_, value)| value.ends_with(b"\\") || value.contains(&b'\n'));
        let ((name, value), time) = altered.zip(points.times.first())?;
        Some(format!(
            "the tag {} at {} has a newline or ends in a backslash: {:?}",
            String::from_utf8_lossy(name),
            rfc3339(*time),
            String::from_utf8_lossy(value)
        ))
    }
}
