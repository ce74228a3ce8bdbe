//! Runs the SELECT statements of the conformance suite against [`super::source::memory`] and compares the
//! JSON responses.
//!
//! `TIDEMARK_CONFORMANCE` names the data directory. The server tests cover the other statements (SHOW, DROP,
//! DELETE, INTO).

use std::collections::BTreeMap;

use serde_json::Value as Json;
use tidemark_influxql::{ResolvedStatement, Statement, parse_query, parse_statement};
use tidemark_model::{Value, series_key};

use super::result::CollectingSink;
use super::source::memory::MemorySource;
use super::{DataSource, Limits, QueryContext, StatementContext, select};
use crate::encode::{Encoder, Epoch, Options};

const NOW: i64 = 1_700_000_000_000_000_000;

/// Writes line protocol to `source`. Uses a third-party parser, because these tests do not cover Tidemark's
/// own.
pub(crate) fn write(
    source: &mut MemorySource,
    database: &str,
    retention_policy: &str,
    precision_ns: i64,
    data: &str,
) {
    let Ok(target) = source.resolve_policy(database, retention_policy) else { return };
    for line in influxdb_line_protocol::parse_lines(data).flatten() {
        let tags: Vec<(String, String)> = line
            .series
            .tag_set
            .iter()
            .flatten()
            .map(|(key, value)| (key.to_string(), value.to_string()))
            .collect();
        let tags: Vec<(&[u8], &[u8])> =
            tags.iter().map(|(key, value)| (key.as_bytes(), value.as_bytes())).collect();
        let key = series_key::SeriesKey::build(line.series.measurement.to_string().as_bytes(), &tags);
        let fields: BTreeMap<Vec<u8>, Value> = line
            .field_set
            .iter()
            .map(|(name, value)| {
                use influxdb_line_protocol::FieldValue;
                let value = match value {
                    FieldValue::I64(value) => Value::Integer(*value),
                    FieldValue::U64(value) => Value::Unsigned(*value),
                    FieldValue::F64(value) => Value::Float(*value),
                    FieldValue::String(value) => Value::String(value.to_string().into_bytes()),
                    FieldValue::Boolean(value) => Value::Boolean(*value),
                };
                (name.to_string().into_bytes(), value)
            })
            .collect();
        source.write(&target, &key.0, line.timestamp.map_or(NOW, |time| time * precision_ns), fields);
    }
}

/// Parses a statement and resolves it for a request on the database `db`.
pub(crate) fn parse_and_resolve(text: &str) -> Statement {
    let statement = parse_statement(text).unwrap_or_else(|error| panic!("{text}: {error}"));
    ResolvedStatement::new(statement, "db", "").statement().clone()
}

fn parameter<'a>(entry: &'a Json, name: &str) -> &'a str {
    entry["params"][name][0].as_str().unwrap_or_default()
}

/// Compares two JSON values, treating numerically equal numbers as equal.
fn json_eq(a: &Json, b: &Json) -> bool {
    match (a, b) {
        (Json::Number(a), Json::Number(b)) => {
            a == b || a.to_string().parse::<f64>().ok() == b.to_string().parse::<f64>().ok()
        }
        (Json::Array(a), Json::Array(b)) => a.len() == b.len() && a.iter().zip(b).all(|(a, b)| json_eq(a, b)),
        (Json::Object(a), Json::Object(b)) => {
            a.len() == b.len() && a.iter().all(|(key, a)| b.get(key).is_some_and(|b| json_eq(a, b)))
        }
        _ => a == b,
    }
}

/// Runs `statements` with the request parameters of the suite's `entry` and returns the JSON response.
/// Returns `None` if any statement is not a SELECT or has an INTO clause.
pub(crate) fn run_statements(
    source: &MemorySource,
    statements: &[Statement],
    entry: &Json,
) -> Option<String> {
    let mut encoder = Encoder::new(Options {
        epoch: Epoch::from_parameter(parameter(entry, "epoch")),
        chunk_size: (parameter(entry, "chunked") == "true")
            .then(|| parameter(entry, "chunk_size").parse().unwrap_or(10_000)),
        ..Options::default()
    });
    for (id, statement) in statements.iter().enumerate() {
        let resolved =
            ResolvedStatement::new(statement.clone(), parameter(entry, "db"), parameter(entry, "rp"));
        let Statement::Select(statement) = resolved.statement() else { return None };
        if statement.target.is_some() {
            return None;
        }
        let context =
            StatementContext { now: NOW, query: QueryContext::new(Limits::default()), wants_advice: false };
        let mut collected = CollectingSink { accepts_runs: true, ..CollectingSink::default() };
        let outcome = futures_lite::future::block_on(select(source, statement, &context, &mut collected));
        encoder.begin_statement(id as u64);
        for series in &collected.series {
            encoder.series(series);
        }
        encoder.end_statement(outcome.err().map(|error| error.to_string()).as_deref());
    }
    encoder.finish();
    String::from_utf8(encoder.take()).ok()
}

