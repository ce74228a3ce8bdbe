//! Tests of write requests, retries and error classification.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::thread;
use std::time::Duration;

use tidemark_client::{Client, Consistency, Error, Point, Precision};

use crate::mock::{Listener, Mock, http_response};

fn point() -> Point {
    Point::new("m").field("v", 1).time_ns(5_000_000_000)
}

#[test]
fn write_request_includes_all_client_settings() {
    let mock = Mock::new(vec![http_response(204, "", "")]);
    let client = Client::new(&format!("{}/", mock.url))
        .database("a b&c")
        .retention_policy("year")
        .precision(Precision::Second)
        .consistency(Consistency::Quorum)
        .basic_auth("u", "p:ä");
    client.write(vec![point(); 200]).unwrap();
    assert!(!format!("{client:?}").contains("dTpwOsOk"), "Debug output must not contain the credentials");
    let request = &mock.requests()[0];
    let line = "POST /write?db=a%20b%26c&rp=year&precision=s&consistency=quorum HTTP/1.1";
    assert_eq!(request.line, line);
    assert_eq!(request.body, "m v=1i 5\n".repeat(200));
    assert!(request.headers.contains("authorization: basic dtpwosok\r\n"), "{}", request.headers);
    assert!(request.headers.contains("content-encoding: gzip\r\n"), "{}", request.headers);
}

#[test]
fn token_replaces_the_password() {
    let mock = Mock::new(vec![http_response(204, "", "")]);
    let client = Client::new(&mock.url).database("d").basic_auth("u", "p").token("tmk_1f");
    client.write([point()]).unwrap();
    assert!(!format!("{client:?}").contains("tmk_"), "Debug output must not contain the token");
    let request = &mock.requests()[0];
    assert!(request.headers.contains("authorization: token tmk_1f\r\n"), "{}", request.headers);
}

#[test]
fn overloaded_server_is_retried_with_the_same_body() {
    let full = http_response(503, "Retry-After: 0\r\n", r#"{"error":"full"}"#);
    let mock = Mock::new(vec![full.clone(), full, http_response(204, "", "")]);
    Client::new(&mock.url).database("d").write([Point::new("m").field("v", 1)]).unwrap();
    let requests = mock.requests();
    assert_eq!(requests.len(), 3);
    // The timestamp is assigned before the first attempt, so retries are idempotent.
    assert!(
        requests[0].body.starts_with("m v=1i 1")
            && requests[1..].iter().all(|again| again.body == requests[0].body)
    );
}

#[test]
fn rejection_is_not_retried_and_keeps_the_message() {
    let check = |status: u16, body: &str, want: Error| {
        // The mock responds only once, so a retry would fail.
        let mock = Mock::new(vec![http_response(status, "", body)]);
        assert_eq!(Client::new(&mock.url).database("d").write([point()]), Err(want));
        assert_eq!(mock.requests().len(), 1);
    };
    let rejection = |status, message: &str| Error::Refused { status, message: message.into() };
    check(400, r#"{"error":"unable to parse"}"#, rejection(400, "unable to parse"));
    check(404, "not here\n", rejection(404, "not here"));
    check(302, "", rejection(302, "the server responded with status 302"));
    let partial = "partial write: points beyond retention policy dropped=1";
    check(
        400,
        &format!("{{\"error\":{partial:?}}}"),
        Error::Partial { message: partial.into(), dropped: Some(1) },
    );
}

#[test]
fn only_transient_errors_are_retryable() {
    let check = |status: u16, message: &str, is_retryable: bool| {
        let mock = Mock::new(vec![http_response(status, "", &format!("{{\"error\":{message:?}}}"))]);
        let error = Client::new(&mock.url).retry_for(Duration::ZERO).write([point()]).unwrap_err();
        assert_eq!((error.is_retryable(), error.to_string().as_str()), (is_retryable, message));
    };
    check(500, "retention policy not found: year", false);
    check(500, "database not found: d", false);
    check(500, "journal record exceeded: 9 wanted, 8 allowed", false);
    check(503, "request buffer pool is full: need 9 bytes, limit 8 bytes", false);
    // Released servers use this older wording.
    check(503, "no room for 9 bytes of a request body; the pool has 8", false);
    check(413, "Request Entity Too Large", false);
    check(501, "Not Implemented", false);
    check(503, "request buffer pool is full: need 8 bytes, limit 8 bytes", true);
    check(503, "no room for 8 bytes of a request body; the pool has 8", true);
    check(503, "partial write", true);
    check(500, "partial write", true);
    check(503, "write failed: database not found: d", true);
    check(500, "engine: cache-max-memory-size exceeded: (9/8)", true);
    check(500, "timeout", true);
    check(502, "Bad Gateway", true);
    check(429, "Too Many Requests", true);
}

#[test]
fn early_rejection_of_a_large_write_is_reported() {
    let listener = Listener::new();
    let client = Client::new(&listener.url).retry_for(Duration::ZERO);
    // Even compressed, the body is larger than the socket buffers.
    let line = |n: u64| format!("m v={}\n", n.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let lines: String = (0..500_000).map(line).collect();
    let writing = thread::spawn(move || client.write_lines(&lines));
    let mut stream = listener.accept();
    BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
    stream.write_all(http_response(401, "", "no").as_bytes()).unwrap();
    drop(stream);
    assert_eq!(writing.join().unwrap(), Err(Error::Refused { status: 401, message: "no".into() }));
}

#[test]
fn retries_stop_at_the_time_limit() {
    let busy = http_response(503, "Retry-After: 3600\r\n", r#"{"error":"busy"}"#);
    let mock = Mock::new(vec![busy]);
    let error = Client::new(&mock.url).database("d").write([point()]).unwrap_err();
    let retry_after = Some(Duration::from_secs(3600));
    assert_eq!(error, Error::Unavailable { message: "busy".into(), status: Some(503), retry_after });

    let closed_port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let client = Client::new(&closed_port.to_string()).retry_for(Duration::ZERO);
    assert!(client.write([point()]).unwrap_err().is_retryable());
}

#[test]
fn invalid_point_or_url_sends_nothing() {
    let mock = Mock::new(vec![]);
    let client = Client::new(&mock.url).database("d");
    let result = client.write([point(), Point::new("")]);
    assert!(matches!(result, Err(Error::Invalid(_))), "{result:?}");
    assert!(mock.requests().is_empty());
    for address in ["", "http://", "http://a b", "ftp://127.0.0.1"] {
        let result = Client::new(address).write([point()]);
        assert!(matches!(result, Err(Error::Invalid(_))), "{address:?}: {result:?}");
    }
}
