//! Pushing a function down to the cores must not change its result.

use std::fmt::Write;

use super::*;
use crate::error::Result;

/// A day before Berlin changes to summer time, in seconds.
const START: u64 = 1_616_806_800;

/// A linear congruential generator.
pub(super) struct Random(pub u64);

impl Random {
    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }

    fn pick<'a>(&mut self, choices: &'a str) -> &'a str {
        let choices: Vec<&str> = choices.split('|').collect();
        choices[self.below(choices.len() as u64) as usize].trim()
    }
}

/// Returns sparse series with many equal timestamps and values.
fn random_source(random: &mut Random) -> MemorySource {
    let (mut lines, range) = (String::new(), [3, 12, 1000][random.below(3) as usize]);
    for series in
        ["m,h=a,r=y", "m,h=b,r=x", "m,h=c,r=y", "m,h=d,r=x", random.pick("m,h=e|m,h=e,r=x"), "n,h=a,r=x"]
    {
        for hour in 0..48 {
            let [i, f, s] = [(); 3].map(|()| random.below(range) as i64 - 1);
            let mut fields = vec![
                format!("i={i}i"),
                format!("f={}", f as f64 / 4.0),
                format!("s=\"{s}\""),
                format!("b={}", s > 0),
            ];
            fields.retain(|_| random.below(4) > 0);
            if !fields.is_empty() {
                writeln!(lines, "{series} {} {}", fields.join(","), START + hour * 3600)
                    .expect("cannot format");
            }
        }
    }
    source(&lines, "")
}

fn random_query(random: &mut Random) -> String {
    let calls = random.pick(
        "median(X)|mode(X)|round(stddev(X) * 1000)|percentile(X, 90)|percentile(X, 5)|
         percentile(X, 5), count(X)|count(distinct(X))|count(distinct(s))|distinct(X)|distinct(s)|
         distinct(b)|median(i), mode(f), last(X)|
         top(X, 3)|bottom(X, 4), h|top(X, 3), r|top(X, 2), s|top(X, r, 2)|bottom(X, h, r, 3), s|top(i, 3), f|
         max(X), h|min(X), s|first(X), h|last(s), h|last(b), i|max(b)|sum(X), count(s)|mean(X)|spread(X)|
         difference(median(X))|cumulative_sum(count(distinct(X)))|first(X)|min(X)",
    );
    let from = random.pick(
        "m|m|m|m, n|(SELECT * FROM m)|
         (SELECT i * 2 AS i, i / 2 + f AS f, s, b FROM m WHERE i != 1 GROUP BY h, r)|
         (SELECT i, abs(f) AS f, h FROM (SELECT i + 1 AS i, f, h FROM m WHERE time > 1616830000s)
          WHERE i > 0)|
         (SELECT i, floor(sqrt(f)) AS f FROM m)",
    );
    format!(
        "SELECT {} FROM {from} WHERE time >= {}s AND time < {}s {} {} {} {} {}",
        calls.replace('X', random.pick("i|f")),
        START + random.below(9000),
        START + 170_000,
        random.pick("||AND i > 0|AND h != 'b'|AND (r = 'x' OR f < 0.5)"),
        random.pick(
            "|GROUP BY r|GROUP BY h|GROUP BY time(2h)|GROUP BY time(1d), r|
             GROUP BY time(7h, 1h), h fill(none)"
        ),
        random.pick("|ORDER BY time DESC"),
        random.pick("|||LIMIT 4|LIMIT 5 OFFSET 1|SLIMIT 2"),
        random.pick("||tz('Europe/Berlin')|tz('Asia/Kolkata')"),
    )
}

#[test]
fn random_queries_give_the_results_of_reading_rows() {
    for seed in 0..30 {
        let mut random = Random(seed);
        let mut source = random_source(&mut random);
        for _ in 0..100 {
            let query = random_query(&mut random);
            let [pushed, from_rows] = [false, true].map(|lacks_extended_scans| {
                source.lacks_extended_scans = lacks_extended_scans;
                query_json(&source, &query)
            });
            assert_eq!(pushed, from_rows, "seed {seed}: {query}");
        }
    }
}

/// Returns four hosts with 500 points each, all different.
fn many_points() -> MemorySource {
    let line = |at: u64| format!("m,h={} v={},c=1 {}\n", at % 4, at * 7 % 2000, at / 4);
    source(&(0..2000).map(line).collect::<String>(), "")
}

