//! Tests SELECT against [`super::source::memory`]. Where InfluxDB's behavior is not obvious, the expected
//! results were recorded from influxd 1.6.7.

use std::pin::{Pin, pin};

use futures_lite::future::{block_on, or, poll_once};
use serde_json::json;
use tidemark_influxql::{Statement, parse_query};

use super::conformance_tests::{parse_and_resolve, run_statements, write};
use super::control::CancelReason;
use super::error::QueryError;
use super::exec::SelectStream;
use super::result::{Cell, Cells, CollectingSink, Series};
use super::select::prepare;
use super::source::memory::MemorySource;
use super::{Context, Control, Limits, select};

const SECOND: i64 = 1_000_000_000;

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

#[test]
fn consecutive_windows_without_a_percentile_end_the_result() {
    // Each word is a series and each letter a window: V has a percentile, E has too few points for one, and N
    // has no points. In the expected output, `-` marks a null.
    for (series, clauses, expected) in [
        ("VEV", "fill(none)", "s0:0,2"),
        ("VEEV", "fill(none)", "s0:0"),
        ("EV", "fill(none)", ""),
        ("V E V", "fill(none)", "s0:0 s2:0"),
        ("V E E V", "fill(none)", "s0:0"),
        ("VE EV", "", "s0:0,1- s1:0-,1"),
        ("VEE EEV", "", "s0:0,1-,2-"),
        ("VEE EVE", "", "s0:0,1-,2- s1:0-,1,2-"),
        ("VNE EEV", "", "s0:0,1-,2- s1:0-,1-,2"),
        ("VEE EEV", "ORDER BY time DESC", "s1:2,1-,0-"),
    ] {
        let mut lines = String::new();
        for (series_index, windows) in series.split(' ').enumerate() {
            for (window, kind) in windows.bytes().enumerate() {
                let points = [(b'V', 10), (b'E', 1)]
                    .iter()
                    .find(|(letter, _)| *letter == kind)
                    .map_or(0, |entry| entry.1);
                (0..points).for_each(|point| {
                    lines += &format!("m,t=s{series_index} v={point} {}\n", window * 100 + point);
                });
            }
        }
        let end = series.split(' ').next().map_or(0, str::len) * 100;
        let text = query_json(
            &source(&lines, ""),
            &format!(
                "SELECT percentile(v, 10) FROM m WHERE time >= 0s AND time < {end}s \
                 GROUP BY time(100s), t {clauses}"
            ),
        );
        let json: serde_json::Value = serde_json::from_str(&text).expect("failed to parse the JSON response");
        let windows = |entry: &serde_json::Value| {
            let labels = entry["values"].as_array().expect("`values` is not an array").iter().map(|row| {
                let window = row[0].as_i64().expect("time is not an integer") / 100;
                format!("{window}{}", if row[1].is_null() { "-" } else { "" })
            });
            format!(
                "{}:{}",
                entry["tags"]["t"].as_str().expect("series has no tag `t`"),
                labels.collect::<Vec<_>>().join(",")
            )
        };
        let entry = json["results"][0]["series"].as_array().into_iter().flatten().map(windows);
        assert_eq!(entry.collect::<Vec<_>>().join(" "), expected, "{series} {clauses}");
    }
}

fn two_policies() -> MemorySource {
    source(
        "m v=2,s=\"a\" 10\nm v=3,s=\"a\" 20\nm v=4 30\nonly,host=a v=1 10\nn,host=b v=5,text=\"x\" 10",
        "m v=15,s=\"a\" 10\nm v=12,s=\"c\" 20\nm v=13 30\nm v=14 40\nn,host=b v=6 10",
    )
}

