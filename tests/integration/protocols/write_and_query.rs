//! Basic usage: create a database, write points and query them.

use crate::support::points::node_with;
use crate::support::{Node, encode};

#[test]
fn written_points_can_be_queried() {
    let node = Node::start("");
    let client = node.client();
    assert_eq!(client.query("", "CREATE DATABASE db"), r#"{"results":[{"statement_id":0}]}"#);
    let lines = "cpu,host=a value=1.5,n=3i 1000\ncpu,host=b value=2.5,s=\"x y\" 2000\n";
    assert_eq!(client.write("db=db", lines).status, 204);
    assert_eq!(
        client.query("db", "SELECT * FROM cpu"),
        r#"{"results":[{"statement_id":0,"series":[{"name":"cpu","columns":["time","host","n","s","value"],"values":[[1000,"a",3,null,1.5],[2000,"b",null,"x y",2.5]]}]}]}"#
    );
    assert_eq!(
        client.query("db", "SELECT mean(value) FROM cpu GROUP BY host"),
        r#"{"results":[{"statement_id":0,"series":[{"name":"cpu","tags":{"host":"a"},"columns":["time","mean"],"values":[[0,1.5]]},{"name":"cpu","tags":{"host":"b"},"columns":["time","mean"],"values":[[0,2.5]]}]}]}"#
    );
}

#[test]
fn body_of_influxql_is_the_query_unless_the_url_has_one() {
    let node = Node::start("");
    let check = |parameters: &str, content_type: &str, body: &str, status: u16, expected: &str| {
        let (path, headers) = (format!("/query?{parameters}"), [("Content-Type", content_type)]);
        let reply = node.client().request("POST", &path, &headers, body.as_bytes());
        assert!(reply.status == status && reply.body.contains(expected), "{path} {body}: {reply:?}");
    };
    let influxql = "application/vnd.influxql";
    check("", influxql, "CREATE DATABASE \"a+b&c=%41\";\nSHOW DATABASES", 200, "a+b");
    check("", "Application/vnd.influxql; charset=utf-8", "SHOW DATABASES", 200, "c=%41");
    check("q=SHOW+DATABASES", influxql, "not a query", 200, "databases");
    check("readonly=true", influxql, "CREATE DATABASE e", 403, "error");
    check("", influxql, "", 400, "missing required parameter");
    check("", "text/plain", "SHOW DATABASES", 400, "missing required parameter");
}

#[test]
fn spreadsheet_dates_are_in_the_zone_of_the_statement_or_else_of_the_request() {
    let node = node_with(&["m v=1 12"]);
    let check = |parameters: &str, clause: &str, status: u16, expected: &str| {
        let path = format!("/query?db=d&{parameters}&q=SELECT+v+FROM+m+{}", encode(clause));
        let reply = node.client().request("GET", &path, &[("Accept", "text/csv")], b"");
        assert!(reply.status == status && reply.body.contains(expected), "{path}: {reply:?}");
    };
    let new_york = "spreadsheet=true&spreadsheet_tz=America/New_York";
    check("spreadsheet=true", "", 200, "m,,1970-01-01 12:00:00,1\n");
    check("spreadsheet=true&spreadsheet_tz=UTC", "", 200, "m,,1970-01-01 12:00:00,1\n");
    check(new_york, "", 200, "m,,1970-01-01 07:00:00,1\n");
    check(new_york, "tz('Asia/Tokyo')", 200, "m,,1970-01-01 21:00:00,1\n");
    check("spreadsheet=true&spreadsheet_tz=Mars", "", 400, "unknown time zone");
    check("spreadsheet_tz=UTC", "", 400, "requires spreadsheet=true");
}

/// Clients match on these statuses and messages.
#[test]
fn write_errors_match_influxdb() {
    let node = Node::start("");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    client.query("", "CREATE RETENTION POLICY short ON db DURATION 1h REPLICATION 1");
    assert_eq!(client.write("db=db", "m v=1.0 1\n").status, 204);
    for (parameters, body, status, text) in [
        ("db=db", "", 204, ""),
        ("db=nope", "m v=1", 404, r#"{"error":"database not found: \"nope\""}"#),
        ("", "m v=1", 400, r#"{"error":"database is required"}"#),
        ("db=db&rp=zz", "m v=1", 500, r#"{"error":"retention policy not found: zz"}"#),
        (
            "db=db",
            "m v=1i 2",
            400,
            r#"{"error":"partial write: field type conflict: input field \"v\" on measurement \"m\" is type integer, already exists as type float dropped=1"}"#,
        ),
        (
            "db=db",
            "m v=1,\nm v=3 3",
            400,
            r#"{"error":"partial write: unable to parse 'm v=1,': invalid field format dropped=0"}"#,
        ),
        ("db=db", "m v=1,", 400, r#"{"error":"unable to parse 'm v=1,': invalid field format"}"#),
        (
            "db=db&rp=short",
            "m v=1 1",
            400,
            r#"{"error":"partial write: points beyond retention policy dropped=1"}"#,
        ),
        ("db=db&consistency=zz", "m v=1", 400, r#"{"error":"invalid consistency level"}"#),
    ] {
        let reply = client.write(parameters, body);
        assert_eq!((reply.status, reply.body.trim_end()), (status, text), "{parameters} {body:?}");
    }
    assert!(client.query("db", "SELECT count(v) FROM m").contains("[0,2]"));
}

#[test]
fn grouping_by_the_name_pseudo_tag_keeps_all_rows() {
    let node = Node::start("[engine]\ncores = 1\nmemory = \"128m\"");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    for part in 0..10 {
        let lines: String =
            (0..4_000).map(|host| format!("m,host={part}-{host} v={}i 1\n", host % 2)).collect();
        assert_eq!(client.write("db=db", &lines).status, 204);
    }
    for (query, row) in [
        ("SELECT count(v) FROM m GROUP BY _name", "[0,40000]"),
        ("SELECT count(v) FROM m GROUP BY _name SLIMIT 1", "[0,40000]"),
        // As in InfluxDB, the larger value wins if both the counts and the timestamps are equal.
        ("SELECT mode(v) FROM m WHERE host =~ /^[01]/ GROUP BY _name", "[0,1]"),
    ] {
        let response = client.query("db", query);
        assert!(response.contains(row), "{query}: {response}");
    }
}

#[test]
fn deeply_nested_subqueries_do_not_overflow_the_stack() {
    let node = Node::start("");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    assert_eq!(client.write("db=db", "m v=7 1").status, 204);
    let query = format!("{}SELECT v FROM m{}", "SELECT mode(v) AS v FROM (".repeat(95), ")".repeat(95));
    assert!(client.query("db", &query).contains("[0,7]"));
}

#[test]
fn float_results_of_large_integers_do_not_wrap() {
    const LARGE: i64 = 1 << 62;
    let mut node = Node::start("[engine]\ncores = 2\n");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    let mut lines = format!("ends i=-{LARGE}i 0\nends i={LARGE}i 1\n");
    for (host, time) in (0..8).flat_map(|host| (0..64).map(move |time| (host, time))) {
        // A block's statistics determine the sums of `i` and `negative`, but not of `wide`.
        let wide = time % 2 * LARGE;
        lines += &format!("m,host=h{host} i={LARGE}i,negative=-{LARGE}i,wide={wide}i {time}\n");
    }
    assert_eq!(client.write("db=db&precision=m", &lines).body, "");
    let check = |select: &str, multiple: f64| {
        let response = client.query("db", &format!("SELECT {select}"));
        let json: serde_json::Value = serde_json::from_str(&response).expect("invalid JSON");
        let value = json["results"][0]["series"][0]["values"][0][1].as_f64();
        let is_close = value.is_some_and(|value| (value / LARGE as f64 - multiple).abs() < 1e-12);
        assert!(is_close, "{select}: {response}");
    };
    let check_all = || {
        for (field, mean) in [("i", 1.0), ("i::unsigned", 1.0), ("negative", -1.0), ("wide", 0.5)] {
            check(&format!("mean({field}) FROM m"), mean);
            check(&format!("mean({field}) FROM m WHERE time < 1h GROUP BY time(10m)"), mean);
            check(&format!("mean({field}) FROM m GROUP BY date_part('dow', time)"), mean);
            check(&format!("mean(v) FROM (SELECT {field} AS v FROM m)"), mean);
            check(&format!("mean(v) FROM (SELECT {field} AS v FROM m LIMIT 1000)"), mean);
            check(&format!("moving_average({field}, 8) FROM m WHERE host = 'h0'"), mean);
            check(&format!("sum({field}) FROM m"), 0.0);
        }
        check("median(i) FROM ends", 0.0);
        check("derivative(i, 1m) FROM ends", 2.0);
        check("stddev(i) FROM ends", std::f64::consts::SQRT_2);
        check("integral(i, 1m) FROM m WHERE host = 'h0'", 63.0);
    };
    check_all();
    // A clean shutdown flushes the cache to files.
    node.stop();
    node.restart();
    check_all();
}

#[test]
fn recreated_default_policy_is_still_the_default() {
    let node = Node::start("");
    let client = node.client();
    client.query("", "CREATE DATABASE db; DROP RETENTION POLICY autogen ON db");
    client.query("", "CREATE RETENTION POLICY other ON db DURATION 30d REPLICATION 1");
    assert!(client.write("db=db", "m v=1").body.contains("retention policy not found: autogen"));
    client.query("", "CREATE RETENTION POLICY autogen ON db DURATION 30d REPLICATION 1");
    assert_eq!(client.write("db=db", "m v=1").body, "");
}
