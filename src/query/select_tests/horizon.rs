//! Tests which steps, durations and earlier points count for counter functions and `fill(carry)`.

use tidemark_influxql::duration::DAY;
use tidemark_model::TimeRange;

use super::limits::values_within_a_mebibyte;
use super::*;

const HOUR: &str = "date_part('hour', time)";
/// The value of `now()` in [`query_json`], in seconds.
const NOW: i64 = 1_700_000_000;

/// Checks the values of all rows, in both directions, with and without pushdown.
#[track_caller]
fn check(source: &mut MemorySource, select: &str, expected: &str) {
    let (select, zone) =
        select.split_at(select.rfind("tz(").filter(|_| select.ends_with("')")).unwrap_or(select.len()));
    for (reads_rows, order) in [(false, "ASC"), (false, "DESC"), (true, "ASC"), (true, "DESC")] {
        source.lacks_extended_scans = reads_rows;
        let query = format!("SELECT {select} ORDER BY time {order} {zone}");
        let text = query_json(source, &query);
        assert!(!text.contains("error"), "{query}: {text}");
        let response: serde_json::Value = serde_json::from_str(&text).expect("invalid JSON");
        let items = |array: &serde_json::Value| array.as_array().cloned().unwrap_or_default();
        let mut rows: Vec<String> = items(&response["results"][0]["series"])
            .iter()
            .flat_map(|series| items(&series["values"]))
            .map(|row| Vec::from_iter(items(&row)[1..].iter().map(ToString::to_string)).join(","))
            .collect();
        if order == "DESC" {
            rows.reverse();
        }
        assert_eq!(rows.join(" "), expected, "{query}, reading rows: {reads_rows}");
    }
}

/// Returns a counter that rises by 1 every 15 minutes for three days.
fn meter() -> MemorySource {
    source(&String::from_iter((0..288).map(|at| format!("m,h=a v={at} {}\n", at * 900))), "")
}

#[test]
fn date_conditions_select_steps() {
    let source = &mut meter();
    for (clauses, expected) in [
        (format!("({HOUR} >= 7 AND h = 'a') AND {HOUR} < 22"), "120,4,120"),
        (format!("({HOUR} < 7 OR {HOUR} >= 22)"), "72,4,72"),
        (format!("{HOUR} = 0 GROUP BY time(12h)"), "4,4,4 null,null,0 4,4,4 null,null,0"),
        (format!("{HOUR} = 5 GROUP BY time(1d) tz('Asia/Kolkata')"), "2,4,2 4,4,4 2,4,2"),
        (format!("{HOUR} IN (1, 2) GROUP BY time(1mo)"), "16,4,16"),
        ("date_part('minute', time) = 15".to_owned(), "48,4,48"),
        (format!("{HOUR} = 24"), ""),
    ] {
        let select = "increase(v), rate(v, 1h), count(v) FROM m WHERE time >= 1d AND time < 3d";
        check(source, &format!("{select} AND {clauses}"), expected);
    }
    check(source, &format!("increase(w) FROM (SELECT 2 * v AS w, {HOUR} FROM m) WHERE {HOUR} = 3"), "24");
    check(
        source,
        &format!("increase(CASE WHEN v > 0 THEN v END) FROM m WHERE time >= 1d AND {HOUR} = 0"),
        "8",
    );
    check(source, &format!("increase(m.v) FROM m, n WHERE m.h = 'a' AND {HOUR} = 3"), "12");
}

#[test]
fn date_conditions_select_durations() {
    let source = &mut source("m v=0 0\nm v=8 30600\nm v=0 31500\nm v=4 36000", "");
    for (clauses, expected) in [
        (format!("{HOUR} = 8"), "2"),
        (format!("{HOUR} IN (7, 8, 9, 23)"), "1.5"),
        (format!("{HOUR} IN (7, 23) GROUP BY time(8h)"), "0 null 4"),
        (format!("{HOUR} = 15 tz('Asia/Kolkata')"), "2"),
        (format!("{HOUR} = 8 AND date_part('minute', time) >= 40"), "2"),
        ("date_part('epoch', time) IN (30599, 30600)".to_owned(), "4"),
        ("date_part('dow', time) = 0".to_owned(), ""),
    ] {
        let select = "time_weighted_mean(v) FROM m WHERE time >= 1h AND time < 1d";
        check(source, &format!("{select} AND {clauses}"), expected);
    }
}

