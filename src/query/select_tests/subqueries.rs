//! Tests how an outer query groups and filters the rows of a subquery.

use tidemark_model::TimeRange;

use super::limits::values_within_a_mebibyte;
use super::*;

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

#[test]
fn each_inner_series_is_filled_once() {
    let source = source("w,unit=x v=1 20\nw,unit=x v=2 80\nw,unit=y v=10 20\nw,unit=y v=20 80", "");
    for (call, fill, expected) in [
        ("sum", "linear", "[[20,11],[80,22"),
        ("count", "linear", "[[20,2],[80,2"),
        ("sum", "previous", "[[20,11],[80,22"),
        ("min", "0", "[[20,1],[80,2"),
    ] {
        let range = "WHERE time >= 20s AND time < 140s";
        let inner = format!("SELECT mean(v) AS m FROM w {range} GROUP BY time(1m, 20s), unit fill({fill})");
        let query = format!("SELECT {call}(m) FROM ({inner}) {range} GROUP BY time(1m, 20s)");
        assert_eq!(values(&source, &query), expected, "{query}");
    }
}

#[test]
fn transformation_of_raw_values_reads_no_window_before_the_range() {
    let source = source("m,h=a v=1 0\nm,h=a v=2 10\nm,h=a v=4 20\nm,h=a v=8 30\nm,h=a v=16 40", "");
    let inner = "SELECT difference(v) AS d FROM m GROUP BY h";
    let query = format!("SELECT sum(d) FROM ({inner}) WHERE time >= 20s AND time < 60s GROUP BY time(20s)");
    assert_eq!(values(&source, &query), "[[20,4],[40,8");
}

#[test]
fn median_does_not_depend_on_the_sign_of_nan() {
    let source = source("m v=-1 10\nm v=4 20\nm v=9 30", "");
    let median = |of: &str| values(&source, &format!("SELECT median(x) FROM (SELECT {of} AS x FROM m)"));
    assert_eq!([median("sqrt(v)"), median("abs(sqrt(v))")], ["[[0,2"; 2]);
}

#[test]
fn previous_values_stay_within_their_inner_series() {
    let source = source("m,h=a v=1 1\nm,h=b w=2 2\nm,h=a w=3 3", "");
    let query = "SELECT v, w FROM (SELECT v, w FROM m GROUP BY h fill(previous))";
    assert_eq!(values(&source, query), "[[1,1,null],[2,null,2],[3,1,3");
}

#[test]
fn no_rows_of_a_subquery_are_lost_or_repeated() {
    let source = shared_times();
    let check = |query: &str, expected: &str| assert_eq!(values(&source, query), expected, "{query}");
    let inner = "SELECT max(v) AS x FROM t GROUP BY";
    check(&format!("SELECT sum(x) FROM ({inner} time(20s)) WHERE time >= 5s"), "[[5,17");
    check(&format!("SELECT count(x) FROM ({inner} time(10s), h LIMIT 1)"), "[[0,4");
    check(&format!("SELECT count(x) FROM ({inner} time(10s), h OFFSET 1)"), "[[0,7");
    check(&format!("SELECT x FROM ({inner} h)"), "[[20,4],[20,8],[20,5],[10,9");
    check(&format!("SELECT sum(x) FROM (SELECT x FROM ({inner} h) LIMIT 2)"), "[[0,12");
    check(&format!("SELECT cumulative_sum(x) FROM ({inner} h)"), "[[10,9],[20,13],[20,21],[20,26");
    check(
        &format!(
            "SELECT sum(x) FROM ({inner} time(20s)) WHERE time >= 10s AND time < 30s GROUP BY time(10s)"
        ),
        "[[0,9],[10,null],[20,8",
    );
    let descending = "WHERE time >= 10s AND time < 20s GROUP BY time(5s) ORDER BY time DESC";
    check(&format!("SELECT sum(x) FROM ({inner} time(20s)) {descending}"), "[[15,null],[10,null],[0,9");
    let filled = "WHERE time >= 10s AND time < 20s GROUP BY time(2s) fill(previous)";
    check(
        &format!("SELECT cumulative_sum(sum(x)) FROM ({inner} time(20s)) {filled}"),
        "[[0,9],[10,18],[12,27],[14,36],[16,45],[18,54",
    );
}

