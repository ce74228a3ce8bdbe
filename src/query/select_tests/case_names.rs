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
        assert!(values(&source, &query).contains("has several types"), "{query}");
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
        ("sum(CASE WHEN x > 1 THEN 9 ELSE v END) FROM (SELECT v, t::field AS x FROM p)", "[[0,1"),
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
    assert!(values(&source, query).contains("(float in n, tag in m)"), "{}", values(&source, query));
}

fn two_hosts() -> MemorySource {
    source("a,host=x v=5,c=2 10\na,host=x v=5,c=4 20\na,host=y v=1,c=1 10\na,host=y v=2,c=9 20", "")
}

#[test]
fn case_over_a_subquery_sees_the_tags_that_it_groups_by() {
    let source = two_hosts();
    for host in ["host", "host::tag"] {
        let case = format!("CASE WHEN {host} = 'x' THEN v ELSE 0 END");
        for (select, expected) in [
            (format!("sum({case}) FROM (SELECT v FROM a)"), ["[[0,10]]", "[[0,0]]"]),
            (format!("sum({case}) FROM (SELECT sum(v) AS v FROM a)"), ["[[0,10]]", "[[0,0]]"]),
            (format!("sum({case}) FROM (SELECT /^v/ FROM a)"), ["[[0,10]]", "[[0,0]]"]),
            (format!("sum({case}) FROM (SELECT v FROM (SELECT v FROM a))"), ["[[0,10]]", "[[0,0]]"]),
            (format!("sum(x) FROM (SELECT {case} AS x FROM (SELECT v FROM a))"), ["[[0,10]]", "[[0,0]]"]),
            (format!("sum(x) FROM (SELECT {case} AS x FROM (SELECT /v/ FROM a))"), ["[[0,10]]", "[[0,0]]"]),
            (
                format!("sum({case}) FROM (SELECT v, host::tag FROM (SELECT v FROM a))"),
                ["[[0,10]]", "[[0,0]]"],
            ),
            (format!("increase({case}) FROM (SELECT c AS v FROM a)"), ["[[0,2]]", "[[0,0]]"]),
            (format!("{case} FROM (SELECT v FROM a)"), ["[[10,5],[20,5]]", "[[10,0],[20,0]]"]),
        ] {
            let text = query_json(&source, &format!("SELECT {select} GROUP BY host"));
            let result: serde_json::Value = serde_json::from_str(&text).expect("expected JSON");
            let rows = [0, 1].map(|at| result["results"][0]["series"][at]["values"].to_string());
            assert_eq!(rows, expected, "{select}: {text}");
        }
        let query = format!("SELECT sum(v) FROM (SELECT v FROM a) GROUP BY host HAVING sum({case}) > 1");
        assert_eq!(values(&source, &query), "[[0,10");
    }
}

#[test]
fn grouping_does_not_turn_a_column_of_a_subquery_into_a_tag() {
    let query =
        "SELECT sum(CASE WHEN rare > 1 THEN rare ELSE v END) FROM (SELECT v, rare FROM a) GROUP BY rare";
    assert_eq!(values(&two_hosts(), query), "[[0,13");
}

#[test]
fn case_rejects_a_name_that_no_subquery_can_return() {
    let case = "CASE WHEN host = 'x' THEN v ELSE 0 END";
    for (query, name) in [
        (format!("sum({case}) FROM (SELECT v FROM a)"), "host"),
        (format!("sum({case}) FROM (SELECT v FROM a) GROUP BY *"), "host"),
        (format!("sum(x) FROM (SELECT {case} AS x FROM (SELECT v FROM a))"), "host"),
        (format!("sum(v) FROM (SELECT v FROM a) HAVING sum({case}) > 1"), "host"),
        (format!("sum({case}) FROM (SELECT v, host FROM (SELECT v FROM a))"), "host"),
        (format!("sum({case}) FROM (SELECT v, host FROM (SELECT v FROM a)) GROUP BY host"), "host"),
        (format!("sum({case}) FROM (SELECT v, host FROM (SELECT v, host FROM (SELECT v FROM a)))"), "host"),
        ("sum(CASE WHEN host::tag = 'x' THEN v END) FROM (SELECT v FROM a)".to_owned(), "host"),
        ("CASE WHEN max(v) > 1 THEN 1 END FROM (SELECT mean(v) FROM a GROUP BY host)".to_owned(), "v"),
    ] {
        let (query, error) = (format!("SELECT {query}"), format!("{name} is not returned by a subquery"));
        assert!(values(&two_hosts(), &query).contains(&error), "{query}");
        let Statement::Select(statement) = parse_and_resolve(&query) else { panic!("{query}") };
        let checked = crate::check_continuous_query(&statement, 0);
        assert!(checked.is_err_and(|it| it.to_string().contains(&error)), "{query}");
    }
}

#[test]
fn case_accepts_every_name_that_a_subquery_may_return() {
    let source = two_hosts();
    for from in [
        "(SELECT v, host FROM a)",
        "(SELECT v FROM a GROUP BY host)",
        "(SELECT * FROM a)",
        "(SELECT v, host FROM (SELECT v FROM a GROUP BY host) GROUP BY host)",
    ] {
        let query = format!("SELECT sum(CASE WHEN host = 'x' THEN v ELSE 0 END) FROM {from}");
        assert_eq!(values(&source, &query), "[[0,10", "{from}");
        assert_eq!(values(&source, &format!("{query} WHERE time > 30d")), EMPTY, "{from}");
    }
    for from in [
        "(SELECT v, rare FROM (SELECT v FROM a)), (SELECT v, rare FROM missing)",
        "(SELECT v AS v, rare, other AS v FROM (SELECT v, rare FROM a))",
        "(SELECT v, rare FROM a)",
        "(SELECT * FROM a)",
        "(SELECT v FROM a), missing",
    ] {
        let query = format!("SELECT sum(CASE WHEN rare > 0 THEN 0 ELSE v END) FROM {from}");
        assert_eq!(values(&source, &query), "[[0,13", "{from}");
    }
    for (select, expected) in [
        ("sum(CASE WHEN host = 'x' THEN top END) FROM (SELECT top(v, host, 2) FROM a)", "[[0,5"),
        ("sum(CASE WHEN date_part('second', time) = 10 THEN v END) FROM (SELECT v FROM a)", "[[0,6"),
        ("sum(v) AS s FROM (SELECT v FROM a) HAVING CASE WHEN s > 1 THEN 1 END = 1", "[[0,13"),
    ] {
        assert_eq!(values(&source, &format!("SELECT {select}")), expected, "{select}");
    }
}

#[test]
fn pattern_in_a_case_is_not_a_wildcard() {
    let source = two_hosts();
    for (select, expected) in [
        ("100 * sum(CASE WHEN host =~ /x/ AND v > 0 THEN 1 ELSE 0 END) / count(v) FROM a", "[[0,50"),
        ("sum(v), (sum(CASE WHEN host !~ /x/ THEN v END)), max(/c/) FROM a", "[[0,13,3,9"),
    ] {
        assert_eq!(values(&source, &format!("SELECT {select}")), expected, "{select}");
    }
    let inner = "SELECT CASE WHEN host =~ /x/ THEN v END AS m FROM a";
    let query = format!("SELECT sum(CASE WHEN host = 'x' THEN m END) FROM ({inner})");
    assert!(values(&source, &query).contains("for a tag, add it to the GROUP BY of each subquery"));
}