#[test]
fn selected_durations_follow_clock_changes() {
    // The value changes with the clock: from 03:00 to 02:00 in Berlin, and 02:00 to 02:30 on Lord Howe.
    for (zone, change) in [("Europe/Berlin", 1_698_541_200), ("Australia/Lord_Howe", 1_696_087_800)] {
        let range = format!("time > {change}s - 9h AND time < {change}s + 9h");
        let select = format!("time_weighted_mean(v) FROM m WHERE {range} AND {HOUR} IN (1, 2) tz('{zone}')");
        check(&mut source(&format!("m v=0 0\nm v=3 {change}"), ""), &select, "1");
    }
}

#[test]
fn other_uses_of_date_parts_act_on_points_and_get_advice() {
    let source = &mut meter();
    // The last point before 07:00 has the value 219.
    for (select, expected) in [
        (format!("increase(v) FROM m WHERE {HOUR} < 7 OR h = 'b'"), "219"),
        (format!("increase(v) FROM m WHERE time >= 1d AND ({HOUR} < 7 OR h = 'b')"), "192"),
        (format!("rate(v, 1h) FROM m WHERE {HOUR} < v"), "4"),
        (format!("increase(CASE WHEN {HOUR} < 7 THEN v END) FROM m"), "219"),
        (format!("increase(CASE WHEN {HOUR} < 7 THEN v END) FROM m WHERE time >= 1d"), "192"),
        (
            format!(
                "time_weighted_mean(CASE WHEN {HOUR} < 6 THEN 1 + 0 * v ELSE 5 END) FROM m WHERE time < 3d"
            ),
            "4",
        ),
        ("increase(v) FROM (SELECT v FROM m WHERE date_part('year', time) = 1970)".to_owned(), "287"),
        (format!("increase(v) FROM (SELECT v FROM (SELECT v FROM m WHERE {HOUR} < 7))"), "219"),
        (format!("increase(w) FROM (SELECT CASE WHEN {HOUR} < 7 THEN v END AS w FROM m)"), "219"),
        (format!("increase(v) FROM (SELECT v, {HOUR} AS x FROM m) WHERE x < 7"), "219"),
        (format!("increase(v) FROM (SELECT v, {HOUR} AS x FROM m HAVING x < 7)"), "219"),
        (format!("increase(v) FROM (SELECT v FROM m HAVING {HOUR} < 7)"), "219"),
        (format!("* FROM (SELECT increase(v) FROM m WHERE {HOUR} < 7 OR v > 9)"), "287"),
        (
            "time_weighted_mean(v) FROM m WHERE time < 1h AND date_part('millisecond', time) < 5".to_owned(),
            "1.5",
        ),
    ] {
        check(source, &select, expected);
        assert!(advice(source, &select).contains("only the points"), "{select}");
    }
    assert_eq!(advice(source, &format!("increase(v) FROM m WHERE {HOUR} < 7 AND h = 'a'")), "");
}

fn advice(source: &MemorySource, select: &str) -> String {
    super::advice::run(source, select, true).messages.into_iter().map(|(_, text)| text).collect()
}

#[test]
fn date_parts_label_a_window_by_its_start() {
    let (source, days) = (&mut meter(), "FROM m WHERE time >= 6h AND time < 54h");
    check(source, &format!("increase(v) {days} GROUP BY time(8h, 6h) HAVING {HOUR} = 22"), "32 32");
    let shifted = format!("(SELECT increase(v) AS i {days} GROUP BY time(1d, 6h))");
    check(source, &format!("sum(i) FROM {shifted} WHERE date_part('isodow', time) = 5"), "96");
    let halves = format!("(SELECT increase(v) AS i {days} GROUP BY time(12h, 6h))");
    assert_eq!(
        values(source, &format!("SELECT mean(i) FROM {halves} GROUP BY {HOUR}")),
        "[[0,48,6],[0,48,18"
    );
}

#[test]
fn forecast_holds_to_the_end_of_a_future_range() {
    let hour = |count: i64| (NOW / 3_600 + count) * 3_600;
    let lines = format!("m,h=old v=99 0\nm,h=a v=2 0\nm,h=a v=4 {}\nm,h=a v=8 {}", hour(3), hour(5));
    let source = &mut source(&lines, "");
    let range = format!("WHERE time >= {}s AND time < {}s", hour(2), hour(7));
    check(source, &format!("time_weighted_mean(v) FROM m {range}"), "5.2");
    check(source, &format!("time_weighted_mean(v) FROM m {range} GROUP BY time(1h), h"), "2 4 4 8 8");
    check(source, &format!("time_weighted_mean(v) FROM (SELECT v FROM m {range})"), "6");
    check(source, &format!("time_weighted_mean(v) FROM m WHERE time >= {}s", hour(3)), "4");
    check(source, &format!("last(v) FROM m {range} GROUP BY time(1h), h fill(carry)"), "2 4 4 8 8");
    check(
        source,
        &format!("last(v) FROM m {range} GROUP BY time(1h), h fill(carry, 1h)"),
        "null 4 null 8 null",
    );
}

