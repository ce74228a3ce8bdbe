//! The routes and parameters that InfluxDB added after 1.8.

use serde_json::{Value, json};

use crate::clustering::cluster::{three_nodes, wait_for_three_voters};
use crate::support::{Client, Node, encode, wait_until};
use crate::tools::foreign_files::ONE_CORE;

/// Sends a request such as `GET /path`, checks its status, and returns its JSON body, if any.
#[track_caller]
pub(super) fn send(client: &Client, request: &str, body: impl ToString, status: u16) -> Value {
    let (method, path) = request.split_once(' ').expect("expected a method and a path");
    let reply = client.request(method, path, &[], body.to_string().as_bytes());
    assert_eq!(reply.status, status, "{request} {}: {}", body.to_string(), reply.body);
    serde_json::from_str(&reply.body).unwrap_or_default()
}

/// Returns the rows of the first series of a query in `db`, or null if there is none.
#[track_caller]
pub(super) fn rows(client: &Client, query: &str) -> Value {
    let response = send(client, &format!("POST /query?db=db&epoch=ns&q={}", encode(query)), "", 200);
    assert!(response["results"][0]["error"].is_null(), "{query}: {response}");
    response["results"][0]["series"][0]["values"].clone()
}

fn node_with_two_policies() -> (Node, Client) {
    let node = Node::start(ONE_CORE);
    let client = node.client();
    client.query("", "CREATE DATABASE db; CREATE RETENTION POLICY long ON db DURATION INF REPLICATION 1");
    (node, client)
}

#[test]
fn buckets_are_created_listed_changed_and_dropped() {
    let (_node, client) = node_with_two_policies();
    let name = "new \"db\"/a+b; c";
    let path = format!("/api/v2/buckets/{}", encode(name));
    fn rules(every: i64, group: i64) -> Value {
        json!([{"type": "expire", "everySeconds": every, "shardGroupDurationSeconds": group}])
    }
    let created = send(&client, "POST /api/v2/buckets", json!({"name": name}), 201);
    assert_eq!((&created["id"], &created["retentionRules"]), (&json!(name), &rules(0, 604_800)));
    assert_eq!(send(&client, "POST /api/v2/buckets", &created, 201), created);
    assert_eq!(send(&client, &format!("GET {path}"), "", 200), created);
    for (name, every) in [("db/", 0), ("db/x", -1), ("db/x", 60), ("db/x", i64::MAX)] {
        send(&client, "POST /api/v2/buckets", json!({"name": name, "retentionRules": rules(every, 0)}), 400);
    }
    send(&client, "POST /api/v2/buckets", " ".repeat(33 << 10), 413);

    for (parameters, expected, has_next) in [
        ("limit=2", json!(["db/autogen", "db/long"]), true),
        ("after=db/long", json!([name]), false),
        ("offset=3", json!([]), false),
        ("name=db", json!(["db/autogen"]), false),
        ("name=db/x", json!([]), false),
    ] {
        let page = send(&client, &format!("GET /api/v2/buckets?{parameters}"), "", 200);
        let names: Value = page["buckets"].as_array().unwrap().iter().map(|it| it["name"].clone()).collect();
        assert_eq!((names, page["links"]["next"].is_string()), (expected, has_next), "{parameters}");
    }

    let patch = |body: Value, status| send(&client, &format!("PATCH {path}"), body, status);
    patch(json!({"retentionRules": [{"everySeconds": 7200}]}), 200);
    patch(json!({"name": "db/moved"}), 400);
    for invalid in [rules(60, 0), rules(3600, 7200), rules(i64::MAX, 0)] {
        patch(json!({"name": format!("{name}2"), "retentionRules": invalid}), 400);
    }
    assert_eq!(patch(json!({"description": "x"}), 200)["retentionRules"], rules(7200, 3600));
    for (suffix, status) in [("/labels/1", 404), ("", 204), ("", 404)] {
        send(&client, &format!("DELETE {path}{suffix}"), "", status);
    }
    send(&client, "DELETE /api/v2/buckets/db/", "", 400);
    assert_eq!(send(&client, "PATCH /api/v2/buckets/db/long", json!({"name": "db/x"}), 200)["rp"], "x");
}

