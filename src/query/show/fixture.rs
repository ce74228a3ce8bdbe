//! An in-memory schema for tests of `SHOW` and other statements.

use std::cell::RefCell;

use tidemark_engine::Result as EngineResult;
use tidemark_engine::data::TagFilter;
use tidemark_engine::scan::page::{ItemWindow, PageReply, PageRequest};
use tidemark_engine::scan::request::{
    MeasurementSchema, ScanChunk, ScanCost, ScanRequest, SchemaQuery, SchemaQueryKind, SchemaQueryReply,
};
use tidemark_meta::{ClusterMeta, Command};
use tidemark_model::{FieldType, TimeRange, series_key};

use crate::error::{QueryError, Result};
use crate::result::{Cell, CollectingSink};
use crate::source::batch::BufferedScan;
use crate::source::{ChunkStream, DataSource, PolicyName};

/// A data source with one database, `db0`. Each series has its fields and one timestamp.
pub struct FakeSource {
    pub meta: RefCell<ClusterMeta>,
    /// Each series' key, fields and timestamp.
    pub series: RefCell<Vec<(&'static str, Vec<(&'static str, FieldType)>, i64)>>,
}

pub struct NoStream;

impl ChunkStream for NoStream {
    fn buffered(_: BufferedScan) -> Self {
        Self
    }

    async fn next(&mut self) -> EngineResult<Option<ScanChunk>> {
        Ok(None)
    }

    fn peak_bytes(&self) -> u64 {
        0
    }
}

fn matches_filter(filter: &TagFilter, key: &[u8]) -> bool {
    let tag = |name: &[u8]| match name {
        TagFilter::MEASUREMENT => series_key::measurement(key).into_owned(),
        _ => series_key::tag_value(key, name).unwrap_or_default().into_owned(),
    };
    let search = |pattern: &str, value: &[u8]| {
        regex::bytes::Regex::new(pattern).expect("invalid regex").is_match(value)
    };
    match filter {
        TagFilter::Equal { name, value } => tag(name) == *value,
        TagFilter::NotEqual { name, value } => tag(name) != *value,
        TagFilter::Matches { name, pattern } => search(pattern, &tag(name)),
        TagFilter::NotMatches { name, pattern } => !search(pattern, &tag(name)),
        TagFilter::And(all) => all.iter().all(|filter| matches_filter(filter, key)),
        TagFilter::Or(any) => any.iter().any(|filter| matches_filter(filter, key)),
        TagFilter::Constant(constant) => *constant,
    }
}

impl FakeSource {
    /// Returns the data set that InfluxDB held when the tests' expected results were recorded.
    pub fn recorded() -> Self {
        use FieldType::*;
        let mut meta = ClusterMeta::default();
        let create = |name: &str| Command::CreateDatabase { name: name.into(), spec: None, autocreate: true };
        tidemark_meta::apply::apply(&mut meta, &create("db0")).expect("failed to create the database");
        let series = vec![
            ("cpu,host=server01", vec![("value", Float)], 1),
            ("cpu,host=server01,region=uswest", vec![("value", Float), ("s", String)], 2),
            ("cpu,host=server01,region=useast", vec![("value", Float)], 3),
            ("cpu,host=server02,region=useast", vec![("value", Float)], 4),
            ("gpu,host=server02,region=useast", vec![("value", Integer)], 5),
            ("gpu,host=server03,region=caeast", vec![("value", Integer)], 6),
            ("disk,host=server03,region=caeast", vec![("b", Boolean)], 7),
            ("notags", vec![("v", Float)], 8),
            ("we\\ ird,t\\ k=a\\,b", vec![("f f", Float)], 9),
        ];
        Self { meta: RefCell::new(meta), series: RefCell::new(series) }
    }
}

impl DataSource for FakeSource {
    type Stream = NoStream;

    fn resolve_policy(&self, database: &str, retention_policy: &str) -> Result<PolicyName> {
        let meta = self.meta.borrow();
        let Some(info) = meta.database(database) else {
            return Err(QueryError::not_found(format!("database not found: {database}")));
        };
        match info.retention_policy(retention_policy) {
            Some(policy) => {
                Ok(PolicyName { database: database.into(), retention_policy: policy.name.clone() })
            }
            None => Err(QueryError::not_found(format!("retention policy not found: {retention_policy}"))),
        }
    }

    fn policies(&self, database: &str) -> Result<Vec<PolicyName>> {
        Ok(vec![self.resolve_policy(database, "")?])
    }

    fn group_ranges(&self, _: &PolicyName, _: TimeRange) -> Vec<TimeRange> {
        vec![TimeRange::ALL]
    }

    fn shard_count(&self, _: &PolicyName, _: TimeRange) -> u64 {
        1
    }

