//! Tests fields and tags that are missing or have an unexpected type, in the select list and in conditions.

use super::*;

#[test]
fn fill_applies_to_mean_and_count_of_missing_fields() {
    let source = two_policies();
    let calls = "mean(nothing), count(nothing) + 1, last(nothing), derivative(last(nothing)), mean(v)";
    let clauses = "FROM m WHERE time >= 0s AND time < 40s GROUP BY time(20s)";
    let filled = values(&source, &format!("SELECT {calls} {clauses} fill(7)"));
    assert_eq!(filled, "[[0,7,8,null,7,2],[20,7,8,null,7,3.5");
    assert_eq!(
        values(&source, &format!("SELECT mean(nothing), mean(v) {clauses}")),
        "[[0,null,2],[20,null,3.5"
    );
}

#[test]
fn wildcard_includes_tags_from_other_retention_policies() {
    let source = two_policies();
    let text = query_json(&source, "SELECT * FROM other.m, other.only");
    assert!(text.contains(r#""columns":["time","host","s","v"]"#), "{text}");
    let text = query_json(&source, "SELECT sum(v) FROM other.m, other.only GROUP BY *");
    assert!(text.contains(r#""tags":{"host":""}"#), "{text}");
}

#[test]
fn field_of_another_policy_is_not_treated_as_a_tag() {
    let source = two_policies();
    let nothing = r#"{"results":[{"statement_id":0}]}"#;
    assert_eq!(query_json(&source, "SELECT v FROM other.n WHERE text = ''"), nothing);
    assert_eq!(query_json(&source, "SELECT v FROM other.n WHERE text != 'y'"), nothing);
    assert_eq!(values(&source, "SELECT v FROM other.n WHERE nothing = ''"), "[[10,6");
}

/// Recorded from influxd 1.6.7.
#[test]
fn tags_are_equal_if_both_are_present_with_the_same_value() {
    let source = source("door,room=hall v=1 0\ndoor v=2 60\ndoor,room=x,wing=x v=3 70", "");
    for (condition, expected) in [
        ("room = \"hall\"", "{\"results\":[{\"statement_id\":0"),
        ("floor != \"first\"", "[[0,1],[60,2],[70,3"),
        ("\"wing\" = room", "[[70,3"),
        ("room != wing", "[[0,1],[60,2"),
        ("room = wing OR v = 1", "[[0,1],[70,3"),
    ] {
        assert_eq!(
            values(&source, &format!("SELECT v FROM door WHERE {condition}")),
            expected,
            "{condition}"
        );
    }
}

#[test]
fn a_call_on_a_tag_has_no_values() {
    let source = source("vm,size=4 load=2 1\nvm,size=8 load=4 2", "");
    let windows = "FROM vm WHERE time >= 0s AND time < 4s GROUP BY time(2s)";
    for (query, expected) in [
        ("SELECT mean(size) FROM vm", EMPTY),
        ("SELECT derivative(size) FROM vm", EMPTY),
        ("SELECT top(size, 1) FROM vm", EMPTY),
        ("SELECT first(size), load FROM vm", EMPTY),
        ("SELECT mean(load), max(size), count(size), last(size::tag) FROM vm", "[[0,3,null,null,null"),
        (&format!("SELECT mean(load), derivative(max(size)) {windows}"), "[[0,2,null],[2,4,null"),
        (&format!("SELECT mean(load), max(size), mean(size) + 1 {windows} fill(7)"), "[[0,2,7,8],[2,4,7,8"),
        // A subquery returns its tags as strings.
        ("SELECT count(size) FROM (SELECT load FROM vm GROUP BY size)", "[[0,2"),
        ("SELECT count(size), count(load) FROM vm, (SELECT * FROM vm)", "[[0,2,4"),
    ] {
        assert_eq!(values(&source, query), expected, "{query}");
    }
}

#[test]
fn a_call_on_strings_fails_only_if_a_series_is_selected() {
    let source = source("job,host=a state=\"ok\",n=1 1", "");
    for query in [
        "SELECT mean(n), max(state) FROM job WHERE host = 'b'",
        "SELECT mean(state) FROM (SELECT state FROM job WHERE host = 'b')",
    ] {
        assert_eq!(values(&source, query), EMPTY, "{query}");
        assert!(query_json(&source, &query.replace("'b'", "'a'")).contains("unsupported m"), "{query}");
    }
}

#[test]
fn a_field_compared_with_a_missing_tag_matches_nothing() {
    let source =
        source("job,t=ok state=\"ok\",n=1 1\njob state=\"\",n=2 2\njob,t=ok state=\"bad\",n=3 3", "");
    for (condition, expected) in [
        ("state != \"ok\"", EMPTY),
        ("\"ok\" != state", EMPTY),
        ("(state) = (\"ok\")", EMPTY),
        ("state != t", "[[3,3"),
        ("state = t::tag", "[[1,1"),
        ("state != \"ok\" OR n = 1", "[[1,1"),
        ("n = 1 OR t = ''", "[[1,1],[2,2"),
    ] {
        assert_eq!(values(&source, &format!("SELECT n FROM job WHERE {condition}")), expected, "{condition}");
    }
}

#[test]
fn math_function_of_a_non_number_is_null() {
    let source = source("m,host=a i=1i,b=true,s=\"x\" 1", "");
    for (query, expected) in [
        ("SELECT abs(host) FROM m", EMPTY),
        ("SELECT abs(host), sin(s), round(b), pow(i, host) + 1, i FROM m", "[[1,null,null,null,null,1"),
        ("SELECT abs(max(host)), abs(last(s)), max(i) FROM m", "[[0,null,null,1"),
        ("SELECT * FROM (SELECT abs(host), sin(s), i FROM m)", "[[1,null,1,null"),
        ("SELECT abs(host), i FROM (SELECT i FROM m GROUP BY host)", "[[1,null,1"),
        ("SELECT asin(i) FROM m", "[[1,1.5707963267948966"),
    ] {
        assert_eq!(values(&source, query), expected, "{query}");
    }
    let text = query_json(&source, "SELECT abs(host) + 1, i FROM m");
    assert!(text.contains("type error: abs(host::tag) + 1: incompatible types: tag and integer"), "{text}");
}

#[test]
fn subqueries_inherit_the_range_that_the_outer_query_reads() {
    let source = source("m v=1 30\nm v=3 40\nm v=9 3800000000", "");
    let window = "WHERE time >= 40s AND time < 50s GROUP BY time(10s)";
    for (query, expected) in [
        (format!("difference(max(v)) FROM (SELECT v FROM (SELECT v FROM m)) {window}"), "[[40,2"),
        (format!("difference(max(CASE WHEN v > 0 THEN v END)) FROM (SELECT v FROM m) {window}"), "[[40,2"),
        ("sum(max) FROM (SELECT max(v) FROM m GROUP BY time(1w)) WHERE time < 3900000000s".into(), "[[0,12"),
    ] {
        assert_eq!(values(&source, &format!("SELECT {query}")), expected, "{query}");
    }
}