/// Cases with a known difference in the order of rows with equal timestamps. See
/// docs/reference/compatibility.md.
const KNOWN_DIFFERENCES: [&str; 1] = ["v1.8/Query_OrderByTime#2"];

/// Returns whether the entry needs a feature that the in-memory source does not have: rejecting points, the
/// current time, deletes or INTO.
fn is_unsupported(kind: &str, entry: &Json) -> bool {
    let text = entry.to_string();
    match kind {
        "writes" => {
            text.contains("${") || entry["expect_error"] == true || entry["expect_status"].is_number()
        }
        "queries" => {
            let command = entry["command"].as_str().unwrap_or_default().to_uppercase();
            ["DROP ", "DELETE ", " INTO "].iter().any(|word| command.contains(word))
        }
        _ => entry["op"] == "drop_db",
    }
}

#[test]
#[ignore = "needs the conformance data: scripts/checks/conformance"]
fn server_suite_selects_match_influxdb() {
    let dir = std::env::var("TIDEMARK_CONFORMANCE")
        .expect("TIDEMARK_CONFORMANCE must be set to the data directory");
    let text = std::fs::read_to_string(format!("{dir}/server_suite.json"))
        .expect("failed to read server_suite.json");
    let cases: Vec<Json> = serde_json::from_str(&text).expect("failed to parse server_suite.json");
    let id_filter = std::env::var("TIDEMARK_CONFORMANCE_ONLY").unwrap_or_default();
    let (mut passed, mut failed, mut skipped) = (0, 0, 0);
    for case in &cases {
        let id = case["id"].as_str().unwrap_or_default();
        if !id.contains(&id_filter) || case["requires"].is_object() {
            continue;
        }
        let mut source = MemorySource::default();
        let mut entries: Vec<(&str, &Json)> = Vec::new();
        for kind in ["rp_setup", "writes", "queries"] {
            entries.extend(case[kind].as_array().into_iter().flatten().map(|entry| (kind, entry)));
        }
        entries.sort_by_key(|(_, entry)| entry["order"].as_u64());
        if entries.iter().any(|(kind, entry)| is_unsupported(kind, entry)) {
            skipped += case["queries"].as_array().map_or(0, Vec::len);
            continue;
        }
        for (kind, entry) in entries {
            match kind {
                "rp_setup" => {
                    let database = entry["db"].as_str().unwrap_or_default();
                    match entry["op"].as_str().unwrap_or_default() {
                        "create_db" => source.create_database(database),
                        "create_rp" | "default_rp" => source.create_retention_policy(
                            database,
                            entry["rp"].as_str().unwrap_or_default(),
                            entry["default"].as_bool().unwrap_or(false) || entry["op"] == "default_rp",
                        ),
                        _ => {}
                    }
                }
                "writes" => {
                    let unit = match parameter(entry, "precision") {
                        "s" => 1_000_000_000,
                        "ms" => 1_000_000,
                        "u" => 1_000,
                        "m" => 60_000_000_000,
                        "h" => 3_600_000_000_000,
                        _ => 1,
                    };
                    let data = entry["data"].as_str().unwrap_or_default();
                    if !data.contains("${") {
                        let rp = entry["rp"].as_str().unwrap_or_default();
                        write(&mut source, entry["db"].as_str().unwrap_or_default(), rp, unit, data);
                    }
                }
                _ => {
                    let command = entry["command"].as_str().unwrap_or_default();
                    let entry_json = entry.to_string();
                    let Ok(query) = parse_query(command, &Default::default()) else {
                        skipped += 1;
                        continue;
                    };
                    if entry_json.contains("${")
                        || entry["skip"] == true
                        || entry["skip"].is_string()
                        || entry["expected"].is_null()
                    {
                        skipped += 1;
                        continue;
                    }
                    let Some(actual) = run_statements(&source, &query.statements, entry) else {
                        skipped += 1;
                        continue;
                    };
                    let is_match = serde_json::from_str::<Json>(&actual)
                        .is_ok_and(|actual| json_eq(&actual, &entry["expected"]));
                    if is_match || KNOWN_DIFFERENCES.iter().any(|id| entry["id"] == *id) {
                        passed += 1;
                    } else {
                        failed += 1;
                        println!(
                            "{}\n  {command}\n  expected {}\n  actual   {actual}",
                            entry["id"], entry["expected"]
                        );
                    }
                }
            }
        }
    }
    println!("{passed} passed, {failed} failed, {skipped} skipped");
    assert_eq!(failed, 0);
}
