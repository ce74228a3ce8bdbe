//! Limits on the number of series: SLIMIT, SOFFSET and `max-select-series`.
//!
//! A tag set is one combination of values of the GROUP BY tags. As in InfluxDB, SLIMIT selects among the tag
//! sets of the shards that the query reads, whether or not they have rows in the time range. Tag sets are
//! sorted by their tag keys first, so one with the keys `dc` and `host` precedes one with only `host`.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use tidemark_engine::data::{TagFilter, TagNames};
use tidemark_engine::scan::request::{
    ScanRequest, SchemaQuery, SchemaQueryKind, SchemaQueryReply, SeriesOrder,
};
use tidemark_engine::scan::top_series::tag_set_sort_key;
use tidemark_engine::task::yield_budget::YieldBudget;
use tidemark_model::TimeRange;

use super::read_ahead::StepSource;
use crate::context::{Limits, QueryContext};
use crate::error::{QueryError, Result};
use crate::plan::{MeasurementScan, Plan};
use crate::source::merge_schema::merge_schema_replies;
use crate::source::{DataSource, PolicyName};
use crate::window::time_range;

/// Maximum number of tag sets that are pushed down as a filter. It is small because the cores compare every
/// series with every tag set in the filter.
const PUSHDOWN_TAG_SETS_MAX: usize = 64;
/// Estimated cost of sorting a tag set, in nanoseconds.
const TAG_SET_NS: u64 = 300;

/// A set of tag sets, each given as the values of the GROUP BY dimensions.
pub(crate) type TagSets = BTreeSet<Vec<Vec<u8>>>;

/// The tag sets to read in a time range.
pub(crate) struct TagSetSelection {
    pub time: TimeRange,
    /// Each entry holds the values of the outermost query's GROUP BY tags. `None` selects all.
    pub tag_sets: Option<Rc<TagSets>>,
}

impl TagSetSelection {
    /// Restricts `request` to this time range and, if there are few enough tag sets, to their series. The
    /// caller must still filter the result by `tag_sets`.
    pub(crate) fn narrowed(&self, request: &ScanRequest, plan: &Plan) -> ScanRequest {
        let mut narrowed = request.clone();
        narrowed.time =
            TimeRange::new(request.time.start.max(self.time.start), request.time.end.min(self.time.end));
        let Some(tag_sets) = &self.tag_sets else { return narrowed };
        if tag_sets.len() > PUSHDOWN_TAG_SETS_MAX || !plan.can_filter_tag_sets() {
            return narrowed;
        }
        let equals = |(name, value): (&String, &Vec<u8>)| TagFilter::Equal {
            name: name.clone().into_bytes(),
            value: value.clone(),
        };
        let sets =
            tag_sets.iter().map(|set| TagFilter::And(plan.dimensions.iter().zip(set).map(equals).collect()));
        let any_tag_set = TagFilter::Or(sets.collect());
        narrowed.series = Some(match narrowed.series.take() {
            Some(filter) => TagFilter::And(vec![filter, any_tag_set]),
            None => any_tag_set,
        });
        narrowed
    }
}

