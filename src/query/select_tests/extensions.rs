//! Tests the features that InfluxDB lacks. `scripts/checks/differential-sql` checks their combinations.

use tidemark_model::TimeRange;

use super::limits::values_within_a_mebibyte;
use super::*;
use crate::error::QueryError;

fn sample() -> MemorySource {
    source(
        "m,h=a v=1,case=7 10\nm,h=a v=5 20\nm,h=a v=2 40\nm,h=b v=9,having=3 10\nm,h=b v=10 2678400\n\
         n,h=a w=4 10\ndots m.v=8,x=1.5 10",
        "",
    )
}

#[test]
fn extensions_return_the_documented_rows() {
    let source = sample();
    for (query, expected) in [
        ("case, having FROM m WHERE case = 7 OR not = 'x'", "[[10,7,null"),
        ("sum(v) FROM m WHERE time < 60d GROUP BY time(1mo)", "[[0,17],[2678400,10],[5097600,null"),
        ("sum(v) FROM m WHERE time < 60d GROUP BY time(1y) tz('Europe/Berlin')", "[[-3600,27"),
        ("max(sum) FROM (SELECT sum(v) FROM m GROUP BY time(1y)) WHERE time > 15s", "[[0,17"),
        ("mean(v) FROM m GROUP BY date_part('dow', time)", "[[0,10,0],[0,4.25,4"),
        ("v FROM m WHERE date_part('month', time) IN (2, 3)", "[[2678400,10"),
        ("v FROM m WHERE h NOT IN ('b') AND v + 1 IN (2, 3)", "[[10,1],[40,2"),
        ("sum(v) AS s FROM m GROUP BY h ORDER BY s DESC SLIMIT 1", "[[0,19"),
        ("sum(v) FROM m GROUP BY h HAVING count(v) > 2", "[[0,8"),
        ("v FROM (SELECT v FROM m ORDER BY v DESC LIMIT 2)", "[[10,9],[2678400,10"),
        ("v FROM (SELECT v FROM m ORDER BY time DESC, v LIMIT 2) ORDER BY v DESC", "[[2678400,10],[40,2"),
        ("sum(m.v) / sum(n.w) FROM m, n WHERE m.h = 'a'", "[[0,2"),
        ("sum(m.v) FROM m", EMPTY),
        ("m.v, n.w FROM m", EMPTY),
        ("m.v, x.y FROM m, n", EMPTY),
        ("mean(m.v) + mean(w) FROM m, n WHERE time < 1m GROUP BY time(1m) fill(1)", "[[0,5"),
        ("sum(m.v) FROM m, dots", "[[0,8"),
        ("sum(CASE WHEN v > 4 THEN 1 ELSE 0.5 END) FROM m", "[[0,4"),
        ("sum(CASE WHEN x > 1 THEN 1 END), sum(x::integer), sum(x) FROM dots", "[[0,1,1,1.5"),
        ("sum(CASE WHEN v > 1 THEN 1 END), count(h) FROM m", "[[0,4,null"),
        ("time_weighted_mean(v) FROM (SELECT v FROM m WHERE h = 'a' AND time < 50s)", "[[0,3.25"),
        ("increase(v) FROM (SELECT v FROM m HAVING v > 0 ORDER BY h)", "[[0,7"),
        ("increase(v) FROM (SELECT v FROM m GROUP BY * LIMIT 2)", "[[0,5"),
        (
            "max(sum) FROM (SELECT sum(v) FROM m WHERE time < 1d GROUP BY time(1d)) \
             GROUP BY date_part('hour', time) tz('America/New_York')",
            "[[0,17,0",
        ),
        ("count_hll(s) FROM (SELECT sum_hll(m.v) AS s, sum(n.w) FROM m, n)", "[[0,5"),
        ("top(v, m.h, 1) FROM m, n", "[[2678400,10,null"),
        ("increase(v), rate(v) FROM m WHERE time >= 15s AND time < 1m", "[[15,6,0.2"),
        ("time_weighted_mean(v) FROM m WHERE h = 'a' AND time >= 30s AND time < 50s", "[[30,3.5"),
        ("max(v) FROM m WHERE time >= 1m AND time < 3m GROUP BY time(1m) fill(carry)", "[[60,2],[120,2"),
    ] {
        assert_eq!(values(&source, &format!("SELECT {query}")), expected, "{query}");
    }
}

