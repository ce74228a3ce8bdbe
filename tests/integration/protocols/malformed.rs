//! Malformed requests return the same status and message as InfluxDB 1.6.7, and change no data.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::support::{Client, Node};

const WRITE: &str = "/write?db=db";
const JSON_NOT_A_MAP: &str = "json: cannot unmarshal array into Go value of type map[string]interface {}";

/// A truncated gzip stream.
const TRUNCATED_GZIP: &[u8] = b"\x1f\x8b\x08\0\0\0\0\0\0\x03\xcbU(S0";

struct Case {
    method: &'static str,
    path: &'static str,
    headers: &'static [(&'static str, &'static str)],
    body: &'static [u8],
    status: u16,
    /// The expected response body.
    expected_body: String,
}

fn case(method: &'static str, path: &'static str, body: &'static [u8], status: u16, text: &str) -> Case {
    Case { method, path, headers: &[], body, status, expected_body: text.to_owned() }
}

/// Builds a case that expects this JSON error response.
fn error_case(path: &'static str, body: &'static [u8], status: u16, error: &str) -> Case {
    let text = serde_json::json!({ "error": error }).to_string();
    // Go's JSON encoder escapes HTML special characters.
    let text = text.replace('<', "\\u003c").replace('>', "\\u003e").replace('&', "\\u0026");
    case("POST", path, body, status, &text)
}

/// Builds a case for a line that fails to parse.
fn parse_error(body: &'static str, reason: &str) -> Case {
    error_case(WRITE, body.as_bytes(), 400, &format!("unable to parse '{body}': {reason}"))
}

/// Builds a case that expects a statement-level error with status 200.
fn statement_error(path: &'static str, error: &str) -> Case {
    let text = serde_json::json!({ "results": [{ "statement_id": 0, "error": error }] });
    // Reorder the keys to match InfluxDB's output.
    let text = text.to_string().replace(
        &format!("{{\"error\":{},\"statement_id\":0}}", serde_json::json!(error)),
        &format!("{{\"statement_id\":0,\"error\":{}}}", serde_json::json!(error)),
    );
    case("POST", path, b"", 200, &text)
}

fn writes() -> Vec<Case> {
    vec![
        case("POST", WRITE, b"", 204, ""),
        case("POST", WRITE, b"\n\n", 204, ""),
        case("POST", WRITE, b"# a comment\n", 204, ""),
        error_case("/write", b"m v=1", 400, "database is required"),
        error_case("/write?db=%zz", b"m v=1", 400, "database is required"),
        error_case("/write?db=nope", b"m v=1", 404, "database not found: \"nope\""),
        error_case("/write?db=db&rp=zz", b"m v=1", 500, "retention policy not found: zz"),
        error_case("/write?db=db&consistency=zz", b"m v=1", 400, "invalid consistency level"),
        parse_error("m", "missing fields"),
        parse_error(",a=b v=1", "missing measurement"),
        parse_error("m v=1x", "invalid number"),
        parse_error("m v=1 abc", "bad timestamp"),
        parse_error("m v=\"abc 5", "unbalanced quotes"),
        parse_error("m,a=1,a=2 v=1 2", "duplicate tags"),
        parse_error("m,a= v=1 2", "missing tag value"),
        parse_error("m,=a v=1 2", "missing tag key"),
        parse_error("m v=1e999 2", "invalid float"),
        parse_error(
            "m v=99999999999999999999i 2",
            "unable to parse integer 99999999999999999999: strconv.ParseInt: parsing \
             \"99999999999999999999\": value out of range",
        ),
        parse_error(
            "m v=1 9223372036854775807",
            "time outside range -9223372036854775806 - 9223372036854775806",
        ),
        parse_error(
            "m v=1 99999999999999999999",
            "strconv.ParseInt: parsing \"99999999999999999999\": value out of range",
        ),
        error_case(
            WRITE,
            b"m v=1i 2",
            400,
            "partial write: field type conflict: input field \"v\" on measurement \"m\" is type integer, \
             already exists as type float dropped=1",
        ),
        error_case(
            WRITE,
            b"m,time=1 v=1 2",
            400,
            "partial write: invalid tag key: input tag \"time\" on measurement \"m\" is invalid dropped=1",
        ),
        error_case(
            WRITE,
            b"m time=1 2",
            400,
            "partial write: invalid field name: input field \"time\" on measurement \"m\" is invalid \
             dropped=1",
        ),
        Case {
            headers: &[("Content-Encoding", "gzip")],
            ..error_case(WRITE, b"no gzip", 400, "unexpected EOF")
        },
        Case {
            headers: &[("Content-Encoding", "gzip")],
            ..error_case(WRITE, TRUNCATED_GZIP, 400, "unexpected EOF")
        },
        case("GET", WRITE, b"", 405, "Method Not Allowed"),
        case("PUT", WRITE, b"m v=1", 405, "Method Not Allowed"),
    ]
}