#[test]
fn transformation_starts_from_the_last_row_before_the_range() {
    let source = source("m v=2 11\nm v=8 22", "");
    let inner = "(SELECT sum(v) AS x FROM m GROUP BY time(20s))";
    let filled = format!("(SELECT sum(x) AS x FROM {inner} GROUP BY time(5s) fill(0))");
    for (call, from, end, expected) in [
        ("difference(sum(x))", inner, "fill(0)", "[[10,0],[15,0],[20,8],[25,-8"),
        ("difference(sum(x))", inner, "fill(0) LIMIT 1", "[[10,0"),
        ("difference(sum(x))", &filled, "", "[[10,0],[15,0],[20,8],[25,-8"),
        ("difference(sum(x))", inner, "fill(linear)", "[[10,1.5],[15,1.5],[20,1.5"),
        ("difference(sum(x))", inner, "fill(previous)", "[[10,0],[15,0],[20,6],[25,0"),
        ("difference(sum(x))", inner, "fill(none)", "[[20,6"),
        ("moving_average(sum(x), 3)", inner, "fill(2)", "[[15,2],[20,4],[25,4"),
        ("cumulative_sum(difference(sum(x)))", inner, "fill(0)", "[[10,0],[15,0],[20,8],[25,0"),
    ] {
        let query =
            format!("SELECT {call} FROM {from} WHERE time >= 10s AND time < 30s GROUP BY time(5s) {end}");
        assert_eq!(values(&source, &query), expected, "{query}");
    }
}

#[test]
fn transformation_over_date_part_groups_reads_the_previous_shard_group() {
    let mut source = source("m v=1 0\nm v=1 86400\nm v=1 90000", "");
    let day = 86_400 * SECOND;
    source.shard_groups = vec![TimeRange::new(0, day), TimeRange::new(day, 2 * day)];
    let inner = "SELECT count(v) AS c FROM m GROUP BY time(1d), date_part('hour', time)";
    for zone in ["", "tz('UTC')"] {
        let rest = format!("WHERE time >= 1d AND time < 2d GROUP BY time(1d) {zone}");
        assert_eq!(values(&source, &format!("SELECT difference(sum(c)) FROM ({inner}) {rest}")), "[[86400,1");
    }
}

/// Recorded from influxd 1.6.7, except for the subquery and the descending order.
#[test]
fn transformation_reads_a_field_that_only_the_window_before_the_range_has() {
    let mut source = source("m old=5 5\nm v=1 15\nm new=3 35", "");
    source.shard_groups =
        [(0, 10), (10, 30), (30, 40)].map(|(a, b)| TimeRange::new(a * SECOND, b * SECOND)).into();
    let rest = "WHERE time >= 10s AND time < 30s GROUP BY time(10s) fill(0)";
    for (select, order, expected) in [
        ("difference(mean(old)) FROM m", "", "[[10,-5],[20,0"),
        ("difference(sum(x)) FROM (SELECT max(old) AS x FROM m GROUP BY time(5s))", "", "[[10,-5],[20,0"),
        ("difference(mean(new)) FROM m", "ORDER BY time DESC", "[[20,-3],[10,0"),
    ] {
        assert_eq!(values(&source, &format!("SELECT {select} {rest} {order}")), expected, "{select}");
    }
}

