//! A simple in-memory [`DataSource`] for tests. It spreads its series over two simulated cores.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use futures_lite::future::block_on;
use tidemark_engine::Result as EngineResult;
use tidemark_engine::data::{Column, TagFilter};
use tidemark_engine::scan::OutputRows;
use tidemark_engine::scan::candidates::CandidateTable;
use tidemark_engine::scan::derive::Derivations;
use tidemark_engine::scan::filter::{IntegerDivision, Program, SeriesMatch};
use tidemark_engine::scan::partial::PartialTable;
use tidemark_engine::scan::request::{
    Groups, MeasurementSchema, ScanChunk, ScanColumn, ScanCost, ScanGroup, ScanOutput, ScanRequest,
    SchemaQuery, SchemaQueryKind, SchemaQueryReply,
};
use tidemark_engine::task::YieldBudget;
use tidemark_model::{FieldType, MARKER_FIELD, TimeRange, Value, series_key};

use super::batch::{BatchReply, BufferedScan, Read, ReadResult, Reads};
use super::{ChunkStream, DataSource, PolicyName};
use crate::error::{QueryError, Result};

type Fields = BTreeMap<Vec<u8>, Value>;

/// Stores rows by retention policy and series.
#[derive(Debug, Default)]
pub(crate) struct MemorySource {
    /// Database → (default retention policy, retention policies).
    databases: BTreeMap<String, (String, Vec<String>)>,
    rows: BTreeMap<PolicyName, BTreeMap<Vec<u8>, BTreeMap<i64, Fields>>>,
    /// The base cost reported for a scan. Series and value counts are added to it.
    pub base_cost: ScanCost,
    /// The number of chunks that scans may still return before they block forever. `None` means unlimited.
    pub chunks_left: Rc<Cell<Option<usize>>>,
    /// Makes the source act like a cluster with nodes of an older release.
    pub lacks_extended_scans: bool,
    pub lacks_exact_sums: bool,
    pub lacks_batches: bool,
    /// The most reads of a batch that the last core answers, if there is a limit.
    pub batch_results_max: Option<usize>,
    /// The most tag sets in a chunk, if there is a limit.
    pub chunk_tag_sets_max: Option<usize>,
    /// If there are any, each series moves to the other core from one shard group to the next.
    pub shard_groups: Vec<TimeRange>,
    /// The requests of all scans so far.
    pub scans: RefCell<Vec<ScanRequest>>,
    /// The number of schema queries for series keys so far.
    pub series_lookups: Cell<usize>,
}

/// The number of streams per scan.
const CORES: u64 = 2;
/// The rows per chunk. It is small so that tests cross chunk boundaries.
const CHUNK_ROWS: usize = 7;
/// The simulated shard group duration. Field types are tracked per group.
const SHARD_GROUP_DURATION_NS: i64 = 7 * 86_400_000_000_000;

impl MemorySource {
    pub(crate) fn create_database(&mut self, name: &str) {
        self.databases
            .entry(name.to_string())
            .or_insert_with(|| ("autogen".to_string(), vec!["autogen".to_string()]));
    }

    pub(crate) fn create_retention_policy(&mut self, database: &str, name: &str, default: bool) {
        self.create_database(database);
        if let Some((default_policy, policies)) = self.databases.get_mut(database) {
            if default {
                *default_policy = name.to_string();
            }
            if !policies.iter().any(|existing| existing == name) {
                policies.push(name.to_string());
            }
        }
    }

    pub(crate) fn write(&mut self, policy: &PolicyName, key: &[u8], time: i64, fields: Fields) {
        let rows = self.rows.entry(policy.clone()).or_default();
        let row = rows.entry(key.to_vec()).or_default().entry(time).or_default();
        row.extend(fields);
    }

