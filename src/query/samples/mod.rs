//! Reads series as Prometheus sees them: one per label set, with at most one sample per millisecond.
//!
//! The sink gets chunks whose `tags` are the labels, including `__name__`, and which [`columns`] takes apart.
//! Series come in label order, except where [`ResultSink::set_ordered`] says otherwise:
//!
//! - The cores sort each measurement by [`label_set`], and measurements are read in the order of their names.
//! - A series with a label that sorts before `__name__`, such as `UUID`, precedes all that have none. Such
//!   series are read first, and are unordered if they come from several measurements.
//! - Below feature level 6, the cores group by tag keys, and all series are unordered.

mod lengths;
mod rows;
mod selector;
pub mod xor;

use std::borrow::Cow;

use tidemark_engine::data::TagFilter;
use tidemark_engine::scan::label_set::{self, Labels, METRIC_NAME};
use tidemark_engine::scan::request::{
    MeasurementSchema, ScanColumn, ScanGroup, ScanOutput, ScanRequest, SchemaQuery, SchemaQueryKind,
    SchemaQueryReply,
};
use tidemark_engine::task::YieldBudget;
use tidemark_influxql::ast::{Regex, SelectStatement, Source};
use tidemark_model::{FieldType, MARKER_FIELD};

pub use self::lengths::UNCHECKED_BYTES_MAX;
use self::lengths::UncheckedOutput;
use self::rows::Samples;
pub use self::rows::columns;
use self::selector::{LabelTester, MATCH_NS};
pub use self::selector::{Matcher, Selector, Values};
use crate::context::QueryContext;
use crate::error::{QueryError, Result, bail};
use crate::exec::merge::MergedScan;
use crate::exec::read_ahead::{ReadAhead, StepSource};
use crate::exec::series_limit::check_series_count;
use crate::result::ResultSink;
use crate::source::merge_schema::merge_schema_replies;
use crate::source::{ChunkStream, DataSource, PolicyName, resolve_policy};
use crate::tag_filter::{regex_filter, value_filter};

const VALUE_FIELD: &[u8] = b"value";

const MILLISECOND_NS: i64 = 1_000_000;

/// Estimated costs in nanoseconds, including the sink's: of a sample, and of a chunk or a measurement.
const SAMPLE_NS: u64 = 20;
const CHUNK_NS: u64 = 2_000;

/// Sends the series of `selector` to `sink`, from the retention policy that `statement` reads.
///
/// `warning` is asked before the first series, so that the sink can refuse a read before it has any output.
pub async fn read_samples<D: DataSource>(
    source: &D,
    statement: &SelectStatement,
    selector: &Selector,
    context: &QueryContext,
    warning: &dyn Fn() -> Option<String>,
    sink: &mut dyn ResultSink,
) -> Result<()> {
    let [Source::Measurement(measurement)] = statement.sources.as_slice() else {
        bail!("BUG: a remote read must have one source");
    };
    let (policy, unchecked) = (resolve_policy(source, measurement)?, UncheckedOutput::default());
    let tester = LabelTester::new(selector, context);
    let mut read = Read { source, policy, selector, context, schemas: Vec::new(), unchecked, tester };
    read.schemas = read.find_schemas().await?;
    let schemas = &read.schemas;
    if let Some(text) = warning() {
        sink.message("warning", &text).await?;
    }
    let all = |part| schemas.iter().map(move |schema| (schema, part));
    if !selector.has_label_sets || schemas.iter().any(|it| str::from_utf8(&it.measurement).is_err()) {
        sink.set_ordered(false);
        return read.send(&Vec::from_iter(all(Part::Whole)), sink).await;
    }
    if schemas.len() == 1 {
        return read.send(&Vec::from_iter(all(Part::Whole)), sink).await;
    }
    let early =
        Vec::from_iter(all(Part::Early).filter(|(schema, _)| early_filters(schema, false).next().is_some()));
    sink.set_ordered(early.len() < 2);
    read.send(&early, sink).await?;
    sink.set_ordered(true);
    read.send(&Vec::from_iter(all(Part::Late)), sink).await
}

/// The series of a measurement that one scan reads.
#[derive(Clone, Copy)]
enum Part {
    Whole,
    /// Those that pass one of the [`early_filters`].
    Early,
    Late,
}