#[test]
fn call_does_not_depend_on_the_range_that_another_reads() {
    let source = source(&String::from_iter((0..60).map(|at| format!("m,h={} v={at} {at}\n", at % 3))), "");
    let column = |calls: &str, at: usize, rest: &str| {
        let text = query_json(&source, &format!("SELECT {calls} FROM {rest}"));
        let json: serde_json::Value = serde_json::from_str(&text).expect("the response is not JSON");
        let rows = json["results"][0]["series"][0]["values"].as_array().expect(&text).iter();
        Vec::from_iter(rows.filter(|row| !row[at].is_null()).map(|row| (row[0].clone(), row[at].clone())))
    };
    let inner = |groups: &str| format!("(SELECT sum(v) AS v FROM m GROUP BY {groups})");
    let calls = ["sum(v)", "median(v)", "difference(sum(v))", "difference(difference(max(v)))"];
    for from in [inner("time(5s)"), inner("time(10s), h"), inner("time(2s)") + ", m"] {
        for end in ["", "ORDER BY time DESC", "LIMIT 2"] {
            let rest = format!("{from} WHERE time >= 17s AND time < 43s GROUP BY time(5s) {end}");
            for (at, call) in calls.iter().enumerate() {
                assert_eq!(
                    column(&calls.join(", "), at + 1, &rest),
                    column(call, 1, &rest),
                    "{call}: {rest}"
                );
            }
        }
    }
}

#[test]
fn page_of_a_subquery_is_ordered_by_the_outer_tags_only_in_influxql() {
    let source = source("m,h=a,r=y v=1 1\nm,h=b,r=x v=2 1", "");
    let query =
        "SELECT sum(x) FROM (SELECT max(v) AS x FROM m GROUP BY h, r HAVING x > 0 SLIMIT 1) GROUP BY r";
    assert_eq!(values(&source, query), "[[0,1");
    assert_eq!(values(&source, &query.replace("HAVING x > 0", "")), "[[0,2");
}

/// Returns hourly points of several hosts, with many equal values, for four days from `start` seconds on.
fn hourly(start: i64) -> MemorySource {
    let line = |at: i64| {
        let (host, value) = (at % 5, at * at % 7 - 1);
        format!("m,h={host},r={} v={value} {}\n", host % 2, start + at / 5 * 3600 + host / 3 * 1900)
    };
    source(&(0..480).filter(|at| at % 11 > 0).map(line).collect::<String>(), "")
}

#[test]
fn folding_and_merging_give_the_same_results() {
    let source = hourly(0);
    for inner in [
        "difference(v) AS x FROM m GROUP BY h",
        "floor(sqrt(max(v))) AS x FROM m GROUP BY time(2h), h fill(1)",
        "increase(v) AS x FROM m GROUP BY time(3h), h",
        "2 * y AS x FROM (SELECT last(v) AS y FROM m GROUP BY time(1h), h) GROUP BY h",
    ] {
        for calls in [
            "sum(x), mean(x), spread(x), min(x), first(x), round(1000000 * stddev(x)), count(distinct(x))",
            "max(x), h",
            "last(x), h",
            "top(x, 3), h",
            "bottom(x, 40)",
        ] {
            for clauses in ["", "GROUP BY time(1d), r", "GROUP BY time(1d) ORDER BY time DESC"] {
                // A level with a LIMIT needs its rows merged.
                let [folded, merged] = ["", "LIMIT 9999"].map(|limit| {
                    let order = if clauses.ends_with("DESC") { "ORDER BY time DESC" } else { "" };
                    let from = format!("(SELECT x, h FROM (SELECT {inner}) {order} {limit})");
                    query_json(
                        &source,
                        &format!("SELECT {calls} FROM {from} WHERE time >= 0 AND time < 4d {clauses}"),
                    )
                });
                assert!(folded.contains("values"), "{folded}");
                assert_eq!(folded, merged, "{calls} of {inner} {clauses}");
            }
        }
    }
}

