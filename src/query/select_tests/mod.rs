//! Tests SELECT against [`crate::source::memory`]. Where InfluxDB's behavior is not obvious, the expected
//! results were recorded from influxd 1.6.7.

mod advice;
mod batches;
mod by_series;
mod case_names;
mod dialect;
mod earlier_types;
mod expressions;
mod extensions;
mod hll;
mod horizon;
mod laws;
mod limits;
mod meters;
mod names;
mod percentile;
mod pushdown;
mod runs;
mod subqueries;
mod ties;
mod yielding;

use futures_lite::future::block_on;
use serde_json::json;
use tidemark_influxql::{Statement, parse_query};

use crate::conformance_tests::{parse_and_resolve, run_statements, write};
use crate::result::{Cell, Cells, CollectingSink, Series};
use crate::source::memory::MemorySource;
use crate::{Limits, QueryContext, StatementContext, select};

const SECOND: i64 = 1_000_000_000;

/// Returns a database `db` with the given line protocol in the default and `other` retention policies.
fn source(default: &str, other: &str) -> MemorySource {
    let mut source = MemorySource::default();
    source.create_database("db");
    source.create_retention_policy("db", "other", false);
    write(&mut source, "db", "", SECOND, default);
    write(&mut source, "db", "other", SECOND, other);
    source
}

fn query_json(source: &MemorySource, query: &str) -> String {
    let entry = json!({"params": {"db": ["db"], "epoch": ["s"]}});
    let statements = parse_query(query, &Default::default()).expect("failed to parse the query").statements;
    run_statements(source, &statements, &entry).expect("expected a SELECT without INTO").trim().to_owned()
}

/// Returns the JSON `values` of the result's only series, without the closing brackets.
fn values(source: &MemorySource, query: &str) -> String {
    let text = query_json(source, query);
    let values = text.split_once("\"values\":").map_or(text.as_str(), |(_, values)| values);
    values.trim_end_matches(['}', ']']).to_owned()
}

fn two_policies() -> MemorySource {
    source(
        "m v=2,s=\"a\" 10\nm v=3,s=\"a\" 20\nm v=4 30\nonly,host=a v=1 10\nn,host=b v=5,text=\"x\" 10",
        "m v=15,s=\"a\" 10\nm v=12,s=\"c\" 20\nm v=13 30\nm v=14 40\nn,host=b v=6 10",
    )
}

/// Returns four series with overlapping timestamps, two for each value of the tag `r`.
fn shared_times() -> MemorySource {
    source(
        "t,h=a,r=x v=1,w=5,s=\"a\" 10\nt,h=b,r=x v=2,s=\"c\" 10\n\
         t,h=c,r=y v=3,w=7,s=\"b\" 10\nt,h=d,r=y v=9,w=8,s=\"d\" 10\n\
         t,h=a,r=x v=4 20\nt,h=b,r=x v=8,w=1 20\nt,h=c,r=y v=5,w=2 20\nt,h=d,r=y v=7 20\n\
         t,h=b,r=x v=6,w=3,s=\"e\" 30\nt,h=c,r=y v=2,w=9,s=\"f\" 30\nt,h=d,r=y v=1,w=4,s=\"b\" 30",
        "",
    )
}

/// Returns the tags, timestamps and first value column of each chunk, and the number of points read.
fn query_chunks(source: &MemorySource, query: &str) -> (Vec<(String, Vec<i64>, Vec<String>)>, u64) {
    let Statement::Select(statement) = parse_and_resolve(query) else { panic!("{query}") };
    let query_context = QueryContext::new(Limits::default());
    let context = StatementContext { now: 0, query: query_context.clone(), wants_advice: false };
    let mut collected = CollectingSink::default();
    block_on(select(source, &statement, &context, &mut collected)).expect("query failed");
    let chunk = |series: Series| {
        let [Cells::Times(times), values, ..] = series.values.as_slice() else {
            panic!("the first column is not the time")
        };
        let formatted = (0..times.len()).map(|row| match values.get(row) {
            Cell::Float(value) => value.to_string(),
            Cell::Integer(value) => value.to_string(),
            other => format!("{other:?}"),
        });
        let tags = series.tags.iter().map(|(_, value)| String::from_utf8_lossy(value).into_owned());
        (
            tags.collect::<Vec<_>>().join(","),
            times.iter().map(|time| time / SECOND).collect(),
            formatted.collect(),
        )
    };
    (collected.series.into_iter().map(chunk).collect(), query_context.points())
}

/// The output of [`values`] for a result without series.
const EMPTY: &str = "{\"results\":[{\"statement_id\":0";
