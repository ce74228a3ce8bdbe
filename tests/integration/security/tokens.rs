//! A token has the privileges of its user, wherever a password goes, until it expires or is dropped.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use super::session::{CREATE_ROOT, Server, Session};
use crate::support::{Node, encode, free_port, wait_until};
use crate::tools::foreign_files::read_tree;

#[test]
fn token_is_accepted_in_every_form() {
    let server = Server::start("");
    let (client, valid) = (server.node.client(), server.root.create_token("t FOR device"));
    let unknown = format!("tmk_{}", "0".repeat(48));
    for (token, status, tcp_response) in [(valid, 204, "ok 1"), (unknown, 401, "authorization failed")] {
        let basic = |user: &str| format!("Basic {}", STANDARD.encode(format!("{user}:{token}")));
        let schemes =
            ["Token ", "token ", "Bearer ", "Token any:", "Bearer root:"].map(|it| format!("{it}{token}"));
        for header in schemes.into_iter().chain(["", "any", "root"].map(basic)) {
            let session = Session { client: client.clone(), authorization: header.clone() };
            assert_eq!(session.write("m v=1 1"), status, "{header}");
            assert_eq!(session.query("SHOW USERS").status, if status == 401 { 401 } else { 403 }, "{header}");
        }
        assert_eq!(client.write(&format!("db=db&u=any&p={token}"), "m v=1 1").status, status);
        let form = format!("u=any&p={token}&q=SHOW+DATABASES");
        let headers = [("Content-Type", "application/x-www-form-urlencoded")];
        assert_eq!(client.request("POST", "/query", &headers, form.as_bytes()).status == 200, status == 204);
        for login in [token.clone(), format!("any:{token}")] {
            assert_eq!(server.connect_tcp(&login).write(), tcp_response);
        }
    }
}

#[test]
fn tokens_are_listed_and_survive_a_restart_and_a_rename() {
    let mut server = Server::start("");
    let device = server.with_token("device");
    server.root.create_token("t FOR reader WITH DURATION 30d");
    let list = |statement| -> Vec<_> {
        server.root.rows(statement).iter().map(|row| json!([row[0], row[1], row[3].is_null()])).collect()
    };
    assert_eq!(list("SHOW TOKENS"), [json!(["device", "t", true]), json!(["reader", "t", false])]);
    assert_eq!(list("SHOW TOKENS FOR reader"), [json!(["reader", "t", false])]);
    for (statement, error) in [
        ("CREATE TOKEN t FOR device", "token already exists"),
        ("CREATE TOKEN t FOR nobody", "user not found"),
        ("CREATE TOKEN long FOR device WITH DURATION 15000w", "too long"),
        ("DROP TOKEN missing FOR device", "token not found"),
        ("SHOW TOKENS FOR nobody", "user not found"),
    ] {
        let body = server.root.query(statement).body;
        assert!(body.contains(error) && !body.contains("may exist"), "{statement}: {body}");
    }
    let detached = format!("/query?async=true&q={}", encode("CREATE TOKEN lost FOR device"));
    assert_eq!(server.root.request("POST", &detached, "").status, 400);

    server.root.rows("SET PASSWORD FOR device = 'new'; ALTER DATABASE db RENAME TO renamed");
    server.node.stop();
    server.node.restart();
    let write = || device.request("POST", "/write?db=renamed", "m v=1 1").status;
    assert_eq!(write(), 204);
    server
        .root
        .rows("DROP USER device; CREATE USER device WITH PASSWORD 'x'; GRANT APPEND ON renamed TO device");
    assert_eq!(write(), 401);
}

#[test]
fn tools_can_read_the_metadata_without_users() {
    let server = Server::start("");
    server.root.create_token("pump7 FOR device");
    let has_token = |users: &str| {
        let path = ["/move/catalogue", "?format=5&level=6", users].concat();
        let reply = server.root.request("GET", &path, "");
        assert_eq!(reply.status, 200);
        reply.body.contains("pump7")
    };
    assert!(has_token("") && !has_token("&users=0"));
}

#[test]
fn row_limit_cuts_off_no_secret() {
    let server = Server::start("max-row-limit = 2");
    let creations = String::from_iter((0..3).map(|at| format!("; CREATE TOKEN t{at} FOR device")));
    let body = server.root.query(&format!("SHOW DATABASES{creations}")).body;
    assert_eq!(body.matches("tmk_").count(), 3, "{body}");
}

