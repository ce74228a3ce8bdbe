//! Tests that a likely mistake is an error in an extension, and gets advice in InfluxDB's clauses.

use super::*;

fn sample() -> MemorySource {
    source(
        "http,code=200,host=h0 millis=10,text=\"7\",ok=true 10\nhttp,code=500,host=h1 millis=95 20\n\
         meter,id=main kwh=4 10\nprice eur=0.5 10",
        "rollup v=1 10",
    )
}

pub(super) fn run(source: &MemorySource, query: &str, wants_advice: bool) -> CollectingSink {
    let Statement::Select(statement) = parse_and_resolve(&format!("SELECT {query}")) else {
        panic!("{query}")
    };
    let context =
        StatementContext { now: 100 * SECOND, query: QueryContext::new(Limits::default()), wants_advice };
    let mut sink = CollectingSink::default();
    assert_eq!(block_on(select(source, &statement, &context, &mut sink)), Ok(()), "{query}");
    sink
}

#[test]
fn advice_names_the_fix_and_changes_no_result() {
    let source = sample();
    for (query, expected) in [
        ("millis FROM http WHERE host = \"h0\"", "single quotes, as in 'h0'"),
        ("millis FROM http WHERE code = 500", "code is a tag, and 500 is a number"),
        ("millis FROM http WHERE code >= '500'", "only numbers have an order"),
        ("millis FROM http WHERE ok = 'true'", "ok is a boolean"),
        ("millis FROM http WHERE millis =~ /1/", "a regex matches only text"),
        ("count(distinct(host)) FROM http", "host is a tag, and distinct() reads only fields"),
        ("count(millis) FROM http GROUP BY ok", "ok is a field"),
        ("count(millis) FROM http GROUP BY hots", "did you mean host?"),
        ("millis FROM http WHERE time < 15s OR time < 18s", "joined by OR"),
        ("mean(Milis) FROM http", "did you mean millis?"),
        ("millis FROM htp", "did you mean http?"),
        ("v FROM rollup", "other time ranges or retention policies"),
        ("text::float FROM http", "text has the type string"),
        ("time + 4w, millis FROM http", "time is not a field"),
        ("millis FROM http WHERE code = '200' OR code = 500", "code is a tag"),
        ("millis FROM http WHERE 'host' = 'h0'", "a name needs double quotes"),
        ("millis FROM http WHERE host != null", "a missing tag equals ''"),
        ("millis FROM http WHERE time + 4w > '1970-01-02'", "move the duration"),
        ("millis FROM http WHERE time > 2s AND time < 1s", "the time range is empty"),
        ("sum(x) FROM (SELECT millis AS x FROM http) GROUP BY hots", "did you mean host?"),
        ("sum(x) FROM (SELECT millis AS x FROM http) GROUP BY text", "text is a field"),
        ("host FROM http", "tags alone select no points"),
        ("max(millis) AS worst FROM http WHERE worst > 1", "only HAVING and ORDER BY see an alias"),
        ("max(millis) FROM (SELECT mean(millis) FROM http)", "not a column or GROUP BY tag of the subquery"),
        ("* FROM (SELECT sum(kwh) FROM meter GROUP BY time(1d)) tz('Asia/Tokyo')", "repeat tz()"),
        ("count(kwh) FROM meter GROUP BY time(1m) HAVING count(kwh) = 0", "series without points"),
    ] {
        let (advised, plain) = (run(&source, query, true), run(&source, query, false));
        let messages = &advised.messages;
        assert!(matches!(&messages[..], [(_, text)] if text.contains(expected)), "{query}: {messages:?}");
        assert_eq!((plain.series, plain.messages), (advised.series, Vec::new()), "{query}");
    }
}

