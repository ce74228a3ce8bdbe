//! Tests whether a name in a `CASE` is a tag or a field.

use super::*;

#[test]
fn tag_that_the_time_range_lacks_is_empty_in_a_case() {
    let source = source("m,s=on v=1 10\nm v=2 2592070\nn v=3 2592070", "");
    for (select, expected) in [
        ("sum(CASE WHEN s != 'x' THEN v ELSE 0 END) FROM m", "[[2592000,2"),
        ("sum(CASE WHEN s != 'x' THEN v ELSE 0 END), increase(v) FROM m", "[[2592000,2,null"),
        ("sum(CASE WHEN m.s = '' THEN m.v END) + sum(n.v) FROM m, n", "[[2592000,5"),
        ("CASE WHEN s = '' THEN v END FROM m", "[[2592070,2"),
        ("sum(CASE WHEN s::tag = '' THEN v ELSE 0 END) FROM n", "[[2592000,3"),
    ] {
        assert_eq!(values(&source, &format!("SELECT {select} WHERE time >= 30d")), expected, "{select}");
    }
}

#[test]
fn only_a_name_in_a_case_that_was_never_a_field_becomes_a_tag() {
    let source = source(
        "m,s=on,t=5,n.v=x,k=a,x=a,j=a v=1 10\nm s=\"on\",t=5 604810\n\
         m v=2 2592070\nn,h=a v=3 2592070\nn x=1 10",
        "m,h=a,other=a v=1 10\nm j=1 10",
    );
    for (select, filter, expected) in [
        ("sum(CASE WHEN other = '' THEN v END) FROM m", "", "[[2592000,2"),
        ("sum(CASE WHEN t::field > 1 THEN t::field ELSE v END) FROM m", "", "[[2592000,2"),
        ("CASE WHEN max(k) > 1 THEN max(k) ELSE max(v) END FROM m", "", "[[2592000,2"),
        ("v, k * 2, CASE WHEN k = '' THEN v END FROM m", "", "[[2592070,2,null,2"),
        ("sum(v), sum(CASE WHEN k = '' THEN v END) FROM m", "AND s != 'x'", EMPTY),
        ("sum(CASE WHEN k::field != 'x' THEN v ELSE 0 END) FROM m", "", "[[2592000,0"),
        ("sum(CASE WHEN h::field != 'x' THEN v ELSE 0 END) FROM n", "", "[[2592000,0"),
        ("sum(n.v) + sum(CASE WHEN m.x = '' AND h = '' THEN m.v END) FROM m, n", "", "[[2592000,5"),
        ("sum(v) FROM m", "HAVING sum(CASE WHEN k = '' THEN v END) > 1", "[[2592000,2"),
        ("sum(CASE WHEN m.s::field != 'x' THEN 9 ELSE m.v END) FROM m, n", "", "[[2592000,2"),
        ("sum(CASE WHEN n.h::field != 'x' THEN 9 ELSE n.v END) FROM m, n", "", "[[2592000,3"),
        ("sum(v) AS k FROM m", "HAVING CASE WHEN k > 1 THEN 1 END = 1", "[[2592000,2"),
    ] {
        assert_eq!(
            values(&source, &format!("SELECT {select} WHERE time >= 30d {filter}")),
            expected,
            "{select}"
        );
    }
    for (name, from) in [("t", "m"), ("j", "m"), ("x", "m, n")] {
        let query = format!("SELECT sum(CASE WHEN {name} = '' THEN v END) FROM {from} WHERE time >= 30d");
        assert!(values(&source, &query).contains("add ::tag or ::field"), "{query}");
    }
}

#[test]
fn field_cast_in_a_case_is_null_where_the_name_is_a_tag() {
    let source = source("p,t=5,b=x v=1 10\np t=7,b=true,v=2 700000\no v=1 10", "");
    for (select, expected) in [
        ("sum(CASE WHEN t::field > 1 THEN t::field ELSE v END) FROM p", "[[0,1"),
        ("sum(CASE WHEN p.t::field > 1 THEN p.t::field ELSE p.v END) FROM p, o", "[[0,1"),
        ("sum(CASE WHEN v < 0 THEN t::field * 2 ELSE v END) FROM p", "[[0,1"),
        ("sum(CASE WHEN b::field THEN 9 ELSE v END) FROM p", "[[0,1"),
        ("mean(CASE WHEN v > 0 THEN t::field END) FROM p", EMPTY),
        ("v, CASE WHEN v > 0 THEN t::field ELSE v END FROM p", "[[10,1,null"),
    ] {
        assert_eq!(values(&source, &format!("SELECT {select} WHERE time < 1d")), expected, "{select}");
    }
}

