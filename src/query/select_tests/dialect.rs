//! Tests the rules that depend on a statement's dialect.

use super::advice::run;
use super::*;

const RANGE: &str = "WHERE time >= 0 AND time < 40s";

fn sample() -> MemorySource {
    source(
        "m,a=x,b=q n=1i,v=1 0\nm,a=x,b=q n=5i,v=2 10\nm,a=y,b=p n=8i,v=9 30\nm,a=y,b=p n=2i,v=3 31\n\
         energy,device=oven kwh=4 0\nenergy,device=pump kwh=10 0\nprice eur=0.5 0\nother,site=s n=8i 0",
        "",
    )
}

fn check(cases: &[(&str, &str)]) {
    let source = sample();
    for (query, expected) in cases {
        let query = format!("SELECT {}", query.replace("RANGE", RANGE));
        assert_eq!(values(&source, &query), *expected, "{query}");
    }
}

#[test]
fn quotient_keeps_its_fraction_only_in_a_statement_with_an_extension() {
    check(&[
        ("max(r) FROM (SELECT n / 10 AS r FROM m)", "[[0,0"),
        ("max(r) FROM (SELECT n / 10 AS r FROM m WHERE a IN ('x', 'y'))", "[[0,0"),
        ("max(r) FROM (SELECT n / 10 AS r FROM m) HAVING max(r) >= 0", "[[30,0.8"),
        ("r FROM (SELECT sum(CASE WHEN a = 'x' THEN n ELSE 0 END) / sum(n) AS r FROM m)", "[[0,0.375"),
        ("r FROM (SELECT sum(m.n) / sum(other.n) / 8 AS r FROM m, other)", "[[0,0.25"),
        ("count(n) FROM m WHERE n / 10 > 0.1", EMPTY),
        ("count(n) FROM m WHERE n / 10 > 0.1 AND v IS NOT NULL", "[[0,3"),
        ("count(n) FROM m WHERE date_part('second', time) / 20 = 1", "[[0,2"),
        ("count(n) FROM m WHERE n / 4 >= 1 AND n / 4 <= 1 AND v IS NOT NULL", "[[0,1"),
        ("count(n) FROM m WHERE (n + 1) / n > 1 AND v IS NOT NULL", "[[0,4"),
        ("sum(q & 1) FROM (SELECT n / 2 AS q FROM m)", "[[0,1"),
    ]);
}

#[test]
fn extended_subquery_returns_its_empty_windows() {
    check(&[
        ("mean(c) FROM (SELECT count(v) AS c FROM m RANGE GROUP BY time(10s))", "[[0,1.3333333333333333"),
        ("mean(c) FROM (SELECT count(v) AS c FROM m RANGE GROUP BY time(10s) HAVING c < 9)", "[[0,1"),
        (
            "mean(u) FROM (SELECT coalesce(max(1 + 0 * v), 0) AS u FROM m RANGE GROUP BY time(10s))",
            "[[0,0.75",
        ),
        ("mean(coalesce(x, 0)) FROM (SELECT max(v) AS x FROM m RANGE GROUP BY time(10s))", "[[0,3"),
        ("x FROM (SELECT max(v + 0) AS x FROM m RANGE GROUP BY time(10s) LIMIT 1 OFFSET 2)", "[[20,null"),
    ]);
}

#[test]
fn empty_windows_that_no_reader_sees_are_not_filled() {
    // Filling these windows would take terabytes.
    let inner = "FROM m WHERE time >= 0 AND time < 1000d AND v IS NOT NULL GROUP BY time(1ms)";
    for (outer, column, rest, expected) in [
        ("mean(x)", "max(v)", ")", "[[0,3.75"),
        ("sum(x)", "count(v)", ")", "[[0,4"),
        ("max(x)", "count(v)", ")", "[[0,1"),
        ("sum(coalesce(x, 0))", "max(v)", ")", "[[0,15"),
        ("sum(CASE WHEN x > 5 THEN 1 ELSE 0 END)", "max(v)", ")", "[[0,1"),
        ("mean(x)", "count(v)", " HAVING x > 0)", "[[0,1"),
        ("x", "max(v) * 2", ") WHERE x > 10", "[[30,18"),
    ] {
        check(&[(&format!("{outer} FROM (SELECT {column} AS x {inner}{rest}"), expected)]);
    }
}

#[test]
fn extended_subquery_keeps_its_direction_names_and_series() {
    check(&[
        ("c FROM (SELECT cumulative_sum(v + 0) AS c FROM m LIMIT 2) ORDER BY time DESC", "[[10,3],[0,1"),
        ("c FROM (SELECT coalesce(v, 0) AS c FROM m ORDER BY time DESC LIMIT 2)", "[[30,9],[31,3"),
        ("sum_1 FROM (SELECT sum(v), sum(n * 2) FROM m)", "[[0,32"),
        ("sum(s) FROM (SELECT sum(v + 0) AS s FROM m GROUP BY a SLIMIT 1 SOFFSET 1)", "[[0,12"),
        ("sum(s) FROM (SELECT sum(v + 0) AS s FROM m GROUP BY a, b SLIMIT 1) GROUP BY b", "[[0,3"),
        ("sum(s) FROM (SELECT sum(v) AS s FROM m GROUP BY a, b HAVING s > 0 SLIMIT 1) GROUP BY b", "[[0,3"),
        (
            "mean(s * s) FROM (SELECT stddev(n) AS s FROM m RANGE GROUP BY time(10s))",
            "[[0,17.999999999999996",
        ),
    ]);
}