#[test]
fn local_windows_count_each_row_once_at_clock_changes() {
    for (zone, start) in [
        ("Europe/Berlin", 1_711_670_400),
        ("Europe/Berlin", 1_729_814_400),
        ("America/Havana", 1_709_856_000),
        ("America/Havana", 1_730_419_200),
        ("Australia/Lord_Howe", 1_712_275_200),
        ("Australia/Lord_Howe", 1_728_000_000),
    ] {
        let source = hourly(start);
        for window in ["1d", "1d, 2h", "1d, -3h", "1h", "2h", "5h", "45m", "70m, 20m", "90m, 80m", "3h, 30m"]
        {
            for from in ["m", "(SELECT cumulative_sum(v) AS v FROM m GROUP BY h)"] {
                for order in ["ASC", "DESC"] {
                    let query = format!(
                        "SELECT count(v) FROM {from} WHERE time >= {start}s AND time < {start}s + 4d \
                         GROUP BY time({window}) ORDER BY time {order} tz('{zone}')"
                    );
                    let (_, times, counts) = query_chunks(&source, &query).0.remove(0);
                    assert!(times.is_sorted_by(|a, b| if order == "ASC" { a < b } else { a > b }), "{query}");
                    assert_eq!(counts.iter().flat_map(|it| it.parse::<u64>()).sum::<u64>(), 436, "{query}");
                }
            }
        }
    }
}

#[test]
fn memory_follows_the_result_instead_of_the_inner_rows() {
    let line = |at: i64| format!("m,h={} v={} {}\n", at / 400, at % 400, at % 400 - 400);
    let source = source(&(0..200 * 400).map(line).collect::<String>(), "");
    let range = "WHERE time >= -400s AND time < 0";
    for (outer, inner, expected) in [
        ("sum(x)", "non_negative_derivative(max(v)) AS x FROM m GROUP BY time(1s), h", 200.0),
        ("max(x) + stddev(x)", "derivative(v) AS x FROM m GROUP BY h", 1.0),
        ("sum(x)", "8 * y AS x FROM (SELECT rate(v) AS y FROM m GROUP BY time(1s), h)", 1600.0),
    ] {
        let query = format!("SELECT {outer} FROM (SELECT {inner}) {range} GROUP BY time(1s)");
        assert_eq!(values_within_a_mebibyte(&source, &query).expect(&query)[200], Cell::Float(expected));
    }
    let sparse = format!(
        "SELECT sum(x) FROM (SELECT max(v) AS x FROM m GROUP BY h) {range} \
         GROUP BY time(1ms) fill(none)"
    );
    assert_eq!(values_within_a_mebibyte(&source, &sparse).map(|rows| rows.len()), Ok(400));
    let query = "SELECT x FROM (SELECT cumulative_sum(v) AS x FROM m GROUP BY h) WHERE x = 3";
    assert_eq!(values_within_a_mebibyte(&source, query), Ok(vec![Cell::Float(3.0); 200]));
}

#[test]
fn few_long_series_need_no_state_for_each_window() {
    let source =
        source(&(1..=5_000).map(|at| format!("m,h=a v=1 -{at}\nm,h=b v=2 -{at}\n")).collect::<String>(), "");
    let query = "SELECT min(x), max(x), stddev(x) FROM (SELECT mean(v) AS x FROM m GROUP BY time(1s), h) \
                 WHERE time >= -5000s AND time < 0 GROUP BY time(1s)";
    assert_eq!(values_within_a_mebibyte(&source, query), Ok(vec![Cell::Float(1.0); 5_000]));
}

#[test]
fn integral_has_the_same_windows_in_both_directions() {
    let source = source("m v=0 0\nm v=10 10\nm v=15 15\nm v=25 25\nm v=30 30", "");
    let query = "SELECT integral(v) FROM m WHERE time >= 0 AND time < 40s GROUP BY time(10s)";
    assert_eq!(values(&source, query), "[[0,50],[10,150],[20,250");
    assert_eq!(values(&source, &format!("{query} ORDER BY time DESC")), "[[20,250],[10,150],[0,50");
    for start in [1_711_670_400, 1_729_814_400] {
        let [ascending, mut descending] = ["ASC", "DESC"].map(|order| {
            let query = format!(
                "SELECT round(integral(v, 7s)) FROM m WHERE h = '3' AND time < 3000w \
                 GROUP BY time(2h) ORDER BY time {order} tz('Europe/Berlin')"
            );
            let chunks = query_chunks(&hourly(start), &query).0.into_iter();
            Vec::from_iter(chunks.flat_map(|(_, times, values)| times.into_iter().zip(values)))
        });
        descending.reverse();
        assert_eq!(ascending, descending);
    }
}
