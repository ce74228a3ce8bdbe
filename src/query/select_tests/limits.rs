//! Tests LIMIT and OFFSET, and that they bound the work and memory of a query and its subqueries.

use tidemark_model::TimeRange;

use super::*;
use crate::error::QueryError;

#[test]
fn call_without_values_within_the_limit_is_filled() {
    let source = source("m v=1 10\nm v=2 20\nm v=3 30\nm w=4 40", "");
    let clauses = "FROM m WHERE time >= 10s AND time < 60s GROUP BY time(10s)";
    let rows = values(&source, &format!("SELECT count(v), count(w), last(w) {clauses} LIMIT 2"));
    assert_eq!(rows, "[[10,1,0,null],[20,1,0,null");
    let rows = values(&source, &format!("SELECT count(v), count(w), last(w) {clauses} fill(9) LIMIT 2"));
    assert_eq!(rows, "[[10,1,9,9],[20,1,9,9");
    let rows = values(&source, &format!("SELECT sum(v), sum(w) {clauses} fill(none) LIMIT 2"));
    assert_eq!(rows, "[[10,1,null],[20,2,null],[40,null,4");
}

#[test]
fn limit_and_offset_span_the_chunks_of_each_series() {
    // The in-memory source returns seven rows per chunk.
    let line = |at: i64| format!("m,h=a v={at} {at}\nm,h=b v={} {at}\n", 100 + at);
    let source = source(&(0..40).map(line).collect::<String>(), "");
    let rows = |query: &str| {
        let mut rows_by_series: Vec<(String, String)> = Vec::new();
        for (tags, times, values) in query_chunks(&source, query).0 {
            let rows = times.iter().zip(values).map(|(time, value)| format!("{time}:{value}"));
            let rows = rows.collect::<Vec<_>>().join(" ");
            match rows_by_series.last_mut().filter(|last| last.0 == tags) {
                Some(last) => last.1 += &format!(" {rows}"),
                None => rows_by_series.push((tags, rows)),
            }
        }
        rows_by_series
    };
    let series = |host: &str, first: i64, step: i64, value: &dyn Fn(i64) -> i64| {
        let times = (0..10).map(|at| first + step * at);
        let rows = times.map(|time| format!("{time}:{}", value(time)));
        (host.to_owned(), rows.collect::<Vec<_>>().join(" "))
    };
    let both_series = |first, step| {
        let plain = |offset: i64| move |time| time + offset;
        [series("a", first, step, &plain(0)), series("b", first, step, &plain(100))]
    };
    let limited = "GROUP BY h LIMIT 10 OFFSET 9";
    assert_eq!(rows(&format!("SELECT v FROM m {limited}")), both_series(9, 1));
    let backwards: Vec<_> = both_series(30, -1).into_iter().rev().collect();
    assert_eq!(rows("SELECT v FROM m GROUP BY h ORDER BY time DESC LIMIT 10 OFFSET 9"), backwards);
    let sums = |offset: i64| move |time: i64| time * (time + 1) / 2 + offset * (time + 1);
    assert_eq!(
        rows(&format!("SELECT cumulative_sum(v) FROM m {limited}")),
        [series("a", 9, 1, &sums(0)), series("b", 9, 1, &sums(100))]
    );
    assert_eq!(
        rows("SELECT v FROM m WHERE h = 'b' LIMIT 10 OFFSET 9"),
        [series("", 9, 1, &|time| time + 100)]
    );
    assert_eq!(rows("SELECT v FROM m GROUP BY h LIMIT 10 OFFSET 40"), []);
}

#[test]
fn limit_stops_the_scan_of_a_single_series() {
    let source = source(&(0..700).map(|at| format!("m v={at} {at}\n")).collect::<String>(), "");
    let points_read = |query: &str| query_chunks(&source, query).1;
    assert!(points_read("SELECT v FROM m LIMIT 3") <= 14);
    assert_eq!(points_read("SELECT v FROM m"), 700);
}

