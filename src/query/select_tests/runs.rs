//! Many short series are processed together, with the same results as one at a time.

use std::fmt::Write;

use tidemark_model::TimeRange;

use super::*;

/// Returns hosts with gaps, missing fields, large integers and common timestamps. If `has_pairs`, some have
/// two series.
fn hosts(has_pairs: bool) -> MemorySource {
    let (mut lines, mut state) = (String::new(), 1_u64);
    let mut random = |bound: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) % bound
    };
    for host in 0..20 {
        for _ in 0..=random(9) {
            let (part, v, time) =
                (random(if has_pairs { 1 + host % 2 } else { 1 }), random(5), 5 * random(10));
            let fields = match random(4) {
                0 => format!("v={v}.1"),
                1 => format!("w={}i", i64::MAX - v as i64),
                _ => format!("v={v}.1,w={}i,s=\"{v}\"", random(9)),
            };
            writeln!(lines, "m,h={host},p={part},r={} {fields} {time}", host % 3).expect("write failed");
        }
    }
    source(&lines, "")
}

#[test]
fn results_do_not_depend_on_the_tag_sets_in_a_chunk() {
    let windowed = [
        "mean(w), count(v), sum(v), spread(v)",
        "first(v), last(s)",
        "max(v), w",
        "median(v), stddev(w), count(distinct(v))",
        "mode(v)",
        "derivative(max(v)), sum(w)",
        "cumulative_sum(difference(mean(v)))",
        "integral(v), min(w)",
    ];
    let plain = [
        "*",
        "v * 2, w",
        "last(v)",
        "last(v), w",
        "mean(w), first(v)",
        "top(v, 2), p",
        "bottom(v, p, 2)",
        "sample(v, 2)",
        "distinct(v)",
        "percentile(v, 50)",
        "moving_average(v, 2), elapsed(w)",
        "exponential_moving_average(v, 2)",
    ];
    let select = |fields, rest: &str| {
        format!("SELECT {fields} FROM m WHERE time >= 5s AND time < 60s GROUP BY h{rest}")
    };
    let mut queries = Vec::from(plain.map(|fields| select(fields, "")));
    for fill in ["null", "none", "previous", "linear", "7"] {
        queries.extend(windowed.map(|fields| select(fields, &format!(", time(10s) fill({fill})"))));
    }
    for outer in ["sum(d), max(d)", "top(d, h, 2)", "d, h"] {
        queries.push(format!("SELECT {outer} FROM ({}) GROUP BY r", select("difference(v) AS d", ", r")));
    }
    queries.push(format!("SELECT sum(d) FROM ({}) WHERE d > 0", select("difference(v) AS d", "")));
    // Counters read the stored series of a group, and their earlier points, from runs.
    for condition in ["", "AND date_part('second', time) != 30"] {
        let query = format!(
            "SELECT rate(v), increase(w), time_weighted_mean(v) FROM m \
             WHERE time >= 20s AND time < 60s {condition} GROUP BY r, time(10s)"
        );
        queries.push(query);
    }
    let clauses = ["", "ORDER BY time DESC", "LIMIT 2 OFFSET 1", "ORDER BY time DESC LIMIT 2 SLIMIT 12"];
    for variant in 0..4 {
        let mut source = hosts(variant == 1);
        source.lacks_extended_scans = variant == 2;
        if variant == 3 {
            source.shard_groups =
                vec![TimeRange::new(0, 25 * SECOND), TimeRange::new(25 * SECOND, 60 * SECOND)];
        }
        for (at, query) in queries.iter().enumerate() {
            let query = format!("{query} {}", clauses[(at + at / 8 + variant) % clauses.len()]);
            let [expected, few, all] = [Some(1), Some(4), None].map(|tag_sets| {
                source.chunk_tag_sets_max = tag_sets;
                query_json(&source, &query)
            });
            assert!(!expected.contains("error"), "{query}: {expected}");
            assert_eq!((&few, &all), (&expected, &expected), "variant {variant}: {query}");
        }
    }
}

#[test]
fn short_series_reach_the_sink_together_unless_fill_makes_them_long() {
    let lines: Vec<_> = (0..100).map(|host| format!("m,h={host} v=1 1\nm,h={host} v=2 2")).collect();
    let source = source(&lines.join("\n"), "");
    let chunks = |query: &str| {
        let Statement::Select(statement) = parse_and_resolve(query) else { panic!("{query}") };
        let context =
            StatementContext { now: 0, query: QueryContext::new(Limits::default()), wants_advice: false };
        let mut sink = CollectingSink { accepts_runs: true, ..CollectingSink::default() };
        block_on(select(&source, &statement, &context, &mut sink)).expect("query failed");
        sink.series.len()
    };
    for fields in ["v", "sqrt(mean(v))", "last(v)", "top(v, 2)", "derivative(v)", "median(v), stddev(v)"] {
        assert!(chunks(&format!("SELECT {fields} FROM m GROUP BY h")) <= 5, "{fields}");
    }
    assert_eq!(chunks("SELECT max(v) FROM m WHERE time >= 0 AND time < 1100s GROUP BY h, time(1s)"), 100);
}

#[test]
fn repeated_hour_is_in_one_window_for_every_series_of_a_subquery() {
    let lines = (0..40).map(|host| format!("m,h={host:02} v=1 {}\n", 1_729_990_200 + host % 2 * 1_200));
    let mut source = source(String::from_iter(lines).trim_end(), "");
    let query = "SELECT count(v) FROM (SELECT cumulative_sum(v) AS v FROM m GROUP BY h) \
                 WHERE time >= 1729987200s AND time < 1729994400s GROUP BY time(2h) tz('Europe/Berlin')";
    let [expected, together] = [Some(1), None].map(|tag_sets| {
        source.chunk_tag_sets_max = tag_sets;
        query_json(&source, query)
    });
    assert!(expected.contains("[[1729987200,40]]"), "{expected}");
    assert_eq!(together, expected);
}

#[test]
fn summaries_of_short_series_give_the_results_of_rows() {
    let mut source = hosts(true);
    for fields in
        ["median(v), count(w)", "percentile(v, 20), stddev(v), count(distinct(w))", "mode(v), max(w)"]
    {
        for rest in ["", ", time(20s) fill(previous)", ", time(20s) fill(none) ORDER BY time DESC LIMIT 1"] {
            let query = format!("SELECT {fields} FROM m WHERE time >= 0 AND time < 60s GROUP BY h{rest}");
            let [rows, summaries] = [true, false].map(|reads_rows| {
                source.lacks_extended_scans = reads_rows;
                query_json(&source, &query)
            });
            assert!(rows.contains("values"), "{query}: {rows}");
            assert_eq!(summaries, rows, "{query}");
        }
    }
}

#[test]
fn window_at_the_minimum_timestamp_reports_time_zero() {
    let source = source("m v=1 -9100000000\nm v=2 -604800000", "");
    let query = "SELECT sum(v) FROM m WHERE time < 0 GROUP BY time(1000w) fill(none)";
    assert_eq!(values(&source, query), "[[0,1],[-604800000,2");
    assert_eq!(values(&source, &format!("{query} ORDER BY time DESC")), "[[-604800000,2],[0,1");
}