#[test]
fn series_are_ranked_by_the_rows_of_a_column() {
    check(&[
        (
            "sum(x), max(x) AS y FROM (SELECT sum(v) AS x FROM m RANGE GROUP BY time(10s)) SORDER BY max(y)",
            "[[0,15,12",
        ),
        (
            "mean(v) AS l FROM m RANGE GROUP BY time(20s), a fill(none) SORDER BY max(l) DESC SLIMIT 1",
            "[[20,6",
        ),
        ("sum(v) FROM m RANGE GROUP BY time(10s), a fill(none) SORDER BY count(sum) SLIMIT 1", "[[30,12"),
    ]);
}

#[test]
fn join_repeats_a_measurement_that_lacks_a_tag() {
    let source = sample();
    for price in ["mean(price.eur)", "total(mean(price.eur))"] {
        let query =
            format!("SELECT sum(energy.kwh) * {price} AS c FROM energy, price GROUP BY device HAVING c > 0");
        let costs = Vec::from_iter(query_chunks(&source, &query).0.into_iter().map(|it| it.0 + &it.2[0]));
        assert_eq!(costs, ["oven2", "pump5"], "{query}");
    }
    let cheap = "SELECT sum(energy.kwh) * mean(price.eur) FROM energy, price GROUP BY device \
                 HAVING max(price.eur) < 1";
    assert_eq!(query_chunks(&source, cheap).0.len(), 2);
    let single = "SELECT increase(energy.kwh) * mean(price.eur) FROM energy, price GROUP BY device";
    assert_eq!(values(&source, single), EMPTY, "a price alone makes no series");
    let beside =
        query_chunks(&source, "SELECT sum(energy.kwh), mean(price.eur) FROM energy, price GROUP BY device");
    assert_eq!(beside.0.len(), 3, "columns that are only listed are not repeated");
    let crossed = "SELECT sum(energy.kwh) * sum(other.n) FROM energy, other GROUP BY *";
    assert!(run(&source, &crossed["SELECT ".len()..], true).messages[0].1.contains("no measurement has all"));
}

#[test]
fn misleading_results_get_advice() {
    let source = sample();
    for (query, expected) in [
        ("max(r) FROM (SELECT n / 10 AS r FROM m)", "truncates r to an integer"),
        ("n FROM m WHERE n / 10 > 0.1", "WHERE truncates a quotient"),
        ("mean(c) FROM (SELECT count(v) AS c FROM m GROUP BY time(10s))", "add fill(0)"),
        ("mean(s) FROM (SELECT stddev(v) AS s FROM m GROUP BY a)", "add WHERE s >= 0"),
        ("sum(s) FROM (SELECT sum(v) AS s FROM m GROUP BY a SLIMIT 1)", "only the groups of the outermost"),
        ("increase(v) FROM m WHERE n = 1", "make the condition the last argument"),
        ("time_weighted_mean(v) FROM m WHERE n = 1", "holds through them"),
        ("mean(*) AS *, max(*) AS * FROM m", "max(*) AS * omits"),
    ] {
        let messages = run(&source, query, true).messages;
        assert!(matches!(&messages[..], [(_, text)] if text.contains(expected)), "{query}: {messages:?}");
    }
    assert_eq!(run(&source, "increase(v) FROM m WHERE v > 0 AND a = 'x'", true).messages, []);
}

#[test]
fn join_in_a_subquery_lifts_the_restrictions_of_influxql() {
    let refusal = "subqueries must be ordered in the same direction";
    let join = "(SELECT sum(m.n) / sum(other.n) AS r FROM m, other ORDER BY time DESC)";
    check(&[
        (&format!("r FROM {join}"), "[[0,2"),
        (&format!("max(r) FROM (SELECT * FROM {join} ORDER BY time DESC)"), "[[0,2"),
        (&format!("r FROM (SELECT v FROM m ORDER BY time DESC), {join}"), "[[0,2"),
    ]);
    for (inner, expected) in [
        ("sum(n) AS r FROM m, other", refusal),
        ("sum(m.absent) AS r FROM m, other", refusal),
        ("sum(m.n) AS r FROM unknown..m, other", refusal),
        ("sum(m.n) AS r FROM m, other GROUP BY \"m.a\"", "a join needs unqualified tags"),
    ] {
        let result = query_json(&sample(), &format!("SELECT r FROM (SELECT {inner} ORDER BY time DESC)"));
        assert!(result.contains(expected), "{inner}: {result}");
    }
    // The scheduler of continuous queries has no schema.
    let Statement::Select(select) = parse_and_resolve(&format!("SELECT max(r) FROM {join}")) else {
        panic!()
    };
    assert!(crate::compile::compile(&select, 0).is_ok());
}