#[test]
fn ties_across_sources_are_ordered_like_influxdb() {
    let source = two_policies();
    for (query, expected) in [
        ("SELECT v FROM other.m, m", "[[10,15],[10,2],[20,12],[20,3],[30,13],[30,4],[40,14"),
        (
            "SELECT v, s FROM m, other.m",
            "[[10,2,\"a\"],[10,15,\"a\"],[20,3,\"a\"],[20,12,\"c\"],[30,4,null],[30,13,null],[40,14,null",
        ),
        (
            "SELECT v FROM m, other.m, m, m",
            "[[10,2],[10,2],[10,15],[10,2],[20,12],[20,3],[20,3],[20,3],[30,4],[30,4],[30,4],[30,13],[40,14",
        ),
        (
            "SELECT v FROM m, m, other.m ORDER BY time DESC",
            "[[40,14],[30,4],[30,13],[30,4],[20,12],[20,3],[20,3],[10,2],[10,2],[10,15",
        ),
    ] {
        assert_eq!(values(&source, query), expected, "{query}");
    }
}

#[test]
fn fill_applies_to_fixed_type_functions_of_missing_fields() {
    let source = two_policies();
    let calls = "mean(nothing), count(nothing) + 1, last(nothing), derivative(last(nothing)), mean(v)";
    let clauses = "FROM m WHERE time >= 0s AND time < 40s GROUP BY time(20s)";
    let filled = values(&source, &format!("SELECT {calls} {clauses} fill(7)"));
    assert_eq!(filled, "[[0,7,8,null,7,2],[20,7,8,null,7,3.5");
    assert_eq!(
        values(&source, &format!("SELECT mean(nothing), mean(v) {clauses}")),
        "[[0,null,2],[20,null,3.5"
    );
}