#[test]
fn forecast_holds_in_a_range_that_starts_in_the_past() {
    let hour = |count: i64| (NOW / 3_600 + count) * 3_600;
    let lines = format!("m,h=old v=9 0\nm,h=a v=2 0\nm,h=a v=7 {}", hour(2));
    let source = &mut source(&lines, "");
    let range = format!("WHERE time >= {}s AND time < {}s", hour(-1), hour(4));
    for from in ["m", "(SELECT v FROM m WHERE time >= 0)"] {
        let expected = if from == "m" { "4" } else { "7" };
        check(source, &format!("time_weighted_mean(v) FROM {from} {range} AND h = 'a'"), expected);
    }
    let (hours, expected) = (format!("FROM m {range} GROUP BY time(1h), h"), "2 2 2 7 7 9 9 null null null");
    check(source, &format!("time_weighted_mean(v) {hours}"), expected);
    check(source, &format!("last(v) {hours} fill(carry)"), expected);
    check(source, &format!("last(v) {hours} fill(carry, 9000w)"), expected);
    let later = format!("FROM m WHERE time >= {}s AND time < {}s GROUP BY time(1h), h", hour(5), hour(7));
    check(source, &format!("last(v), time_weighted_mean(v) {later} fill(carry)"), "7,7 7,7");
}

#[test]
fn time_range_without_an_end_ends_at_now() {
    let lines = format!("m v=0 {}\nm v=1 {}\nm v=7 {}", NOW - 36_000, NOW - 3_600, NOW + 31_000_000);
    let source = &mut source(&lines, "");
    for from in ["m", "(SELECT v FROM m)", "m WHERE time >= now() - 10h"] {
        check(source, &format!("time_weighted_mean(v) FROM {from}"), "0.1");
    }
}

#[test]
fn forecast_holds_just_before_it_begins() {
    let source = &mut source(&format!("m v=7 {}", NOW + 200), "");
    check(source, "time_weighted_mean(v) FROM m WHERE time >= now() + 200s AND time < now() + 1h", "7");
}

#[test]
fn last_value_of_a_fast_clock_does_not_hold_beyond_now() {
    let lines = format!("m v=0 {}\nm v=1 {}\nm v=7 {}", NOW - 35_970, NOW - 3_570, NOW + 30);
    let source = &mut source(&lines, "");
    for from in ["m", "(SELECT v FROM m)", "(SELECT v FROM m LIMIT 9)"] {
        for range in ["WHERE time < now() + 1h", "WHERE time < now() + 20d"] {
            check(source, &format!("time_weighted_mean(v) FROM {from} {range}"), "0.1");
        }
    }
    let hours = "FROM m WHERE time > now() - 59m AND time < now() + 3h GROUP BY time(1h)";
    check(source, &format!("time_weighted_mean(v) {hours}"), "1 1 null null null");
    check(source, &format!("last(v) {hours} fill(carry)"), "1 7 null null null");
    let tomorrow = "FROM m WHERE time > now() + 1d AND time < now() + 2d GROUP BY time(1h)";
    check(source, &format!("last(v), time_weighted_mean(v) {tomorrow} fill(carry)"), "");
}

#[test]
fn no_value_holds_beyond_its_maximum_age() {
    let source = &mut source("m,h=old v=99 0\nm,h=a v=2,s=\"x\" 34200\nm,h=a v=8,s=\"y\" 45000", "");
    let range = "FROM m WHERE time >= 10h AND time < 16h";
    check(source, &format!("time_weighted_mean(v, 1h) {range}"), "6");
    check(source, "time_weighted_mean(v, 1h), time_weighted_mean(v, 7s) FROM m WHERE h = 'a'", "5,5");
    for (column, fill, expected) in [
        ("time_weighted_mean(v, 1h)", "null", "2 null 8 8 null null"),
        ("time_weighted_mean(v, 9h)", "carry, 1h", "2 null 8 8 null null"),
        ("mean(v)", "carry, 30m", "null null 8 null null null"),
        ("mean(v)", "carry, 31m", "2 null 8 8 null null"),
        ("max(CASE WHEN v > 0 THEN v END)", "carry, 91m", "2 2 8 8 8 null"),
        ("last(s)", "carry, 31m", "\"x\" null \"y\" \"y\" null null"),
    ] {
        source.scans.take();
        check(source, &format!("{column} {range} GROUP BY time(1h), h fill({fill})"), expected);
        assert!(source.scans.take().iter().all(|scan| scan.time.start > 8 * 3_600 * SECOND), "{fill}");
    }
    check(
        source,
        &format!("count(v) AS n, time_weighted_mean(v, 1d) {range} GROUP BY h fill(0) HAVING n = 0"),
        "0,99",
    );
}

