//! Tests of requests against a mock server.

use std::io::Read;

use super::*;
use crate::response::QueryResponse;

/// Starts a mock server that sends a fixed response to one request and waits for the client to
/// disconnect. Its thread returns the request.
fn server(response: &'static str) -> (Connection, std::thread::JoinHandle<String>) {
    server_with(response, WaitHooks::default(), || ())
}

/// Starts a mock server like [`server`] that calls `after_response` once it has responded.
fn server_with(
    response: &'static str,
    wait_hooks: WaitHooks,
    after_response: impl FnOnce() + Send + 'static,
) -> (Connection, std::thread::JoinHandle<String>) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = Address::parse(&listener.local_addr().unwrap().to_string(), false).unwrap();
    let server_thread = std::thread::spawn(move || {
        use std::io::Write;
        let (mut stream, _) = listener.accept().unwrap();
        let mut received = [0; 4096];
        let count = stream.read(&mut received).unwrap();
        stream.write_all(response.as_bytes()).unwrap();
        after_response();
        // Drain any request body until the client disconnects.
        while stream.read(&mut [0; 4096]).is_ok_and(|count| count > 0) {}
        String::from_utf8_lossy(&received[..count]).into_owned()
    });
    let target =
        Target { address, unix: None, unsafe_ssl: false, username: "u".into(), password: "p:ä".into() };
    (Connection::new(target, wait_hooks), server_thread)
}

#[test]
fn chunked_response_yields_each_chunk() {
    let (connection, server_thread) = server(
        "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nTransfer-Encoding: chunked\r\n\r\n\
         30\r\n{\"results\":[{\"statement_id\":0,\"partial\":true}]}\n\r\n\
         2d\r\n{\"results\":[{\"statement_id\":0,\"error\":\"e\"}]}\n\r\n0\r\n\r\n",
    );
    let request = QueryRequest { text: "SELECT 'é'".into(), chunked: true, ..QueryRequest::default() };
    let chunks: Vec<QueryResponse> = connection.query(&request).unwrap().map(Result::unwrap).collect();
    assert_eq!(chunks.len(), 2);
    assert_eq!(chunks[1].first_error(), Some("e"));
    drop(connection);
    let received = server_thread.join().unwrap();
    assert!(received.starts_with("POST /query?db=&chunked=true HTTP/1.1\r\n"), "{received}");
    assert!(received.to_lowercase().contains("authorization: basic dtpwosok\r\n"), "{received}");
}

#[test]
fn response_that_ends_between_chunks_is_an_error() {
    let check = |text: &str, body: &str, is_complete: bool| {
        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        let request = QueryRequest { text: text.into(), chunked: true, ..QueryRequest::default() };
        assert_eq!(server(response.leak()).0.query_buffered(&request).is_ok(), is_complete, "{text}: {body}");
    };
    check("SHOW USERS", "", false);
    check("SHOW USERS", r#"{"results":[{"partial":true}]}"#, false);
    check("SHOW USERS", r#"{"results":[{"partial":true}]}{"results":[{}]}"#, true);
    check("SHOW USERS; SHOW USERS", r#"{"results":[{}]}"#, false);
    check("SHOW USERS; SHOW USERS", r#"{"results":[{"error":"e"}]}"#, true);
    check("NEWER SYNTAX", r#"{"results":[{"partial":true}]}"#, false);
}

#[test]
fn response_that_is_cut_off_is_explained() {
    let (connection, _server_thread) = server("HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n{\"res");
    let message = connection.query_buffered(&QueryRequest::default()).unwrap_err().to_string();
    assert!(message.contains("The result is incomplete") && !message.contains("column"), "{message}");
    let message = response_stream::cut_off("reset", Duration::from_secs(130)).to_string();
    assert!(message.contains("blocked for 130 s"), "{message}");
}

#[test]
fn non_json_error_body_is_reported() {
    let (connection, _server_thread) =
        server("HTTP/1.1 404 Not Found\r\nContent-Type: text/plain\r\nContent-Length: 9\r\n\r\nnot here\n");
    let response = connection.query_buffered(&QueryRequest::default()).unwrap();
    assert_eq!(response.first_error(), Some("not here"));
}

#[test]
fn ctrl_c_aborts_request_and_closes_connection() {
    let wait_hooks = WaitHooks::default();
    let interrupt = wait_hooks.interrupt.clone();
    let (connection, server_thread) = server_with("", wait_hooks, move || interrupt.set());
    assert!(matches!(connection.query(&QueryRequest::default()), Err(RequestError::Interrupted)));
    server_thread.join().unwrap();
}

#[test]
fn ctrl_c_aborts_partially_read_response() {
    let (connection, server_thread) = server(
        "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nTransfer-Encoding: chunked\r\n\r\n\
         30\r\n{\"results\":[{\"statement_id\":0,\"partial\":true}]}\n\r\n",
    );
    let mut chunks = connection.query(&QueryRequest { chunked: true, ..QueryRequest::default() }).unwrap();
    assert!(chunks.next().unwrap().is_ok());
    connection.wait_hooks.interrupt.set();
    assert!(matches!(chunks.next(), Some(Err(RequestError::Interrupted))));
    drop(chunks);
    server_thread.join().unwrap();
}
