//! Lists the points that the missed windows of continuous queries depend on.

use tidemark_influxql::ast::{CreateContinuousQuery, Measurement, MeasurementName};
use tidemark_influxql::regex::Pattern;
use tidemark_meta::{ClusterMeta, ContinuousQueryRun};
use tidemark_query::plan::compile::compile;
use tidemark_query::window::MIN_TIME;

use super::apply::find_query;
use super::catch_up::schedule;
use super::{Schema, location, measurements};
use crate::common::shard_groups::RequiredRange;

/// Points that the missed windows of a query may read, or that are the source's own results for them.
pub(crate) struct NeededPoints {
    measurement: Measurement,
    /// The compiled name, if it is a regular expression.
    pattern: Option<Pattern>,
    /// In Unix nanoseconds.
    pub since: i64,
}

impl NeededPoints {
    /// Returns what the windows that are due after `run` need.
    pub(super) fn of(mut create: CreateContinuousQuery, run: &ContinuousQueryRun) -> Vec<Self> {
        let interval = compile(&create.select, 0).ok().and_then(|compiled| compiled.interval);
        let Some(interval) = interval.filter(|_| run.last_run >= MIN_TIME) else { return Vec::new() };
        // A function such as `derivative` also reads the window before the first one.
        let reach = schedule(&create, interval.every).1.saturating_add(interval.every);
        let needed = measurements(&mut create.select).into_iter().map(|measurement| {
            let pattern = match &measurement.name {
                MeasurementName::Regex(regex) => regex.compile().ok(),
                _ => None,
            };
            Self { measurement: measurement.clone(), pattern, since: run.last_run.saturating_sub(reach) }
        });
        needed.collect()
    }

    pub(crate) fn overlaps(&self, range: &RequiredRange) -> bool {
        range.time.end > self.since && location(&self.measurement) == (&range.database[..], &range.policy[..])
    }

    pub(crate) fn includes(&self, measurement: &[u8]) -> bool {
        match &self.measurement.name {
            MeasurementName::Name(name) => name.as_bytes() == measurement,
            _ => self.pattern.as_ref().is_none_or(|pattern| pattern.is_match(measurement)),
        }
    }
}

impl Schema {
    /// Returns the points that the queries need, except for queries that `target` already has.
    pub(crate) fn needed_points(&self, target: &ClusterMeta) -> Vec<NeededPoints> {
        let new = self.queries().filter(|(database, query)| find_query(target, database, query).is_none());
        let valid = new.filter_map(|(database, query)| database.parse(query).ok().zip(query.run.as_ref()));
        valid.flat_map(|(create, run)| NeededPoints::of(create, run)).collect()
    }
}