    fn series<'a>(
        &'a self,
        policy: &PolicyName,
        measurement: &'a [u8],
    ) -> impl Iterator<Item = (&'a Vec<u8>, &'a BTreeMap<i64, Fields>)> {
        self.rows
            .get(policy)
            .into_iter()
            .flatten()
            .filter(move |(key, _)| series_key::measurement(key).as_ref() == measurement)
    }

    fn schemas(&self, policy: &PolicyName, time: TimeRange, hides_markers: bool) -> Vec<MeasurementSchema> {
        let is_listed = |name: &Vec<u8>| !hides_markers || name != MARKER_FIELD;
        let mut schemas: BTreeMap<Vec<u8>, MeasurementSchema> = BTreeMap::new();
        for (key, rows) in self.rows.get(policy).into_iter().flatten() {
            let measurement = series_key::measurement(key).into_owned();
            let is_in_overlapping_group = |at: i64| {
                let start = at.div_euclid(SHARD_GROUP_DURATION_NS) * SHARD_GROUP_DURATION_NS;
                TimeRange::new(start, start.saturating_add(SHARD_GROUP_DURATION_NS)).overlaps(&time)
            };
            if !rows.iter().any(|(at, fields)| is_in_overlapping_group(*at) && fields.keys().any(is_listed)) {
                continue;
            }
            let schema = schemas.entry(measurement.clone()).or_default();
            schema.measurement = measurement;
            for (name, _) in series_key::tags(key) {
                schema.tag_keys.push(name.into_owned());
            }
            for (_, fields) in rows.iter().filter(|(at, _)| is_in_overlapping_group(**at)) {
                for (name, value) in fields.iter().filter(|(name, _)| is_listed(name)) {
                    schema.fields.push((name.clone(), value.field_type()));
                }
            }
        }
        schemas
            .into_values()
            .map(|mut schema| {
                schema.fields.sort();
                schema.fields.dedup();
                schema.tag_keys.sort();
                schema.tag_keys.dedup();
                schema
            })
            .collect()
    }
}

/// A stream of precomputed chunks.
pub struct MemoryStream {
    chunks: VecDeque<ScanChunk>,
    chunks_left: Rc<Cell<Option<usize>>>,
}

impl ChunkStream for MemoryStream {
    fn buffered(scan: BufferedScan) -> Self {
        Self { chunks: scan.chunks.collect(), chunks_left: Rc::default() }
    }

    async fn next(&mut self) -> EngineResult<Option<ScanChunk>> {
        match self.chunks_left.get() {
            Some(0) => std::future::pending().await,
            left => self.chunks_left.set(left.map(|left| left - 1)),
        }
        Ok(self.chunks.pop_front())
    }

    fn peak_bytes(&self) -> u64 {
        0
    }
}

impl DataSource for MemorySource {
    type Stream = MemoryStream;

    fn supports_extended_scans(&self) -> bool {
        !self.lacks_extended_scans
    }

    fn has_exact_sums(&self) -> bool {
        !self.lacks_exact_sums
    }

    fn resolve_policy(&self, database: &str, retention_policy: &str) -> Result<PolicyName> {
        let Some((default, policies)) = self.databases.get(database) else {
            return Err(QueryError::not_found(format!("database not found: {database}")));
        };
        let name = if retention_policy.is_empty() { default } else { retention_policy };
        if !policies.iter().any(|existing| existing == name) {
            return Err(QueryError::not_found(format!("retention policy not found: {name}")));
        }
        Ok(PolicyName { database: database.to_string(), retention_policy: name.to_string() })
    }

    fn policies(&self, database: &str) -> Result<Vec<PolicyName>> {
        let Some((_, policies)) = self.databases.get(database) else {
            return Err(QueryError::not_found(format!("database not found: {database}")));
        };
        Ok(policies
            .iter()
            .map(|name| PolicyName { database: database.to_string(), retention_policy: name.clone() })
            .collect())
    }

    fn group_ranges(&self, _policy: &PolicyName, time: TimeRange) -> Vec<TimeRange> {
        let groups = self.shard_groups.iter().copied().filter(|group| group.overlaps(&time));
        if self.shard_groups.is_empty() { vec![TimeRange::ALL] } else { groups.collect() }
    }

    fn shard_count(&self, _policy: &PolicyName, _time: TimeRange) -> u64 {
        1
    }

