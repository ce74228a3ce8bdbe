//! Every statement and route, with the token of a user of each privilege.

use serde_json::json;

use super::session::{Server, Session};
use crate::support::wait_until;

/// The users, by their initials: `device` has `APPEND`.
fn sessions(server: &Server) -> [(char, Session); 3] {
    [('d', "device"), ('r', "reader"), ('w', "writer")]
        .map(|(initial, user)| (initial, server.with_token(user)))
}

#[test]
fn statements_need_the_privileges_of_the_token_user() {
    let server = Server::start("");
    let (sessions, admin) = (sessions(&server), server.with_token("root"));
    let cq = "CREATE CONTINUOUS QUERY q ON db BEGIN SELECT count(v) INTO n FROM m GROUP BY time(1h) END";
    // Each statement, and who may run it besides an administrator.
    for (statement, allowed) in [
        ("SHOW DATABASES", "drw"),
        ("SHOW DATABASE USAGE", "drw"),
        ("SHOW MEASUREMENTS ON *.*", "drw"),
        ("CREATE DATABASE db", "d"),
        ("CREATE DATABASE db WITH DURATION 1d", ""),
        ("CREATE DATABASE other", ""),
        ("CREATE DATABASE new", ""),
        ("SELECT v FROM m", "r"),
        ("SELECT v INTO n FROM m", ""),
        ("EXPLAIN SELECT v FROM m", "r"),
        ("SHOW MEASUREMENTS", "r"),
        ("SHOW MEASUREMENT USAGE", "r"),
        ("SHOW SERIES", "r"),
        ("SHOW SERIES CARDINALITY", "r"),
        ("SHOW TAG KEYS", "r"),
        ("SHOW TAG VALUES WITH KEY = k", "r"),
        ("SHOW FIELD KEYS", "r"),
        ("SHOW RETENTION POLICIES", "r"),
        ("SHOW CONTINUOUS QUERIES", "r"),
        ("SHOW QUERIES", "r"),
        ("SHOW FULL QUERIES", "r"),
        ("SHOW REJECTS", "w"),
        ("DELETE FROM m", "w"),
        ("DROP SERIES FROM m", "w"),
        ("DROP RETENTION POLICY p ON db", "w"),
        ("DROP CONTINUOUS QUERY q ON db", "w"),
        (cq, ""),
        ("DROP MEASUREMENT m", ""),
        ("DROP FIELD v FROM m", ""),
        ("DROP SHARD 99", ""),
        ("DROP SERVER 99", ""),
        ("DROP LOSS ALL", ""),
        ("KILL QUERY 9999", ""),
        ("CREATE RETENTION POLICY p ON db DURATION 1d REPLICATION 1", ""),
        ("ALTER RETENTION POLICY p ON db DURATION 2d", ""),
        ("ALTER RETENTION POLICY p ON db RENAME TO q", ""),
        ("ALTER DATABASE db SERIES LIMIT 0", ""),
        ("CREATE SUBSCRIPTION s ON db.missing DESTINATIONS ALL 'udp://127.0.0.1:9'", ""),
        ("DROP SUBSCRIPTION s ON db.missing", ""),
        ("CREATE USER u WITH PASSWORD 'x'", ""),
        ("SET PASSWORD FOR device = 'x'", ""),
        ("GRANT APPEND ON db TO u", ""),
        ("REVOKE APPEND ON db FROM u", ""),
        ("GRANT ALL TO u", ""),
        ("REVOKE ALL FROM u", ""),
        ("DROP USER u", ""),
        ("CREATE TOKEN successor FOR device", ""),
        ("DROP TOKEN successor FOR device", ""),
        ("SHOW TOKENS FOR device", ""),
        ("SHOW USERS", ""),
        ("SHOW USER USAGE", ""),
        ("SHOW GRANTS FOR device", ""),
        ("SHOW SERIES LIMITS", ""),
        ("SHOW SUBSCRIPTIONS", ""),
        ("SHOW SHARDS", ""),
        ("SHOW SHARD GROUPS", ""),
        ("SHOW SERVERS", ""),
        ("SHOW LOSS", ""),
        ("SHOW PROBLEMS", ""),
        ("SHOW REPLICATION", ""),
        ("SHOW STATS", ""),
        ("SHOW DIAGNOSTICS", ""),
        ("ALTER DATABASE db RENAME TO other", ""),
        ("DROP DATABASE db", ""),
    ] {
        for (initial, session) in &sessions {
            let (reply, expected) =
                (session.query(statement), if allowed.contains(*initial) { 200 } else { 403 });
            assert_eq!(reply.status, expected, "{statement} by {initial}: {}", reply.body);
        }
        assert_eq!(admin.query(statement).status, 200, "{statement}");
    }
}

