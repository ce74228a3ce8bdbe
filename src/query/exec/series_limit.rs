//! Limits that InfluxDB applies per shard: SLIMIT, SOFFSET, and the input LIMIT of `top` and `bottom`.
//!
//! A tag set is one combination of values of the GROUP BY tags. SLIMIT selects among the tag sets of a shard,
//! whether or not they have rows in the time range. Tag sets are sorted by their tag keys first, so one with
//! the keys `dc` and `host` precedes one with only `host`. Shard groups hold different series, so a tag set
//! may be selected in one group and skipped in the next.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use tidemark_engine::model::{TagFilter, TagNames, TimeRange};
use tidemark_engine::scan::request::{
    ScanRequest, SchemaQuery, SchemaQueryKind, SchemaQueryReply, SeriesOrder,
};
use tidemark_engine::scan::top_series::tag_set_sort_key;
use tidemark_engine::task::yield_budget::YieldBudget;

use crate::context::Limits;
use crate::error::{QueryError, Result};
use crate::functions::reduce::Reduce;
use crate::plan::rewrite::time_range;
use crate::plan::{CallInput, CallNode, MeasurementScan, Plan};
use crate::rows::{RowBatch, SeriesId};
use crate::source::DataSource;
use crate::source::merge_schema::merge_schema_replies;

/// Maximum number of tag sets that are pushed down as a filter. It is small because the cores compare every
/// series with every tag set in the filter.
const PUSHDOWN_TAG_SETS_MAX: usize = 64;

/// A set of tag sets, each given as the values of the GROUP BY dimensions.
pub(crate) type TagSets = BTreeSet<Vec<Vec<u8>>>;

/// The tag sets to read in a time range. For SLIMIT, the range spans consecutive shard groups with the same
/// selection.
pub(crate) struct TagSetSelection {
    pub time: TimeRange,
    /// Each entry holds the values of the outermost query's GROUP BY tags.
    pub tag_sets: Rc<TagSets>,
}

impl TagSetSelection {
    /// Restricts `request` to this time range and, if there are few enough tag sets, to their series. The
    /// caller must still filter the result by `tag_sets`.
    pub(crate) fn narrowed(&self, request: &ScanRequest, plan: &Plan) -> ScanRequest {
        let mut narrowed = request.clone();
        narrowed.time =
            TimeRange::new(request.time.start.max(self.time.start), request.time.end.min(self.time.end));
        if self.tag_sets.len() > PUSHDOWN_TAG_SETS_MAX || !plan.can_filter_tag_sets() {
            return narrowed;
        }
        let equals = |(name, value): (&String, &Vec<u8>)| TagFilter::Equal {
            name: name.clone().into_bytes(),
            value: value.clone(),
        };
        let sets = self
            .tag_sets
            .iter()
            .map(|set| TagFilter::And(plan.dimensions.iter().zip(set).map(equals).collect()));
        let any_tag_set = TagFilter::Or(sets.collect());
        narrowed.series = Some(match narrowed.series.take() {
            Some(filter) => TagFilter::And(vec![filter, any_tag_set]),
            None => any_tag_set,
        });
        narrowed
    }
}

/// Applies SLIMIT and SOFFSET to each shard group. Omits groups in which no tag set is selected.
pub(crate) async fn select_tag_sets<D: DataSource>(
    storage: &D,
    scan: &MeasurementScan,
    plan: &Plan,
    budget_bytes: u64,
) -> Result<Vec<TagSetSelection>> {
    // As in InfluxDB, SOFFSET without SLIMIT selects nothing.
    if plan.slimit == 0 {
        return Ok(Vec::new());
    }
    let dimensions = &plan.dimensions[..plan.outermost_dimension_count];
    let names = TagNames::new(dimensions.iter().map(String::as_bytes));
    let order = SeriesOrder::TagSets(dimensions.iter().map(|name| name.clone().into_bytes()).collect());
    // One series per tag set is enough, and only the first SOFFSET + SLIMIT tag sets are needed.
    let kind = SchemaQueryKind::TopSeries { order, rows: scan.rows.clone() };
    let count_max = plan.soffset.saturating_add(plan.slimit);
    let mut selections: Vec<TagSetSelection> = Vec::new();
    for time in
        storage.group_ranges(&scan.measurement.policy, time_range(plan.read_range.0, plan.read_range.1))
    {
        let keys = fetch_series_keys(storage, scan, time, kind.clone(), count_max, budget_bytes).await?;
        let mut sorted_tag_sets: BTreeMap<Vec<u8>, Vec<Vec<u8>>> = BTreeMap::new();
        for key in &keys {
            let values = names.values(key);
            sorted_tag_sets.entry(tag_set_sort_key(dimensions, &values)).or_insert(values);
        }
        let skip = usize::try_from(plan.soffset).unwrap_or(usize::MAX);
        let count = usize::try_from(plan.slimit).unwrap_or(usize::MAX);
        let mut tag_sets = TagSets::new();
        tag_sets.extend(sorted_tag_sets.into_values().skip(skip).take(count));
        if tag_sets.is_empty() {
            continue;
        }
        match selections.last_mut() {
            Some(last) if *last.tag_sets == tag_sets => last.time.end = time.end,
            _ => selections.push(TagSetSelection { time, tag_sets: Rc::new(tag_sets) }),
        }
    }
    Ok(selections)
}