#[test]
fn expired_token_is_refused_but_stays_listed() {
    let server = Server::start("");
    let token = server.root.create_token("t FOR device WITH DURATION 5s");
    let (session, mut connection) = (Session::new(&server.node, &token), server.connect_tcp(&token));
    assert_eq!((connection.write().as_str(), session.write("m v=1 1")), ("ok 1", 204));
    wait_until("the token has expired", || session.query("SHOW DATABASES").body.contains("token is expired"));
    assert_eq!(session.write("m v=1 1"), 401);
    assert!(connection.write().ends_with("token is expired"));
    assert_eq!(server.connect_tcp(&token).write(), "token is expired");
    assert_eq!(server.root.rows("SHOW TOKENS").len(), 1);
}

#[test]
fn rotated_token_ends_its_open_tcp_connection() {
    let server = Server::start("");
    let [old, other] = ["t", "other"].map(|name| server.root.create_token(&format!("{name} FOR device")));
    let [mut revoked, mut kept] = [old, other].map(|token| server.connect_tcp(&token));
    assert_eq!([revoked.write(), kept.write()], ["ok 1"; 2]);
    server.root.rows("DROP TOKEN t FOR device; CREATE TOKEN t FOR device");
    assert!(revoked.write().ends_with("authorization failed"));
    assert_eq!([revoked.write(), kept.write()], ["", "ok 1"]);
}

#[test]
fn creating_and_dropping_a_token_takes_effect_on_every_node_at_once() {
    let configuration =
        format!("auth-enabled = true\n[nodes]\nshared-secret = \"{}\"\n[engine]\ncores = 1", "s".repeat(32));
    let start = |join: &str| Node::start_member_at("127.0.0.1", free_port(), join, &configuration, |_| {});
    let first = start("");
    let second = start(&first.bind_address);
    first.client().query("", CREATE_ROOT);
    let root = Session::root(&first);
    let is_ready = |node| Session::root(node).query("SHOW SERVERS").body.matches("\"up\"").count() == 4;
    wait_until("both nodes are up", || is_ready(&first) && is_ready(&second));
    root.rows("CREATE DATABASE db");
    for _ in 0..5 {
        let session = Session::new(&second, &root.create_token("t FOR root"));
        assert_eq!(session.write("m v=1 1"), 204);
        root.rows("DROP TOKEN t FOR root");
        assert_eq!((session.write("m v=1 1"), session.query("SHOW DATABASES").status), (401, 401));
    }
    let usage = root.rows("SHOW USER USAGE");
    assert_eq!(json!([usage[0][0], usage[0][1]]), json!(["root", 5]), "the other node's points count");
}

#[test]
fn changes_refuse_the_secret_of_a_token_except_as_a_password() {
    let server = Server::start("");
    let token = server.root.create_token("t FOR writer");
    let changes = [
        "CREATE DATABASE x@0",
        "CREATE USER @ WITH PASSWORD 'p'",
        "CREATE CONTINUOUS QUERY q ON db BEGIN SELECT max(v) INTO @ FROM m GROUP BY time(1h) END",
        "DELETE FROM m WHERE a = '@'",
    ];
    for change in changes {
        let body = server.root.query(&change.replace('@', &token)).body;
        assert!(body.contains("contains the secret of a token"), "{change}: {body}");
        server.root.rows(&change.replace('@', &format!("tmk_{}", "0".repeat(48))));
    }
    server.root.rows(&format!("SET PASSWORD FOR reader = '{token}'"));
}

#[test]
fn no_log_listing_or_file_has_a_token() {
    let mut server = Server::start("log-enabled = true\n[coordinator]\nlog-queries-after = \"1ns\"");
    let (client, token) = (server.node.client(), server.root.create_token("t FOR writer"));
    assert_eq!(client.write(&format!("db=db&u=reader&p={token}&id=named"), "m v=1 1").status, 204);
    for statement in
        ["DROP TOKEN @ FOR writer", "SHOW TOKENS FOR @", "DROP USER @", "SELECT v FROM m WHERE a = '@'"]
    {
        server.root.query(&statement.replace('@', &token));
    }
    client.write(&format!("db=db&u={token}&p=x"), "m v=1 1");
    for user_and_password in [format!("{token}:"), format!("{token}:x")] {
        let header = format!("Basic {}", STANDARD.encode(user_and_password));
        client.request("GET", "/query", &[("Authorization", &header), ("X-Request-Id", &token)], b"");
    }
    server.connect_tcp(&format!("{token}:x")).write();
    let reports =
        ["statements", "warnings"].map(|it| server.root.request("GET", &format!("/ui/api/{it}"), "").body);
    server.node.stop();

    let (log, digits) = (server.node.log(), &token["tmk_".len()..]);
    assert!(!log.contains(digits) && !reports.concat().contains(digits), "{reports:?}");
    assert!(log.lines().any(|line| line.contains("id=named") && line.contains(" - writer [")));
    for (path, bytes) in read_tree(&server.node.data_root().join("meta")) {
        assert!(!String::from_utf8_lossy(&bytes).contains(digits), "{}", path.display());
    }
}