#[test]
fn steps_look_back_only_for_series_in_the_range() {
    let retired = String::from_iter((0..100).map(|at| format!("m,h=old{at} v=1 10\nm,h=a,x={at} v=1 10\n")));
    let live = "m,h=a v=1 10\nm,h=a v=2 90000\nm,h=a v=5 200000\nm v=1 10\nm v=8 200000\n\
                m,h=new v=4 200000\nm,h=new v=5 200001\nn,h=old1,_name=x v=1 10\nn,h=old1,_name=x v=3 200000";
    let source = &mut source(&(retired + live), "");
    source.shard_groups = vec![TimeRange::new(0, DAY), TimeRange::new(DAY, 3 * DAY)];
    for argument in ["v", "CASE WHEN v > 0 THEN v END"] {
        let select = format!("increase({argument}) FROM m, n WHERE time >= 2d GROUP BY h");
        check(source, &select, "7 3 1 2");
        assert!(query_chunks(source, &format!("SELECT {select}")).1 < 20, "{select}");
    }
    source.scans.take();
    assert_eq!(values(source, "SELECT increase(v) FROM m WHERE time >= 2d AND h = 'a'"), "[[172800,3");
    assert!(source.scans.take().iter().all(|scan| scan.time.start >= DAY));
}

#[test]
fn lookback_memory_does_not_grow_with_the_series() {
    let lines = (0..1_000).flat_map(|host| (0..20).map(move |at| format!("m,h={host} v={at} {at}\n")));
    let source = source(&String::from_iter(lines), "");
    for order in ["ASC", "DESC"] {
        let query = format!(
            "SELECT increase(v) FROM m WHERE time >= 1s AND time < 1m GROUP BY time(1m) ORDER BY time {order}"
        );
        assert_eq!(values_within_a_mebibyte(&source, &query), Ok(vec![Cell::Float(19_000.0)]));
    }
}