    async fn query_schema(
        &self,
        policy: &PolicyName,
        request: &SchemaQuery,
    ) -> Result<Vec<SchemaQueryReply>> {
        let mut schemas = self.schemas(policy, request.time, request.kind.hides_markers());
        if let Some(names) = &request.measurements {
            schemas.retain(|schema| names.contains(&schema.measurement));
        }
        Ok(vec![match &request.kind {
            SchemaQueryKind::Measurements => {
                SchemaQueryReply::Measurements(schemas.into_iter().map(|schema| schema.measurement).collect())
            }
            SchemaQueryKind::Schema | SchemaQueryKind::StoredSchema => SchemaQueryReply::Schema(schemas),
            // Returning more series than requested is allowed.
            SchemaQueryKind::Series | SchemaQueryKind::ValueSeries | SchemaQueryKind::TopSeries { .. } => {
                self.series_lookups.update(|count| count + 1);
                let is_selected =
                    |key: &[u8]| schemas.iter().any(|it| *it.measurement == *series_key::measurement(key));
                let keys = self.rows.get(policy).into_iter().flatten().map(|(key, _)| key);
                let is_match =
                    |key: &&Vec<u8>| request.series.as_ref().is_none_or(|filter| matches_filter(filter, key));
                SchemaQueryReply::Series(
                    keys.filter(|key| is_selected(key)).filter(is_match).cloned().collect(),
                )
            }
            SchemaQueryKind::TagValues { keys } => {
                let mut values = Vec::new();
                for key in self.rows.get(policy).into_iter().flatten().map(|(key, _)| key) {
                    for (name, value) in series_key::tags(key) {
                        if keys.iter().any(|requested| requested == name.as_ref()) {
                            values.push((
                                series_key::measurement(key).into_owned(),
                                name.into_owned(),
                                value.into_owned(),
                            ));
                        }
                    }
                }
                values.sort();
                values.dedup();
                SchemaQueryReply::TagValues(values)
            }
            SchemaQueryKind::Page(_) => unreachable!("this source does not support pages"),
            SchemaQueryKind::Cost => {
                let requested = request.measurements.as_deref().unwrap_or_default();
                let is_match =
                    |key: &&Vec<u8>| request.series.as_ref().is_none_or(|filter| matches_filter(filter, key));
                let mut cost = self.base_cost;
                for (_, rows) in
                    requested.iter().flat_map(|name| self.series(policy, name)).filter(|row| is_match(&row.0))
                {
                    let rows = rows.range(request.time.start..request.time.end.max(request.time.start));
                    cost.series += 1;
                    cost.cached_values += rows.map(|(_, fields)| fields.len() as u64).sum::<u64>();
                }
                SchemaQueryReply::Cost(cost)
            }
        }])
    }

    async fn scan(&self, policy: &PolicyName, request: &ScanRequest) -> Result<Vec<MemoryStream>> {
        self.scans.borrow_mut().push(request.clone());
        let mut streams = Vec::new();
        for core in 0..CORES {
            let (chunks, left) = (self.scan_core(policy, request, core)?, self.chunks_left.clone());
            streams.push(MemoryStream { chunks, chunks_left: left });
        }
        Ok(streams)
    }

    fn supports_batches(&self) -> bool {
        !self.lacks_batches && self.chunks_left.get().is_none()
    }

    async fn read_batch(&self, policy: &PolicyName, reads: &Reads, _: u64) -> Result<Vec<BatchReply>> {
        let mut replies = Vec::new();
        for read in reads.iter() {
            let results: Vec<ReadResult> = match &**read {
                Read::Scan(request) => {
                    let Ok(streams) = self.scan(policy, request).await else { break };
                    let result =
                        |it: MemoryStream| ReadResult::Scan { chunks: it.chunks.into(), peak_bytes: 0 };
                    streams.into_iter().map(result).collect()
                }
                Read::Lookup(request) => {
                    self.query_schema(policy, request).await?.into_iter().map(ReadResult::Lookup).collect()
                }
            };
            replies.resize_with(results.len(), BatchReply::default);
            replies.iter_mut().zip(results).for_each(|(reply, result)| reply.results.push(result));
            YieldBudget::new().consume_at_least(0).await;
        }
        let mut last = replies.pop().unwrap_or_default();
        last.results.truncate(self.batch_results_max.unwrap_or(usize::MAX));
        replies.push(last);
        Ok(replies)
    }
}

