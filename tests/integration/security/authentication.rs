//! Authentication and authorization, for every credential type and listener.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;

use crate::support::client::Reply;
use crate::support::{Client, Node, encode, free_port};

const SECRET: &str = "0123456789abcdef0123456789abcdef";

static HS256: (&str, hmac::Algorithm) = ("HS256", hmac::HMAC_SHA256);
static HS384: (&str, hmac::Algorithm) = ("HS384", hmac::HMAC_SHA384);
static HS512: (&str, hmac::Algorithm) = ("HS512", hmac::HMAC_SHA512);

fn query(client: &Client, parameters: &str, headers: &[(&str, &str)], statement: &str) -> Reply {
    client.request("POST", &format!("/query?{parameters}&q={}", encode(statement)), headers, b"")
}

fn token(claims: serde_json::Value, secret: &str, (name, algorithm): (&str, hmac::Algorithm)) -> String {
    let header = serde_json::json!({"typ": "JWT", "alg": name});
    let signed = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    let signature = hmac::sign(&hmac::Key::new(algorithm, secret.as_bytes()), signed.as_bytes());
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
}

fn node_with_users(extra_config: &str) -> Node {
    let node = Node::start(&format!("auth-enabled = true\nshared-secret = \"{SECRET}\"\n{extra_config}"));
    let client = node.client();
    let create_admin = "CREATE USER root WITH PASSWORD 'ro:ot' WITH ALL PRIVILEGES";
    assert_eq!(query(&client, "", &[], create_admin).body.trim_end(), r#"{"results":[{"statement_id":0}]}"#);
    let setup = "CREATE DATABASE db; CREATE DATABASE other; CREATE USER reader WITH PASSWORD 'r'; \
                 CREATE USER writer WITH PASSWORD 'w'; GRANT READ ON db TO reader; \
                 GRANT WRITE ON db TO writer";
    let reply = query(&client, "u=root&p=ro:ot", &[], setup);
    assert!(reply.status == 200 && !reply.body.contains("error"), "{}", reply.body);
    node
}

#[test]
fn realm_and_configured_headers_need_not_be_ascii() {
    let node = node_with_users("realm = \"Météo\"\n[http.headers]\nX-Site = \"Zürich\"\n");
    let reply = query(&node.client(), "", &[], "SHOW DATABASES");
    assert_eq!(reply.header("www-authenticate"), Some("Basic realm=\"Météo\""));
    assert_eq!(reply.header("x-site"), Some("Zürich"));
}

#[test]
fn first_statement_must_create_an_admin() {
    let node = Node::start("auth-enabled = true\n");
    let client = node.client();
    let reply = query(&client, "", &[], "SHOW DATABASES");
    let text = r#"{"error":"error authorizing query: create admin user first or disable authentication"}"#;
    assert_eq!((reply.status, reply.body.trim_end()), (403, text));
    assert_eq!(query(&client, "", &[], "CREATE USER a WITH PASSWORD 'x'").status, 403);
    assert_eq!(query(&client, "", &[], "CREATE USER a WITH PASSWORD 'x' WITH ALL PRIVILEGES").status, 200);
    assert_eq!(query(&client, "", &[], "CREATE USER b WITH PASSWORD 'x' WITH ALL PRIVILEGES").status, 401);
    assert_eq!(query(&client, "u=a&p=x", &[], "CREATE DATABASE db").status, 200);
}

#[test]
fn token_times_may_have_fractions() {
    let node = node_with_users("");
    let now =
        SystemTime::now().duration_since(UNIX_EPOCH).expect("system time is before 1970").as_secs() as f64;
    for (exp, nbf, status) in [
        (now + 600.25, serde_json::Value::Null, 200),
        (now + 600.25, (now - 0.25).into(), 200),
        (now - 0.25, serde_json::Value::Null, 401),
        (now + 600.0, (now + 300.25).into(), 401),
        (now + 600.0, "tomorrow".into(), 401),
    ] {
        let claims = serde_json::json!({"username": "root", "exp": exp, "nbf": nbf});
        let bearer = format!("Bearer {}", token(claims.clone(), SECRET, HS256));
        let reply = query(&node.client(), "", &[("Authorization", &bearer)], "SHOW DATABASES");
        assert_eq!(reply.status, status, "{claims}: {}", reply.body);
    }
}

#[test]
fn token_header_accepts_non_ascii_password() {
    let node = Node::start("auth-enabled = true");
    let client = node.client();
    query(&client, "", &[], "CREATE USER a WITH PASSWORD 'grüße' WITH ALL PRIVILEGES");
    assert_eq!(query(&client, "", &[("Authorization", "Token a:grüße")], "SHOW DATABASES").status, 200);
    assert_eq!(query(&client, "", &[("Authorization", "Token a:größe")], "SHOW DATABASES").status, 401);
}

#[test]
fn all_credential_types_are_verified() {
    let node = node_with_users("");
    let client = node.client();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("system time is before 1970").as_secs();
    let bearer = |claims, secret: &str, algorithm| format!("Bearer {}", token(claims, secret, algorithm));
    let expiry = now + 600;
    let valid_bearer = bearer(serde_json::json!({"username": "root", "exp": expiry}), SECRET, HS256);
    let cases: Vec<(&str, String, u16, &str)> = vec![
        ("", String::new(), 401, "unable to parse authentication credentials"),
        ("u=root&p=ro:ot", String::new(), 200, ""),
        ("u=root&p=wrong", String::new(), 401, "authorization failed"),
        ("u=nobody&p=x", String::new(), 401, "authorization failed"),
        // A password without a username does not count as credentials.
        ("p=x", String::new(), 401, "unable to parse authentication credentials"),
        ("", "Basic cm9vdDpybzpvdA==".into(), 200, ""),
        ("", "Basic OnBhc3M=".into(), 401, "username required"),
        ("", "Token root:ro:ot".into(), 200, ""),
        ("", "Token root".into(), 401, "authorization failed"),
        ("", valid_bearer.clone(), 200, ""),
        ("", valid_bearer.clone() + "x", 401, "signature is invalid"),
        (
            "",
            bearer(serde_json::json!({"username": "root"}), SECRET, HS256),
            401,
            "token expiration required",
        ),
        (
            "",
            bearer(serde_json::json!({"username": "root", "exp": now - 10}), SECRET, HS256),
            401,
            "token is expired",
        ),
        ("", bearer(serde_json::json!({"exp": expiry}), SECRET, HS256), 401, "token must contain a username"),
        (
            "",
            bearer(serde_json::json!({"username": 1, "exp": expiry}), SECRET, HS256),
            401,
            "username in token must be a string",
        ),
        (
            "",
            bearer(serde_json::json!({"username": "nobody", "exp": expiry}), SECRET, HS256),
            401,
            "user not found",
        ),
        (
            "",
            bearer(serde_json::json!({"username": "root", "exp": expiry, "nbf": expiry}), SECRET, HS256),
            401,
            "token is not valid yet",
        ),
        (
            "",
            bearer(serde_json::json!({"username": "root", "exp": expiry, "nbf": now - 10}), SECRET, HS384),
            200,
            "",
        ),
        ("", bearer(serde_json::json!({"username": "root", "exp": expiry}), SECRET, HS512), 200, ""),
        // The token's header decodes to `{"alg":"RS256","typ":"JWT"}`.
        (
            "",
            "Bearer eyJhbGciOiJSUzI1NiIsInR5cCI6IkpXVCJ9.e30.AAAA".into(),
            401,
            "unexpected signing method: RS256",
        ),
        (
            "",
            bearer(serde_json::json!({"username": "root", "exp": expiry}), "", HS256),
            401,
            "signature is invalid",
        ),
        // The token's header decodes to `{"alg":"none"}`.
        ("", "Bearer eyJhbGciOiJub25lIn0.eyJ1c2VybmFtZSI6InJvb3QifQ.".into(), 401, ""),
    ];
    for (parameters, header, status, text) in cases {
        let headers = [("Authorization", header.as_str())];
        let headers: &[_] = if header.is_empty() { &[] } else { &headers };
        let reply = query(&client, parameters, headers, "SHOW USERS");
        assert_eq!(reply.status, status, "{parameters} {header}: {}", reply.body);
        assert!(reply.body.contains(text), "{parameters} {header}: {}", reply.body);
        if status == 401 {
            assert_eq!(reply.header("www-authenticate"), Some("Basic realm=\"InfluxDB\""));
        }
    }
}

#[test]
fn statements_require_privileges_on_their_databases() {
    let node = node_with_users("");
    let client = node.client();
    let denied = |user: &str, rest: &str| {
        format!(r#"{{"error":"error authorizing query: {user} not authorized to execute statement {rest}"}}"#)
    };
    let cases = [
        ("u=reader&p=r&db=db", "SELECT * FROM m", 200, String::new()),
        (
            "u=reader&p=r&db=other",
            "SELECT * FROM m",
            403,
            denied("reader", "'SELECT * FROM m', requires READ on other"),
        ),
        (
            "u=writer&p=w&db=db",
            "SELECT * FROM m",
            403,
            denied("writer", "'SELECT * FROM m', requires READ on db"),
        ),
        (
            "u=reader&p=r&db=db",
            "CREATE DATABASE x",
            403,
            denied("reader", "'CREATE DATABASE x', requires admin privilege"),
        ),
        (
            "u=reader&p=r&db=db",
            "SELECT * INTO n FROM m",
            403,
            denied("reader", "'SELECT * INTO n FROM m', requires WRITE on db"),
        ),
        ("u=root&p=ro:ot", "SHOW GRANTS FOR reader", 200, String::new()),
    ];
    for (parameters, statement, status, text) in cases {
        let reply = query(&client, parameters, &[], statement);
        assert_eq!(reply.status, status, "{statement}: {}", reply.body);
        assert!(text.is_empty() || reply.body.trim_end() == text, "{statement}: {}", reply.body);
    }
    // `SHOW DATABASES` lists only the databases that the user can access.
    let databases = query(&client, "u=reader&p=r", &[], "SHOW DATABASES").body;
    assert!(databases.contains(r#"[["db"]]"#), "{databases}");

    let write = |login: &str, database: &str| client.write(&format!("db={database}&{login}"), "m v=1 1\n");
    assert_eq!(write("u=writer&p=w", "db").status, 204);
    let reply = write("u=reader&p=r", "db");
    let text = r#"{"error":"\"reader\" user is not authorized to write to database \"db\""}"#;
    assert_eq!((reply.status, reply.body.trim_end()), (403, text));
    assert_eq!(write("u=writer&p=w", "other").status, 403);
    assert_eq!(write("", "db").status, 401);

    // Password changes and revocations take effect immediately, despite the credential cache.
    query(&client, "u=root&p=ro:ot", &[], "SET PASSWORD FOR writer = 'w2'");
    assert_eq!(write("u=writer&p=w", "db").status, 401);
    assert_eq!(write("u=writer&p=w2", "db").status, 204);
    query(&client, "u=root&p=ro:ot", &[], "REVOKE WRITE ON db FROM writer");
    assert_eq!(write("u=writer&p=w2", "db").status, 403);
}

#[test]
fn every_endpoint_enforces_its_access_policy() {
    // With `pprof-auth-enabled`, the debug endpoints require credentials even from localhost.
    let node = node_with_users("pprof-auth-enabled = true\nping-auth-enabled = true\n");
    let client = node.client();
    for (method, path, anonymous_status, reader_status) in [
        ("GET", "/ping", 401, 204),
        ("GET", "/health", 401, 200),
        ("GET", "/metrics", 401, 200),
        ("GET", "/status", 204, 204),
        ("GET", "/debug/vars", 401, 403),
        ("GET", "/debug/requests?seconds=0", 401, 403),
        ("GET", "/query?db=db&q=SHOW+MEASUREMENTS", 401, 200),
        ("POST", "/write?db=db", 401, 403),
        ("POST", "/api/v2/write?bucket=db", 401, 403),
        ("POST", "/api/v1/prom/write?db=db", 401, 403),
        ("POST", "/data/process_continuous_queries", 401, 403),
    ] {
        let status = |headers: &[_]| client.request(method, path, headers, b"").status;
        assert_eq!(status(&[]), anonymous_status, "{path} without credentials");
        assert_eq!(status(&[("Authorization", "Token reader:r")]), reader_status, "{path} by a reader");
        let root_status = status(&[("Authorization", "Token root:ro:ot")]);
        assert!(root_status < 300 || path.contains("prom"), "{path} by an administrator: {root_status}");
    }
}

#[test]
fn unauthenticated_writes_do_not_reveal_databases() {
    let node = node_with_users("");
    let client = node.client();
    for path in [
        "/write?db=db",
        "/write?db=nothere",
        "/write",
        "/write?db=db&precision=zz",
        "/write?db=db&consistency=zz",
        "/api/v2/write",
        "/api/v2/write?bucket=nothere",
        "/api/v2/write?bucket=db&precision=zz",
        "/api/v1/prom/write",
        "/api/v1/prom/write?db=nothere",
    ] {
        for login in ["", "Token root:wrong"] {
            let headers = [("Authorization", login)];
            let reply = client.request("POST", path, &headers[..usize::from(!login.is_empty())], b"m v=1");
            assert_eq!(reply.status, 401, "{path} {login}: {}", reply.body);
        }
        let reply = client.request("POST", path, &[("Authorization", "Token reader:r")], b"m v=1");
        let is_missing_database = path.contains("nothere");
        assert!(
            if is_missing_database { reply.status == 404 } else { [400, 403, 404].contains(&reply.status) },
            "{path}: {}",
            reply.body
        );
    }
}

#[test]
fn tcp_listener_requires_authentication() {
    let port = free_port();
    let node = node_with_users(&format!(
        "[[tcp]]\nenabled = true\nbind-address = \"127.0.0.1:{port}\"\ndatabase = \"db\"\n\
         batch-timeout = \"50ms\"\n"
    ));
    let send = |text: &str| {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("failed to connect");
        stream.write_all(text.as_bytes()).expect("failed to write to the socket");
        stream.shutdown(std::net::Shutdown::Write).expect("failed to shut down the socket");
        let mut response = String::new();
        let _ = stream.read_to_string(&mut response);
        response
    };
    assert_eq!(send("# auth writer:w\nm v=1 1\n\n"), "ok 1\n");
    assert_eq!(send("# auth writer:wrong\nm v=2 2\n\n"), "authorization failed\n");
    assert_eq!(
        send("# auth reader:r\nm v=3 3\n\n"),
        "\"reader\" user is not authorized to write to database \"db\"\n"
    );
    assert_eq!(send("m v=4 4\n\n"), "unable to parse authentication credentials\n");
    let count = query(&node.client(), "u=root&p=ro:ot&db=db", &[], "SELECT count(v) FROM m").body;
    assert!(count.contains(",1]"), "{count}");
}

#[test]
fn passwords_never_appear_in_logs_or_responses() {
    let mut node = node_with_users("log-enabled = true\n");
    let client = node.client();
    let form = format!("q={}", encode("SET PASSWORD FOR writer = 'geheim'"));
    let headers = [("Content-Type", "application/x-www-form-urlencoded")];
    assert_eq!(client.request("POST", "/query?u=root&p=ro:ot", &headers, form.as_bytes()).status, 200);
    query(&client, "u=root&p=ro:ot", &[], "CREATE USER x WITH PASSWORD 'geheim'");
    let users = query(&client, "u=root&p=ro:ot", &[], "SHOW USERS").body;
    assert!(!users.contains("argon2"), "{users}");
    node.stop();
    let log = node.log();
    assert!(log.contains("[REDACTED]") && log.contains("SET PASSWORD FOR writer"), "{log}");
    assert!(!log.contains("geheim") && !log.contains("ro:ot") && !log.contains("ro%3Aot"), "{log}");
}

#[test]
fn secrets_in_urls_and_invalid_statements_are_redacted() {
    let mut node = Node::start("log-enabled = true\n[coordinator]\nlog-queries-after = \"1ns\"");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    let address = format!("127.0.0.1:{}", free_port());
    let create = "CREATE SUBSCRIPTION s ON db.autogen DESTINATIONS";
    let bound_parameters = format!("params={}", encode(r#"{"p":"s3cret"}"#));
    let mut output = String::new();
    for (parameters, statement) in [
        ("readonly=true", format!("{create} ALL 'http://me:s3cret@{address}'")),
        ("", format!("{create} ALL 'http://me:s3cret@{address}/?u=me&p=s3cret'")),
        ("", format!("{create} ALL 'ftp://me:s3cret@{address}'")),
        ("", format!("{create} ALL 'http://me:s3cret/#@{address}'")),
        ("", format!("{create} 'http://me:s3cret@{address}'")),
        ("", "CREATE USER a WITH PASSWORD \"s3cret\"".to_owned()),
        ("", "SET PASSWORD FOR \"a;b\" = 's3cret'".to_owned()),
        (&bound_parameters, "CREATE USER b WITH PASSWORD $p".to_owned()),
    ] {
        // With GET, the response to a statement that changes data includes a warning that quotes the
        // statement.
        let path = format!("/query?{parameters}&q={}", encode(&statement));
        output += &client.request("GET", &path, &[], b"").body;
    }
    output += &client.query_until("", "SHOW STATS FOR 'subscriber'", &address);
    for path in ["/debug/vars", "/ui/api/statements", "/ui/api/warnings"] {
        output += &client.request("GET", path, &[], b"").body;
    }
    // SHOW SUBSCRIPTIONS is not redacted, because Kapacitor reads its tokens back from the destination URLs.
    assert!(client.query("", "SHOW SUBSCRIPTIONS").contains("http://me:s3cret@"));
    node.stop();
    output += &node.log();
    assert!(output.contains("slow query") && output.contains("http://me:[REDACTED]@"), "{output}");
    let leaks: Vec<&str> = output.lines().filter(|line| line.contains("s3cret")).collect();
    assert!(leaks.is_empty(), "{leaks:#?}");
}

#[test]
fn v2_and_v3_routes_check_privileges() {
    let node = node_with_users("");
    let request = |method: &str, path: &str, body: &str, token: &str| {
        let bearer = format!("Bearer {token}");
        node.client().request(method, &format!("/api/{path}"), &[("Authorization", &bearer)], body.as_bytes())
    };
    let range = r#"{"start":"2000-01-01T00:00:00Z","stop":"2001-01-01T00:00:00Z"}"#;
    for (method, path, body, expected) in [
        ("GET", "v2/orgs", "", [401, 200, 200, 200]),
        ("GET", "v2/buckets/db/autogen", "", [401, 200, 403, 200]),
        ("GET", "v2/buckets/nothere/x", "", [401, 403, 403, 404]),
        ("POST", "v2/buckets", r#"{"name":"db/x"}"#, [401, 403, 403, 201]),
        ("PATCH", "v2/buckets/db/x", "{}", [401, 403, 403, 200]),
        ("DELETE", "v2/buckets/db/x", "", [401, 403, 204, 404]),
        ("POST", "v2/delete?bucket=db", range, [401, 403, 204, 204]),
        ("POST", "v3/write_lp?db=db", "m v=1", [401, 403, 204, 204]),
    ] {
        let tokens = ["invalid", "reader:r", "writer:w", "root:ro:ot"];
        assert_eq!(
            tokens.map(|token| request(method, path, body, token).status),
            expected,
            "{method} {path}"
        );
    }
    for path in ["v2/buckets", "v2/buckets?name=other"] {
        let is_listed = |token| request("GET", path, "", token).body.contains("other/autogen");
        assert_eq!(["reader:r", "root:ro:ot"].map(is_listed), [false, true], "{path}");
    }
}