#[test]
fn join_accepts_a_dotted_tag_that_is_absent_in_the_time_range() {
    let source = source("m v=1 10\nn w=2 10\nn,k8s.host=a w=9 34560000", "m,k8s.pod=a v=9 10");
    for clause in [
        "AND \"k8s.host\" != 'a'",
        "AND \"k8s.pod\" = ''",
        "AND \"k8s.node\"::tag = ''",
        "GROUP BY \"k8s.host\", \"k8s.node\"::tag",
    ] {
        let query = format!("SELECT sum(m.v) + sum(n.w) FROM m, n WHERE time < 1m {clause}");
        assert_eq!(values(&source, &query), "[[0,3", "{query}");
    }
}

#[test]
fn tag_condition_does_not_hide_a_type_error() {
    let source = source("m,h=a s=\"on\",v=1 10\nn,h=a w=2 10", "");
    let carry = "h = 'a' AND time >= 30d AND time < 31d GROUP BY time(1d) fill(carry)";
    let queries = [
        format!("SELECT mean(s), last(v) FROM m WHERE {carry}"),
        format!("SELECT * FROM (SELECT mean(s), last(v) FROM m WHERE {carry})"),
        "SELECT mean(m.s), mean(n.w) FROM m, n WHERE m.h = 'a'".to_owned(),
    ];
    let responses = queries.map(|query| values(&source, &query));
    assert!(responses.iter().all(|it| it.contains("unsupported mean")), "{responses:#?}");
}

#[test]
fn misused_extensions_are_found_without_a_schema() {
    let check = |select: &str| {
        let Ok(Statement::Select(select)) = tidemark_influxql::parse_statement(select) else {
            panic!("not a SELECT: {select}")
        };
        match crate::check_continuous_query(&select, 0) {
            Ok(warning) => warning.unwrap_or_default(),
            Err(error) => format!("error: {error}"),
        }
    };
    for (columns, clauses, expected) in [
        ("mean(v)", "ORDER BY nope", "error: nope in ORDER BY"),
        ("mean(v)", "HAVING nope > 1", "error: nope in HAVING"),
        ("mean(v)", "fill(carry) HAVING sum(v) > 1", "not supported with fill(carry)"),
        ("top(v, 2)", "HAVING rate(v) > 1", "top"),
        ("increase()", "", "cannot run: invalid number of arguments"),
        ("difference(rate(v))", "", ""),
        ("sum(v)", "HAVING time > 1", "error: time"),
        ("rate(v, 1)", "", "duration"),
        ("increase(v), v", "", "cannot run: mixing"),
        ("mean(v), date_part('dwo', time)", "", "date_part"),
        ("mean(v) AS x, time AS t", ", h HAVING x > 1 AND h = 'a' ORDER BY h, x, t", ""),
        ("mean(v)", ", date_part('dow', time) HAVING dow > 1 ORDER BY dow", ""),
        ("mean(v)", ", * HAVING h = 'a'", ""),
        ("mean(*)", "HAVING mean_v > 1", ""),
        ("top(v, h, 2)", "HAVING h = 'a'", ""),
        ("nope(v)", "", ""),
    ] {
        let error = check(&format!("SELECT {columns} INTO o FROM m GROUP BY time(1m) {clauses}"));
        assert!(error.contains(expected), "{columns} {clauses}: {error}");
        assert_eq!(error.is_empty(), expected.is_empty(), "{columns} {clauses}: {error}");
    }
    let inner = "SELECT v FROM m HAVING h = 'a' ORDER BY other_tag";
    assert_eq!(check(&format!("SELECT max(v) FROM ({inner}) GROUP BY h")), "");
    assert!(check(&format!("SELECT max(v) FROM ({inner})")).contains("h in HAVING"));
}