impl MemorySource {
    fn scan_core(
        &self,
        policy: &PolicyName,
        request: &ScanRequest,
        core: u64,
    ) -> Result<VecDeque<ScanChunk>> {
        let program = match &request.rows {
            None => None,
            Some(expr) => Some(Program::compile(expr, IntegerDivision::Integer)?),
        };
        // Group → rows as (time, key, values).
        let mut groups: BTreeMap<ScanGroup, Vec<(i64, Vec<u8>, Vec<Option<Value>>)>> = BTreeMap::new();
        for (key, rows) in self.series(policy, &request.measurement) {
            if !request.series.as_ref().is_none_or(|filter| matches_filter(filter, key)) {
                continue;
            }
            let first_core = series_key::hash(key) % CORES;
            let tag =
                |name: &[u8]| series_key::tag_value(key, name).map(|value| Cow::Owned(value.into_owned()));
            let series_match = program.as_ref().map(|program| program.match_series(&tag));
            let group = ScanGroup {
                values: request
                    .dimensions
                    .iter()
                    .map(|name| series_key::tag_value(key, name).unwrap_or_default().into_owned())
                    .collect(),
            };
            for (time, fields) in rows.range(request.time.start..request.time.end.max(request.time.start)) {
                let shard_group = self.shard_groups.partition_point(|range| range.end <= *time);
                if (first_core + shard_group as u64) % CORES != core {
                    continue;
                }
                let is_match = match (&program, &series_match) {
                    (Some(program), Some(SeriesMatch::Rows(series))) => {
                        let columns: Vec<Option<Column>> = program
                            .fields()
                            .iter()
                            .map(|name| {
                                fields.get(name).map(|value| {
                                    let mut column = Column::empty(value.field_type());
                                    column.push(Some(value));
                                    column
                                })
                            })
                            .collect();
                        let columns: Vec<Option<&Column>> = columns.iter().map(Option::as_ref).collect();
                        series.select(&[*time], &columns).get(0)
                    }
                    (_, Some(SeriesMatch::None)) => false,
                    _ => true,
                };
                if !is_match {
                    continue;
                }
                let mut has_field_value = false;
                let values: Vec<Option<Value>> = request
                    .columns
                    .iter()
                    .map(|column| match column {
                        ScanColumn::Tag { name } => {
                            series_key::tag_value(key, name).map(|value| Value::String(value.into_owned()))
                        }
                        ScanColumn::Field { name, as_type, .. } => {
                            let value = fields.get(name).and_then(|value| convert(value, *as_type));
                            has_field_value |= value.is_some();
                            value
                        }
                    })
                    .collect();
                if has_field_value {
                    groups.entry(group.clone()).or_default().push((*time, key.clone(), values));
                }
            }
        }
        let mut chunks = VecDeque::new();
        for (group, mut rows) in groups {
            rows.sort_by(|a, b| (a.0, &a.1).cmp(&(b.0, &b.1)));
            match &request.output {
                ScanOutput::Partials { window, calls } => {
                    let mut table =
                        PartialTable::new(*window, request.time.start, calls, &request.column_types());
                    for (_, rows) in derived_series(request, rows)? {
                        table.add_rows(&rows.times, &rows.columns);
                        for (at, call) in calls.iter().enumerate() {
                            let column = &rows.columns[call.column];
                            block_on(table.add_to_sketch(at, &rows.times, column, &YieldBudget::new()));
                        }
                    }
                    chunks.extend(block_on(table.into_chunks(
                        group,
                        request.descending,
                        &YieldBudget::new(),
                    )));
                }
                ScanOutput::Candidates(selection) => {
                    let mut table = CandidateTable::new(selection.clone(), request.descending);
                    for (key, rows) in derived_series(request, rows)? {
                        table.begin_series();
                        table.add_rows(&key, &rows.times, &rows.columns)?;
                    }
                    chunks.extend(block_on(table.finish(&group, &YieldBudget::new())));
                }
                ScanOutput::Rows { lookahead, .. } => {
                    if request.descending {
                        rows.sort_by(|a, b| b.0.cmp(&a.0).then(a.1.cmp(&b.1)));
                    }
                    if *lookahead {
                        sort_for_lookahead(&mut rows);
                    }
                    let mut rest = rows.as_slice();
                    while !rest.is_empty() {
                        // A descending query reverses ties only within a chunk.
                        let is_tied =
                            |end: usize| request.descending && !lookahead && rest[end - 1].0 == rest[end].0;
                        let rows;
                        (rows, rest) = rest.split_at(
                            (CHUNK_ROWS..rest.len()).find(|end| !is_tied(*end)).unwrap_or(rest.len()),
                        );
                        let mut series_keys: Vec<Vec<u8>> = Vec::new();
                        let mut series = Vec::new();
                        for (_, key, _) in rows {
                            let at = series_keys.iter().position(|existing| existing == key).unwrap_or_else(
                                || {
                                    series_keys.push(key.clone());
                                    series_keys.len() - 1
                                },
                            );
                            series.push(at as u32);
                        }
                        chunks.push_back(ScanChunk::Rows {
                            groups: Groups::one(&group, rows.len()),
                            times: rows.iter().map(|row| row.0).collect(),
                            columns: columns_of(request, rows),
                            series,
                            series_keys: series_keys.iter().collect(),
                        });
                    }
                }
            }
        }
        let mut chunks: Vec<ScanChunk> = chunks.into();
        if request.descending {
            chunks.sort_by(|a, b| b.groups().values(0).cmp(&a.groups().values(0)));
        }
        chunks.dedup_by(|next, chunk| {
            Some(chunk.groups().len()) != self.chunk_tag_sets_max
                && chunk.has_room()
                && chunk.try_append(next)
        });
        Ok(chunks.into())
    }
}