#[test]
fn wildcard_includes_tags_from_other_retention_policies() {
    let source = two_policies();
    let text = query_json(&source, "SELECT * FROM other.m, other.only");
    assert!(text.contains(r#""columns":["time","host","s","v"]"#), "{text}");
    let text = query_json(&source, "SELECT sum(v) FROM other.m, other.only GROUP BY *");
    assert!(text.contains(r#""tags":{"host":""}"#), "{text}");
}

#[test]
fn field_of_another_policy_is_not_treated_as_a_tag() {
    let source = two_policies();
    let nothing = r#"{"results":[{"statement_id":0}]}"#;
    assert_eq!(query_json(&source, "SELECT v FROM other.n WHERE text = ''"), nothing);
    assert_eq!(query_json(&source, "SELECT v FROM other.n WHERE text != 'y'"), nothing);
    assert_eq!(values(&source, "SELECT v FROM other.n WHERE nothing = ''"), "[[10,6");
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

#[test]
fn each_call_orders_ties_by_its_own_field() {
    let source = shared_times();
    for (query, expected) in [
        (
            "SELECT difference(v), cumulative_sum(w) FROM t",
            "[[10,null,5],[10,null,13],[10,null,20],[20,7,21],[20,null,23],[30,-6,26],\
             [30,null,35],[30,null,39",
        ),
        (
            "SELECT difference(v), cumulative_sum(w) FROM t ORDER BY time DESC",
            "[[30,null,4],[30,null,13],[30,null,16],[20,4,18],[20,null,19],[10,-4,26],\
             [10,null,34],[10,null,39",
        ),
        ("SELECT mode(v) FROM t", "[[0,2"),
        ("SELECT top(v, 2), w FROM t", "[[10,9,8],[20,8,1"),
        ("SELECT percentile(v, 50), h FROM t", "[[20,4,\"a\""),
    ] {
        assert_eq!(values(&source, query), expected, "{query}");
    }
}

#[test]
fn first_and_last_break_timestamp_ties_like_influxdb() {
    let source = shared_times();
    for (query, expected) in [
        ("SELECT first(v) FROM t", "[[10,9"),
        ("SELECT last(v) FROM t", "[[30,2"),
        ("SELECT first(s), w FROM t", "[[10,\"d\",8"),
        ("SELECT first(s), last(s), first(w), last(w) FROM t", "[[0,\"d\",\"f\",8,9"),
        ("SELECT first(v) FROM t WHERE r = 'y' GROUP BY r", "[[10,9"),
        ("SELECT max(v) FROM (SELECT last(v) AS v FROM t GROUP BY h)", "[[30,6"),
        ("SELECT first(s) FROM t WHERE time >= 0s AND time < 40s GROUP BY time(20s)", "[[0,\"d\"],[20,\"f\""),
    ] {
        assert_eq!(values(&source, query), expected, "{query}");
    }
    let text = query_json(&source, "SELECT last(v) FROM t GROUP BY r ORDER BY time DESC");
    assert!(text.contains(r#""tags":{"r":"y"},"columns":["time","last"],"values":[[30,2]]},{"#), "{text}");
    assert!(text.contains(r#""tags":{"r":"x"},"columns":["time","last"],"values":[[30,6]]}]"#), "{text}");
}

#[test]
fn raw_subquery_orders_ties_across_inner_series_like_influxdb() {
    let source = shared_times();
    for (query, expected) in [
        (
            "SELECT v, h FROM (SELECT v FROM t WHERE time < 15s GROUP BY h)",
            "[[10,1,\"a\"],[10,9,\"d\"],[10,3,\"c\"],[10,2,\"b\"",
        ),
        (
            "SELECT v, h FROM (SELECT v FROM t GROUP BY h) WHERE time > 15s ORDER BY time DESC",
            "[[30,1,\"d\"],[30,2,\"c\"],[30,6,\"b\"],[20,5,\"c\"],[20,8,\"b\"],[20,7,\"d\"],[20,4,\"a\"",
        ),
        ("SELECT v, q FROM (SELECT v FROM t GROUP BY h, q) LIMIT 2", "[[10,1,\"\"],[10,9,\"\""),
        ("SELECT sum(v) FROM (SELECT v FROM t GROUP BY h) WHERE h = 'd'", "[[0,17"),
    ] {
        assert_eq!(values(&source, query), expected, "{query}");
    }
}

#[test]
fn missing_column_stops_tie_breaking_and_is_filled() {
    let source = shared_times();
    for (query, expected) in [
        (
            "SELECT s, nothing FROM t WHERE time < 15s",
            "[[10,\"a\",null],[10,\"d\",null],[10,\"b\",null],[10,\"c\",null",
        ),
        ("SELECT nothing, v FROM t fill(0) LIMIT 2", "[[10,0,1],[10,0,9"),
        ("SELECT min(v), nothing FROM t WHERE r = 'x' GROUP BY nothing fill(3)", "[[10,1,3"),
    ] {
        assert_eq!(values(&source, query), expected, "{query}");
    }
}

#[test]
fn window_without_a_percentile_ends_a_nested_call() {
    // The first window has too few points for the percentile.
    let lines: String = (0..30).map(|at| format!("p v={at},w={at} {}\n", 10 + at * 3)).collect();
    let source = source(&lines, "");
    let clauses = "FROM p WHERE time >= 0s AND time < 100s GROUP BY time(20s)";
    assert_eq!(
        values(&source, &format!("SELECT difference(percentile(v, 8)), difference(max(w)) {clauses}")),
        "[[20,null,6],[40,null,7],[60,null,7],[80,null,6"
    );
}

#[test]
fn call_with_values_only_beyond_the_limit_is_filled() {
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
fn windows_without_a_percentile_delay_only_that_column() {
    // Eight windows; those before the last have too few points for the percentile.
    let lines: String = (0..7)
        .map(|window| format!("m v={window},w=1 {}\n", window * 10))
        .chain((0..10).map(|point| format!("m v={point},w=1 {}\n", 70 + point)))
        .collect();
    let source = source(&lines, "");
    let clauses = "FROM m WHERE time >= 0s AND time < 80s GROUP BY time(10s)";
    assert_eq!(
        values(&source, &format!("SELECT last(w), percentile(v, 10) {clauses}")),
        "[[0,1,null],[10,1,null],[20,1,null],[30,1,null],\
         [0,null,null],[10,null,null],[20,null,null],[30,null,null],\
         [40,1,null],[50,1,null],[60,1,null],[70,1,0"
    );
}

/// Returns the tags, timestamps and first value column of each chunk, and the number of points read.
fn query_chunks(source: &MemorySource, query: &str) -> (Vec<(String, Vec<i64>, Vec<String>)>, u64) {
    let Statement::Select(statement) = parse_and_resolve(query) else { panic!("{query}") };
    let control = Control::new(Limits::default());
    let context = Context { now: 0, control: control.clone() };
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
    (collected.series.into_iter().map(chunk).collect(), control.points())
}

#[test]
fn long_result_is_split_into_ordered_chunks() {
    let source = source("m v=1 0\nm v=2 2047\nm v=3 2048\nm v=4 8191\nm v=5 8192\nm v=6 19999", "");
    let clauses = "FROM m WHERE time >= 0s AND time < 20000s GROUP BY time(1s) fill(0)";
    // Chunks have fewer rows when there are more columns.
    for (calls, lengths) in [(1, vec![8_192, 8_192, 3_616]), (31, [vec![2_048; 9], vec![1_568]].concat())] {
        let calls = vec!["sum(v)"; calls].join(", ");
        let (chunks, _) = query_chunks(&source, &format!("SELECT {calls} {clauses}"));
        assert_eq!(chunks.iter().map(|chunk| chunk.1.len()).collect::<Vec<_>>(), lengths);
        let times = chunks.iter().flat_map(|chunk| &chunk.1).copied();
        assert!(times.eq(0..20_000));
        let rows = chunks.iter().flat_map(|(_, times, values)| times.iter().zip(values));
        let non_zero: Vec<_> = rows.filter(|(_, value)| *value != "0").collect();
        let expected = [(0, "1"), (2_047, "2"), (2_048, "3"), (8_191, "4"), (8_192, "5"), (19_999, "6")];
        assert!(non_zero.into_iter().map(|(time, value)| (*time, value.as_str())).eq(expected));
    }
}

#[test]
fn limit_and_offset_span_the_chunks_of_each_series() {
    // Chunks have seven rows.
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
fn inner_series_are_regrouped_per_outer_series() {
    let source = shared_times();
    let sums = |clauses: &str| {
        let (chunks, _) = query_chunks(
            &source,
            &format!("SELECT sum(x) FROM (SELECT max(v) AS x FROM t GROUP BY h, r) {clauses}"),
        );
        chunks.into_iter().map(|(tags, _, values)| format!("{tags}={}", values.join(" "))).collect::<Vec<_>>()
    };
    // The maximums of a, b, c and d are 4, 8, 5 and 9. a and b have `r=x`; c and d have `r=y`.
    assert_eq!(sums(""), ["=26"]);
    assert_eq!(sums("GROUP BY r"), ["x=12", "y=14"]);
    assert_eq!(sums("GROUP BY h"), ["a=4", "b=8", "c=5", "d=9"]);
}

/// Returns whether a statement is planned without yielding.
fn plans_without_yielding(source: &MemorySource, query: &str) -> bool {
    let Statement::Select(statement) = parse_and_resolve(query) else { panic!("{query}") };
    let context = Context { now: 0, control: Control::new(Limits::default()) };
    block_on(poll_once(prepare(source, &statement, &context))).is_some()
}

#[test]
fn planning_yields_when_a_wildcard_matches_many_fields() {
    let fields: Vec<String> = (0..3_000).map(|at| format!("f{at}=1")).collect();
    let source = source(&format!("narrow v=1 1\nwide,host=a {} 1\n", fields.join(",")), "");
    for (query, expect_no_yield) in [
        ("SELECT * FROM narrow", true),
        ("SELECT mean(*) FROM narrow", true),
        ("SELECT * FROM wide", false),
        ("SELECT mean(*) FROM wide GROUP BY *", false),
        ("SELECT max(f7) FROM (SELECT * FROM wide)", false),
    ] {
        assert_eq!(plans_without_yielding(&source, query), expect_no_yield, "{query}");
    }
}

/// Polls a future to completion and returns the number of polls and its output.
fn poll_to_completion<T>(mut future: Pin<&mut (impl Future<Output = T> + ?Sized)>) -> (usize, T) {
    (1..)
        .find_map(|polls| Some((polls, block_on(poll_once(future.as_mut()))?)))
        .expect("future never completed")
}

/// Closing one source may free 1,000 rows and buffers on other cores, so the cleanup must yield between
/// sources.
#[test]
fn canceled_query_closes_its_sources_incrementally() {
    let source = source("m v=1 10", "");
    let text = format!("SELECT v FROM {}", ["m"; 1_000].join(", "));
    let Statement::Select(statement) = parse_and_resolve(&text) else { panic!("expected a SELECT") };
    for is_waiting in [false, true] {
        let control = Control::new(Limits::default());
        let context = Context { now: 0, control: control.clone() };
        source.chunks_left.set(None);
        let (plan, _) = block_on(prepare(&source, &statement, &context)).expect("planning failed");
        let mut stream = SelectStream::new(&plan, &source, control.clone(), 0);
        source.chunks_left.set(is_waiting.then_some(1_500));
        if !is_waiting {
            assert!(
                block_on(stream.next()).is_ok_and(|batch| batch.is_some()),
                "expected a batch after opening all sources"
            );
        }
        // Race against cancellation, as statement execution does. The race must not cut the cleanup short.
        let mut running = pin!(or(stream.next(), async { Err(control.canceled().await) }));
        if is_waiting {
            for _ in 0..10_000 {
                assert!(
                    block_on(poll_once(running.as_mut())).is_none(),
                    "expected the query to block with half of its sources open"
                );
            }
        }
        control.cancel(CancelReason::Killed);
        let (steps, result) = poll_to_completion(running);
        assert_eq!(result.err(), Some(QueryError::Killed));
        assert!(steps > 20, "{steps} steps, waiting: {is_waiting}");
    }
}

/// Recorded from influxd 1.6.7.
#[test]
fn outer_condition_sees_only_grouped_tags() {
    let source = source("cpu,host=a v=1 0\ncpu,host=b v=5 0\ncpu,host=a v=3 60\ncpu,host=b v=9 60", "");
    for (query, expected) in [
        ("SELECT mean(m) FROM (SELECT max(v) AS m FROM cpu) WHERE host = 'a' GROUP BY host", "[[0,3"),
        ("SELECT m FROM (SELECT v AS m FROM cpu) WHERE host =~ /^a$/ GROUP BY host", "[[0,1],[60,3"),
        ("SELECT mean(m) FROM (SELECT max(v) AS m FROM cpu) WHERE host =~ /^.*$/", "[[0,9"),
        ("SELECT mean(m) FROM (SELECT max(v) AS m FROM cpu) WHERE host != 'c'", "[[0,9"),
        (
            "SELECT mean(m) FROM (SELECT max(v) AS m FROM cpu) WHERE host = 'a'",
            "{\"results\":[{\"statement_id\":0",
        ),
        ("SELECT mean(m) FROM (SELECT max(v) AS m FROM cpu GROUP BY host) WHERE host = 'b'", "[[0,9"),
    ] {
        assert_eq!(values(&source, query), expected, "{query}");
    }
}

/// Recorded from influxd 1.6.7.
#[test]
fn tags_are_equal_if_both_are_present_with_the_same_value() {
    let source = source("door,room=hall v=1 0\ndoor v=2 60\ndoor,room=x,wing=x v=3 70", "");
    for (condition, expected) in [
        ("room = \"hall\"", "{\"results\":[{\"statement_id\":0"),
        ("floor != \"first\"", "[[0,1],[60,2],[70,3"),
        ("\"wing\" = room", "[[70,3"),
        ("room != wing", "[[0,1],[60,2"),
        ("room = wing OR v = 1", "[[0,1],[70,3"),
    ] {
        assert_eq!(
            values(&source, &format!("SELECT v FROM door WHERE {condition}")),
            expected,
            "{condition}"
        );
    }
}

/// Recorded from influxd 1.6.7.
#[test]
fn adjacent_filled_subquery_rows_merge_into_one_window() {
    let source = source("w,unit=x v=1 20\nw,unit=x v=2 80\nw,unit=y v=10 20\nw,unit=y v=20 80", "");
    for (call, fill, expected) in [
        ("sum", "linear", "[[20,11],[80,22"),
        ("count", "linear", "[[20,2],[80,2"),
        ("sum", "previous", "[[20,1],[80,1],[20,10],[80,32"),
    ] {
        let range = "WHERE time >= 20s AND time < 140s";
        let inner = format!("SELECT mean(v) AS m FROM w {range} GROUP BY time(1m, 20s), unit fill({fill})");
        let query = format!("SELECT {call}(m) FROM ({inner}) {range} GROUP BY time(1m, 20s)");
        assert_eq!(values(&source, &query), expected, "{query}");
    }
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

#[test]
fn selector_with_aux_columns_reads_only_selected_rows() {
    let mut lines = String::new();
    for (host, peak) in [("a", 40), ("b", 70), ("c", 70)] {
        for at in 0..100 {
            let value = if at == peak { 500 } else { at % 10 };
            lines += &format!("t,host={host} v={value}i,s=\"{host}{at}\" {at}\n");
        }
    }
    let source = source(&lines, "");
    for (query, expected, points_read_max) in [
        ("SELECT last(v), s FROM t GROUP BY host", "[[99,9,\"a99\"", 3),
        ("SELECT first(s), * FROM t WHERE host = 'b'", "[[0,\"b0\",\"b\",\"b0\",0", 1),
        ("SELECT max(v), host, s FROM t", "[[40,500,\"a\",\"a40\"", 3),
        ("SELECT max(v), s FROM t GROUP BY host", "[[40,500,\"a40\"", 3),
        ("SELECT min(v), s FROM t WHERE v > 3 AND time > 20s", "[[24,4,\"a24\"", 3),
        ("SELECT max(v), s FROM t WHERE v > 1000", "{\"results\":[{\"statement_id\":0", 0),
    ] {
        let actual = values(&source, query);
        assert!(actual.starts_with(expected), "{query}: {actual}");
        let (_, points_read) = query_chunks(&source, query);
        assert!(points_read <= points_read_max, "{query}: {points_read} points were read");
    }
}

/// The output of [`values`] for a result without series.
const EMPTY: &str = "{\"results\":[{\"statement_id\":0";

#[test]
fn a_call_on_a_tag_has_no_values() {
    let source = source("vm,size=4 load=2 1\nvm,size=8 load=4 2", "");
    let windows = "FROM vm WHERE time >= 0s AND time < 4s GROUP BY time(2s)";
    for (query, expected) in [
        ("SELECT mean(size) FROM vm", EMPTY),
        ("SELECT derivative(size) FROM vm", EMPTY),
        ("SELECT top(size, 1) FROM vm", EMPTY),
        ("SELECT first(size), load FROM vm", EMPTY),
        ("SELECT mean(load), max(size), count(size), last(size::tag) FROM vm", "[[0,3,null,null,null"),
        (&format!("SELECT mean(load), derivative(max(size)) {windows}"), "[[0,2,null],[2,4,null"),
        (&format!("SELECT mean(load), max(size), mean(size) + 1 {windows} fill(7)"), "[[0,2,7,8],[2,4,7,8"),
        // A subquery returns its tags as strings.
        ("SELECT count(size) FROM (SELECT load FROM vm GROUP BY size)", "[[0,2"),
        ("SELECT count(size), count(load) FROM vm, (SELECT * FROM vm)", "[[0,2,4"),
    ] {
        assert_eq!(values(&source, query), expected, "{query}");
    }
}

#[test]
fn a_call_on_strings_fails_only_if_a_series_is_selected() {
    let source = source("job,host=a state=\"ok\",n=1 1", "");
    for query in [
        "SELECT mean(n), max(state) FROM job WHERE host = 'b'",
        "SELECT mean(state) FROM (SELECT state FROM job WHERE host = 'b')",
    ] {
        assert_eq!(values(&source, query), EMPTY, "{query}");
        assert!(query_json(&source, &query.replace("'b'", "'a'")).contains("unsupported m"), "{query}");
    }
}

#[test]
fn a_field_compared_with_a_missing_tag_matches_nothing() {
    let source =
        source("job,t=ok state=\"ok\",n=1 1\njob state=\"\",n=2 2\njob,t=ok state=\"bad\",n=3 3", "");
    for (condition, expected) in [
        ("state != \"ok\"", EMPTY),
        ("\"ok\" != state", EMPTY),
        ("(state) = (\"ok\")", EMPTY),
        ("state != t", "[[3,3"),
        ("state = t::tag", "[[1,1"),
        ("state != \"ok\" OR n = 1", "[[1,1"),
        ("n = 1 OR t = ''", "[[1,1],[2,2"),
    ] {
        assert_eq!(values(&source, &format!("SELECT n FROM job WHERE {condition}")), expected, "{condition}");
    }
}

/// Runs a query with a memory limit of 1 MiB and returns its first value column.
fn values_within_a_mebibyte(source: &MemorySource, query: &str) -> Result<Vec<Cell>, QueryError> {
    let Statement::Select(statement) = parse_and_resolve(query) else { panic!("{query}") };
    let control = Control::new(Limits { budget_bytes: 1 << 20, ..Limits::default() });
    let context = Context { now: 0, control };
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
        format!("SELECT x FROM {inner} LIMIT 1000000"),
    ] {
        let actual = values_within_a_mebibyte(&source, &query);
        assert!(matches!(actual, Err(QueryError::MemoryLimitExceeded { .. })), "{query}: {actual:?}");
    }
}

#[test]
fn outer_limit_does_not_cap_the_input_of_top() {
    let source = source(&(0..20).map(|at| format!("m v={at} {at}\n")).collect::<String>(), "");
    assert_eq!(values(&source, "SELECT * FROM (SELECT top(v, 2) FROM m) LIMIT 1"), "[[18,18");
}

#[test]
fn math_function_of_a_non_number_is_null() {
    let source = source("m,host=a i=1i,b=true,s=\"x\" 1", "");
    for (query, expected) in [
        ("SELECT abs(host) FROM m", EMPTY),
        ("SELECT abs(host), sin(s), round(b), pow(i, host) + 1, i FROM m", "[[1,null,null,null,null,1"),
        ("SELECT abs(max(host)), abs(last(s)), max(i) FROM m", "[[0,null,null,1"),
        ("SELECT * FROM (SELECT abs(host), sin(s), i FROM m)", "[[1,null,1,null"),
        ("SELECT abs(host), i FROM (SELECT i FROM m GROUP BY host)", "[[1,null,1"),
        ("SELECT asin(i) FROM m", "[[1,1.5707963267948966"),
    ] {
        assert_eq!(values(&source, query), expected, "{query}");
    }
    let text = query_json(&source, "SELECT abs(host) + 1, i FROM m");
    assert!(text.contains("type error: abs(host::tag) + 1: incompatible types: tag and integer"), "{text}");
}