#[test]
fn carried_value_does_not_depend_on_the_start_of_the_range() {
    let source = source("m,h=a v=5 10\nm,h=b v=1 10\nm,h=c v=9 10\nm,h=d v=3 10\nm,h=e v=20 5", "");
    for (start, expected) in [("0m", "[[0,9],[60,9"), ("1m", "[[60,9")] {
        let query = format!(
            "SELECT last(v) FROM m WHERE time >= {start} AND time < 2m GROUP BY time(1m) fill(carry)"
        );
        assert_eq!(values(&source, &query), expected, "{query}");
    }
}

#[test]
fn deeply_nested_unsigned_case_is_evaluated() {
    let nest = |inner: String, _| format!("CASE WHEN v > 0 THEN {inner} ELSE 0 END");
    let case = (0..40).fold("v::unsigned".to_owned(), nest);
    assert_eq!(values(&source("m v=3u 10", ""), &format!("SELECT {case} FROM m")), "[[10,3");
}

#[test]
fn counters_do_not_mix_retention_policies() {
    let check = |query: &str, expected: &str| {
        let response = query_json(&two_policies(), query);
        assert!(response.contains(expected), "{query}: {response}");
    };
    check("SELECT increase(v) FROM m, other.m", "several sources");
    check("SELECT rate(v) FROM (SELECT v FROM m, other.m)", "several sources");
    check("SELECT rate(x) FROM (SELECT top(v, 9), v AS x FROM m, other.m)", "several sources");
    check("SELECT rate(x) FROM (SELECT mode(v) AS x FROM m, other.m GROUP BY time(10s))", "several sources");
    check(
        "SELECT rate(CASE WHEN a > 0 THEN a ELSE b END) \
         FROM (SELECT v AS a FROM m), (SELECT v AS b FROM other.m)",
        "several sources",
    );
    check("SELECT rate(x) FROM (SELECT last(v) AS x FROM m, other.m GROUP BY time(10s))", "several sources");
    check(
        "SELECT increase(x) FROM (SELECT sum(v) AS x FROM m, other.m WHERE time < 35s GROUP BY time(10s))",
        "[[0,17]]",
    );
    check(
        "SELECT increase(a), increase(b) FROM (SELECT v AS a FROM m), (SELECT v AS b FROM other.m)",
        "[[0,2,14]]",
    );
    check(
        "SELECT sum(increase) FROM (SELECT increase(v) FROM m), (SELECT increase(v) FROM other.m)",
        "[[0,16]]",
    );
}

