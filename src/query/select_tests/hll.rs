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

#[test]
fn cores_send_each_value_of_a_sketch_once() {
    let lines: String = (0..1_000).map(|at| format!("m id={}i {at}\n", at % 7)).collect();
    let (source, query) = (source(&lines, ""), "SELECT count_hll(sum_hll(id)) FROM m");
    assert_eq!(values(&source, query), "[[0,7");
    assert!(query_chunks(&source, query).1 < 100);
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
