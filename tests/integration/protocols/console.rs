//! The console's server side: static files, API authorization and cross-site protection.

use crate::support::{Client, Node, Reply, encode, wait_until};

fn query(client: &Client, headers: &[(&str, &str)], parameters: &str, statement: &str) -> Reply {
    client.request("POST", &format!("/query?{parameters}&q={}", encode(statement)), headers, b"")
}

fn get_json(client: &Client, headers: &[(&str, &str)], path: &str) -> serde_json::Value {
    let reply = client.request("GET", path, headers, b"");
    assert_eq!(reply.status, 200, "{path}: {}", reply.body);
    serde_json::from_str(&reply.body).unwrap_or_else(|error| panic!("{path}: {error}: {}", reply.body))
}

#[test]
fn root_redirects_only_browsers_to_the_console() {
    let node = Node::start("");
    let client = node.client();
    let root = client.request("GET", "/", &[("Accept", "text/html,*/*;q=0.8")], b"");
    assert_eq!((root.status, root.header("location")), (302, Some("ui/")));
    let non_browser = client.request("GET", "/", &[("Accept", "*/*")], b"");
    assert_eq!((non_browser.status, non_browser.body.as_str()), (404, "404 page not found\n"));
    let page = client.request("GET", "/ui/", &[], b"");
    assert!(page.status == 200 && page.body.contains("<title>Tidemark</title>"), "{page:?}");
    assert!(
        page.header("content-security-policy").is_some_and(|policy| policy.starts_with("default-src 'none'"))
    );
    let etag = page.header("etag").expect("missing ETag header");
    assert_eq!(client.request("GET", "/ui/", &[("If-None-Match", etag)], b"").status, 304);
    assert_eq!(client.request("GET", "/ui/nothing.js", &[], b"").status, 404);
    assert_eq!(client.request("POST", "/ui/", &[], b"").status, 405);
    let node = Node::start("console-enabled = false");
    assert_eq!(node.client().request("GET", "/ui/", &[], b"").status, 404);
}

#[test]
fn console_api_reports_and_enforces_privileges() {
    let node = Node::start("auth-enabled = true");
    let client = node.client();
    assert_eq!(get_json(&client, &[], "/ui/api/me")["wantsAdmin"], true);
    assert_eq!(client.request("GET", "/ui/api/health", &[], b"").status, 403);
    query(&client, &[], "", "CREATE USER root WITH PASSWORD 'x' WITH ALL PRIVILEGES");
    let root = [("Authorization", "Token root:x")];
    let user = [("Authorization", "Token eva:y")];
    query(
        &client,
        &root,
        "",
        "CREATE DATABASE db; CREATE USER eva WITH PASSWORD 'y'; GRANT READ ON db TO eva",
    );
    assert_eq!(client.request("GET", "/ui/api/me", &[], b"").status, 401);
    let me = get_json(&client, &user, "/ui/api/me");
    assert_eq!(
        (&me["user"], &me["admin"], &me["databases"]["db"]),
        (&"eva".into(), &false.into(), &"READ".into())
    );
    assert_eq!(get_json(&client, &root, "/ui/api/me")["admin"], true);
    assert_eq!(get_json(&client, &user, "/ui/api/health")[0]["state"], "up");
    for path in ["/ui/api/warnings", "/ui/api/statements", "/ui/api/queries"] {
        assert_eq!(client.request("GET", path, &user, b"").status, 403, "{path}");
        assert!(get_json(&client, &root, path)[0]["report"].is_array(), "{path}");
    }
}