#[test]
fn windows_beyond_the_limit_are_not_generated() {
    let source = source("w v=1 30\nw v=2 1600000000", "");
    for (query, expected) in [
        ("SELECT mean(v) FROM w GROUP BY time(10s) LIMIT 3", "[[30,1],[40,null],[50,null"),
        ("SELECT mean(v) FROM w GROUP BY time(10s) fill(7) LIMIT 2 OFFSET 1", "[[40,7],[50,7"),
        ("SELECT mean(v), max(v) FROM w GROUP BY time(1s) LIMIT 1", "[[30,1,1"),
    ] {
        assert_eq!(values(&source, query), expected, "{query}");
    }
}

/// Runs a query with a memory limit of 1 MiB and returns its first value column.
pub(super) fn values_within_a_mebibyte(source: &MemorySource, query: &str) -> Result<Vec<Cell>, QueryError> {
    let Statement::Select(statement) = parse_and_resolve(query) else { panic!("{query}") };
    let query_context = QueryContext::new(Limits { budget_bytes: 1 << 20, ..Limits::default() });
    let context = StatementContext { now: 0, query: query_context, wants_advice: false };
    let mut collected = CollectingSink::default();
    block_on(select(source, &statement, &context, &mut collected))?;
    let cells = |series: &Series| (0..series.rows()).map(|row| series.values[1].get(row)).collect::<Vec<_>>();
    Ok(collected.series.iter().flat_map(cells).collect())
}

#[test]
fn limit_caps_filled_windows_with_a_transformation() {
    let source = source("m v=1 1000\nm v=4 1002\nm v=2 1003\nm v=9 1007\nm v=5 1008\nm v=6 1009", "");
    for call in [
        "derivative(mean(v))",
        "non_negative_derivative(max(v))",
        "difference(count(v))",
        "non_negative_difference(sum(v))",
        "cumulative_sum(sum(v))",
        "moving_average(mean(v), 3)",
        "elapsed(last(v))",
        "exponential_moving_average(mean(v), 2)",
        "kaufmans_efficiency_ratio(mean(v), 2)",
        "cumulative_sum(difference(median(v)))",
        "difference(count(distinct(v)))",
    ] {
        for fill in ["0", "null", "none", "previous", "linear"] {
            // The far end of the range is years away. The same query over a short range is the reference.
            for (order, short, long) in [
                ("ASC", "time >= 998s AND time < 1020s", "time >= 998s AND time < 1000w"),
                ("DESC", "time >= 990s AND time < 1012s", "time >= -1000w AND time < 1012s"),
            ] {
                let query = |range: &str, limit_clause: &str| {
                    let clauses =
                        format!("GROUP BY time(1s) fill({fill}) ORDER BY time {order} {limit_clause}");
                    values_within_a_mebibyte(
                        &source,
                        &format!("SELECT {call} FROM m WHERE {range} {clauses}"),
                    )
                };
                let reference_values = query(short, "").expect("the reference query failed");
                let expected: Vec<Cell> = reference_values.into_iter().skip(1).take(2).collect();
                assert_eq!(query(long, "LIMIT 2 OFFSET 1"), Ok(expected), "{call} fill({fill}) {order}");
            }
        }
    }
}

#[test]
fn transformation_skips_null_windows() {
    let source = source("m v=1 1000\nm v=4 1001", "");
    let clauses = "FROM m WHERE time > -1000w AND time < 1000w GROUP BY time(1s)";
    for extra_clauses in ["", "fill(linear)", "fill(previous) LIMIT 1"] {
        let query = format!("SELECT difference(mean(v)) {clauses} {extra_clauses}");
        assert_eq!(values_within_a_mebibyte(&source, &query), Ok(vec![Cell::Float(3.0)]), "{query}");
    }
    let unlimited =
        values_within_a_mebibyte(&source, &format!("SELECT difference(mean(v)) {clauses} fill(0)"));
    assert!(matches!(unlimited, Err(QueryError::MemoryLimitExceeded { .. })), "{unlimited:?}");
}

