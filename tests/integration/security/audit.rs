//! The audit log has one line for each change, on every route, and a client can neither forge nor hide one.

use serde_json::{Value, json};

use super::session::{Server, Session};
use crate::support::{Node, encode, wait_until};

/// Audit lines do not depend on the level.
const JSON_LOG: &str = "[engine]\ncores = 1\n[logging]\nformat = \"json\"\nlevel = \"error\"";

/// Returns the fields of the audit lines that `action` causes.
fn audited(server: &Server, action: impl FnOnce()) -> Vec<Value> {
    let lines = || -> Vec<Value> {
        let log = server.node.log();
        let events = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        events.filter(|event| event["target"] == "audit").map(|event| event["fields"].clone()).collect()
    };
    // Lines are written in order, so a marker shows that all earlier ones have arrived.
    let mark = || {
        let marker = format!("DROP DATABASE marker{}", lines().len());
        server.root.rows(&marker);
        let position = || lines().iter().position(|line| line["statement"] == marker);
        wait_until("the marker is logged", || position().is_some());
        position().expect("the marker has disappeared")
    };
    let start = mark() + 1;
    action();
    let end = mark();
    lines()[start..end].to_vec()
}

/// Returns each line as its outcome, user and statement.
fn summaries(lines: &[Value]) -> Vec<String> {
    let summary =
        |line: &Value| ["outcome", "user", "statement"].map(|it| line[it].as_str().unwrap_or("-")).join(" ");
    lines.iter().map(summary).collect()
}

#[test]
fn each_changing_statement_has_one_line() {
    let server = Server::start(JSON_LOG);
    let (admin, device) = (server.with_token("root"), server.with_token("device"));
    let check = |session: &Session, statements: &str, expected: &[&str]| {
        assert_eq!(summaries(&audited(&server, || _ = session.query(statements))), expected, "{statements}");
    };
    check(&admin, "SHOW USERS; SELECT v FROM m; CREATE DATABASE db", &[]);
    check(&admin, "DROP nonsense", &[]);
    check(&device, "CREATE DATABASE db", &[]);
    check(&device, "SELECT v FROM m", &[]);
    check(
        &admin,
        "CREATE DATABASE a; SHOW USERS; DELETE FROM m",
        &["ok root CREATE DATABASE a", "ok root DELETE FROM m"],
    );
    check(&admin, "DROP USER nobody; DROP DATABASE a", &["failed root DROP USER nobody"]);
    check(&admin, "CREATE TOKEN x FOR device", &["ok root CREATE TOKEN x FOR device"]);
    check(&admin, "SET PASSWORD FOR device = 'hunter2'", &["ok root SET PASSWORD FOR device = [REDACTED]"]);
    check(
        &device,
        "SHOW USERS; DELETE FROM m; DROP DATABASE db",
        &["denied device DELETE FROM m; DROP DATABASE db"],
    );
    assert!(audited(&server, || assert_eq!(device.write("m v=1"), 204)).is_empty());

    let headers =
        [("Authorization", &*admin.authorization), ("X-Request-Id", "7"), ("X-Forwarded-For", "proxy")];
    let drop = || _ = admin.client.request("GET", "/query?db=db&q=DROP+DATABASE+a", &headers, b"");
    let expected = json!({
        "message": "audit", "outcome": "ok", "user": "root", "token": "t", "address": "127.0.0.1",
        "forwarded_for": "proxy", "request_id": "7", "database": "a", "statement": "DROP DATABASE a",
    });
    assert_eq!(audited(&server, drop), [expected]);
    admin.request("POST", "/query?async=true&q=DROP+DATABASE+other", "");
    wait_until("the detached statement is logged", || server.node.log().contains("DROP DATABASE other"));
    assert!(!server.node.log().contains("hunter2") && !server.node.log().contains("tmk_"));
}

