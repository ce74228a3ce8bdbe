//! An in-memory schema for tests of `SHOW` and other statements.

use std::cell::RefCell;

use tidemark_engine::Result as EngineResult;
use tidemark_engine::model::{FieldType, TagFilter, TimeRange, series_key};
use tidemark_engine::scan::request::{
    CatalogKind, CatalogReply, CatalogRequest, MeasurementSchema, ScanChunk, ScanCost, ScanRequest,
};
use tidemark_meta::{Command, Data};

use crate::error::{QueryError, Result};
use crate::result::{Cell, Collected};
use crate::source::{ChunkStream, DataSource, Place};

/// A data source with one database, `db0`. Each series has its fields and one timestamp.
pub struct Catalog {
    pub meta: RefCell<Data>,
    pub series: RefCell<Vec<(&'static str, Vec<(&'static str, FieldType)>, i64)>>,
}

pub struct NoStream;

impl ChunkStream for NoStream {
    async fn next(&mut self) -> EngineResult<Option<ScanChunk>> {
        Ok(None)
    }

    fn peak_bytes(&self) -> u64 {
        0
    }
}

fn passes(filter: &TagFilter, key: &[u8]) -> bool {
    let tag = |name: &[u8]| series_key::tag_value(key, name).unwrap_or_default().into_owned();
    let search =
        |pattern: &str, value: &[u8]| regex::bytes::Regex::new(pattern).expect("compiles").is_match(value);
    match filter {
        TagFilter::Equal { name, value } => tag(name) == *value,
        TagFilter::NotEqual { name, value } => tag(name) != *value,
        TagFilter::Matches { name, pattern } => search(pattern, &tag(name)),
        TagFilter::NotMatches { name, pattern } => !search(pattern, &tag(name)),
        TagFilter::And(all) => all.iter().all(|filter| passes(filter, key)),
        TagFilter::Or(any) => any.iter().any(|filter| passes(filter, key)),
        TagFilter::Constant(constant) => *constant,
    }
}

impl Catalog {
    /// Returns the data set from which the expected results were recorded.
    pub fn recorded() -> Self {
        use FieldType::*;
        let mut meta = Data::default();
        let create = |name: &str| Command::CreateDatabase { name: name.into(), spec: None, autocreate: true };
        tidemark_meta::apply::apply(&mut meta, &create("db0")).expect("created");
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

impl DataSource for Catalog {
    type Stream = NoStream;

    fn place(&self, database: &str, retention_policy: &str) -> Result<Place> {
        let meta = self.meta.borrow();
        let Some(info) = meta.database(database) else {
            return Err(QueryError::statement(format!("database not found: {database}")));
        };
        match info.retention_policy(retention_policy) {
            Some(policy) => Ok(Place { database: database.into(), retention_policy: policy.name.clone() }),
            None => Err(QueryError::statement(format!("retention policy not found: {retention_policy}"))),
        }
    }

    fn places(&self, database: &str) -> Result<Vec<Place>> {
        Ok(vec![self.place(database, "")?])
    }

    fn group_ranges(&self, _: &Place, _: TimeRange) -> Vec<TimeRange> {
        vec![TimeRange::ALL]
    }

    fn shard_count(&self, _: &Place, _: TimeRange) -> u64 {
        1
    }

    async fn catalog(&self, _: &Place, request: &CatalogRequest) -> Result<Vec<CatalogReply>> {
        let all = self.series.borrow();
        let chosen = all.iter().filter(|(key, _, time)| {
            let measurement = series_key::measurement(key.as_bytes());
            request.time.contains(*time)
                && request
                    .measurements
                    .as_ref()
                    .is_none_or(|names| names.iter().any(|name| *name == *measurement))
                && request.series.as_ref().is_none_or(|filter| passes(filter, key.as_bytes()))
        });
        // Simulates two cores so that replies must be merged.
        let mut replies = Vec::new();
        for core in 0..2 {
            let mine: Vec<_> = chosen.clone().filter(|(key, ..)| key.len() % 2 == core).collect();
            let measurement = |key: &str| series_key::measurement(key.as_bytes()).into_owned();
            let mut names: Vec<_> = mine.iter().map(|(key, ..)| measurement(key)).collect();
            names.sort();
            names.dedup();
            replies.push(match &request.what {
                CatalogKind::Measurements => CatalogReply::Measurements(names),
                CatalogKind::Series | CatalogKind::FirstSeries { .. } => {
                    let mut keys: Vec<_> = mine.iter().map(|(key, ..)| key.as_bytes().to_vec()).collect();
                    keys.sort();
                    CatalogReply::Series(keys)
                }
                CatalogKind::TagValues { keys } => {
                    let mut values = Vec::new();
                    for (key, ..) in mine {
                        for (tag, value) in series_key::tags(key.as_bytes()) {
                            if keys.iter().any(|wanted| *wanted == *tag) {
                                values.push((measurement(key), tag.into_owned(), value.into_owned()));
                            }
                        }
                    }
                    values.sort();
                    values.dedup();
                    CatalogReply::TagValues(values)
                }
                CatalogKind::Schema => CatalogReply::Schema(
                    names
                        .into_iter()
                        .map(|name| {
                            let mut schema =
                                MeasurementSchema { measurement: name.clone(), ..Default::default() };
                            for (key, fields, _) in mine.iter().filter(|(key, ..)| measurement(key) == name) {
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
                CatalogKind::Cost => CatalogReply::Cost(ScanCost::default()),
            });
        }
        Ok(replies)
    }

    async fn scan(&self, _: &Place, _: &ScanRequest) -> Result<Vec<NoStream>> {
        Ok(Vec::new())
    }
}

/// Formats a result on one line: `name{tags}: a b, c d`.
pub fn print(answer: &Collected) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut out = Vec::new();
    for series in &answer.series {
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
            Cell::List(all) => all.iter().map(|bytes| text(bytes)).collect::<Vec<_>>().join("|"),
            other => format!("{other:?}"),
        };
        let row =
            |row: usize| series.values.iter().map(|cells| cell(cells.get(row))).collect::<Vec<_>>().join(" ");
        out.push(format!("{name}: {}", (0..series.rows()).map(row).collect::<Vec<_>>().join(", ")));
    }
    out.join("; ")
}