#[test]
fn plain_bucket_name_means_the_default_policy() {
    let (_node, client) = node_with_two_policies();
    let garden = json!({"name": "garden"});
    // The second round finds a database without policies.
    for _ in 0..2 {
        let created = send(&client, "POST /api/v2/buckets", &garden, 201);
        assert_eq!([&created["id"], &created["name"]], ["garden/_bucket", "garden"]);
        assert_eq!(send(&client, "POST /api/v2/buckets", &garden, 201), created);
        assert_eq!(send(&client, "GET /api/v2/buckets?offset=2", "", 200)["buckets"], json!([created]));
        send(&client, "POST /api/v2/write?bucket=garden", "m v=7u 1", 204);
        assert_eq!(rows(&client, "SELECT v FROM garden..m"), json!([[1, 7]]));
        let shorter = json!({"name": "garden", "retentionRules": [{"everySeconds": 7200}]});
        assert_eq!(send(&client, "POST /api/v2/buckets", &shorter, 422)["code"], "conflict");
        assert_eq!(send(&client, "PATCH /api/v2/buckets/garden/_bucket", &shorter, 200)["name"], "garden");
        send(&client, "DELETE /api/v2/buckets/garden", "", 400);
        send(&client, "DELETE /api/v2/buckets/garden/_bucket", "", 204);
        for request in ["GET /api/v2/buckets/garden", "POST /api/v2/write?bucket=garden"] {
            assert_eq!(send(&client, request, "", 404)["message"], "bucket not found: \"garden\"");
        }
    }
    send(&client, "POST /api/v2/buckets", json!({"name": "db"}), 422);
    send(&client, "PATCH /api/v2/buckets/db/long", json!({"name": "db"}), 400);
}

#[test]
fn each_bucket_has_one_mapping() {
    let (_node, client) = node_with_two_policies();
    send(&client, "POST /api/v2/buckets", json!({"name": "garden"}), 201);
    for (bucket, database, policy, status) in [
        ("garden", "other", "autogen", 400),
        ("garden", "garden", "", 400),
        ("garden/_bucket", "garden", "autogen", 201),
        ("garden/_bucket", "garden", "autogen", 201),
        ("garden", "garden", "second", 400),
        ("nope", "nope", "autogen", 404),
        ("db/long", "db", "long", 201),
        ("db/_bucket", "db", "autogen", 404),
    ] {
        let body =
            json!({"bucketID": bucket, "database": database, "retention_policy": policy, "default": true});
        send(&client, "POST /api/v2/dbrps", body, status);
    }
    for (filter, id) in
        [("bucketID=garden", "garden/autogen"), ("db=db&default=true", "db/long"), ("rp=long", "db/long")]
    {
        let one = send(&client, &format!("GET /api/v2/dbrps/{id}"), "", 200);
        let all = send(&client, &format!("GET /api/v2/dbrps?{filter}"), "", 200);
        assert_eq!(all["content"], json!([one["content"]]), "{filter}");
    }
}

#[test]
fn every_write_route_explains_an_unreadable_body() {
    let (_node, client) = node_with_two_policies();
    for path in ["/write?db=db", "/api/v2/write?bucket=db", "/api/v3/write_lp?db=db"] {
        for (encoding, body, status, message) in [
            ("zstd", "(\0\nm v=1", 415, "Content-Encoding"),
            ("snappy", "\t m v=1 123", 415, "Content-Encoding"),
            ("identity", "m v=1 1\rm v=2 2\r", 400, "carriage return"),
            ("identity", "# export\rm v=1 1\r", 400, "carriage return"),
            ("identity, gzip", "\x1f\nm v=1", 415, "Content-Encoding"),
            ("windows-1252", "# a\r# b\nother v=1", 204, ""),
            ("deflate", "other v=1", 204, ""),
            ("uncompressed", "# a\rprose\nother v=1", 204, ""),
            ("UTF-8", "other v=1", 204, ""),
        ] {
            let reply = client.request("POST", path, &[("Content-Encoding", encoding)], body.as_bytes());
            assert!(reply.status == status && reply.body.contains(message), "{path}: {}", reply.body);
        }
    }
    assert_eq!(rows(&client, "SELECT v FROM m"), Value::Null);
}

#[test]
fn delete_covers_only_its_bucket_range_and_predicate() {
    let (_node, client) = node_with_two_policies();
    for target in ["db=db", "db=db&rp=long"] {
        assert_eq!(client.write(target, "m,h=a v=1 1\nm,h=b v=2 2\nm,h=a v=3 3\nn,h=a v=4 1").status, 204);
    }
    for (member, predicate, status) in [
        ("predicat", "h=a", 400),
        ("predicate", "h=a OR h=b", 400),
        ("predicate", "v=1", 400),
        ("predicate", "_measurement=\"m\" AND h=\"a\"", 204),
    ] {
        let (start, stop) = ("1970-01-01T00:00:00Z", "1970-01-01T00:00:00.000000003Z");
        let body = json!({"start": start, "stop": stop, member: predicate});
        send(&client, "POST /api/v2/delete?bucket=db/long", body, status);
    }
    assert_eq!(rows(&client, "SELECT count(v) FROM m"), json!([[0, 3]]));
    let forever = json!({"start": "0001-01-01T00:00:00Z", "stop": "9999-01-01T00:00:00Z"});
    let reversed = json!({"start": forever["stop"], "stop": forever["start"]});
    send(&client, "POST /api/v2/delete?bucket=db", reversed, 400);
    for (bucket, status) in
        [("", 404), ("db&rp=long", 400), ("db/long&measurement=m", 400), ("db/nope", 404), ("db", 204)]
    {
        send(&client, &format!("POST /api/v2/delete?bucket={bucket}"), &forever, status);
    }
    assert_eq!(rows(&client, "SELECT v FROM m, n"), Value::Null);
    assert_eq!(rows(&client, "SELECT v FROM long.m"), json!([[2, 2], [3, 3]]));
    assert_eq!(rows(&client, "SELECT v FROM long.n"), json!([[1, 4]]));
}