#[test]
fn numeric_fill_puts_no_number_in_other_columns_of_an_extended_statement() {
    let source = source("m,h=a v=1,s=\"x\",b=true 0\nm v=2 10", "");
    let (numbers, nulls) =
        (r#"[[0,1,"x",true,"a"],[10,2,7,7,7"#, r#"[[0,1,"x",true,"a"],[10,2,null,null,null"#);
    for (query, expected) in [
        ("v, s, b, h FROM m fill(7)", numbers),
        ("v, s, b, h FROM m WHERE v IS NOT NULL fill(7)", nulls),
        ("v, s, b, h FROM m fill(7) SORDER BY max(v)", nulls),
        ("v, s, b, h FROM (SELECT * FROM m fill(7)) WHERE v IS NOT NULL", nulls),
        ("sum(v), last(s) FROM m WHERE h = '' fill(7)", "[[0,2,7"),
        ("sum(v), last(s) FROM m WHERE h IS NULL fill(7)", "[[0,2,null"),
    ] {
        assert_eq!(values(&source, &format!("SELECT {query}")), expected, "{query}");
    }
}

#[test]
fn selected_points_of_several_series_are_merged_by_time_in_an_extended_statement() {
    let inner = "x FROM (SELECT max(v) AS x FROM m GROUP BY b)";
    check(&[
        (inner, "[[30,9],[10,2"),
        (&format!("{inner} WHERE x IS NOT NULL"), "[[10,2],[30,9"),
        (&format!("{inner} WHERE x IS NOT NULL LIMIT 1"), "[[10,2"),
        (&format!("{inner} WHERE x IS NOT NULL ORDER BY time DESC"), "[[30,9],[10,2"),
        ("top FROM (SELECT top(v, 1) FROM m GROUP BY b) WHERE top IS NOT NULL", "[[10,2],[30,9"),
    ]);
}

#[test]
fn tag_that_an_extended_subquery_selects_compares_as_a_tag() {
    let source = source("m,h=a v=1 0\nm,h=b v=2 10\nm v=4 20", "");
    let windows = format!("max(v) AS v, h FROM m {RANGE} GROUP BY h, time(10s)");
    for (inner, condition, expected) in [
        ("v, h FROM m", "h = ''", "[[0,4"),
        ("v, h FROM m", "h != 'a'", "[[0,6"),
        ("v, h FROM m", "h !~ /b/", "[[0,5"),
        ("v, h FROM m", "h IS NULL", "[[0,4"),
        ("v, h AS host FROM m", "host = ''", "[[0,4"),
        ("v, h FROM m GROUP BY h", "h = ''", "[[0,4"),
        ("v, absent FROM m GROUP BY absent", "absent = ''", "[[0,7"),
        ("top(v, h, 3) AS v FROM m", "h != 'a'", "[[0,6"),
        (&windows, "h = 'a'", "[[0,301"),
        (&windows, "h = ''", "[[0,304"),
    ] {
        let query = format!("SELECT sum(coalesce(v, 100)) FROM (SELECT {inner}) WHERE {condition}");
        assert_eq!(values(&source, &query), expected, "{query}");
    }
    assert_eq!(values(&source, "SELECT sum(v) FROM (SELECT v, h FROM m) WHERE h = ''"), EMPTY);
}

#[test]
fn missing_tag_from_a_subquery_is_null_in_an_extended_statement() {
    let source = source("m,h=a v=1 0\nm v=2 10", "");
    for from in ["m", "(SELECT v FROM m GROUP BY *)", "(SELECT max(v) AS v FROM m GROUP BY h)"] {
        let inner = format!("SELECT v, h AS x FROM {from} WHERE v IS NOT NULL");
        assert_eq!(values(&source, &inner), r#"[[0,1,"a"],[10,2,null"#, "{from}");
        let query = format!("SELECT count(x) FROM ({inner}) WHERE v IS NOT NULL");
        assert_eq!(values(&source, &query), "[[0,1", "{from}");
    }
    assert_eq!(values(&source, "SELECT v, h FROM (SELECT v FROM m GROUP BY h) WHERE v = 2"), r#"[[10,2,"""#);
}

#[test]
fn integral_shares_the_row_of_the_functions_that_it_is_combined_with() {
    let from = "FROM m WHERE time >= 5s AND time < 31s";
    check(&[
        (&format!("integral(v), max(v) {from}"), "[[0,110,null],[5,null,9"),
        (&format!("integral(v), max(v), increase(n) {from}"), "[[5,110,9,4"),
        (&format!("integral(v * 2) + max(v) {from}"), "[[5,229"),
        (&format!("integral(v) + max(v) {from} AND v IS NOT NULL"), "[[5,119"),
        (&format!("integral(v), total(max(v)) {from}"), "[[5,110,9"),
        (&format!("integral(v), max(v), shift(max(v), 10s) {from}"), "[[5,110,9,2"),
        (&format!("total(integral(v) + max(v)) {from}"), "[[5,119"),
    ]);
}