fn queries() -> Vec<Case> {
    let missing_query_error = "missing required parameter \"q\"";
    vec![
        error_case("/query?db=db", b"", 400, missing_query_error),
        error_case("/query?db=db&q=", b"", 400, missing_query_error),
        error_case("/query?db=db&q=++", b"", 400, missing_query_error),
        error_case("/query?db=db&q=%zz", b"", 400, missing_query_error),
        Case {
            headers: &[("Content-Type", "multipart/form-data; boundary=x")],
            ..error_case("/query?db=db", b"junk", 400, missing_query_error)
        },
        error_case(
            "/query?db=db&q=selec+1",
            b"",
            400,
            "error parsing query: found selec, expected SELECT, DELETE, SHOW, CREATE, DROP, EXPLAIN, GRANT, \
             REVOKE, ALTER, SET, KILL at line 1, char 1",
        ),
        error_case(
            "/query?db=db&q=SELECT+v+FROM+/(/",
            b"",
            400,
            "error parsing query: error parsing regexp: missing closing ): `(` at line 1, char 14",
        ),
        error_case(
            "/query?db=db&params=zz&q=SELECT+v+FROM+m",
            b"",
            400,
            "error parsing query parameters: invalid character 'z' looking for beginning of value",
        ),
        error_case(
            "/query?db=db&params=[]&q=SELECT+v+FROM+m",
            b"",
            400,
            &format!("error parsing query parameters: {JSON_NOT_A_MAP}"),
        ),
        error_case(
            "/query?db=db&params={&q=SELECT+v+FROM+m",
            b"",
            400,
            "error parsing query parameters: unexpected EOF",
        ),
        error_case(
            "/query?db=db&params={%22x%22:null}&q=SELECT+v+FROM+m+WHERE+v=$x",
            b"",
            400,
            "error parsing query: unable to bind parameter with type <nil>",
        ),
        error_case(
            "/query?db=db&q=SELECT+v+FROM+m+WHERE+v=$x",
            b"",
            400,
            "error parsing query: missing parameter: x",
        ),
        statement_error("/query?db=nope&q=SELECT+v+FROM+m", "database not found: nope"),
        statement_error("/query?q=SELECT+v+FROM+m", "database name required"),
        statement_error("/query?db=db&q=SELECT+foo(v)+FROM+m", "undefined function foo()"),
        statement_error("/query?q=CREATE+DATABASE+%22a/b%22", "invalid name"),
        statement_error("/query?q=CREATE+DATABASE+%22..%22", "invalid name"),
        statement_error("/query?q=DELETE+FROM+m", "database not found: "),
        case("DELETE", "/query?q=x", b"", 405, "Method Not Allowed"),
        case("GET", "/nope", b"", 404, "404 page not found"),
        case("GET", "/", b"", 404, "404 page not found"),
    ]
}