#[test]
fn delete_with_equal_bounds_covers_that_instant() {
    let (_node, client) = node_with_two_policies();
    assert_eq!(client.write("db=db", "m v=1 1\nm v=2 2\nm v=3 3").status, 204);
    for (start, stop, left) in [
        ("0001-01-01T00:00:00Z", "0001-01-01T00:00:00Z", json!([[1, 1], [2, 2], [3, 3]])),
        ("9999-01-01T00:00:00Z", "9999-01-01T00:00:00Z", json!([[1, 1], [2, 2], [3, 3]])),
        ("1970-01-01T00:00:00.000000002Z", "1970-01-01T01:00:00.000000002+01:00", json!([[1, 1], [3, 3]])),
        ("1970-01-01T00:00:00.000000002Z", "1970-01-01T00:00:00.000000003Z", json!([[1, 1], [3, 3]])),
    ] {
        send(&client, "POST /api/v2/delete?bucket=db", json!({"start": start, "stop": stop}), 204);
        assert_eq!(rows(&client, "SELECT v FROM m"), left, "{start} to {stop}");
    }
}

#[test]
fn cross_site_requests_cannot_change_buckets() {
    let (_node, client) = node_with_two_policies();
    for (method, path, body) in [
        ("POST", "buckets", r#"{"name":"db/x"}"#),
        ("PATCH", "buckets/db/long", r#"{"retentionRules":[]}"#),
        ("DELETE", "buckets/db/long", ""),
        ("POST", "delete?bucket=db", r#"{"start":"2000-01-01T00:00:00Z","stop":"2001-01-01T00:00:00Z"}"#),
    ] {
        let headers = [("Sec-Fetch-Site", "cross-site")];
        let reply = client.request(method, &format!("/api/v2/{path}"), &headers, body.as_bytes());
        assert_eq!(reply.status, 403, "{method} {path}: {}", reply.body);
    }
}

#[test]
fn unknown_policy_gets_404_except_on_the_v1_route() {
    let (_node, client) = node_with_two_policies();
    for (path, body, status) in [
        ("/api/v3/write_lp?db=db/typo", "m v=1", 404),
        ("/api/v1/prom/write?db=db&rp=typo", "\0", 404),
        ("/write?db=db&rp=typo", "m v=1", 500),
    ] {
        let response = send(&client, &format!("POST {path}"), body, status);
        assert_eq!(response["error"], "retention policy not found: typo", "{path}");
    }
}

#[test]
fn unknown_policy_gets_503_while_the_metadata_may_be_outdated() {
    let mut nodes = three_nodes();
    wait_for_three_voters(&nodes);
    let client = nodes[0].client();
    client.query_until("", "CREATE DATABASE db", r#"{"statement_id":0}"#);
    let wait_for = |status| {
        for (path, body, error) in [
            ("/api/v3/write_lp?db=db/new", "m v=1", "retention policy not found: new"),
            ("/api/v1/prom/write?db=db&rp=new", "\0", "retention policy not found: new"),
            ("/api/v1/prom/write?db=new", "\0", "database not found"),
        ] {
            wait_until(&format!("{path} gets {status}"), || {
                let reply = client.request("POST", path, &[], body.as_bytes());
                reply.status == status && reply.body.contains(error)
            });
        }
    };
    wait_for(404);
    nodes[1..].iter_mut().for_each(Node::kill);
    wait_for(503);
}

#[test]
fn unsupported_query_routes_name_the_alternative() {
    let (_node, client) = node_with_two_policies();
    for (path, alternative) in
        [("/api/v3/query_influxql", "InfluxQL to /query"), ("/api/v1/query?query=up", "/api/v1/prom/read")]
    {
        let reply = client.request("GET", path, &[], b"");
        assert!(reply.status == 404 && reply.body.contains(alternative), "{path}: {}", reply.body);
    }
}

#[test]
fn v3_write_guesses_the_precision_of_each_line() {
    let (_node, client) = node_with_two_policies();
    let lines =
        "m v=1u 1700000001\nm v=2u 1700000002000\nm v=3u 1700000003000000\nm v=4u 1700000004000000000\n";
    send(&client, "POST /api/v3/write_lp?db=db/long&no_sync=true", lines, 204);
    let expected: Value = (1..=4i64).map(|at| json!([(1_700_000_000 + at) * 1_000_000_000, at])).collect();
    assert_eq!(rows(&client, "SELECT v FROM long.m"), expected);
    for (parameters, status) in [("nope", 404), ("db&precision=h", 400), ("db&accept_partial=no", 400)] {
        send(&client, &format!("POST /api/v3/write_lp?db={parameters}"), "m v=1", status);
    }
}

#[test]
fn v3_write_without_accept_partial_stores_nothing_on_error() {
    let (_node, client) = node_with_two_policies();
    let partial = "POST /api/v3/write_lp?db=db&precision=nanosecond";
    let strict = &format!("{partial}&accept_partial=false");
    assert_eq!(send(&client, strict, "m v=1i 1\nm v=1 2", 400)["data"]["line_number"], 2);
    send(&client, strict, "m v=1 1", 204);
    for invalid in ["m v=", "m v=true 3", "m,time=x v=1 3"] {
        let error = send(&client, strict, format!("m w=true 2\n{invalid}"), 400);
        assert_eq!(error["data"]["original_line"], invalid);
    }
    // The rejected bodies did not make `w` a boolean.
    let error = send(&client, partial, "m v=\nm w=5 4\nm v=true 3", 400);
    assert_eq!([0, 1].map(|at| error["data"][at]["line_number"].as_u64()), [Some(1), Some(3)]);
    assert_eq!(rows(&client, "SELECT v, w FROM m"), json!([[1, 1, null], [4, null, 5]]));
}

#[test]
fn show_tag_values_reads_the_policy_that_a_source_names() {
    let (_node, client) = node_with_two_policies();
    client.write("db=db", "m,h=a v=1 1");
    client.write("db=db&rp=long", "m,h=b v=1 1");
    let show = |sources: &str| format!("SHOW TAG VALUES FROM {sources} WITH KEY = h");
    for sources in ["long.m", "db.long./m/", "long.m, autogen.other"] {
        assert_eq!(rows(&client, &show(sources)), json!([["h", "b"]]), "{sources}");
    }
    assert_eq!(rows(&client, &show("m")), json!([["h", "a"], ["h", "b"]]));
    assert_eq!(rows(&client, &show("nope.m")), rows(&client, &show("m")));
}

#[test]
fn time_format_overrides_epoch_in_every_format() {
    let (_node, client) = node_with_two_policies();
    client.write("db=db&precision=s", "m v=1 1");
    let path = format!("/query?db=db&epoch=s&q={}", encode("SELECT v FROM m tz('Asia/Tokyo')"));
    for format in ["application/json", "text/csv", "application/x-msgpack"] {
        let reply = client.request("GET", &format!("{path}&time_format=rfc3339"), &[("Accept", format)], b"");
        assert!(reply.body.contains("1970-01-01T09:00:01+09:00"), "{}", reply.body);
    }
    send(&client, &format!("GET {path}&time_format=iso"), "", 400);
}

/// `docs/reference/compatibility.md` lists these cases.
#[test]
fn v2_routes_differ_from_influxdb_2_as_documented() {
    let node = Node::start(ONE_CORE);
    let client = &node.client();
    send(client, "POST /api/v2/buckets", json!({"name": "db"}), 201);
    let bucket = send(client, "POST /api/v2/buckets", json!({"name": "db"}), 201);
    let id = encode(bucket["id"].as_str().expect("no ID"));
    send(client, &format!("PATCH /api/v2/buckets/{id}"), json!({"name": "yard"}), 400);

    let write = "POST /api/v2/write?bucket=db";
    send(client, write, "m,version=1.5 v=1 1", 204);
    send(client, write, "m v=true 2\nm v=3 3", 400);
    send(client, write, "m v=4 4\nm v=", 400);
    for (predicate, status) in [("version=1.5", 400), ("version=-1", 400), ("version=\"1.5\"", 204)] {
        let body =
            json!({"start": "1970-01-01T00:00:00Z", "stop": "1971-01-01T00:00:00Z", "predicate": predicate});
        send(client, "POST /api/v2/delete?bucket=db", body, status);
    }
    assert_eq!(rows(client, "SELECT v FROM m"), json!([[3, 3], [4, 4]]));
}
