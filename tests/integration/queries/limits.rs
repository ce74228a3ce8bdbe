//! Request and query limits reject or truncate with InfluxDB's messages, and are logged where required.

use crate::support::{Client, Node, encode, wait_until};

fn query(client: &Client, parameters: &str, statement: &str) -> String {
    let path = format!("/query?db=db&epoch=ns&{parameters}&q={}", encode(statement));
    client.request("POST", &path, &[], b"").body.trim_end().to_owned()
}

fn node_with_rows(configuration: &str) -> Node {
    let node = Node::start(configuration);
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    let lines: String = (0..50).map(|at| format!("m,t=a v={at} {at}\nm,t=b v={at} {at}\n")).collect();
    assert_eq!(client.write("db=db", &lines).status, 204);
    node
}

#[test]
fn max_row_limit_truncates_unless_chunked() {
    let node = node_with_rows("max-row-limit = 3\n");
    let client = node.client();
    let rows = r#"[[0,0],[1,1],[2,2]]"#;
    assert_eq!(
        query(&client, "", "SELECT v FROM m WHERE t = 'a'"),
        format!(
            r#"{{"results":[{{"statement_id":0,"series":[{{"name":"m","columns":["time","v"],"values":{rows},"partial":true}}]}}]}}"#
        )
    );
    // Statements after the limit is reached are not executed.
    let response = query(&client, "", "SELECT v FROM m WHERE t = 'a' LIMIT 3; SHOW DATABASES");
    assert_eq!(
        response,
        format!(
            r#"{{"results":[{{"statement_id":0,"series":[{{"name":"m","columns":["time","v"],"values":{rows}}}]}}]}}"#
        )
    );
    let path = format!("/query?db=db&q={}", encode("SELECT v FROM m WHERE t = 'a'; SHOW DATABASES"));
    let table = client.request("GET", &path, &[("Accept", "text/csv")], b"").body;
    assert_eq!(table, "name,tags,time,v\nm,,0,0\nm,,1,1\nm,,2,2\n");
    let chunked = query(&client, "chunked=true&chunk_size=20", "SELECT v FROM m WHERE t = 'a'");
    let chunks: Vec<_> = chunked.lines().collect();
    assert_eq!(chunks.len(), 3);
    assert!(chunks[0].contains(r#""partial":true"#) && !chunks[2].contains("partial"), "{chunked}");
}

#[test]
fn msgpack_response_may_exceed_the_query_memory() {
    let node = Node::start("[engine]\ncores = 1\nmemory = \"64m\"\n");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    let text = "x".repeat(1_000);
    let lines: String = (0..6_000).map(|at| format!("m s=\"{text}{at:04}\" {at}\n")).collect();
    assert_eq!(client.write("db=db", &lines).status, 204);
    let query = |parameters: &str, accept: &str, statement: &str| {
        let path = format!("/query?db=db&{parameters}q={}", encode(statement));
        client.request_bytes("GET", &path, &[("Accept", accept)], b"").1
    };
    let msgpack = "application/x-msgpack";
    let rows = Vec::from_iter((200..6_000u16).map(|at| {
        [&b"\x92\xd1"[..], &at.to_be_bytes(), b"\xda\x03\xec", format!("{text}{at:04}").as_bytes()].concat()
    }));
    let series = b"\xa6series\x91\x83\xa4name\xa1m\xa7columns\x92\xa4time\xa1s\xa6values\xdc\x16\xa8";
    let result = |id: u8| [&b"\x82\xacstatement_id"[..], &[id], series, &rows.concat()].concat();
    let head = |results: u8| [&b"\x81\xa7results"[..], &[0x90 + results]].concat();
    let twice = "SELECT s FROM m WHERE time >= 200;".repeat(2);
    assert!(query("epoch=ns&", msgpack, &twice) == [head(2), result(0), result(1)].concat());
    assert!(
        query("epoch=ns&chunked=true&", msgpack, &twice) == [head(1), result(0), head(1), result(1)].concat()
    );

    // Without a temporary file, only what fits in memory is returned.
    std::fs::create_dir(node.data_root().join("data/tidemark-spill-0")).expect("a temporary file was left");
    let refusal = String::from_utf8_lossy(&query("", msgpack, "SELECT s FROM m")).into_owned();
    assert!(refusal.contains("use chunked=true") && refusal.len() < 1_000, "{refusal:.300}");
    assert!(query("", msgpack, "SELECT s FROM m LIMIT 1000").len() > 1_000_000);
    assert!(query("chunked=true&chunk_size=500&", msgpack, "SELECT s FROM m").len() > 4_000_000);
    assert!(query("", "application/json", "SELECT s FROM m").len() > 4_000_000);
}

#[test]
fn selects_over_their_limits_are_rejected() {
    let node = node_with_rows(
        "[coordinator]\nmax-select-point = 60\nmax-select-series = 1\nmax-select-buckets = 10\n",
    );
    let client = node.client();
    let run = |statement: &str| query(&client, "", statement);
    assert!(run("SELECT v FROM m").contains("max-select-series limit exceeded: (2/1)"));
    let buckets = run("SELECT mean(v) FROM m WHERE t = 'a' AND time >= 0 AND time < 50 GROUP BY time(1ns)");
    assert!(buckets.contains("max-select-buckets limit exceeded: (49/10)"), "{buckets}");
    assert!(run("SELECT v FROM m WHERE t = 'a' LIMIT 1").contains("[[0,0]]"));
}

#[test]
fn slow_queries_are_logged() {
    let mut node =
        node_with_rows("[coordinator]\nlog-queries-after = \"1ns\"\nlog-timedout-queries = true\n");
    query(&node.client(), "", "SELECT mean(v) FROM m");
    node.stop();
    let log = node.log();
    assert!(log.contains("slow query") && log.contains("SELECT mean(v) FROM m"), "{log}");
}

#[test]
fn access_log_applies_status_filters() {
    let mut node = node_with_rows("log-enabled = true\naccess-log-status-filters = [\"4xx\"]\n");
    let client = node.client();
    let headers = [("User-Agent", "a \"b\""), ("X-Forwarded-For", "10.1.1.1"), ("X-Request-Id", "mine")];
    assert_eq!(client.request("POST", "/write?db=none", &headers, b"m v=1").status, 404);
    node.stop();
    let log = node.log();
    let lines: Vec<_> = log.lines().filter(|line| line.contains("HTTP/1.1")).collect();
    assert_eq!(lines.len(), 1, "{log}");
    assert!(lines[0].starts_with("10.1.1.1,127.0.0.1 - - ["), "{}", lines[0]);
    assert!(lines[0].contains("\"POST /write?db=none HTTP/1.1\" 404 "), "{}", lines[0]);
    assert!(lines[0].contains("\"-\" \"a  b \" mine "), "{}", lines[0]);
}

#[test]
fn cors_headers_and_request_ids_are_returned() {
    let node = node_with_rows("");
    let client = node.client();
    let headers = [("Origin", "http://grafana.example"), ("Request-Id", "abc")];
    let reply = client.request("OPTIONS", "/query", &headers, b"");
    assert_eq!(reply.status, 200);
    assert_eq!(reply.header("access-control-allow-origin"), Some("http://grafana.example"));
    assert_eq!(reply.header("access-control-allow-methods"), Some("DELETE, GET, OPTIONS, POST, PUT, PATCH"));
    assert_eq!((reply.header("request-id"), reply.header("x-request-id")), (Some("abc"), Some("abc")));
    let other = client.request("GET", "/ping", &[], b"");
    assert_eq!(other.header("request-id").map(str::len), Some(36));
    assert_eq!(other.header("access-control-allow-origin"), None);
}

/// A query that runs until it is killed.
const ENDLESS_QUERY: &str = "SELECT holt_winters_with_fit(mean(v), 10, 500) FROM m \
                       WHERE time >= 0s AND time < 20000s GROUP BY time(100ms) FILL(previous)";

#[test]
fn admin_can_kill_a_query_at_the_concurrency_limit() {
    let node = Node::start("auth-enabled = true\n[coordinator]\nmax-concurrent-queries = 1\n");
    let client = node.client();
    let (root, user) = ("u=root&p=root", "u=alice&p=alice");
    query(&client, "", "CREATE USER root WITH PASSWORD 'root' WITH ALL PRIVILEGES");
    query(
        &client,
        root,
        "CREATE DATABASE db; CREATE USER alice WITH PASSWORD 'alice'; GRANT ALL ON db TO alice",
    );
    assert_eq!(client.write(&format!("{user}&db=db"), "m v=1 1\nm v=2 10000000000000\n").status, 204);
    std::thread::scope(|scope| {
        let endless = scope.spawn(|| query(&node.client(), user, ENDLESS_QUERY));
        let mut id = None;
        wait_until("the query is listed", || {
            // SHOW QUERIES is never rejected and does not count toward `max-concurrent-queries`.
            let listed = query(&client, user, "SHOW QUERIES");
            let json: serde_json::Value = serde_json::from_str(&listed).expect("response is not JSON");
            let rows = json["results"][0]["series"][0]["values"].as_array().cloned().unwrap_or_default();
            let endless =
                |row: &&serde_json::Value| row[1].as_str().is_some_and(|text| text.contains("holt"));
            id = rows.iter().find(endless).and_then(|row| row[0].as_u64());
            id.is_some()
        });
        let rejected =
            r#"{"results":[{"statement_id":0,"error":"max-concurrent-queries limit exceeded(1, 1)"}]}"#;
        assert_eq!(query(&client, user, "SELECT v FROM m"), rejected);
        assert!(query(&client, root, "SELECT v FROM m").contains("[1,1]"));
        assert!(!query(&client, root, &format!("KILL QUERY {}", id.unwrap_or(0))).contains("error"));
        assert!(endless.join().expect("the query thread panicked").contains("query interrupted"));
    });
    assert!(query(&client, user, "SELECT v FROM m").contains("[1,1]"));
}

/// One block of each series is twice the memory that a query may use.
#[test]
fn long_strings_of_many_series_are_exported_in_little_memory() {
    const ROWS: usize = 40_000;
    let mut node = Node::start("[engine]\ncores = 1\nmemory = \"1g\"\n");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    let line = |at: usize| format!("log,host=h{} text=\"{at:0500}\" {}\n", at % 80, at / 2);
    assert_eq!(client.write("db=db", &(0..ROWS).map(line).collect::<String>()).status, 204);
    let expected = query(&client, "", "SELECT * FROM log");
    assert_eq!(expected.matches("],[").count(), ROWS - 1);
    node.stop();
    node.configuration = node.configuration.replace("1g", "64m");
    node.restart();
    let actual = query(&client, "", "SELECT * FROM log");
    assert!(actual == expected, "{}", &actual[actual.len().saturating_sub(300)..]);
}