#[test]
fn each_changing_route_has_one_line() {
    let server = Server::start(JSON_LOG);
    let (root, device) = (&server.root, &server.with_token("device"));
    let range = r#"{"start":"2000-01-01T00:00:00Z","stop":"2001-01-01T00:00:00Z"}"#;
    for (session, request, body, expected) in [
        (root, "POST /api/v2/delete?bucket=db", range, "ok root DELETE FROM "),
        (root, "POST /api/v2/buckets", r#"{"name":"db/x"}"#, "ok root CREATE RETENTION POLICY x ON db"),
        (root, "DELETE /api/v2/buckets/db/x", "", "ok root DROP RETENTION POLICY x ON db"),
        (root, "DELETE /api/v2/buckets/db/x", "", "failed root DELETE /api/v2/buckets/db/x"),
        (root, "POST /cluster/rebalance?action=pause", "", "ok root POST /cluster/rebalance?action=pause"),
        (root, "POST /data/process_continuous_queries", "", "ok root POST /data/process_continuous_queries"),
        (root, concat!("POST ", "/move/catalogue"), "", concat!("failed root POST ", "/move/catalogue")),
        (root, "POST /query?readonly=true&q=DROP+DATABASE+db", "", "denied root DROP DATABASE db"),
        (device, "POST /api/v2/delete?bucket=db", range, "denied device POST /api/v2/delete?bucket=db"),
        (device, "POST /move/file?offset=0", "", "denied device POST /move/file?offset=0"),
        (root, "POST /move/file?offset=0", "", ""),
        (root, "GET /cluster/status", "", ""),
    ] {
        let (method, path) = request.split_once(' ').expect("no method");
        let lines = summaries(&audited(&server, || _ = session.request(method, path, body)));
        assert_eq!(lines.len(), usize::from(!expected.is_empty()), "{request}: {lines:?}");
        assert!(lines.iter().all(|line| line.starts_with(expected)), "{request}: {lines:?}");
    }
}

#[test]
fn refused_bucket_request_names_its_bucket() {
    let server = Server::start(JSON_LOG);
    let device = server.with_token("device");
    for method in ["DELETE", "PATCH"] {
        let lines = audited(&server, || _ = device.request(method, "/api/v2/buckets/db%2Fautogen", ""));
        assert_eq!(summaries(&lines), [format!("denied device {method} /api/v2/buckets/db/autogen")]);
        assert_eq!(lines[0]["database"], "db");
    }
}

#[test]
fn failed_logins_are_logged_once_and_name_only_existing_users() {
    let server = Server::start(JSON_LOG);
    let expired = server.root.create_token("old FOR device WITH DURATION 1ns");
    let lines = audited(&server, || {
        assert_eq!(server.node.client().write("db=db", "m v=1").status, 401);
        for credentials in ["root:wrong", "hunter2:root", &expired].repeat(20) {
            assert_eq!(Session::new(&server.node, credentials).write("m v=1"), 401);
        }
        server.connect_tcp("writer:wrong").write();
        server.connect_tcp("reader:hunter2").write();
    });
    let expected = [
        "login_failed root POST /write",
        "login_failed - POST /write",
        "login_failed device POST /write",
        "login_failed writer TCP login",
        "denied reader TCP login",
    ];
    assert_eq!(summaries(&lines), expected);
    assert_eq!(json!([lines[2]["token"], lines[2]["error"]]), json!(["old", "token is expired"]));
    assert!(!server.node.log().contains("hunter2"));
}

#[test]
fn failed_login_is_logged_although_its_form_is_refused() {
    let server = Server::start(JSON_LOG);
    let headers =
        [("Authorization", "Token root:wrong"), ("Content-Type", "application/x-www-form-urlencoded")];
    let form = "a=1&".repeat(20_000);
    let send = || server.node.client().request("POST", "/query", &headers, form.as_bytes()).status;
    let lines = audited(&server, || assert_eq!(send(), 400));
    assert_eq!(summaries(&lines), ["login_failed root POST /query"]);
}

#[test]
fn line_names_the_user_of_the_form_and_survives_a_long_database() {
    let server = Server::start(JSON_LOG);
    let form = format!("u=root&p=hunter2&db={}&q=DROP+USER+writer", "x".repeat(200_000));
    let headers =
        [("Authorization", "Token reader:hunter2"), ("Content-Type", "application/x-www-form-urlencoded")];
    let lines =
        audited(&server, || _ = server.node.client().request("POST", "/query", &headers, form.as_bytes()));
    assert_eq!(summaries(&lines), ["ok root DROP USER writer"]);
    assert!(lines[0].to_string().len() < 1_000);
}

#[test]
fn client_text_cannot_start_a_line_in_any_format() {
    for format in ["logfmt", "console", "json"] {
        let mut node = Node::start(&format!(
            "log-enabled = true\n[coordinator]\nlog-queries-after = \"1ns\"\n[logging]\nformat = \"{format}\""
        ));
        for separator in ["\n", "\r", "\u{85}", "\u{2028}"] {
            let text = format!("a{separator}FORGED");
            let parameters = encode(&json!({"name": {"identifier": text}}).to_string());
            let path = format!("/query?db={0}&u={0}&params={parameters}&q=DROP+USER+$name", encode(&text));
            assert_eq!(node.client().request("POST", &path, &[], b"").status, 200);
        }
        node.stop();
        let log = node.log();
        assert_eq!(log.lines().filter(|line| line.contains("audit") && line.contains("FORGED")).count(), 4);
        assert!(
            !log.split(['\n', '\r', '\u{85}', '\u{2028}']).any(|line| line.starts_with("FORGED")),
            "{format}"
        );
    }
}

#[test]
fn audit_log_is_on_unless_disabled() {
    let line = "message=audit outcome=ok address=127.0.0.1 ";
    for (configuration, count) in [("", 1), ("[logging]\naudit-enabled = false", 0)] {
        let mut node = Node::start(configuration);
        node.client().query("", "DROP DATABASE d");
        node.stop();
        assert_eq!(node.log().matches(line).count(), count, "{configuration}");
    }
}
