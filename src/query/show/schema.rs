//! Sends schema queries to all cores and merges the replies.

use tidemark_engine::model::{TagFilter, TimeRange};
use tidemark_engine::scan::request::{
    CatalogKind, CatalogReply, CatalogRequest, MeasurementSchema, ScanCost, SeriesOrder,
};
use tidemark_engine::task::sort::sorted;
use tidemark_influxql::ast::{Expr, Measurement, MeasurementName, Source};
use tidemark_influxql::regex::Pattern;

use super::Request;
use crate::error::{QueryError, Result};
use crate::plan::condition::{self, Clock};
use crate::plan::rewrite::place_of;
use crate::source::merge_schema::merge_catalogs;
use crate::source::{DataSource, Place};
use crate::tag_filter::{self, tag_filter};

/// The measurements that a FROM clause selects.
#[derive(Debug, Default)]
pub struct Names {
    /// Set if there is no FROM clause.
    all: bool,
    exact: Vec<Vec<u8>>,
    patterns: Vec<Pattern>,
}

impl Names {
    pub fn all() -> Self {
        Self { all: true, ..Self::default() }
    }

    /// Builds a filter from `sources`, ignoring their database and retention policy qualifiers.
    pub fn new(sources: &[Source]) -> Result<Self> {
        if sources.is_empty() {
            return Ok(Self::all());
        }
        let mut names = Self::default();
        for source in sources {
            match source {
                Source::Measurement(measurement) => names.add(measurement)?,
                Source::Subquery(_) => return Err(QueryError::statement("invalid measurement")),
            }
        }
        Ok(names)
    }

    /// Groups the sources of a resolved statement by database and retention policy.
    pub fn by_place(
        sources: &[Source],
        request: &Request<'_>,
        source: &impl DataSource,
    ) -> Result<Vec<(Place, Self)>> {
        if sources.is_empty() {
            let place = source.place(request.required_database()?, request.retention_policy)?;
            return Ok(vec![(place, Self::all())]);
        }
        let mut found: Vec<(Place, Self)> = Vec::new();
        for named in sources {
            let Source::Measurement(measurement) = named else {
                return Err(QueryError::statement("invalid measurement"));
            };
            let place = place_of(source, measurement)?;
            let at = match found.iter().position(|(known, _)| *known == place) {
                Some(at) => at,
                None => {
                    found.push((place, Self::default()));
                    found.len() - 1
                }
            };
            found[at].1.add(measurement)?;
        }
        Ok(found)
    }

    fn add(&mut self, measurement: &Measurement) -> Result<()> {
        match &measurement.name {
            MeasurementName::Name(name) if !name.is_empty() => self.exact.push(name.as_bytes().to_vec()),
            MeasurementName::Regex(regex) => {
                self.patterns.push(regex.compile().map_err(QueryError::statement)?)
            }
            _ => return Err(QueryError::statement("invalid measurement")),
        }
        Ok(())
    }

    pub fn contains(&self, name: &[u8]) -> bool {
        self.all
            || self.exact.iter().any(|exact| exact == name)
            || self.patterns.iter().any(|pattern| pattern.is_match(name))
    }

    /// Returns the selected names, or `None` for all measurements. Regexes are resolved with a schema query.
    async fn listed(
        &self,
        source: &impl DataSource,
        place: &Place,
        request: &Request<'_>,
    ) -> Result<Option<Vec<Vec<u8>>>> {
        if self.all {
            return Ok(None);
        }
        if self.patterns.is_empty() {
            let mut exact = self.exact.clone();
            exact.sort_unstable();
            exact.dedup();
            return Ok(Some(exact));
        }
        let mut found = all_measurements(source, place, request).await?;
        found.retain(|name| self.contains(name));
        Ok(Some(found))
    }
}

/// A WHERE clause split into a time range and the remaining condition.
#[derive(Debug, Default)]
pub struct Condition {
    /// The non-time part.
    pub expr: Option<Expr>,
    pub time: Option<TimeRange>,
}

