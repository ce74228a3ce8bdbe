//! Queries and points are attributed to their senders.

use serde_json::{Value, json};

use super::session::Server;
use crate::support::wait_until;

#[test]
fn user_usage_counts_accepted_points_and_queries() {
    let server = Server::start("");
    let (device, reader) = (server.with_token("device"), server.with_token("reader"));
    assert_eq!(device.write("m v=1 1\nm v=2 2"), 204);
    assert_eq!(device.write("m v=3 3\ninvalid"), 400);
    assert_eq!(device.request("POST", "/api/v3/write_lp?db=db", "m v=4 4").status, 204);
    assert_eq!(server.connect_tcp("device:hunter2").write(), "ok 1");
    reader.rows("SELECT v FROM m; SHOW SERIES");
    let usage = |user: &str| {
        let rows = server.root.rows("SHOW USER USAGE");
        assert_eq!(rows[0][0], "device", "the largest user comes first");
        rows.iter().find(|row| row[0] == user).map(|row| json!([row[1], row[2]]))
    };
    assert_eq!([usage("device"), usage("reader")], [Some(json!([5, 0])), Some(json!([0, 2]))]);
    server.root.rows("DROP USER reader");
    assert_eq!(usage("reader"), None);
}

#[test]
fn running_and_slow_queries_name_their_sender() {
    let server = Server::start("[coordinator]\nlog-queries-after = \"1ns\"");
    let reader = server.with_token("reader");
    let headers =
        [("Authorization", &*reader.authorization), ("X-Dashboard-Uid", "fleet"), ("X-Panel-Id", "4")];
    let list = |statement: &str| {
        let reply = reader.client.request("GET", &format!("/query?db=db&q={statement}"), &headers, b"");
        let response: Value = serde_json::from_str(&reply.body).expect("invalid JSON");
        response["results"][0]["series"][0]["values"][0].as_array().expect("no row")[5..].to_vec()
    };
    assert_eq!(list("SHOW+FULL+QUERIES"), ["reader", "t", "127.0.0.1", "fleet/4"]);
    assert!(list("SHOW+QUERIES").is_empty());
    let fields =
        r#"query="SHOW QUERIES" database=db user=reader token=t address=127.0.0.1 dashboard=fleet/4"#;
    wait_until("the slow query is logged", || server.node.log().contains(fields));

    let reply = server.root.request("GET", "/ui/api/statements", "");
    let nodes: Value = serde_json::from_str(&reply.body).expect("invalid JSON");
    let statement = &nodes[0]["report"][0];
    assert!(statement["calls"].is_u64() && statement["hour"]["calls"] == statement["calls"], "{statement}");
}