impl Part {
    /// Returns the filter for those series of this part that pass `filters`.
    fn filter(self, schema: &MeasurementSchema, mut filters: Vec<TagFilter>) -> Option<TagFilter> {
        match self {
            Self::Whole => {}
            Self::Early => filters.push(TagFilter::any(early_filters(schema, false))),
            Self::Late => filters.extend(early_filters(schema, true)),
        }
        if filters.len() > 1 { Some(TagFilter::all(filters)) } else { filters.pop() }
    }
}

/// Returns a filter for each way in which a series can have a label that sorts before `__name__`.
fn early_filters(schema: &MeasurementSchema, is_negated: bool) -> impl Iterator<Item = TagFilter> {
    let is_early = |label: &[u8]| String::from_utf8_lossy(label).as_bytes() < METRIC_NAME;
    schema.tag_keys.iter().filter_map(move |key| match label_set::edited_label(key) {
        None => is_early(key).then(|| value_filter("", key.clone(), !is_negated)),
        // A value of only backslashes has no tag besides its edits.
        Some(label) => is_early(label)
            .then(|| regex_filter(&Regex { pattern: "^b+$".to_owned() }, key.clone(), is_negated)),
    })
}

/// Returns the dimensions for nodes that cannot group by label set.
fn label_keys(schema: &MeasurementSchema) -> impl Iterator<Item = &Vec<u8>> {
    schema.tag_keys.iter().filter(|key| *key != METRIC_NAME)
}

struct Read<'a, D> {
    source: &'a D,
    policy: PolicyName,
    selector: &'a Selector,
    context: &'a QueryContext,
    schemas: Vec<MeasurementSchema>,
    unchecked: UncheckedOutput,
    tester: LabelTester<'a>,
}