impl Condition {
    pub fn new(condition: Option<&Expr>, request: &Request<'_>) -> Result<Self> {
        let condition = Self::split(condition, request)?;
        // An invalid series filter is rejected even if there are no series.
        if let Some(expr) = &condition.expr {
            tag_filter(expr, &|_| false)?;
        }
        Ok(condition)
    }

    fn split(condition: Option<&Expr>, request: &Request<'_>) -> Result<Self> {
        let (expr, bounds) = condition::split(condition, Clock { now: request.now, zone: None })?;
        let time = (bounds.min.is_some() || bounds.max.is_some()).then(|| {
            let all = TimeRange::ALL;
            TimeRange::new(
                bounds.min.map_or(all.start, |min| min.max(all.start)),
                bounds.max.map_or(all.end, |max| max.saturating_add(1).min(all.end)),
            )
        });
        Ok(Self { expr, time })
    }

    /// Splits a clause without validating it. It may name fields, which the caller rejects later with a
    /// clearer error.
    pub fn for_delete(condition: Option<&Expr>, request: &Request<'_>) -> Result<Self> {
        Self::split(condition, request)
    }

    pub fn time(&self) -> TimeRange {
        self.time.unwrap_or(TimeRange::ALL)
    }
}

async fn ask(
    source: &impl DataSource,
    place: &Place,
    request: &Request<'_>,
    measurements: Option<Vec<Vec<u8>>>,
    time: TimeRange,
    series: Option<TagFilter>,
    what: CatalogKind,
    limit: u64,
) -> Result<Option<CatalogReply>> {
    if measurements.as_ref().is_some_and(Vec::is_empty) || time.is_empty() {
        return Ok(None);
    }
    let budget_bytes = request.budget_bytes;
    let question =
        CatalogRequest { shards: Vec::new(), measurements, time, series, what, limit, budget_bytes };
    Ok(merge_catalogs(source.catalog(place, &question).await?, request.pace).await)
}

fn unexpected<T>() -> Result<T> {
    debug_assert!(false, "BUG: schema reply does not match the query kind");
    Err(QueryError::statement("BUG: schema reply does not match the query kind"))
}

async fn all_measurements(
    source: &impl DataSource,
    place: &Place,
    request: &Request<'_>,
) -> Result<Vec<Vec<u8>>> {
    match ask(source, place, request, None, TimeRange::ALL, None, CatalogKind::Measurements, 0).await? {
        None => Ok(Vec::new()),
        Some(CatalogReply::Measurements(names)) => Ok(names),
        Some(_) => unexpected(),
    }
}

pub async fn measurements(
    source: &impl DataSource,
    place: &Place,
    names: &Names,
    request: &Request<'_>,
) -> Result<Vec<Vec<u8>>> {
    let mut found = all_measurements(source, place, request).await?;
    found.retain(|name| names.contains(name));
    Ok(found)
}

pub async fn schema(
    source: &impl DataSource,
    place: &Place,
    names: &Names,
    time: TimeRange,
    request: &Request<'_>,
) -> Result<Vec<MeasurementSchema>> {
    let listed = names.listed(source, place, request).await?;
    match ask(source, place, request, listed, time, None, CatalogKind::Schema, 0).await? {
        None => Ok(Vec::new()),
        Some(CatalogReply::Schema(schemas)) => Ok(schemas),
        Some(_) => unexpected(),
    }
}