#[test]
fn unsupported_combinations_are_errors() {
    let source = sample();
    for (query, expected) in [
        ("derivative(sum(v)) FROM m GROUP BY time(1mo)", "needs a unit"),
        ("date_part('dow', time), h FROM m", "at least 1 non-time field"),
        ("top(v, 2) FROM m GROUP BY date_part('dow', time)", "not supported with GROUP BY date_part()"),
        ("sum(v) FROM m HAVING x > 1", "x in HAVING is neither"),
        ("sum(v) FROM m ORDER BY h", "h in ORDER BY is neither"),
        ("sum(m.v) / sum(n.w) FROM /^[mn]$/", "measurements by name"),
        ("sum(m.v) / sum(n.w) FROM (SELECT v FROM m), n", "measurements by name"),
        ("sum(v) FROM m, n HAVING sum(n.w) > 1", "in HAVING needs a join"),
        ("m.v + n.w FROM m, n", "outside a function"),
        ("sum(m.v) + rate(w) FROM m, n", "without a measurement"),
        ("sum(m.v) / sum(w) FROM m, n", "without a measurement"),
        ("sum(m.v), sum(n.w) FROM m, n WHERE m.v > n.w", "cannot be combined"),
        ("CASE WHEN v > 1 THEN 1 ELSE 'x' END FROM m", "types integer and string"),
        ("CASE WHEN v > 1 THEN v::unsigned ELSE -1 END FROM m", "-1 may be negative"),
        ("min(CASE WHEN v > 1 THEN v::unsigned ELSE v::integer END) FROM m", "may be negative"),
        ("max(CASE WHEN v > 1 THEN 1 ELSE 'x' END) FROM m", "types integer and string"),
        ("sum(m.v) FROM m, n WHERE n.w > 1", "no function reads it"),
        ("sum(m.v) FROM m, n GROUP BY m.h", "unqualified tags"),
        ("sum(m.v) FROM m, n GROUP BY mm.h", "cannot find mm.h"),
        ("sum(m.v) FROM m, n WHERE mm.v > 1", "cannot find mm.v"),
        ("sum(m.v) FROM m, n WHERE h = 'a' AND mm.time > 0", "cannot find mm.time"),
        ("sum(m.v) FROM m, n WHERE dots.x::field > 1", "cannot find dots.x"),
        ("sum(x) FROM (SELECT sum(m.v) AS x FROM m, n) GROUP BY m.h", "unqualified tags"),
        ("max(x) FROM (SELECT CASE WHEN v > 1 THEN 1 ELSE 'x' END AS x FROM m)", "types integer and string"),
        ("x FROM (SELECT max(CASE WHEN v > 1 THEN 1 ELSE 'x' END) AS x FROM m)", "types integer and string"),
        ("x FROM (SELECT sum(m.v) + 'x' AS x FROM m, n)", "type"),
        ("max(m.v), h FROM m, n", "selecting h outside a function"),
        ("m.v / n.w, h FROM m", "needs a join"),
        ("v FROM m WHERE CASE WHEN v THEN 1 END = 1", "invalid condition"),
        ("increase(v) FROM (SELECT v FROM m LIMIT 9)", "need GROUP BY *"),
        ("increase(v) FROM m, (SELECT v * 2 AS v FROM m)", "cannot read m from several sources"),
        ("sum(m.v) FROM m, n WHERE m.time > 1s", "one time range"),
        ("sum(m.v) / sum(n.w) FROM m", "needs a join"),
        ("sum(m.v), sum(n.w) FROM /^[mn]$/", "needs a join"),
        ("sum(rp.m.v) / sum(rp.n.w) FROM m, n", "needs a join"),
        ("sum(m.v) / sum(n.w), sum(typo) FROM m, n", "needs a join"),
        ("time_weighted_mean(v) FROM (SELECT v FROM m WHERE time < 50s), n", "end at the same time"),
        ("sum(m.v), sum(nn.w) FROM m, n", "cannot find nn.w"),
        ("sum(m.v), sum(n.w) FROM m, nn", "cannot find n.w"),
        ("sum(v) FROM m GROUP BY time(1m) fill(carry)", "not supported with fill(carry)"),
    ] {
        let response = query_json(&source, &format!("SELECT {query}"));
        assert!(response.contains(expected), "{query}: {response}");
    }
}

#[test]
fn into_rejects_rows_that_only_date_parts_tell_apart() {
    for (column, is_valid) in [("*", false), ("top(sum, 3)", false), ("max(sum)", true)] {
        let query =
            format!("SELECT {column} INTO o FROM (SELECT sum(v) FROM m GROUP BY date_part('dow', time))");
        let Ok(Statement::Select(select)) = tidemark_influxql::parse_statement(&query) else {
            panic!("not a SELECT")
        };
        assert_eq!(crate::compile::compile(&select, 0).is_ok(), is_valid, "{query}");
    }
}

