//! Tests general expressions, functions of aggregates, and the clauses for whole series.

use super::limits::values_within_a_mebibyte;
use super::*;
use crate::check_continuous_query;
use crate::compile::Syntax;
use crate::error::QueryError;
use crate::tag_filter::tag_filter;

fn sample() -> MemorySource {
    source("m,h=a v=1,i=3i,s=\"12.7\" 10\nm,h=a v=5,i=2i,s=\"n/a\" 70\nm,h=b v=100 20\nm v=20,is=1 130", "")
}

fn parse(query: &str) -> tidemark_influxql::ast::SelectStatement {
    let Statement::Select(select) = parse_and_resolve(&format!("SELECT {query}")) else { panic!("{query}") };
    *select
}

#[test]
fn queries_return_the_documented_rows_and_survive_formatting() {
    let source = sample();
    for (query, expected) in [
        ("sum(v * i), sum(i / 2), count(coalesce(i, 0)) FROM m", "[[0,13,2.5,2"),
        ("top(v * -1, h, 1) FROM m", "[[10,-1,\"a\""),
        (
            "CAST(s AS integer), CAST(v > 1 AS string) FROM m WHERE h = 'a'",
            "[[10,12,\"false\"],[70,null,\"true\"",
        ),
        ("v, coalesce(h, 'none') FROM m WHERE h IS NULL AND is IS NOT NULL", "[[130,20,\"none\""),
        ("v FROM m WHERE i IS NULL AND never IS NULL", "[[20,100],[130,20"),
        ("time_of(max(v)) / 1s, time_of(last(v)) / 1s FROM m", "[[0,20,130"),
        ("last(v), date_trunc('minute', time) / 1s FROM m", "[[130,20,120"),
        ("count(v) FROM m WHERE time >= '1970-02-01T00:01:00Z' - 1mo", "[[60,2"),
        (
            "sum(v), shift(sum(v), 1m) FROM m WHERE time >= 1m AND time < 3m GROUP BY time(1m)",
            "[[60,5,101],[120,20,5",
        ),
        (
            "cumulative_sum(sum(v), 1mo) FROM m WHERE time >= 130s AND time < 131s GROUP BY time(1u)",
            "[[130,126",
        ),
        ("total(sum(v)) FROM m GROUP BY h SLIMIT 1", "[[0,126"),
        ("cumulative_sum(v, 2m) FROM m WHERE time >= 1m ORDER BY time DESC", "[[130,20],[70,106"),
        ("difference(sum(v) * 2) FROM m WHERE time >= 1m AND time < 2m GROUP BY time(1m)", "[[60,-192"),
        ("v FROM m GROUP BY h SORDER BY count(v) DESC SLIMIT 1", "[[10,1],[70,5"),
        ("sum(v) FROM m GROUP BY v AS b SLIMIT 1 SOFFSET 2", "[[0,20"),
        ("count(v) FROM m GROUP BY i AS b HAVING b IS NULL", "[[0,2"),
        ("v, s FROM (SELECT max(*) AS *, first(*) AS * FROM m)", "[[0,100,\"12.7\""),
    ] {
        assert_eq!(values(&source, &format!("SELECT {query}")), expected, "{query}");
        let select = parse(query);
        assert_eq!(parse(&select.to_string()["SELECT ".len()..]), select);
        assert_eq!(Syntax::of(&select), Syntax::Level5, "{query}");
    }
    let plain = "abs(a - b), max((v)) FROM m WHERE time > now() AND a IN (1, 2) GROUP BY time(1m, now())";
    assert_eq!(Syntax::of(&parse(plain)), Syntax::InfluxQl);
}

#[test]
fn numeric_fill_gives_an_empty_window_no_point_time() {
    for (columns, tags, expected) in [
        ("time_of(last(v)) / 1s", "", "[[120,1,130],[180,0,null"),
        ("time_of(last(v)) / 1s", ", h AS g", "[[120,1,130],[180,0,null"),
        ("time_of(last(never))", "", "[[120,1,null],[180,0,null"),
        ("shift(time_of(last(i)), 1m) / 1s", "", "[[120,1,70],[180,0,null"),
    ] {
        let query = format!(
            "SELECT count(v), {columns} FROM m WHERE time >= 2m AND time < 4m GROUP BY time(1m){tags} fill(0)"
        );
        assert_eq!(values(&sample(), &query), expected, "{query}");
    }
}