#[test]
fn console_api_reports_statements_health_and_warnings() {
    let node = Node::start("[coordinator]\nlog-queries-after = \"1ns\"");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    assert_eq!(client.write("db=db", "m,host=a v=1 1\nm,host=b v=2 2").status, 204);
    for host in ["a", "b", "c"] {
        client.query("db", &format!("SELECT v FROM m WHERE host = '{host}'"));
    }
    let statements = get_json(&client, &[], "/ui/api/statements");
    let statements = statements[0]["report"].as_array().expect("expected a JSON array");
    let found = statements
        .iter()
        .find(|entry| entry["text"] == "SELECT v FROM m WHERE host = ?")
        .expect("the statement is not listed");
    assert_eq!((&found["calls"], &found["errors"], &found["database"]), (&3.into(), &0.into(), &"db".into()));

    let mut health = serde_json::Value::Null;
    wait_until("there is a sample", || {
        health = get_json(&client, &[], "/ui/api/health")[0]["report"].take();
        health["samples"].as_array().is_some_and(|samples| !samples.is_empty())
    });
    let columns = health["columns"].as_array().expect("expected a JSON array");
    let column_index =
        |name: &str| columns.iter().position(|column| column == name).expect("column not found");
    assert_eq!(health["sample"][1][column_index("tidemark_store_points_total")], 2);
    assert!(health["sample"][1][column_index("disk_free_bytes")].as_u64() > Some(0));
    assert_eq!(health["now"]["tidemark_store_points_total"], 2);

    let warnings = get_json(&client, &[], "/ui/api/warnings");
    let is_slow_query =
        |warning: &&serde_json::Value| warning["fields"]["query"] == "SELECT v FROM m WHERE host = 'c'";
    let warning = warnings[0]["report"]
        .as_array()
        .and_then(|all| all.iter().find(is_slow_query))
        .expect("no slow query warning");
    assert_eq!(warning["text"], "slow query");
}

