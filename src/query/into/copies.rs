//! Protects a statement that copies fields under their own names, because its author will drop the originals.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::slice;

use tidemark_engine::model::{Bitmap, Column, TimeRange};
use tidemark_influxql::ast::{Measurement, MeasurementName, SelectStatement, Source};

use crate::bind::catalog::Catalog;
use crate::compile::compile;
use crate::context::{QueryContext, Reservation};
use crate::error::{QueryError, Result, bail};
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
    memory: &mut Reservation,
) -> Result<Vec<Vec<Source>>> {
    let is_copy = statement.has_series_clauses()
        && (statement.slimit, statement.soffset) == (0, 0)
        && compile(statement, context.now)
            .is_ok_and(|it| it.keeps_measurements() && (it.is_copy || it.has_field_wildcard));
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

/// With `AS *`, a field has a column for each of its types. Returns them in pairs, the preferred one first.
pub(super) fn alternatives(statement: &SelectStatement, plan: &Plan) -> Vec<(usize, usize)> {
    let (mut by_name, mut pairs) = (BTreeMap::<_, Vec<usize>>::new(), Vec::new());
    let aliases = BTreeSet::from_iter(statement.fields.iter().filter_map(|field| field.alias.as_ref()));
    let keeps_names = statement.fields.iter().any(|field| field.keeps_names());
    for (at, name) in plan.names.iter().enumerate() {
        if keeps_names && !aliases.contains(name) {
            let earlier = by_name.entry(name).or_default();
            // There are numbers, strings and booleans.
            pairs.extend(earlier.iter().take(2).map(|first| (*first, at)));
            earlier.push(at);
        }
    }
    pairs
}

/// Leaves one value in each row of a pair of [`alternatives`].
pub(super) fn choose_alternative(columns: &mut [Column], (first, second): (usize, usize)) {
    let is_kept = |row| columns[second].is_present(row) && !columns[first].is_present(row);
    columns[second].present = Some(Bitmap::from_iter((0..columns[second].len()).map(is_kept)));
}

/// Fails for a tag value that the write path would alter, because two series could then become one.
pub(super) fn check_tags(tags: &[(Vec<u8>, Vec<u8>)]) -> Result<()> {
    match tags.iter().find(|(_, value)| value.ends_with(b"\\") || value.contains(&b'\n')) {
        Some((name, _)) => bail!(
            "INTO stopped, because a value for the tag {} has a newline or ends in a backslash",
            String::from_utf8_lossy(name)
        ),
        None => Ok(()),
    }
}

/// Finds points that computed tags have made equal.
pub(super) struct Collisions {
    series: Option<Rc<SeriesId>>,
    /// The times that a later row of the series may repeat.
    times: BTreeSet<i64>,
    is_ordered: bool,
    memory: Reservation,
}

impl Collisions {
    pub(super) fn new(statement: &SelectStatement, plan: &Plan, context: &StatementContext) -> Option<Self> {
        let (is_ordered, memory) = (plan.row_order() == RowOrder::Time, Reservation::new(&context.query));
        let is_copy = compile(statement, context.now).is_ok_and(|it| it.is_copy);
        is_copy.then_some(Self { series: None, times: BTreeSet::new(), is_ordered, memory })
    }

    pub(super) fn check(&mut self, batch: &RowBatch, context: &QueryContext) -> Result<()> {
        if self.series.replace(batch.series.clone()).as_ref() != Some(&batch.series) {
            (self.times, self.memory) = (BTreeSet::new(), Reservation::new(context));
        }
        if let Some(time) = batch.times.iter().find(|time| !self.times.insert(**time)) {
            return Err(QueryError::collision(*time));
        }
        if self.is_ordered {
            self.times = batch.times.last().copied().into_iter().collect();
            return Ok(());
        }
        self.memory.grow(TIME_BYTES * batch.times.len() as u64)
    }
}