#[test]
fn correct_queries_get_no_advice() {
    let source = sample();
    for query in [
        "* FROM http, meter WHERE time > 0 AND (host = 'h0' OR millis > 1) AND ok = true",
        "mean(*), max(millis::integer) FROM /./ GROUP BY *, time(1m)",
        "count(host) FROM (SELECT millis, host FROM http) GROUP BY code",
        "millis FROM http WHERE (host = 'h0' AND time > 0) OR (host = 'h1' AND time > 0)",
        "count(millis) AS n FROM http HAVING CASE WHEN n = 0 THEN 0 ELSE 1 / n END > 0",
        "sum(meter.kwh) * last(price.eur) FROM meter, price WHERE meter.id = 'main'",
        "sum(meter.kwh) * last(price.eur) FROM meter, price WHERE id != 'spare'",
        "top(millis, host, 1) FROM http",
    ] {
        let result = run(&source, query, true);
        assert!(!result.series.is_empty() && result.messages.is_empty(), "{query}: {result:?}");
    }
}

#[test]
fn extensions_reject_what_can_never_match() {
    let source = sample();
    for (query, expected) in [
        ("sum(CASE WHEN code >= 500 THEN millis END) FROM http", "500 can never match: code is a tag"),
        ("sum(CASE WHEN code = 500 OR ok THEN millis END) FROM http", "code = 500 can never match"),
        ("sum(CASE WHEN code + 1 = 501 THEN millis END) FROM http", "incompatible types"),
        ("count(millis) FROM http WHERE code IN ('200', 500)", "code is a tag"),
        ("count(millis) FROM http WHERE code IN (500) AND code != ''", "code is a tag"),
        ("count(millis) FROM http WHERE code IN (500) OR host = '500'", "code is a tag"),
        ("count(millis) FROM http WHERE code NOT IN (500, '500')", "a list for each type"),
        ("count(millis) FROM http WHERE host IN (web-prod)", "single quotes"),
        ("sum(CASE WHEN code::integer = 500 THEN millis END) FROM http", "is a tag"),
        ("sum(x) FROM (SELECT millis AS x FROM http) WHERE code IN (500) GROUP BY code", "code is a tag"),
        ("count(millis) FROM http WHERE code NOT IN (500)", "code is a tag"),
        ("count(millis) FROM http WHERE code IN (200, 500) OR ok = true", "code is a tag"),
        ("count(millis) FROM http WHERE millis NOT IN (1, 2, 'on', 'off')", "NOT IN (2, 'on') can never"),
        ("count(millis) FROM http HAVING max(millis) NOT IN (true, 1)", "a list for each type"),
        ("count(millis) FROM http WHERE host IN (h0, h1)", "single quotes"),
        ("max(x) FROM (SELECT millis AS x FROM http WHERE millis IN ('1'))", "millis is a number"),
        ("max(millis) FROM http GROUP BY code HAVING code = 500", "code is a tag"),
        ("max(millis) AS m FROM http HAVING m > '1'", "only numbers have an order"),
        ("count(millis) FROM http GROUP BY host HAVING count(millis) = 0", "series without points"),
        ("max(millis) AS worst, CASE WHEN worst > 90 THEN 1 END FROM http", "worst is an alias"),
        ("sum(meter.kwh) * last(price.eur) FROM meter, price WHERE id = 'main'", "write meter.id"),
        ("sum(meter.kwh) * last(price.eur) FROM meter, price WHERE id = 5", "id is a tag"),
        ("millis FROM http WHERE date_part('hour', time) = '0'", "is a number, and '0' is a string"),
    ] {
        let response = query_json(&source, &format!("SELECT {query}"));
        assert!(response.contains("\"error\"") && response.contains(expected), "{query}: {response}");
    }
}