#[test]
fn date_parts_that_divide_the_windows_around_a_counter_get_advice() {
    let counter = |clauses: &str| format!("(SELECT increase(v) AS i FROM m {clauses})");
    let above = |calls: &str, clauses: &str| {
        format!("(SELECT {calls} AS i FROM {} {clauses})", counter("GROUP BY time(1h)"))
    };
    let labeled = format!("(SELECT increase(v) AS i, {HOUR} AS x FROM m GROUP BY time(1h))");
    let (hour, friday) = (&format!("{HOUR} = 1"), "date_part('dow', time) = 5");
    let (week, january) = ("date_part('week', time) = 1", "date_part('month', time) = 1");
    for (from, condition, expected) in [
        (counter("GROUP BY time(1h)"), hour.as_str(), Some("12")),
        (counter("GROUP BY time(30m, 30m)"), hour, Some("12")),
        (counter("GROUP BY time(1h) tz('Europe/Berlin')"), hour, Some("12")),
        (counter("GROUP BY time(1h) tz('Asia/Kolkata')"), hour, None),
        (counter("GROUP BY time(45m)"), hour, None),
        (counter("GROUP BY time(1h, 15m)"), hour, None),
        (counter("GROUP BY time(1d)"), hour, None),
        (counter("GROUP BY h"), hour, None),
        (counter("GROUP BY time(2h)"), &format!("{HOUR} IN (2, 3)"), Some("24")),
        (counter("GROUP BY time(2h)"), &format!("{HOUR} < 7"), None),
        (
            counter("GROUP BY time(30m)"),
            &format!("{HOUR} * 60 + date_part('minute', time) >= 1410"),
            Some("6"),
        ),
        (counter("GROUP BY time(1d)"), "date_part('epoch', time) % 86400 < 3600", None),
        (counter("GROUP BY time(12h)"), friday, Some("96")),
        (counter("GROUP BY time(1d, 12h)"), friday, None),
        (counter("GROUP BY time(1d) tz('Europe/Berlin')"), friday, None),
        (counter("GROUP BY time(1w, 4d)"), week, Some("287")),
        (counter("GROUP BY h"), january, Some("287")),
        (counter("GROUP BY time(1w, 4d)"), january, None),
        (above("sum(i)", "GROUP BY time(1d)"), friday, Some("96")),
        (above("sum(i)", "GROUP BY time(1d)"), hour, None),
        (above("difference(max(i))", "GROUP BY time(1d)"), hour, None),
        (above("sum(i)", ""), hour, None),
        (counter("GROUP BY time(1d)"), &format!("{friday} AND {hour} GROUP BY date_part('dow', time)"), None),
        (counter("GROUP BY time(15m)"), "date_part('epoch', time) % 3600 < 600", None),
        (counter("GROUP BY time(1s)"), "date_part('millisecond', time) < 500", None),
        (format!("(SELECT max(i) AS i, x FROM {labeled} GROUP BY time(1d))"), "x < 24", Some("12")),
        (above("2 * i", ""), hour, Some("24")),
        (above("min(i)", ""), &format!("{HOUR} = 0"), Some("3")),
        (above("min(i)", "HAVING count(i) > 0"), hour, None),
        (above("sum(i)", &format!("GROUP BY {HOUR}")), "hour = 1", Some("12")),
        (labeled.clone(), "x = 1", Some("12")),
        (format!("(SELECT increase(v) AS i, {HOUR} AS x FROM m GROUP BY time(1d))"), "x = 1", None),
        (format!("(SELECT increase(v) AS i, {HOUR} AS x FROM m GROUP BY time(1d))"), "i > 0", Some("287")),
        (format!("(SELECT increase(v) AS i, {HOUR} AS x FROM m GROUP BY time(6h))"), "x > 17", Some("72")),
    ] {
        check_division(
            &format!("sum(i) FROM {from} WHERE time >= 0 AND time < 3d AND {condition}"),
            expected,
        );
    }
    let (days, year) =
        ("FROM m WHERE time >= 0 AND time < 2d GROUP BY time(1d)", "time >= 0 AND time < 365d");
    check_division(&format!("increase(v), {HOUR} {days}"), Some("95,0 96,0"));
    check_division(&format!("increase(v) AS i, 2 * {HOUR} {days} HAVING i > 95"), Some("96,0"));
    check_division(&format!("increase(v), 2 * {HOUR} AS x {days} HAVING x < 7"), None);
    check_division(&format!("increase(v) {days} HAVING {friday}"), Some("96"));
    check_division(&format!("increase(v) {days} HAVING {hour}"), None);
    check_division(&format!("increase(v), {HOUR} AS x {days} HAVING x < 7"), None);
    check_division(&format!("CASE WHEN {hour} THEN increase(v) END {days}"), None);
    let halves = days.replace("time(1d)", "time(12h)");
    check_division(
        &format!("increase(v) * CASE WHEN {HOUR} < 12 THEN 1 ELSE 2 END {halves}"),
        Some("47 96 48 96"),
    );
    let last =
        "increase(x) FROM (SELECT last(v) AS x FROM m GROUP BY time(1d)) WHERE time >= 0 AND time < 3d";
    check_division(&format!("{last} AND {friday}"), Some("96"));
    check_division(&format!("{last} AND {hour}"), None);
    check_division(
        &format!("sum(i) FROM {} WHERE {year} GROUP BY {HOUR}", counter("GROUP BY time(2h)")),
        None,
    );
    for (windows, expected) in [("1mo", Some("287")), ("3mo", Some("287")), ("2mo", None), ("3mo, 1mo", None)]
    {
        let from = counter(&format!("GROUP BY time({windows})"));
        check_division(
            &format!("sum(i) FROM {from} WHERE {year} AND date_part('quarter', time) = 1"),
            expected,
        );
    }
}

/// `None` expects advice that a window is divided.
#[track_caller]
fn check_division(select: &str, expected: Option<&str>) {
    let source = &mut meter();
    assert_eq!(advice(source, select).contains("changes within"), expected.is_none(), "{select}");
    expected.iter().for_each(|expected| check(source, select, expected));
}

#[test]
fn lookback_skips_retired_combinations_of_live_tag_values() {
    let earlier = (0..4_900).map(|at| format!("m,a={},b={} v=1 10\n", at / 70, at % 70));
    let source =
        source(&String::from_iter(earlier.chain((0..70).map(|at| format!("m,a={at},b={at} v=3 70\n")))), "");
    let (chunks, points) = query_chunks(&source, "SELECT increase(v) FROM m WHERE time >= 1m AND time < 2m");
    assert_eq!(chunks[0].2, ["140"]);
    assert!(points < 500, "read {points} points");
}