impl<D: DataSource> Read<'_, D> {
    /// Returns the matching measurements that may have samples, sorted by name.
    async fn find_schemas(&self) -> Result<Vec<MeasurementSchema>> {
        let (selector, measurements) = (self.selector, self.selector.listed_names());
        if selector.time.is_empty() || measurements.as_ref().is_some_and(Vec::is_empty) {
            return Ok(Vec::new());
        }
        let request = SchemaQuery {
            shards: Vec::new(),
            series: selector.name_filter.clone().filter(|_| measurements.is_none()),
            measurements,
            time: selector.time,
            kind: if selector.has_label_sets {
                SchemaQueryKind::StoredSchema
            } else {
                SchemaQueryKind::Schema
            },
            limit: 0,
            budget_bytes: self.context.limits().budget_bytes,
        };
        let replies = self.source.query_schema(&self.policy, &request).await?;
        let mut matching = Vec::new();
        if let Some(SchemaQueryReply::Schema(all)) = merge_schema_replies(replies, &YieldBudget::new()).await
        {
            for schema in all {
                self.context
                    .consume_cpu_budget(CHUNK_NS + MATCH_NS * selector.name_matchers.len() as u64)
                    .await?;
                if schema.fields.iter().any(|(name, _)| name == VALUE_FIELD || name == MARKER_FIELD)
                    && selector.name_matchers.iter().all(|matcher| matcher.matches(&schema.measurement))
                {
                    matching.push(schema);
                }
            }
        }
        Ok(matching)
    }

    async fn send(&self, scans: &[(&MeasurementSchema, Part)], sink: &mut dyn ResultSink) -> Result<()> {
        let mut ahead = ReadAhead::new(self.source, self.context, scans.len());
        for (index, (schema, _)) in scans.iter().enumerate() {
            let opened =
                ahead.take(index, |at, storage| Box::pin(self.open(scans[at].0, scans[at].1, storage)));
            let scan = opened.await?;
            self.send_scan(schema, scan, &mut || ahead.reclaim_memory(), sink).await?;
        }
        Ok(())
    }

    async fn open(
        &self,
        schema: &MeasurementSchema,
        part: Part,
        storage: StepSource<'_, D>,
    ) -> Result<MergedScan<D::Stream>> {
        let limits = self.context.limits();
        let series = |time| SchemaQuery {
            shards: Vec::new(),
            measurements: Some(vec![schema.measurement.clone()]),
            time,
            series: part.filter(schema, self.selector.unedited_filters(schema)),
            kind: storage.value_series_kind(),
            limit: 0,
            budget_bytes: limits.budget_bytes,
        };
        check_series_count(&storage, &self.policy, self.selector.time, series, limits.series_max).await?;
        Ok(MergedScan::new(storage.scan(&self.policy, &self.scan_request(schema, part)).await?, false))
    }

    fn scan_request(&self, schema: &MeasurementSchema, part: Part) -> ScanRequest {
        ScanRequest {
            shards: Vec::new(),
            measurement: schema.measurement.clone(),
            time: self.selector.time,
            series: part.filter(schema, self.selector.scan_filters(schema)),
            rows: None,
            columns: vec![
                ScanColumn::Field { name: VALUE_FIELD.to_vec(), as_type: FieldType::Float, cast: true },
                ScanColumn::Field { name: MARKER_FIELD.to_vec(), as_type: FieldType::Integer, cast: false },
            ],
            dimensions: match self.selector.has_label_sets {
                true => vec![label_set::DIMENSION.to_vec()],
                false => label_keys(schema).cloned().collect(),
            },
            descending: false,
            derivations: Vec::new(),
            output: ScanOutput::Rows { limit: 0, lookahead: false },
            budget_bytes: self.context.limits().budget_bytes,
            series_max: 0,
        }
    }

    /// Sends each chunk only once the next is known, because a millisecond can span both.
    async fn send_scan(
        &self,
        schema: &MeasurementSchema,
        mut scan: MergedScan<impl ChunkStream>,
        reclaim_memory: &mut dyn FnMut(),
        sink: &mut dyn ResultSink,
    ) -> Result<()> {
        // The labels are `None` if the selector rejects them.
        let mut held: Option<(ScanGroup, Option<Labels>, Samples)> = None;
        let matchers = self.selector.remaining_matchers(schema);
        let mut allowed_series = self.tested_series_max(!matchers.is_empty());
        while let Some(chunk) = scan.next(None).await? {
            let rows = chunk.times.len() as u64;
            self.check_lengths_in_time(&chunk, sink).await?;
            let samples = Samples::new(chunk.times, chunk.columns)?;
            let labels = match held.take() {
                Some((group, labels, mut previous)) if group == chunk.group => {
                    previous.yield_to(&samples);
                    previous.send(labels.clone(), sink).await?;
                    labels
                }
                other => {
                    if let Some((_, labels, previous)) = other {
                        previous.send(labels, sink).await?;
                    }
                    let labels = self.labels(schema, &chunk.group);
                    let is_match = self.tester.matches(&labels, &matchers).await?;
                    let counts = is_match && samples.value_rows > 0;
                    let max = self.context.limits().series_max;
                    let too_many = QueryError::TooManySeries { requested: max.saturating_add(1), max };
                    allowed_series = allowed_series.checked_sub(counts.into()).ok_or(too_many)?;
                    is_match.then_some(labels)
                }
            };
            if labels.is_some() {
                self.context.count_points(samples.value_rows)?;
            }
            held = Some((chunk.group, labels, samples));
            reclaim_memory();
            let cost_ns = CHUNK_NS + MATCH_NS * matchers.len() as u64 + SAMPLE_NS * rows;
            self.context.consume_cpu_budget(cost_ns).await?;
        }
        self.context.record_scan_peak(scan.peak_bytes());
        drop(scan);
        match held {
            Some((_, labels, last)) => last.send(labels, sink).await,
            None => Ok(()),
        }
    }

    /// Returns how many series a scan may yield. The check before it cannot count those that the coordinator
    /// tests, so they get the sum of the limits of all shard groups.
    fn tested_series_max(&self, has_tests: bool) -> u64 {
        match self.context.limits().series_max {
            max @ 1.. if has_tests => {
                max.saturating_mul(self.source.group_ranges(&self.policy, self.selector.time).len() as u64)
            }
            _ => u64::MAX,
        }
    }

    fn labels(&self, schema: &MeasurementSchema, group: &ScanGroup) -> Labels {
        if let ([encoded], true) = (group.values.as_slice(), self.selector.has_label_sets) {
            return label_set::decode(encoded);
        }
        let tags =
            label_keys(schema).zip(&group.values).map(|(key, value)| (Cow::from(key), Cow::from(value)));
        let mut encoded = Vec::new();
        label_set::encode(Cow::from(&schema.measurement), tags, &mut encoded);
        label_set::decode(&encoded)
    }
}