/// Sends raw bytes and returns the status line of the response.
fn status_line(client: &Client, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(&client.address).expect("failed to connect");
    stream.set_read_timeout(Some(Duration::from_secs(10))).expect("failed to set the timeout");
    let _ = stream.write_all(bytes);
    let mut response = Vec::new();
    let mut chunk = [0; 1024];
    while let Ok(count) = stream.read(&mut chunk) {
        response.extend_from_slice(&chunk[..count]);
        if count == 0 || response.windows(2).any(|pair| pair == b"\r\n") {
            break;
        }
    }
    String::from_utf8_lossy(&response).lines().next().unwrap_or_default().to_owned()
}

#[test]
fn malformed_requests_match_influxdb_and_change_nothing() {
    let node = Node::start("max-body-size = 100000\n");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    assert_eq!(client.write("db=db", "m v=1.0 1\n").status, 204);
    let state = |client: &Client| {
        let data = client.query("db", "SELECT * FROM /.*/; SHOW SERIES; SHOW FIELD KEYS");
        data + &client.query("", "SHOW DATABASES; SHOW SHARDS")
    };
    let before = state(&client);
    for Case { method, path, headers, body, status, expected_body: text } in
        writes().into_iter().chain(queries())
    {
        let reply = client.request(method, path, headers, body);
        let body_text = String::from_utf8_lossy(body);
        assert_eq!(
            (reply.status, reply.body.trim_end()),
            (status, text.as_str()),
            "{method} {path} {body_text:?}"
        );
    }
    let large = client.write("db=db", &"m v=2 1\n".repeat(20_000));
    assert_eq!((large.status, large.body.trim_end()), (413, r#"{"error":"Request Entity Too Large"}"#));

    let bad_request = "HTTP/1.1 400 Bad Request";
    for (description, bytes, status) in [
        ("garbage", b"\x00\x01\x02\r\n\r\n".as_slice(), bad_request),
        ("no version", b"GET /ping\r\n\r\n", bad_request),
        ("a bad method", b"G\x00T /ping HTTP/1.1\r\nHost: x\r\n\r\n", bad_request),
        ("no host", b"GET /ping HTTP/1.1\r\n\r\n", bad_request),
        ("a header without colon", b"GET /ping HTTP/1.1\r\nHost: x\r\nno colon\r\n\r\n", bad_request),
        (
            "non-numeric Content-Length",
            b"POST /write?db=db HTTP/1.1\r\nHost: x\r\nContent-Length: abc\r\n\r\nm v=3 1",
            bad_request,
        ),
        (
            "two lengths",
            b"POST /write?db=db HTTP/1.1\r\nHost: x\r\nContent-Length: 7\r\nContent-Length: 6\r\n\r\nm v=3 1",
            bad_request,
        ),
        (
            "a chunk without length",
            b"POST /write?db=db HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n\
              zz\r\nm v=3 1\r\n0\r\n\r\n",
            bad_request,
        ),
        ("HTTP/1.0", b"GET /ping HTTP/1.0\r\n\r\n", "HTTP/1.0 204 No Content"),
    ] {
        assert_eq!(status_line(&client, bytes), status, "{description}");
    }
    // Streamed bodies: one is truncated, and one exceeds the size limit.
    let lines = "m v=4 1\n".repeat(10_000);
    let mut truncated = b"POST /write?db=db HTTP/1.1\r\nHost: x\r\nContent-Length: 90000\r\n\r\n".to_vec();
    truncated.extend_from_slice(lines.as_bytes());
    let mut stream = TcpStream::connect(&client.address).expect("failed to connect");
    stream.write_all(&truncated).expect("failed to write to the socket");
    stream.shutdown(std::net::Shutdown::Write).expect("failed to shut down the socket");
    let _ = stream.read_to_end(&mut Vec::new());
    let mut oversized =
        b"POST /write?db=db HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n".to_vec();
    for _ in 0..2 {
        oversized.extend_from_slice(format!("{:x}\r\n{lines}\r\n", lines.len()).as_bytes());
    }
    assert_eq!(status_line(&client, &oversized), "HTTP/1.1 413 Payload Too Large");
    assert_eq!(state(&client), before, "a malformed request changed something");
}