#[test]
fn case_argument_can_use_a_tag_and_a_field_of_one_name() {
    let source = source(
        "m,s=on v=1 10\nm,s=off v=2 20\nm s=\"on\",v=3 2592010\nb,n=hi n=5 10\nb,n=lo n=1 20\nb,n=hi n=7 30",
        "",
    );
    assert_eq!(values(&source, "SELECT sum(CASE WHEN n::tag = 'hi' THEN n::field END) FROM b"), "[[0,12");
    let count = "sum(CASE WHEN (s::tag = 'on' OR s::field = 'on') AND v = v THEN 1 ELSE 0 END)";
    for (filter, expected) in [("", "[[0,2"), ("WHERE time < 1d", "[[0,1")] {
        assert_eq!(values(&source, &format!("SELECT {count} FROM m {filter}")), expected, "{filter}");
    }
}

#[test]
fn absent_name_error_shows_where_it_was_a_field() {
    let source = source("m,z=a v=1 10\nm v=2 2592070\nn v=3 2592070", "n z=1 10");
    let query = "SELECT sum(CASE WHEN z = '' THEN v END) FROM m, n WHERE time >= 30d";
    assert!(values(&source, query).contains("a tag in m and a field in n"), "{}", values(&source, query));
}

#[test]
fn case_over_a_subquery_sees_the_tags_that_it_groups_by() {
    let source = source("a,host=x v=5,c=2 10\na,host=x v=5,c=4 20", "");
    let sum = "sum(CASE WHEN host = 'x' THEN v ELSE 0 END)";
    for (select, from, expected) in [
        (sum, "(SELECT v FROM a)", "[[0,10"),
        (sum, "(SELECT sum(v) AS v FROM a)", "[[0,10"),
        (sum, "(SELECT v FROM (SELECT v FROM a))", "[[0,10"),
        ("increase(CASE WHEN host = 'x' THEN c END)", "(SELECT c FROM a)", "[[0,2"),
        ("CASE WHEN host = 'x' THEN v END", "(SELECT v FROM a)", "[[10,5],[20,5"),
    ] {
        let query = format!("SELECT {select} FROM {from} GROUP BY host");
        assert_eq!(values(&source, &query), expected, "{query}");
    }
    let query = format!("SELECT sum(v) FROM (SELECT v FROM a) GROUP BY host HAVING {sum} > 1");
    assert_eq!(values(&source, &query), "[[0,10");
}

#[test]
fn case_rejects_a_name_that_no_subquery_can_return() {
    let source = source("a,host=x v=5 10\na,host=x v=5 20", "");
    let case = "CASE WHEN host = 'x' THEN v ELSE 0 END";
    for query in [
        format!("SELECT sum({case}) FROM (SELECT v FROM a)"),
        format!("SELECT sum({case}) FROM (SELECT v FROM a) GROUP BY *"),
        format!("SELECT sum(x) FROM (SELECT {case} AS x FROM (SELECT v FROM a)) GROUP BY host"),
    ] {
        assert!(values(&source, &query).contains("host in CASE is not returned by a subquery"), "{query}");
    }
    for from in ["(SELECT v, host FROM a)", "(SELECT v FROM a GROUP BY host)", "(SELECT * FROM a)"] {
        assert_eq!(values(&source, &format!("SELECT sum({case}) FROM {from}")), "[[0,10", "{from}");
        let query = format!("SELECT sum({case}) FROM {from} WHERE time > 30d");
        assert_eq!(values(&source, &query), EMPTY, "{from}");
    }
    for from in ["(SELECT v, rare FROM a)", "(SELECT * FROM a)", "(SELECT v FROM a), missing"] {
        let query = format!("SELECT sum(CASE WHEN rare > 0 THEN 0 ELSE v END) FROM {from}");
        assert_eq!(values(&source, &query), "[[0,10", "{from}");
    }
}