/// Groups measurements by their series filter. The filter can differ because a name may be a field in only
/// some measurements.
async fn filters(
    source: &impl DataSource,
    place: &Place,
    names: &Names,
    condition: &Condition,
    request: &Request<'_>,
) -> Result<Vec<(Option<TagFilter>, Option<Vec<Vec<u8>>>)>> {
    let Some(expr) = &condition.expr else {
        return Ok(vec![(None, names.listed(source, place, request).await?)]);
    };
    let compared = tag_filter::names(expr);
    let mut found: Vec<(Option<TagFilter>, Option<Vec<Vec<u8>>>)> = Vec::new();
    for schema in schema(source, place, names, TimeRange::ALL, request).await? {
        let is_field = |name: &str| {
            compared.contains(&name)
                && schema.fields.iter().any(|(field, _)| field == name.as_bytes())
                && !schema.tag_keys.iter().any(|tag| tag == name.as_bytes())
        };
        let filter = Some(tag_filter(expr, &is_field)?);
        match found.iter_mut().find(|(known, _)| *known == filter) {
            Some((_, measurements)) => measurements.get_or_insert_default().push(schema.measurement),
            None => found.push((filter, Some(vec![schema.measurement]))),
        }
    }
    Ok(found)
}

/// Concatenates lists, reusing the first one's allocation.
fn joined<T>(lists: Vec<Vec<T>>) -> Vec<T> {
    let mut lists = lists.into_iter();
    let mut first = lists.next().unwrap_or_default();
    lists.for_each(|list| first.extend(list));
    first
}

/// Returns the sorted canonical keys of the series that match a condition.
///
/// If `count_max` is not 0, only that many leading series are required. They are ordered by tags, or by key
/// if there is a time range.
pub async fn series(
    source: &impl DataSource,
    place: &Place,
    names: &Names,
    condition: &Condition,
    count_max: u64,
    request: &Request<'_>,
) -> Result<Vec<Vec<u8>>> {
    let mut keys = Vec::new();
    for (filter, measurements) in filters(source, place, names, condition, request).await? {
        let what = match count_max > 0 && condition.time.is_none() {
            true => CatalogKind::FirstSeries { order: SeriesOrder::Tags, rows: None },
            false => CatalogKind::Series,
        };
        match ask(source, place, request, measurements, condition.time(), filter, what, count_max).await? {
            None => {}
            Some(CatalogReply::Series(found)) => keys.push(found),
            Some(_) => return unexpected(),
        }
    }
    Ok(sorted(joined(keys), request.pace).await)
}

/// Returns (measurement, tag key, value) for the series that match a condition. If `count_max` is not 0, only
/// that many leading values are required per measurement.
pub async fn tag_values_where(
    source: &impl DataSource,
    place: &Place,
    names: &Names,
    keys: &[Vec<u8>],
    condition: &Condition,
    count_max: u64,
    request: &Request<'_>,
) -> Result<Vec<(Vec<u8>, Vec<u8>, Vec<u8>)>> {
    let mut values: Vec<Vec<_>> = Vec::new();
    for (filter, measurements) in filters(source, place, names, condition, request).await? {
        let what = CatalogKind::TagValues { keys: keys.to_vec() };
        match ask(source, place, request, measurements, condition.time(), filter, what, count_max).await? {
            None => {}
            Some(CatalogReply::TagValues(found)) => values.push(found),
            Some(_) => return unexpected(),
        }
    }
    Ok(joined(values))
}

/// Returns (measurement, tag key, value) for all series.
pub async fn tag_values(
    source: &impl DataSource,
    place: &Place,
    keys: Vec<Vec<u8>>,
    request: &Request<'_>,
) -> Result<Vec<(Vec<u8>, Vec<u8>, Vec<u8>)>> {
    tag_values_where(source, place, &Names::all(), &keys, &Condition::default(), 0, request).await
}

/// Returns the cost of scanning the whole retention policy. Each series is counted once per shard.
pub async fn cost(source: &impl DataSource, place: &Place, request: &Request<'_>) -> Result<ScanCost> {
    match ask(source, place, request, None, TimeRange::ALL, None, CatalogKind::Cost, 0).await? {
        None => Ok(ScanCost::default()),
        Some(CatalogReply::Cost(cost)) => Ok(cost),
        Some(_) => unexpected(),
    }
}