/// Applies SLIMIT and SOFFSET to the tag sets of all shard groups. Returns `None` if none remain.
pub(crate) async fn select_tag_sets<D: DataSource>(
    storage: &StepSource<'_, D>,
    scan: &MeasurementScan,
    plan: &Plan,
    context: &QueryContext,
) -> Result<Option<TagSetSelection>> {
    let groups =
        storage.group_ranges(&scan.measurement.policy, time_range(plan.read_range.0, plan.read_range.1));
    let Some(end) = groups.iter().map(|group| group.end).max() else { return Ok(None) };
    let time = TimeRange::new(groups[0].start, end);
    let dimensions = &plan.dimensions[..plan.outermost_dimension_count];
    let names = TagNames::new(dimensions.iter().map(String::as_bytes));
    // The tags of an outer query come first in `dimensions`, which must not affect the order.
    let mut by_name = Vec::from_iter(0..dimensions.len());
    by_name.sort_by_key(|at| &dimensions[*at]);
    let sorted_names = Vec::from_iter(by_name.iter().map(|at| dimensions[*at].clone().into_bytes()));
    let order = SeriesOrder::TagSets(sorted_names.clone());
    // One series per tag set is enough, and only the first SOFFSET + SLIMIT tag sets are needed.
    let kind = SchemaQueryKind::TopSeries { order, rows: scan.rows() };
    let end = if plan.slimit == 0 { u64::MAX } else { plan.soffset.saturating_add(plan.slimit) };
    let (mut sorted, mut tag_sets) = (BTreeMap::new(), TagSets::new());
    for key in fetch_series_keys(storage, scan, time, kind, end, context.limits().budget_bytes).await? {
        let values = names.values(&key);
        let sorted_values = Vec::from_iter(by_name.iter().map(|at| values[*at].clone()));
        sorted.insert(tag_set_sort_key(&sorted_names, &sorted_values), values);
        context.consume_cpu_budget(TAG_SET_NS).await?;
    }
    for (position, values) in (0..).zip(sorted.into_values()) {
        if (plan.soffset..end).contains(&position) {
            storage.keep_tag_set(&values);
            tag_sets.insert(values);
        }
        context.consume_cpu_budget(TAG_SET_NS).await?;
    }
    Ok((!tag_sets.is_empty()).then(|| TagSetSelection { time, tag_sets: Some(Rc::new(tag_sets)) }))
}

/// Returns the keys of the series that `scan` reads in `time`. `limit` applies per core; 0 means unlimited.
pub(crate) async fn series_keys<D: DataSource>(
    storage: &StepSource<'_, D>,
    scan: &MeasurementScan,
    time: TimeRange,
    limit: u64,
    budget_bytes: u64,
) -> Result<Vec<Vec<u8>>> {
    fetch_series_keys(storage, scan, time, storage.value_series_kind(), limit, budget_bytes).await
}

async fn fetch_series_keys<D: DataSource>(
    storage: &StepSource<'_, D>,
    scan: &MeasurementScan,
    time: TimeRange,
    kind: SchemaQueryKind,
    limit: u64,
    budget_bytes: u64,
) -> Result<Vec<Vec<u8>>> {
    let request = SchemaQuery { limit, ..scan.request(kind, time, budget_bytes) };
    query_series_keys(storage, &scan.measurement.policy, &request).await
}

async fn query_series_keys<D: DataSource>(
    storage: &StepSource<'_, D>,
    policy: &PolicyName,
    request: &SchemaQuery,
) -> Result<Vec<Vec<u8>>> {
    let replies = storage.query_schema(policy, request).await?;
    match merge_schema_replies(replies, &YieldBudget::new()).await {
        None => Ok(Vec::new()),
        Some(SchemaQueryReply::Series(keys)) => Ok(keys),
        Some(_) => Err(QueryError::statement("BUG: unexpected response type for a series key request")),
    }
}

/// Enforces `max-select-series` per shard group. The cores cannot do so, because each sees only its own
/// series. One that has only markers does not count.
pub(crate) async fn check_series_limit<D: DataSource>(
    storage: &StepSource<'_, D>,
    scan: &MeasurementScan,
    plan: &Plan,
    limits: &Limits,
) -> Result<()> {
    let time = time_range(plan.read_range.0, plan.read_range.1);
    let series = |time| scan.request(storage.value_series_kind(), time, limits.budget_bytes);
    check_series_count(storage, &scan.measurement.policy, time, series, limits.series_max).await
}

/// Like [`check_series_limit`]. `series` returns the query for the series of a shard group's range.
pub(crate) async fn check_series_count<D: DataSource>(
    storage: &StepSource<'_, D>,
    policy: &PolicyName,
    time: TimeRange,
    series: impl Fn(TimeRange) -> SchemaQuery,
    max: u64,
) -> Result<()> {
    if max == 0 {
        return Ok(());
    }
    for time in storage.group_ranges(policy, time) {
        let request = SchemaQuery { limit: max.saturating_add(1), ..series(time) };
        if query_series_keys(storage, policy, &request).await?.len() as u64 > max {
            return Err(QueryError::TooManySeries { requested: max.saturating_add(1), max });
        }
    }
    Ok(())
}