#[test]
fn limit_stops_the_scan_with_transformations_of_raw_fields() {
    let lines: String = (0..20_000).map(|at| format!("m v={at},w={at} {at}\n")).collect();
    let source = source(&lines, "");
    for calls in ["difference(v)", "difference(v), cumulative_sum(w)"] {
        let query = format!("SELECT {calls} FROM m LIMIT 2 OFFSET 1");
        let (chunks, points_read) = query_chunks(&source, &query);
        assert_eq!(chunks.iter().flat_map(|(_, _, values)| values).filter(|value| *value == "1").count(), 2);
        assert!(points_read < 10_000, "{query}: {points_read} points were read");
    }
}

#[test]
fn limit_applies_per_measurement_of_a_subquery() {
    let source = source("a v=1 1\na v=2 2\na v=3 3\nb v=4 1\nb v=6 2\nb v=8 3", "");
    for (field, expected) in [("v", ["1", "4"]), ("difference(v)", ["1", "2"])] {
        let (chunks, _) = query_chunks(&source, &format!("SELECT {field} FROM (SELECT v FROM a, b) LIMIT 1"));
        assert_eq!(chunks.into_iter().flat_map(|(_, _, values)| values).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn outer_limit_caps_filled_windows_of_a_subquery() {
    let source = source(
        "m,h=a v=1,w=3 1000\nm,h=a v=4 1002\nm,h=a v=2,w=1 1003\n\
         m,h=b v=9 1001\nm,h=b v=5,w=2 1008\nn,h=a v=6 1004",
        "",
    );
    for outer in [
        "SELECT x FROM (INNER)",
        "SELECT x + 1 FROM (INNER) GROUP BY h",
        "SELECT x FROM (SELECT x FROM (INNER) OFFSET 2)",
        "SELECT x FROM (INNER), (INNER)",
        "SELECT x FROM (INNER) WHERE x < 2",
        "SELECT x FROM (SELECT x FROM (INNER)) WHERE x < 2 GROUP BY h",
        "SELECT difference(x) FROM (INNER) GROUP BY h",
        "SELECT max(x), count(x) FROM (INNER) WHERE RANGE GROUP BY time(2s), h",
        "SELECT difference(sum(x)) FROM (INNER) WHERE RANGE GROUP BY time(2s)",
        "SELECT percentile(x, 90), max(x) FROM (INNER) WHERE RANGE GROUP BY time(2s), h",
        "SELECT top(x, h, 1) FROM (INNER) WHERE RANGE GROUP BY time(2s)",
    ] {
        for inner in [
            "SELECT derivative(mean(v)) AS x FROM m WHERE RANGE GROUP BY time(1s) fill(0)",
            "SELECT derivative(mean(v)) AS x FROM m WHERE RANGE GROUP BY time(1s), h fill(0)",
            "SELECT mean(v) AS x FROM m, n WHERE RANGE GROUP BY time(1s) fill(0)",
            "SELECT count(v) AS x FROM m WHERE RANGE GROUP BY time(1s), h",
            "SELECT max(v) AS x, sum(w) FROM m WHERE RANGE GROUP BY time(1s), h fill(1)",
        ] {
            // The far end of the range is years away. The reference has a short range and no limit.
            for (order, short, long) in [
                ("ASC", "time >= 998s AND time < 1020s", "time >= 998s AND time < 1000w"),
                ("DESC", "time >= 990s AND time < 1012s", "time >= -1000w AND time < 1012s"),
            ] {
                let unlimited_query = format!("{} ORDER BY time {order}", outer.replace("INNER", inner));
                let reference = query_json(&source, &unlimited_query.replace("RANGE", short));
                let json: serde_json::Value =
                    serde_json::from_str(&reference).expect("failed to parse the JSON response");
                let series = json["results"][0]["series"].as_array().expect(&reference).iter();
                let rows = series.flat_map(|entry| {
                    entry["values"].as_array().expect("`values` is not an array").iter().skip(1).take(3)
                });
                let expected: Vec<_> = rows.map(|row| row[1].as_f64()).collect();
                let query = format!("{unlimited_query} LIMIT 3 OFFSET 1").replace("RANGE", long);
                let cells = values_within_a_mebibyte(&source, &query).expect(&query);
                let number = |cell: Cell| match cell {
                    Cell::Float(value) => Some(value),
                    Cell::Integer(value) => Some(value as f64),
                    _ => None,
                };
                assert_eq!(cells.into_iter().map(number).collect::<Vec<_>>(), expected, "{query}");
            }
        }
    }
}

#[test]
fn outer_limit_caps_subqueries_with_paging_nesting_and_selectors() {
    let source = source(
        "m,h=a,r=x v=1,w=3 1000\nm,h=a,r=x v=4 1002\nm,h=a,r=x v=2,w=1 1003\nm,h=b,r=x v=9 1001\n\
         m,h=b,r=x v=7 1002\nm,h=c,r=y v=5,w=2 1008\nm,h=c,r=y v=6 1009",
        "",
    );
    let seconds = "FROM m WHERE RANGE GROUP BY time(1s)";
    let filled = format!("FROM (SELECT mean(v) AS y {seconds} fill(0))");
    let filled_by_host = format!("FROM (SELECT mean(v) AS y {seconds}, h fill(0))");
    let mut failures = Vec::new();
    for inner in [
        format!("percentile(v, 50) AS x, max(v) {seconds} fill(0)"),
        format!("max(v) AS x, percentile(v, 30) {seconds} fill(1)"),
        format!("percentile(v, 30) AS x, max(v) {seconds} fill(1)"),
        format!("mean(v) AS x {seconds}, h fill(0) LIMIT 1"),
        format!("mean(v) AS x {seconds}, h fill(previous) LIMIT 3 OFFSET 2"),
        format!("mean(v) AS x {seconds}, h fill(linear) LIMIT 100000000"),
        format!("mean(v) AS x {seconds}, h fill(0) OFFSET 3"),
        "max(v) AS x FROM (SELECT v FROM m) WHERE RANGE GROUP BY time(1s), h fill(0)".to_owned(),
        "max(v) AS x, min(v) FROM (SELECT v FROM m) WHERE RANGE GROUP BY time(1s), h fill(0)".to_owned(),
        format!(
            "max(y) AS x FROM (SELECT sum(v) AS y {seconds}, h) WHERE RANGE GROUP BY time(1s), r fill(0)"
        ),
        format!("max(y) AS x {filled_by_host} WHERE RANGE GROUP BY time(2s), h fill(0)"),
        format!("y AS x {filled_by_host} GROUP BY h"),
        format!("y AS x {filled_by_host} GROUP BY h LIMIT 3 OFFSET 2"),
        format!("difference(y) AS x {filled_by_host} GROUP BY h"),
        format!("top(y, 2) AS x {filled} WHERE RANGE GROUP BY time(3s)"),
        format!("bottom(y, 1) AS x {filled} WHERE RANGE GROUP BY time(2s)"),
        format!("percentile(y, 90) AS x {filled} WHERE RANGE GROUP BY time(2s)"),
    ] {
        // The far end of the range is years away. The reference has a short range and no outer limit.
        for (order, short, long) in [
            ("ASC", "time >= 998s AND time < 1040s", "time >= 998s AND time < 1000w"),
            ("DESC", "time >= 970s AND time < 1012s", "time >= -1000w AND time < 1012s"),
        ] {
            let unlimited = format!("SELECT x FROM (SELECT {inner}) ORDER BY time {order}");
            let reference = values_within_a_mebibyte(&source, &unlimited.replace("RANGE", short));
            let reference = reference.expect("the reference query failed");
            for limit in [1, 4, 11] {
                let expected: Vec<Cell> = reference.iter().skip(1).take(limit).cloned().collect();
                let query = format!("{unlimited} LIMIT {limit} OFFSET 1").replace("RANGE", long);
                let actual = values_within_a_mebibyte(&source, &query);
                if actual.as_ref() != Ok(&expected) {
                    failures.push(format!("{query}: {actual:?}, expected {expected:?}"));
                }
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn outer_limit_that_needs_too_many_windows_is_rejected() {
    let source = source("m v=1 1000\nm v=4 900000", "");
    let inner = "(SELECT mean(v) AS x FROM m WHERE time >= 0s AND time < 1000w GROUP BY time(1s) fill(0))";
    for query in [
        format!("SELECT x FROM {inner} WHERE x > 0 LIMIT 2"),
        format!("SELECT sum(x) FROM {inner} LIMIT 1"),
        format!("SELECT difference(sum(x)) FROM {inner} WHERE time < 1000w GROUP BY time(1h) LIMIT 1"),
        format!("SELECT x FROM {inner} LIMIT 1000000"),
    ] {
        let actual = values_within_a_mebibyte(&source, &query);
        assert!(matches!(actual, Err(QueryError::MemoryLimitExceeded { .. })), "{query}: {actual:?}");
    }
}

#[test]
fn limit_does_not_cap_the_input_of_top() {
    let source = source(&(0..20).map(|at| format!("m v={at} {at}\n")).collect::<String>(), "");
    assert_eq!(values(&source, "SELECT * FROM (SELECT top(v, 2) FROM m) LIMIT 1"), "[[18,18");
    assert_eq!(values(&source, "SELECT top(v, 2) FROM m LIMIT 2"), "[[18,18],[19,19");
}

#[test]
fn fills_count_against_the_memory_budget() {
    let numbers: String = (1..2_000).map(|time| format!("m,h=a v=1 {time}\n")).collect();
    let source = source(&format!("m,h=a s=\"{}\" 0\n{numbers}", "x".repeat(10_000)), "");
    let calls = (50..100).map(|rank| format!("percentile(v, {rank})")).collect::<Vec<_>>().join(", ");
    for query in [
        "SELECT last(s) FROM m WHERE RANGE GROUP BY time(1s) fill(previous)",
        "SELECT count(x) FROM (SELECT last(s) AS x FROM m WHERE RANGE GROUP BY time(1s), h fill(previous))",
        &format!("SELECT {calls} FROM m WHERE RANGE AND time < 3s GROUP BY time(WINDOW)"),
    ] {
        let run = |range: &str, window: &str| {
            values_within_a_mebibyte(&source, &query.replace("RANGE", range).replace("WINDOW", window))
        };
        assert!(run("time >= 0 AND time < 10s", "1s").is_ok(), "{query}");
        let error = run("time >= 0 AND time < 2000s", "1ms").err();
        assert!(matches!(error, Some(QueryError::MemoryLimitExceeded { .. })), "{query}: {error:?}");
    }
}

#[test]
fn rows_skipped_by_offset_supply_no_previous_values() {
    let source = source("m a=7 0\nm v=1 1\nm a=8 2\nm v=2 3", "");
    assert_eq!(
        values(&source, "SELECT a, v FROM m fill(previous) LIMIT 3 OFFSET 1"),
        "[[1,null,1],[2,8,1],[3,8,2"
    );
}

#[test]
fn pages_of_series_span_the_shard_groups() {
    let mut source = source("m,h=b v=1 1\nm,h=a v=2 11\nm,h=b v=4 12", "");
    source.shard_groups = vec![TimeRange::new(0, 10 * SECOND), TimeRange::new(10 * SECOND, 20 * SECOND)];
    for (page, expected) in [("SLIMIT 1", "[[0,2"), ("SLIMIT 1 SOFFSET 1", "[[0,5"), ("SOFFSET 1", "[[0,5")] {
        assert_eq!(values(&source, &format!("SELECT sum(v) FROM m GROUP BY h {page}")), expected);
    }
}