/// Returns the keys of the series that `scan` reads in `time`. `limit` applies per core; 0 means unlimited.
pub(crate) async fn series_keys<D: DataSource>(
    storage: &D,
    scan: &MeasurementScan,
    time: TimeRange,
    limit: u64,
    budget_bytes: u64,
) -> Result<Vec<Vec<u8>>> {
    fetch_series_keys(storage, scan, time, SchemaQueryKind::Series, limit, budget_bytes).await
}

async fn fetch_series_keys<D: DataSource>(
    storage: &D,
    scan: &MeasurementScan,
    time: TimeRange,
    kind: SchemaQueryKind,
    limit: u64,
    budget_bytes: u64,
) -> Result<Vec<Vec<u8>>> {
    let request = SchemaQuery {
        shards: Vec::new(),
        measurements: Some(vec![scan.measurement.schema.measurement.clone()]),
        time,
        series: scan.series.clone(),
        kind,
        limit,
        budget_bytes,
    };
    match merge_schema_replies(
        storage.query_schema(&scan.measurement.policy, &request).await?,
        &YieldBudget::new(),
    )
    .await
    {
        None => Ok(Vec::new()),
        Some(SchemaQueryReply::Series(keys)) => Ok(keys),
        Some(_) => Err(QueryError::statement("BUG: unexpected response type for a series key request")),
    }
}

/// Enforces `max-select-series` per shard group. The cores cannot do so, because each sees only its own
/// series.
pub(crate) async fn check_series_limit<D: DataSource>(
    storage: &D,
    scan: &MeasurementScan,
    plan: &Plan,
    limits: &Limits,
) -> Result<()> {
    let max = limits.series_max;
    if max == 0 {
        return Ok(());
    }
    for time in
        storage.group_ranges(&scan.measurement.policy, time_range(plan.read_range.0, plan.read_range.1))
    {
        let keys = series_keys(storage, scan, time, max.saturating_add(1), limits.budget_bytes).await?;
        if keys.len() as u64 > max {
            return Err(QueryError::TooManySeries { requested: max.saturating_add(1), max });
        }
    }
    Ok(())
}

/// Limits the input of `top(f, n)` and `bottom(f, n)`. With a LIMIT, InfluxDB reads only the first LIMIT +
/// OFFSET + 1 rows of each tag set in each shard group.
pub(crate) struct TopInputLimit {
    /// Position of the column whose values are counted.
    column: usize,
    /// The number of rows to keep per series and shard group.
    rows_max: u64,
    /// The time ranges of the shard groups.
    ranges: Vec<TimeRange>,
    /// The series of the last batch.
    series: Option<Rc<SeriesId>>,
    /// The time range of the current shard group.
    range: Option<TimeRange>,
    /// The number of non-null values seen in the current series and shard group.
    values_seen: u64,
}

impl TopInputLimit {
    /// Returns `None` if the limit does not apply to the plan.
    pub(crate) fn for_plan<D: DataSource>(plan: &Plan, scan: &MeasurementScan, storage: &D) -> Option<Self> {
        let [call] = plan.calls.as_slice() else { return None };
        let CallNode::Reduce { function, input: CallInput::Column(column), group_by, .. } = &call.node else {
            return None;
        };
        let is_limited = matches!(function, Reduce::Top(_) | Reduce::Bottom(_)) && group_by.is_empty();
        if !is_limited || (plan.limit == 0 && plan.offset == 0) {
            return None;
        }
        Some(Self {
            column: *column,
            rows_max: plan.limit.saturating_add(plan.offset).saturating_add(1),
            ranges: storage
                .group_ranges(&scan.measurement.policy, time_range(plan.read_range.0, plan.read_range.1)),
            series: None,
            range: None,
            values_seen: 0,
        })
    }

    /// Removes the rows beyond the limit.
    pub(crate) fn apply(&mut self, batch: &mut RowBatch) {
        if self.series.as_ref() != Some(&batch.series) {
            self.series = Some(batch.series.clone());
            (self.range, self.values_seen) = (None, 0);
        }
        let mut retained = Vec::with_capacity(batch.times.len());
        for (row, &time) in batch.times.iter().enumerate() {
            if self.range.is_none_or(|range| !range.contains(time)) {
                let at = self.ranges.partition_point(|range| range.end <= time);
                self.range = self.ranges.get(at).copied();
                self.values_seen = 0;
            }
            if batch.columns[self.column].is_present(row) {
                self.values_seen += 1;
                if self.values_seen <= self.rows_max {
                    retained.push(row);
                }
            }
        }
        if retained.len() < batch.times.len() {
            batch.retain_rows(&retained);
        }
    }
}