#[test]
fn tag_may_be_compared_with_a_value_in_both_spellings() {
    let source = sample();
    for query in [
        "sum(millis) FROM http WHERE code IN (500, '500')",
        "sum(millis) FROM http WHERE code IN (500, 1.5, true) OR code = '500' OR code IN ('1.50', 'true')",
        "sum(millis) FROM http WHERE code NOT IN (200) OR code NOT IN ('200')",
        "sum(millis) FROM http GROUP BY code HAVING code = 500 OR '500' = code",
        "sum(CASE WHEN code = 500 THEN millis WHEN code = '500' THEN millis END) FROM http",
        "sum(CASE WHEN code >= 500 OR code =~ /^5/ THEN millis END) FROM http",
        "sum(CASE WHEN code::integer = 500 OR code::tag = '500' THEN millis END) FROM http",
        "sum(http.millis) FROM http, meter WHERE http.code = 500 OR http.code = '500'",
    ] {
        assert_eq!(values(&source, &format!("SELECT {query}")), "[[0,95", "{query}");
        let advice = run(&source, query, true).messages;
        assert!(advice.iter().any(|(_, text)| text.contains("can never match")), "{query}: {advice:?}");
    }
}

#[test]
fn wildcard_beside_an_extension_may_match_no_field() {
    let source = sample();
    for query in [
        "*, date_part('hour', time) FROM absent",
        "*, CASE WHEN host::tag = 'h0' THEN 1 END FROM absent",
        "/absent/, date_part('hour', time) FROM http",
    ] {
        assert_eq!(values(&source, &format!("SELECT {query}")), EMPTY, "{query}");
    }
}

#[test]
fn field_that_was_never_written_is_null_in_extensions() {
    let source = sample();
    for (query, expected) in [
        ("sum(CASE WHEN new > 1 OR new = 'x' OR text = new THEN 0 ELSE millis END) FROM http", "[[0,105"),
        ("sum(new) AS new, sum(CASE WHEN new > 1 THEN 0 ELSE millis END) FROM http", "[[0,null,105"),
        ("count(millis) FROM http WHERE millis IN (new, 10) OR new IN (1, 2) OR text IN (new)", "[[0,1"),
        ("count(millis) FROM http HAVING last(new) = 'x' OR count(millis) > 1", "[[0,2"),
    ] {
        assert_eq!(values(&source, &format!("SELECT {query}")), expected, "{query}");
    }
}

#[test]
fn continuous_query_is_refused_if_its_list_can_never_match() {
    for (condition, is_valid) in
        [("code NOT IN (500)", false), ("code NOT IN ('500')", true), ("code != 500", true)]
    {
        let query = format!("SELECT max(millis) INTO o FROM http WHERE {condition} GROUP BY time(1m)");
        let Statement::Select(statement) = parse_and_resolve(&query) else { panic!("{query}") };
        let checked =
            block_on(crate::check_stored_types(&sample(), &statement, 100 * SECOND, Limits::default()));
        assert_eq!(checked.is_ok(), is_valid, "{condition}: {checked:?}");
    }
}

#[test]
fn comparison_may_be_meant_for_a_type_of_other_times() {
    let source = source("m,t=a s=\"on\" 10\nm s=1i 2592000", "");
    let case = "CASE WHEN s = 1 THEN 1 WHEN s = 'on' THEN 1 ELSE 0 END FROM m";
    for (query, expected) in [
        (&*format!("{case} WHERE time >= 30d"), "[[2592000,1"),
        (&*format!("{case} WHERE time < 1d"), "[[10,1"),
        (case, "add a cast"),
        ("last(s) FROM m WHERE time >= 30d HAVING last(s) IN (1, 'on')", "[[2592000,1"),
        ("s FROM (SELECT s FROM m) WHERE time >= 30d AND s IN (1, true)", "[[2592000,1"),
        ("CASE WHEN s::integer = 'on' THEN 1 END FROM m", "can never match"),
        ("CASE WHEN t::integer = 'a' THEN s END FROM m", "no cast converts"),
        ("s FROM m WHERE time >= 30d AND (s::string IN ('on') OR s IN (1, 'on'))", "[[2592000,1"),
        ("s FROM m WHERE time >= 30d AND t IN (5)", "t is a tag"),
    ] {
        let response = values(&source, &format!("SELECT {query}"));
        assert!(response.contains(expected), "{query}: {response}");
    }
}
