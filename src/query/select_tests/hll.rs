//! Tests the HyperLogLog functions.

use super::*;

fn visits() -> MemorySource {
    source(
        "m,h=a f=1,i=1i,s=\"x\",b=t 10\nm,h=a f=2,i=1i,s=\"y\",b=f 20\nm,h=b f=2,i=1i,s=\"z\" 20\n\
         m,h=b f=4 130",
        "",
    )
}

#[test]
fn sketches_count_distinct_values() {
    let source = visits();
    let windows = "FROM m WHERE time >= 0 AND time < 3m GROUP BY time(1m)";
    for (query, expected) in [
        ("count_hll(sum_hll(*)) FROM m", "[[0,2,3,1,3"),
        ("count_hll(sum_hll(f)), count(f) FROM m", "[[0,3,4"),
        ("count_hll(sum_hll(missing)) FROM m", EMPTY),
        ("count_hll(sum_hll(h)) FROM (SELECT f, h FROM m)", "[[0,2"),
        (&format!("count_hll(sum_hll(f)) {windows}"), "[[0,2],[120,1"),
        (&format!("count_hll(sum_hll(f)) {windows} fill(0) ORDER BY time DESC"), "[[120,1],[60,0],[0,2"),
        (&format!("count_hll(k) FROM (SELECT sum_hll(f) AS k {windows})"), "[[0,2],[120,1"),
        (&format!("count_hll(last(k)) FROM (SELECT sum_hll(f) AS k {windows})"), "[[0,1"),
        ("count_hll(merge_hll(k)) FROM (SELECT sum_hll(f) AS k FROM m GROUP BY h)", "[[0,3"),
        ("sum(n) FROM (SELECT count_hll(sum_hll(f)) AS n FROM m GROUP BY h)", "[[0,4"),
    ] {
        assert_eq!(values(&source, &format!("SELECT {query}")), expected, "{query}");
    }
}

/// Returns 600 points with fields of several types. `k` holds sketches, and `e` holds one empty sketch.
fn many_visits() -> MemorySource {
    let sketches = ["f", "i", "s"]
        .map(|field| values(&visits(), &format!("SELECT sum_hll({field}) FROM m")).replace("[[0,", ""));
    let line = |at: usize| {
        let (host, id, is_early, sketch) = (at % 3, at % 77, at < 100, &sketches[at / 200]);
        format!("m,h={host} f={at},i={id}i,s=\"{id}\",b={is_early},k={sketch} {}\n", at * 600)
    };
    source(&((0..600).map(line).collect::<String>() + "m,h=0 f=-0,e=\"\" 1"), "")
}

#[test]
fn sketches_from_the_cores_equal_those_from_rows() {
    let mut source = many_visits();
    for select in [
        "sum_hll(*) FROM m",
        "count_hll(sum_hll(f)), sum_hll(f), mean(f), median(i) FROM m",
        "merge_hll(k), sum_hll(k), count_hll(merge_hll(k)), merge_hll(e) FROM m",
        "sum_hll(x) FROM (SELECT i * 2 AS x FROM m)",
    ] {
        for clauses in
            ["", "GROUP BY h", "GROUP BY time(1d) ORDER BY time DESC", "GROUP BY time(1d) tz('Asia/Tokyo')"]
        {
            let query = format!("SELECT {select} WHERE time >= 0 AND time < 7d {clauses}");
            let [pushed, from_rows] = [false, true].map(|reads_rows| {
                source.lacks_extended_scans = reads_rows;
                (query_json(&source, &query), query_chunks(&source, &query).1)
            });
            assert_eq!(pushed.0, from_rows.0, "{query}");
            assert!(pushed.1 < from_rows.1 / 10, "{query} read {} of {} points", pushed.1, from_rows.1);
        }
    }
}

#[test]
fn sketches_that_exceed_the_budget_are_built_from_rows() {
    let source = many_visits();
    let query = "SELECT count_hll(sum_hll(f)) FROM m WHERE time >= 0 AND time < 100h GROUP BY time(2h)";
    let run = |limits| pushdown::run(&source, query, limits, 0).expect("query failed");
    assert_eq!(run(Limits { budget_bytes: 8000, ..Limits::default() }), run(Limits::default()));
}

#[test]
fn error_quotes_the_first_invalid_sketch_in_query_order() {
    let source = source("m,h=a k=\"middle\" 2\nm,h=b k=\"early\" 1\nm,h=b k=\"late\" 3", "");
    for (order, expected) in [("ASC", "early"), ("DESC", "late")] {
        let response = query_json(&source, &format!("SELECT merge_hll(k) FROM m ORDER BY time {order}"));
        assert!(response.contains(expected), "{response}");
    }
}

#[test]
fn values_that_are_not_sketches_are_errors() {
    let source = visits();
    for (call, expected) in [
        ("count_hll(s)", "invalid HLL sketch"),
        ("count_hll(last(s))", "invalid HLL sketch"),
        ("merge_hll(s)", "invalid HLL sketch"),
        ("count_hll(f)", "unsupported count_hll iterator type"),
        ("merge_hll(f)", "unsupported merge_hll iterator type"),
        ("count_hll(sum_hll())", "invalid number of arguments for sum_hll"),
    ] {
        let response = query_json(&source, &format!("SELECT {call} FROM m"));
        assert!(response.contains(expected), "{call}: {response}");
    }
}
