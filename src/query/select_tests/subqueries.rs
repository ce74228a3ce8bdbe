//! Tests how an outer query groups and filters the rows of a subquery.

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

/// Recorded from influxd 1.6.7.
#[test]
fn adjacent_filled_subquery_rows_merge_into_one_window() {
    let source = source("w,unit=x v=1 20\nw,unit=x v=2 80\nw,unit=y v=10 20\nw,unit=y v=20 80", "");
    for (call, fill, expected) in [
        ("sum", "linear", "[[20,11],[80,22"),
        ("count", "linear", "[[20,2],[80,2"),
        ("sum", "previous", "[[20,1],[80,1],[20,10],[80,32"),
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