#[test]
fn routes_need_the_privileges_of_the_token_user() {
    let server = Server::start("pprof-auth-enabled = true\nping-auth-enabled = true");
    let (sessions, admin) = (sessions(&server), server.with_token("root"));
    let unknown = Session::new(&server.node, &format!("tmk_{}", "0".repeat(48)));
    let range = r#"{"start":"2000-01-01T00:00:00Z","stop":"2001-01-01T00:00:00Z"}"#;
    for (request, body, allowed) in [
        ("POST /write?db=db", "m v=1", "dw"),
        ("POST /write?db=other", "m v=1", ""),
        ("POST /api/v2/write?bucket=db", "m v=1", "dw"),
        ("POST /api/v3/write_lp?db=db", "m v=1", "dw"),
        // An empty Snappy block.
        ("POST /api/v1/prom/write?db=db", "\0", "dw"),
        ("POST /api/v1/prom/read?db=db", "\0", "r"),
        ("POST /api/v2/delete?bucket=db", range, "w"),
        ("GET /api/v2/buckets", "", "drw"),
        ("GET /api/v2/buckets/db/autogen", "", "r"),
        ("POST /api/v2/buckets", r#"{"name":"db/x"}"#, ""),
        ("PATCH /api/v2/buckets/db/x", "{}", ""),
        ("DELETE /api/v2/buckets/db/x", "", "w"),
        ("GET /api/v2/dbrps", "", "drw"),
        ("GET /api/v2/dbrps/db/autogen", "", "r"),
        ("POST /api/v2/dbrps", "{}", ""),
        ("GET /api/v2/orgs", "", "drw"),
        ("GET /ping", "", "drw"),
        ("GET /health", "", "drw"),
        ("GET /ready", "", "drw"),
        ("GET /metrics", "", "drw"),
        ("GET /ui/api/me", "", "drw"),
        ("GET /ui/api/health", "", "drw"),
        ("GET /ui/api/problems", "", "drw"),
        ("GET /ui/api/queries", "", ""),
        ("GET /ui/api/statements", "", ""),
        ("GET /ui/api/warnings", "", ""),
        ("GET /debug/vars", "", ""),
        ("GET /debug/requests?seconds=0", "", ""),
        ("POST /data/process_continuous_queries", "", ""),
        ("GET /cluster/status", "", ""),
        ("GET /cluster/can-stop?node=99", "", ""),
        ("POST /cluster/rebalance?action=resume", "", ""),
        ("POST /cluster/repair", "", ""),
        ("POST /cluster/decommission?node=99", "", ""),
        ("POST /cluster/remove?node=99", "", ""),
        (concat!("GET ", "/move/catalogue"), "", ""),
        (concat!("POST ", "/move/catalogue"), "", ""),
        ("POST /move/file", "", ""),
    ] {
        let (method, path) = request.split_once(' ').expect("no method");
        let status = |session: &Session| session.request(method, path, body).status;
        for (initial, session) in &sessions {
            let status = status(session);
            assert!(
                status != 401 && (status != 403) == allowed.contains(*initial),
                "{request} by {initial}: {status}"
            );
        }
        assert!(![401, 403].contains(&status(&admin)), "{request}");
        assert_eq!(status(&unknown), 401, "{request}");
    }
    assert_eq!(server.root.rows("SELECT count(v) FROM m")[0][1], 9);
}

#[test]
fn append_writes_and_sees_only_the_name_of_its_database() {
    let server = Server::start("");
    let device = server.with_token("device");
    assert!(device.rows("CREATE DATABASE \"db\"").is_empty());
    assert_eq!(device.write("hidden v=1 1"), 204);
    assert_eq!(device.rows("SHOW DATABASES"), [json!(["db"])]);
    assert!(
        device.rows("SHOW MEASUREMENTS ON *.*").is_empty() && device.rows("SHOW DATABASE USAGE").is_empty()
    );
    for path in ["/api/v2/buckets", "/api/v2/dbrps"] {
        assert!(!device.request("GET", path, "").body.contains("autogen"), "{path}");
    }
    let mut connection = server.connect_tcp("device:hunter2");
    assert_eq!(connection.write(), "ok 1");

    server.root.rows("REVOKE APPEND ON db FROM device");
    assert_eq!((device.write("m v=1 1"), device.query("CREATE DATABASE db").status), (403, 403));
    assert!(connection.write().contains("not authorized"));
}

#[test]
fn writer_without_read_sees_only_its_own_rejects() {
    let server = Server::start("");
    let token = server.root.create_token("t FOR device");
    let writer = server.with_token("writer");
    // The name beside a token is not the sender.
    assert_eq!(server.node.client().write(&format!("db=db&u=writer&p={token}"), "foreign").status, 400);
    assert_eq!((server.root.write("administrative"), writer.write("own")), (400, 400));
    wait_until("all lines are listed", || server.root.rows("SHOW REJECTS").len() == 3);
    let listed: Vec<_> = writer.rows("SHOW REJECTS").iter().map(|row| json!([row[2], row[6]])).collect();
    assert_eq!(listed, [json!(["own", "writer@127.0.0.1"])]);
    server.root.rows("GRANT ALL ON db TO writer");
    assert_eq!(writer.rows("SHOW REJECTS").len(), 3);
}