/// Reorders rows as a scan with `lookahead` set does: each row is ordered by the position of the previous row
/// in its series.
fn sort_for_lookahead(rows: &mut Vec<(i64, Vec<u8>, Vec<Option<Value>>)>) {
    let mut last_row_by_series: BTreeMap<Vec<u8>, usize> = BTreeMap::new();
    // Rows are ordered by time, then by key. A series' first row has no predecessor and sorts first.
    let mut order: Vec<(Option<usize>, usize)> = Vec::new();
    for (at, (_, key, _)) in rows.iter().enumerate() {
        order.push((last_row_by_series.insert(key.clone(), at), at));
    }
    order.sort();
    let reordered: Vec<_> = order.iter().map(|(_, at)| rows[*at].clone()).collect();
    *rows = reordered;
}

/// Splits the rows of a tag set by series, and applies the request's derivations.
fn derived_series(
    request: &ScanRequest,
    mut rows: Vec<(i64, Vec<u8>, Vec<Option<Value>>)>,
) -> Result<Vec<(Vec<u8>, OutputRows)>> {
    let (derivations, mut derived) = (Derivations::compile(&request.derivations)?, Vec::new());
    rows.sort_by(|a, b| (&a.1, a.0).cmp(&(&b.1, b.0)));
    for rows in rows.chunk_by(|a, b| a.1 == b.1) {
        let key = rows[0].1.clone();
        let Some(series) = derivations.for_series(&key) else { continue };
        let rows =
            OutputRows { times: rows.iter().map(|row| row.0).collect(), columns: columns_of(request, rows) };
        derived.push((key, derivations.apply(&series, rows)?));
    }
    Ok(derived)
}

fn columns_of(request: &ScanRequest, rows: &[(i64, Vec<u8>, Vec<Option<Value>>)]) -> Vec<Column> {
    let mut columns: Vec<Column> =
        request.columns.iter().map(|column| Column::empty(column.field_type())).collect();
    for (_, _, values) in rows {
        for (column, value) in columns.iter_mut().zip(values) {
            column.push(value.as_ref());
        }
    }
    columns
}

fn convert(value: &Value, to: FieldType) -> Option<Value> {
    Some(match (value, to) {
        (value, to) if value.field_type() == to => value.clone(),
        (Value::Integer(value), FieldType::Float) => Value::Float(*value as f64),
        (Value::Unsigned(value), FieldType::Float) => Value::Float(*value as f64),
        (Value::Float(value), FieldType::Integer) => Value::Integer(*value as i64),
        (Value::Unsigned(value), FieldType::Integer) => Value::Integer(*value as i64),
        (Value::Float(value), FieldType::Unsigned) => Value::Unsigned(*value as u64),
        (Value::Integer(value), FieldType::Unsigned) => Value::Unsigned(*value as u64),
        _ => return None,
    })
}

fn matches_filter(filter: &TagFilter, key: &[u8]) -> bool {
    let value = |name: &[u8]| series_key::tag_value(key, name).unwrap_or_default().into_owned();
    let matches = |name: &[u8], pattern: &str| {
        regex::bytes::Regex::new(pattern).is_ok_and(|pattern| pattern.is_match(&value(name)))
    };
    match filter {
        TagFilter::Equal { name, value: expected } => value(name) == *expected,
        TagFilter::NotEqual { name, value: expected } => value(name) != *expected,
        TagFilter::Matches { name, pattern } => matches(name, pattern),
        TagFilter::NotMatches { name, pattern } => !matches(name, pattern),
        TagFilter::And(all) => all.iter().all(|filter| matches_filter(filter, key)),
        TagFilter::Or(any) => any.iter().any(|filter| matches_filter(filter, key)),
        TagFilter::Constant(constant) => *constant,
    }
}