#[test]
fn only_results_reach_the_coordinator() {
    let source = many_points();
    for (query, points) in [
        ("SELECT median(v), stddev(v), percentile(v, 9), mode(v), count(distinct(v)) FROM m", 1),
        ("SELECT top(v, 10), h FROM m", 10),
        ("SELECT top(c, 2), h FROM m", 4),
        ("SELECT bottom(v, h, 2) FROM m", 2),
        ("SELECT distinct(c) FROM m", 1),
        ("SELECT sample(v, 3) FROM m", 3),
        ("SELECT mean(x) FROM (SELECT v + c AS x FROM m) WHERE x > 5 GROUP BY h", 4),
        ("SELECT mean(v) FROM m WHERE time >= 0 AND time < 1h GROUP BY time(1d) tz('Asia/Tokyo')", 1),
        // The response shows the order of rows with the same time and value.
        ("SELECT top(c, 2), v FROM m", 2000),
    ] {
        assert_eq!(query_chunks(&source, query).1, points, "{query}");
    }
}

#[test]
fn mean_of_integers_reads_rows_if_some_node_wraps_its_sums() {
    let mut source = source("m i=1i,f=1 1\nm i=2i,f=2 2\n", "");
    source.lacks_exact_sums = true;
    for (call, points) in [("mean(i)", 2), ("sum(i)", 1), ("mean(f)", 1)] {
        assert_eq!(query_chunks(&source, &format!("SELECT {call} FROM m")).1, points, "{call}");
    }
}

pub(super) fn run(source: &MemorySource, query: &str, limits: Limits, now: i64) -> Result<Vec<Series>> {
    let Statement::Select(statement) = parse_and_resolve(query) else { panic!("{query}") };
    let (context, mut sink) = (
        StatementContext { now, query: QueryContext::new(limits), wants_advice: false },
        CollectingSink::default(),
    );
    block_on(select(source, &statement, &context, &mut sink)).map(|()| sink.series)
}

#[test]
fn query_reads_rows_if_all_windows_together_exceed_the_budget() {
    let (source, query) =
        (many_points(), "SELECT median(v) FROM m WHERE time >= 0 AND time < 500s GROUP BY time(10s)");
    let expected = run(&source, query, Limits::default(), 0).expect("query failed");
    let small = Limits { budget_bytes: 4000, ..Limits::default() };
    assert_eq!(run(&source, query, small, 0).expect("query failed"), expected);
}

#[test]
fn point_limit_counts_the_input_of_expensive_functions() {
    let result =
        run(&many_points(), "SELECT median(v) FROM m", Limits { points_max: 1999, ..Limits::default() }, 0);
    assert!(matches!(result, Err(crate::QueryError::TooManyPoints { .. })), "{result:?}");
}

#[test]
fn limit_without_tags_stops_the_scan_of_each_measurement() {
    let source = source(&(0..500).map(|at| format!("a v=1 {at}\nb v=1 {at}\n")).collect::<String>(), "");
    let (_, points) =
        query_chunks(&source, "SELECT median(v) FROM a, b WHERE time < 500s GROUP BY time(1s) LIMIT 1");
    assert!(points < 50, "{points}");
}

#[test]
fn sample_is_uniform_over_series_of_different_lengths() {
    let lines: String = (0..7).map(|at| format!("m,h=a v={at} {at}\n")).collect();
    let source = source(&(lines + "m,h=b v=7 0\nm,h=c v=8 0\nm,h=d v=9 0"), "");
    let mut counts = [0; 10];
    for now in 0..1000 {
        let series =
            run(&source, "SELECT sample(v, 2) FROM m", Limits::default(), now).expect("query failed");
        for row in 0..2 {
            let Cell::Float(value) = series[0].values[1].get(row) else { panic!("expected a float") };
            counts[value as usize] += 1;
        }
    }
    assert!(counts.iter().all(|count| (150..250).contains(count)), "{counts:?}");
}

#[test]
fn zeros_of_both_signs_are_one_value() {
    let source = source("m v=0 1\nm v=-0 2\nm v=0 3\nm v=-0 4\nm v=5 5\nm v=5 6\nm v=5 7", "");
    assert_eq!(values(&source, "SELECT count(distinct(v)) FROM m"), "[[0,2");
    assert_eq!(values(&source, "SELECT abs(mode(v)) FROM m"), "[[0,0");
}

#[test]
fn top_and_bottom_prefer_any_number_to_nan() {
    let query =
        |function: &str| format!("SELECT {function}(x, 1) FROM (SELECT round(sqrt(v - 1000)) AS x FROM m)");
    assert!(values(&many_points(), &query("top")).ends_with(",32"));
    assert!(values(&many_points(), &query("bottom")).ends_with(",0"));
}
