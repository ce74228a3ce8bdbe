//! Tests the order of rows with equal timestamps, and the points that selectors pick among them.

use super::*;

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

#[test]
fn tied_first_and_last_ignore_later_chunks_of_the_tag_set() {
    let lines: String = (0..60).map(|at| format!("m,h={} v={} {}\n", at / 3, at % 3, at % 3)).collect();
    assert_eq!(values(&source(&lines, ""), "SELECT first(v), last(v) FROM m"), "[[0,0,2");
}