#[test]
fn limit_and_offset_count_whole_rows_in_a_query_with_an_extension() {
    let source = source("m a=1 10\nm b=2 70\nm a=3,b=4 130\nm a=5 190", "");
    for (columns, rest, expected) in [
        ("count(a), time_of(last(b)) / 1s", "LIMIT 1", "[[0,1,null"),
        ("count(a), time_of(last(b)) / 1s", "LIMIT 1 OFFSET 2", "[[120,1,130"),
        ("max(a), time_of(last(b)) / 1s", "fill(previous) OFFSET 3", "[[180,5,130"),
        ("max(a), time_of(last(b)) / 1s", "ORDER BY time DESC LIMIT 1", "[[180,5,null"),
        ("coalesce(max(b), max(a))", "fill(none) LIMIT 2 OFFSET 1", "[[60,2],[120,4"),
        // Without one, they count the results of each call, as in InfluxDB.
        ("max(a), max(b)", "fill(none) LIMIT 1", "[[0,1,null],[60,null,2"),
    ] {
        let query = format!("SELECT {columns} FROM m WHERE time >= 0 AND time < 4m GROUP BY time(1m) {rest}");
        assert_eq!(values(&source, &query), expected, "{query}");
    }
}

#[test]
fn shifts_follow_the_local_calendar() {
    // Noon in Berlin on February 29 and March 30, 2024. The clock changed on March 31.
    let source = source("m v=1 1709204400\nm v=2 1711796400", "");
    for (length, window, expected) in [
        ("1d", "1h", "[[1709290800,1],[1711879200,2"),
        ("1mo", "1d", "[[1711666800,1],[1714428000,2"),
        ("1y", "1d", "[[1743289200,2"),
        ("1mo", "1mo, -6h", "[[1709226000,1],[1711900800,2"),
    ] {
        let query = format!(
            "SELECT shift(sum(v), {length}) FROM m WHERE time >= '2024-01-01' AND time < '2026-01-01' \
             GROUP BY time({window}) fill(none) tz('Europe/Berlin')"
        );
        assert_eq!(values(&source, &query), expected, "{query}");
    }
}

#[test]
fn mistakes_are_explained() {
    let source = sample();
    for (query, expected) in [
        ("shift(v, 1d) FROM m", "needs an aggregate"),
        ("shift(sum(v), 1mo) FROM m GROUP BY time(1w)", "not a whole number"),
        ("now() - max(time) FROM m", "time_of(last(field))"),
        ("shift(sum(v), 1d) FROM m WHERE now() - time < 1h", "moves only the time range"),
        ("v FROM m WHERE time > now() - (1d + 1mo)", "no fixed length"),
        ("coalesce(v, s) FROM m", "float and string"),
        ("sum(v) FROM m SORDER BY h", "neither an aggregate nor a GROUP BY tag"),
        ("count(v) FROM m GROUP BY floor(v)", "name it with AS"),
        ("v FROM m GROUP BY *, s AS h", "would replace the stored tag"),
        ("increase(v) FROM m GROUP BY s AS s", "put them in a subquery"),
        ("min(*) AS *, max(*) AS * FROM m", "would return nothing"),
    ] {
        let response = query_json(&source, &format!("SELECT {query}"));
        assert!(response.contains(expected), "{query}: {response}");
    }
    for query in ["shift(sum(v), 1d) FROM m", "sum(v) FROM m GROUP BY h SORDER BY sum(v) SLIMIT 1"] {
        assert!(check_continuous_query(&parse(query), 0).is_err(), "{query}");
    }
}

#[test]
fn deletes_refuse_what_a_tag_filter_cannot_express() {
    for condition in ["h = 1y", "h IS NULL", "CAST(h AS integer) = 1", "h = coalesce(g, 'a')"] {
        let select = parse(&format!("v FROM m WHERE {condition}"));
        assert!(tag_filter(&select.condition.expect("no condition"), &|_| false).is_err(), "{condition}");
    }
}

#[test]
fn memory_follows_the_result_instead_of_the_points() {
    let lines = String::from_iter((0..80_000).map(|at| format!("m,h=h{} v={at} {at}\n", at % 20)));
    let source = source(&lines, "");
    for (query, rows) in [
        ("count(v) FROM m GROUP BY v % 3 AS b", Some(3)),
        ("mean(v) FROM m GROUP BY v % 3 AS b", Some(3)),
        ("v FROM m GROUP BY h SORDER BY max(v) DESC SLIMIT 1", Some(4_000)),
        ("v FROM m GROUP BY h AS g LIMIT 1", Some(20)),
        ("count(v) FROM m GROUP BY v AS b", None),
        ("v FROM m GROUP BY h SORDER BY max(v)", None),
    ] {
        match values_within_a_mebibyte(&source, &format!("SELECT {query}")) {
            Err(QueryError::MemoryLimitExceeded { .. }) if rows.is_none() => {}
            result => assert_eq!(result.map(|cells| Some(cells.len())), Ok(rows), "{query}"),
        }
    }
}