#[test]
fn parsing_needs_a_user_and_executes_nothing() {
    let node = Node::start("auth-enabled = true");
    let client = node.client();
    let parse = |credentials: &str, text: &str| {
        let headers = [("Content-Type", "application/x-www-form-urlencoded"), ("Authorization", credentials)];
        client.request("POST", "/ui/api/parse", &headers, format!("q={}", encode(text)).as_bytes())
    };
    assert_eq!(parse("", "SHOW DATABASES").status, 403);
    query(&client, &[], "", "CREATE USER root WITH PASSWORD 'x' WITH ALL PRIVILEGES");
    assert_eq!(parse("", "SHOW DATABASES").status, 401);
    // With 40,000 bytes of padding, the query is too long to be parsed directly on the core that serves the
    // request, so both parsing paths are tested.
    for padding in [0, 40_000] {
        let reply = parse("Token root:x", &format!("/* {} */ DROP USER root", "x".repeat(padding)));
        assert!(reply.status == 200 && reply.body.contains(r#""effect":"destructive""#), "{reply:?}");
    }
    let invalid = parse("Token root:x", "SELECT v FORM m");
    assert!(invalid.status == 400 && invalid.body.contains("error parsing query: found FORM"), "{invalid:?}");
    assert_eq!(client.request("GET", "/ui/api/parse", &[], b"").status, 405);
}

#[test]
fn top_statements_have_examples_without_passwords() {
    let node = Node::start("");
    let client = node.client();
    client.query("", "CREATE DATABASE db WITH NAME week; CREATE USER eva WITH PASSWORD 'hunter2'");
    // The retention policy does not exist, so the statement fails and no destination is contacted. The
    // statement is still counted in the statistics.
    query(
        &client,
        &[],
        "",
        "CREATE SUBSCRIPTION s ON db.none DESTINATIONS ALL 'http://u:hunter2@127.0.0.1:1'",
    );
    query(&client, &[], "db=db&rp=week", "SELECT v FROM m WHERE host = 'a'");
    let statements = get_json(&client, &[], "/ui/api/statements")[0]["report"].take();
    assert!(!statements.to_string().contains("hunter2"), "{statements}");
    let example = serde_json::json!({ "q": "SELECT v FROM m WHERE host = 'a'", "rp": "week" });
    assert!(
        statements.as_array().expect("expected a JSON array").iter().any(|entry| entry["example"] == example),
        "{statements}"
    );
}

#[test]
fn explain_uses_the_retention_policy_of_the_request() {
    let node = Node::start("");
    let client = node.client();
    client.query("", "CREATE DATABASE db; CREATE RETENTION POLICY week ON db DURATION 1w REPLICATION 1");
    assert_eq!(client.write("db=db&rp=week", "m v=1").status, 204);
    let plan = |parameters, text| query(&client, &[], parameters, text).body;
    assert_eq!(
        plan("db=db&rp=week", "EXPLAIN SELECT v FROM m"),
        plan("db=db", "EXPLAIN SELECT v FROM week.m")
    );
}

#[test]
fn read_only_requests_cannot_modify_data() {
    let node = Node::start("");
    let client = node.client();
    let rejected = query(&client, &[], "readonly=true", "SHOW DATABASES; CREATE DATABASE db");
    let text = r#"{"error":"statement not allowed with readonly=true: CREATE DATABASE db"}"#;
    assert_eq!((rejected.status, rejected.body.trim_end()), (403, text));
    assert_eq!(query(&client, &[], "readonly=true", "SHOW DATABASES").status, 200);
    assert_eq!(client.query("", "SHOW DATABASES").matches("db").count(), 0);
    let node = Node::start("console-read-only = true");
    let (client, console) = (node.client(), [("X-Tidemark-Console", "1")]);
    assert_eq!(query(&client, &console, "", "CREATE DATABASE db").status, 403);
    assert_eq!(query(&client, &[], "", "CREATE DATABASE db").status, 200);
    assert_eq!(client.request("POST", "/write?db=db", &console, b"m v=1").status, 403);
    assert_eq!(client.request("POST", "/write?db=db", &[], b"m v=1").status, 204);
}

#[test]
fn cross_site_requests_can_read_but_not_modify() {
    let cross_site = [("Sec-Fetch-Site", "cross-site"), ("Origin", "https://evil.example")];
    let node = Node::start("");
    let client = node.client();
    assert_eq!(query(&client, &cross_site, "", "CREATE DATABASE db").status, 403);
    assert_eq!(query(&client, &[("Origin", "http://evil.example")], "", "CREATE DATABASE db").status, 403);
    assert_eq!(query(&client, &cross_site, "", "SHOW DATABASES").status, 200);
    assert_eq!(query(&client, &[("Sec-Fetch-Site", "same-origin")], "", "DROP DATABASE db").status, 200);
    let node = Node::start("cross-site-changes = true");
    assert_eq!(query(&node.client(), &cross_site, "", "CREATE DATABASE db").status, 200);
}

#[test]
fn proxied_requests_are_not_treated_as_local() {
    let node = Node::start("auth-enabled = true");
    let client = node.client();
    assert_eq!(client.request("GET", "/debug/vars", &[], b"").status, 200);
    query(&client, &[], "", "CREATE USER root WITH PASSWORD 'x' WITH ALL PRIVILEGES");
    for header in [("X-Forwarded-For", "203.0.113.7"), ("Forwarded", "for=203.0.113.7")] {
        assert_eq!(client.request("GET", "/debug/vars", &[header], b"").status, 401, "{header:?}");
    }
}

#[test]
fn any_node_reports_health_of_all_nodes() {
    let first = Node::start_member("");
    let join_address = first.bind_address.clone();
    let second = Node::start_member(&join_address);
    let states = || {
        let nodes = get_json(&second.client(), &[], "/ui/api/health");
        let nodes = nodes.as_array().expect("expected a JSON array").clone();
        nodes.iter().map(|node| (node["state"].clone(), node["report"]["cores"].clone())).collect::<Vec<_>>()
    };
    wait_until("both nodes are reported as up", || {
        states() == [("up".into(), 1.into()), ("up".into(), 1.into())]
    });
    drop(first);
    let unreachable = ("unreachable".into(), serde_json::Value::Null);
    wait_until("the stopped node is reported as unreachable", || states().contains(&unreachable));
}