    async fn query_schema(&self, _: &PolicyName, request: &SchemaQuery) -> Result<Vec<SchemaQueryReply>> {
        let all_series = self.series.borrow();
        let matching_series = all_series.iter().filter(|(key, _, time)| {
            let measurement = series_key::measurement(key.as_bytes());
            request.time.contains(*time)
                && request
                    .measurements
                    .as_ref()
                    .is_none_or(|names| names.iter().any(|name| *name == *measurement))
                && request.series.as_ref().is_none_or(|filter| matches_filter(filter, key.as_bytes()))
        });
        // Simulates two cores so that replies must be merged.
        let mut replies = Vec::new();
        for core in 0..2 {
            let core_series: Vec<_> =
                matching_series.clone().filter(|(key, ..)| key.len() % 2 == core).collect();
            let measurement = |key: &str| series_key::measurement(key.as_bytes()).into_owned();
            let mut names: Vec<_> = core_series.iter().map(|(key, ..)| measurement(key)).collect();
            names.sort();
            names.dedup();
            replies.push(match &request.kind {
                SchemaQueryKind::Measurements => SchemaQueryReply::Measurements(names),
                SchemaQueryKind::Series
                | SchemaQueryKind::ValueSeries
                | SchemaQueryKind::TopSeries { .. } => {
                    let mut keys: Vec<_> =
                        core_series.iter().map(|(key, ..)| key.as_bytes().to_vec()).collect();
                    keys.sort();
                    SchemaQueryReply::Series(keys)
                }
                SchemaQueryKind::TagValues { keys } => {
                    let mut values = Vec::new();
                    for (key, ..) in core_series {
                        for (tag, value) in series_key::tags(key.as_bytes()) {
                            if keys.iter().any(|requested| *requested == *tag) {
                                values.push((measurement(key), tag.into_owned(), value.into_owned()));
                            }
                        }
                    }
                    values.sort();
                    values.dedup();
                    SchemaQueryReply::TagValues(values)
                }
                SchemaQueryKind::Schema | SchemaQueryKind::StoredSchema => SchemaQueryReply::Schema(
                    names
                        .into_iter()
                        .map(|name| {
                            let mut schema =
                                MeasurementSchema { measurement: name.clone(), ..Default::default() };
                            for (key, fields, _) in
                                core_series.iter().filter(|(key, ..)| measurement(key) == name)
                            {
                                let fields =
                                    fields.iter().map(|(name, kind)| (name.as_bytes().to_vec(), *kind));
                                schema.fields.extend(fields);
                                let tags = series_key::tags(key.as_bytes()).map(|(tag, _)| tag.into_owned());
                                schema.tag_keys.extend(tags);
                            }
                            schema.fields.sort();
                            schema.fields.dedup();
                            schema.tag_keys.sort();
                            schema.tag_keys.dedup();
                            schema
                        })
                        .collect(),
                ),
                SchemaQueryKind::Page(PageRequest { kind, from, bytes_max }) => {
                    let mut window: ItemWindow =
                        ItemWindow::new(kind.order(), from.clone(), *bytes_max, Default::default());
                    for item in core_series.iter().flat_map(|(key, ..)| kind.items_of(key.as_bytes())) {
                        window.add(&item)?;
                    }
                    let items = std::iter::from_fn(|| window.pop()).map(|(item, ())| item).collect();
                    SchemaQueryReply::Page(PageReply { items, next: window.end().map(Vec::from) })
                }
                // A series takes 100 bytes times its timestamp, and has a cached point for each field.
                SchemaQueryKind::Cost => SchemaQueryReply::Cost(ScanCost {
                    block_bytes: core_series.iter().map(|(.., time)| 100 * time.unsigned_abs()).sum(),
                    cached_values: core_series.iter().map(|(_, fields, _)| fields.len() as u64).sum(),
                    ..ScanCost::default()
                }),
            });
        }
        Ok(replies)
    }

    fn supports_listing_pages(&self) -> bool {
        true
    }

    async fn scan(&self, _: &PolicyName, _: &ScanRequest) -> Result<Vec<NoStream>> {
        Ok(Vec::new())
    }
}

/// Formats a result on one line: `name{tags}: a b, c d`.
pub fn format_result(result: &CollectingSink) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut out = Vec::new();
    for series in &result.series {
        let mut name = text(&series.name);
        if !series.tags.is_empty() {
            let tags: Vec<_> =
                series.tags.iter().map(|(key, value)| format!("{}={}", text(key), text(value))).collect();
            name += &format!("{{{}}}", tags.join(","));
        }
        let cell = |cell: Cell| match cell {
            Cell::String(bytes) => text(&bytes),
            Cell::Integer(integer) => integer.to_string(),
            Cell::Boolean(boolean) => boolean.to_string(),
            Cell::List(items) => items.iter().map(|bytes| text(bytes)).collect::<Vec<_>>().join("|"),
            other => format!("{other:?}"),
        };
        let row =
            |row: usize| series.values.iter().map(|cells| cell(cells.get(row))).collect::<Vec<_>>().join(" ");
        out.push(format!("{name}: {}", (0..series.rows()).map(row).collect::<Vec<_>>().join(", ")));
    }
    out.join("; ")
}