#[test]
fn counters_and_months_are_reduced_on_the_cores() {
    let lines: String =
        (0..2_000).map(|at| format!("m,h={} v={}i {}\n", at % 2, at % 77, at * 3_600)).collect();
    let mut source = source(&lines, "");
    let (plain, subquery) = ("increase(v), rate(v), sum(v) FROM m", "(SELECT v * 2 AS w FROM m WHERE v > 3)");
    for (columns, clauses) in [
        (plain, ""),
        (plain, "GROUP BY time(1w) ORDER BY time DESC"),
        (plain, "GROUP BY time(1mo) tz('Europe/Berlin')"),
        ("increase(CASE WHEN v > 3 THEN v END) FROM m", "GROUP BY time(1w)"),
        (&format!("increase(w), rate(w) FROM {subquery}"), "GROUP BY time(1mo), h"),
        (&format!("increase(w) FROM (SELECT w FROM {subquery} GROUP BY h)"), "AND w < 100"),
        (&format!("sum(w) FROM {subquery}"), "GROUP BY date_part('dow', time)"),
    ] {
        let query = format!("SELECT {columns} WHERE time > 1d AND time < 90d {clauses}");
        let [pushed, from_rows] = [false, true].map(|reads_rows| {
            source.lacks_extended_scans = reads_rows;
            (query_json(&source, &query), query_chunks(&source, &query).1)
        });
        assert_eq!(pushed.0, from_rows.0, "{query}");
        assert!(pushed.1 < from_rows.1 / 10, "{query} read {} of {} points", pushed.1, from_rows.1);
    }
}

#[test]
fn date_parts_in_a_time_zone_are_reduced_without_a_time_range() {
    let lines: String = (0..1_000).map(|at| format!("m v=1 {at}\n")).collect();
    let mut source = source(&lines, "");
    source.shard_groups = vec![TimeRange::new(0, tidemark_influxql::duration::DAY)];
    for from in ["m", "(SELECT v FROM m)"] {
        let query = format!("SELECT sum(v) FROM {from} GROUP BY date_part('hour', time) tz('Europe/Berlin')");
        assert_eq!(values(&source, &query), "[[0,1000,1");
        assert!(query_chunks(&source, &query).1 < 10, "{query}");
    }
}

#[test]
fn limits_bound_the_memory_of_sorting() {
    let lines: String = (0..12_000).map(|at| format!("m,h={} v={at} {at}\n", at % 100)).collect();
    let source = source(&lines, "");
    let run = |clauses: &str| values_within_a_mebibyte(&source, &format!("SELECT v FROM m {clauses}"));
    assert!(matches!(run("ORDER BY v"), Err(QueryError::MemoryLimitExceeded { .. })));
    assert_eq!(run("ORDER BY v DESC LIMIT 1"), Ok(vec![Cell::Float(11_999.0)]));
    assert_eq!(run("GROUP BY h ORDER BY v SLIMIT 2").map(|rows| rows.len()), Ok(240));
}

#[test]
fn nesting_does_not_multiply_the_work() {
    let nested = |column: &str, depth: usize| {
        let source =
            (0..depth).fold("n".to_owned(), |source, _| format!("(SELECT {column} AS w FROM {source})"));
        values(&sample(), &format!("SELECT w FROM {source}"))
    };
    assert_eq!(nested(&["w"; 64].join(" + "), 6), format!("[[10,{}", 4 * 64i64.pow(6)));
    assert!(nested("increase(w) + rate(w)", 7).contains("more than 64 functions"));
}

#[test]
fn rows_can_be_sorted_by_a_tag_that_the_time_range_lacks() {
    let source =
        source("m,rack=r v=1,old=1 10\nm v=3 2592010\nm v=2 2592020\ng,gone=a v=1 10", "m,other=a v=1 10");
    let sorted = |select: &str, order: &str| {
        values(&source, &format!("SELECT {select} WHERE time >= 30d ORDER BY {order}"))
    };
    for (select, tag) in [
        ("v FROM m", "rack"),
        ("v FROM m", "other DESC"),
        ("v FROM m, g", "gone"),
        ("v FROM /^[mg]$/", "gone"),
        ("v FROM (SELECT v, rack FROM m)", "rack"),
        ("CASE WHEN rack = '' THEN v END FROM m", "rack"),
    ] {
        assert_eq!(sorted(select, tag), "[[2592010,3],[2592020,2", "{select}");
        assert_eq!(sorted(select, &format!("{tag}, time DESC")), "[[2592020,2],[2592010,3", "{select}");
    }
    for name in ["misspelled", "old", "gone"] {
        assert!(sorted("v FROM m", name).contains("neither an output column nor a GROUP BY tag"), "{name}");
    }
}

#[test]
fn sorting_by_an_absent_tag_does_not_change_other_clauses() {
    let source = source("p,s=x v=1 10\np s=4,v=1 1000000\np v=2 2592010\nr,s=y v=9 2592011", "");
    for (select, filter, expected) in
        [("v FROM p, r", "AND s != 'x'", "[[2592011,9"), ("v FROM p", "AND s != 'x'", EMPTY)]
    {
        assert_eq!(
            values(&source, &format!("SELECT {select} WHERE time >= 30d {filter} ORDER BY s")),
            expected
        );
    }
    let query = "SELECT CASE WHEN s = '' THEN 0 ELSE v END FROM p WHERE time >= 30d ORDER BY s";
    assert!(values(&source, query).contains("write s::float or s::tag"));
}

#[test]
fn sorting_a_wildcard_subquery_without_data_gives_no_rows() {
    let source = source("m,host=a v=1 10\nother v=1 25920000", "");
    for select in ["last FROM (SELECT last(v) FROM m GROUP BY *)", "v FROM (SELECT * FROM m)"] {
        assert_eq!(values(&source, &format!("SELECT {select} WHERE time >= 300d ORDER BY host")), EMPTY);
        assert!(values(&source, &format!("SELECT {select} ORDER BY hots")).contains("hots in ORDER BY"));
    }
}

#[test]
fn having_cannot_use_a_tag_that_is_only_sorted_by() {
    let source = source("m,rack=r v=1 10\nm,host=a v=2 2592010", "");
    for tag in ["rack", "host"] {
        let query = format!("SELECT v FROM m WHERE time >= 30d HAVING {tag} != 'x' ORDER BY {tag}");
        assert!(values(&source, &query).contains(&format!("{tag} in HAVING is neither")), "{query}");
    }
}

#[test]
fn cast_in_order_by_chooses_between_a_tag_and_a_field() {
    let source = source("m,h=b h=1 10\nm,h=a h=2 20", "");
    assert_eq!(values(&source, "SELECT h FROM m ORDER BY \"h\"::tag"), "[[20,2],[10,1");
    assert_eq!(values(&source, "SELECT h FROM m ORDER BY \"h\"::field"), "[[10,1],[20,2");
    assert!(values(&source, "SELECT h FROM m ORDER BY typo::tag").contains("typo in ORDER BY"));
}

#[test]
fn subqueries_inherit_the_zone_if_the_statement_has_an_extension() {
    let source = source("m v=1 90000\nm v=3 90010\nn w=1 90000", "");
    let days = |select: &str| format!("(SELECT {select} WHERE time < 2d GROUP BY time(1d) fill(none))");
    let (plain, counter) = (days("spread(v) AS x FROM m"), days("increase(v) AS x FROM m"));
    for (from, expected) in [
        (plain.clone(), "[[86400,2"),
        (format!("{plain} HAVING x > 0"), "[[54000,2"),
        (counter.clone(), "[[54000,2"),
        (format!("{plain}, {counter}"), "[[54000,2],[54000,2"),
        (days("min(m.v) + min(n.w) AS x FROM m, n"), "[[54000,2"),
        (days("sum(CASE WHEN v > 0 THEN 1 END) AS x FROM m"), "[[54000,2"),
    ] {
        assert_eq!(values(&source, &format!("SELECT x FROM {from} tz('Asia/Tokyo')")), expected, "{from}");
    }
}
