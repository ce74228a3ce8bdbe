//! A complete write is stored even if its sender does not wait for the response.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use socket2::SockRef;

use crate::support::receiver::LOCALHOST_PEM;
use crate::support::tls::tls_client;
use crate::support::{Client, Node, WAIT_TIMEOUT, encode, free_port, wait_until};

/// A query that runs for minutes on the points that [`node_with_points`] writes.
const ENDLESS_QUERY: &str = "SELECT holt_winters_with_fit(mean(v), 10, 500) FROM slow \
                       WHERE time >= 0s AND time < 20000s GROUP BY time(100ms) FILL(previous)";

/// How a sender ends its connection.
#[derive(Debug, Clone, Copy)]
enum Disconnect {
    HalfClose,
    Close,
    Reset,
}

const DISCONNECTS: [Disconnect; 3] = [Disconnect::HalfClose, Disconnect::Close, Disconnect::Reset];

fn node_with_points(configuration: &str) -> Node {
    let node = Node::start(&format!("{configuration}\n[engine]\ncores = 1\n"));
    node.client().query("", "CREATE DATABASE db");
    assert_eq!(node.client().write("db=db", "slow v=1 1\nslow v=2 10000000000000\n").status, 204);
    node
}

fn post(path: &str, headers: &str, body: &str) -> String {
    format!("POST {path} HTTP/1.1\r\nHost: x\r\n{headers}Content-Length: {}\r\n\r\n{body}", body.len())
}

fn query(statements: &str) -> String {
    post(&format!("/query?db=db&q={}", encode(statements)), "", "")
}

/// Sends `text` and disconnects while the server is paused, so that it sees the data and the disconnect
/// together. Returns the socket if the connection is only half-closed.
fn send(node: &Node, address: &str, text: &str, disconnect: Disconnect) -> Option<TcpStream> {
    node.signal(libc::SIGSTOP);
    let mut stream = TcpStream::connect(address).expect("socket I/O failed");
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("socket I/O failed");
    stream.write_all(text.as_bytes()).expect("socket I/O failed");
    match disconnect {
        Disconnect::HalfClose => stream.shutdown(Shutdown::Write).expect("socket I/O failed"),
        Disconnect::Close => {}
        Disconnect::Reset => {
            SockRef::from(&stream).set_linger(Some(Duration::ZERO)).expect("socket I/O failed")
        }
    }
    let half_closed = matches!(disconnect, Disconnect::HalfClose).then_some(stream);
    node.signal(libc::SIGCONT);
    half_closed
}

fn read_response(mut stream: impl Read) -> String {
    let mut text = String::new();
    stream.read_to_string(&mut text).expect("socket I/O failed");
    text
}

fn wait_for_points(client: &Client, measurement: &str, count: usize) {
    client.query_until("db", &format!("SELECT count(*) FROM {measurement}"), &format!("[[0,{count}]]"));
}

/// Returns the ID of the running [`ENDLESS_QUERY`].
fn endless_query_id(client: &Client) -> Option<u64> {
    let json: serde_json::Value =
        serde_json::from_str(&client.query("", "SHOW QUERIES")).expect("response is not JSON");
    let rows = json["results"][0]["series"][0]["values"].as_array()?;
    rows.iter().find(|row| row[1].as_str().is_some_and(|text| text.contains("holt")))?[0].as_u64()
}

#[test]
fn http_writes_survive_a_hangup() {
    let port = free_port();
    let node = node_with_points(&format!(
        "[[opentsdb]]\nenabled = true\nbind-address = \"127.0.0.1:{port}\"\ndatabase = \"db\""
    ));
    let (client, opentsdb) = (node.client(), format!("127.0.0.1:{port}"));
    for disconnect in DISCONNECTS {
        let line = |time: usize| format!("{disconnect:?} value=1 {time}\n");
        let chunk = format!("{:x}\r\n{}\r\n0\r\n\r\n", line(4).len(), line(4));
        let put = format!(r#"{{"metric":"{disconnect:?}","timestamp":5,"value":1}}"#);
        let mut points = 0;
        for (address, text) in [
            (&client.address, post("/write?db=db", "", &line(1))),
            (&client.address, post("/api/v2/write?bucket=db", "", &line(2))),
            (&client.address, post("/write?db=db", "Expect: 100-continue\r\n", &line(3))),
            (
                &client.address,
                format!("POST /write?db=db HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n{chunk}"),
            ),
            (&opentsdb, post("/api/put", "", &put)),
            (&client.address, (10..15).map(|time| post("/write?db=db", "", &line(time))).collect()),
        ] {
            let requests = text.matches("POST ").count();
            if let Some(stream) = send(&node, address, &text, disconnect) {
                assert_eq!(read_response(stream).matches("HTTP/1.1 204 ").count(), requests, "{text}");
            }
            points += requests;
            wait_for_points(&client, &format!("{disconnect:?}"), points);
        }
    }
}

#[test]
fn a_truncated_body_stores_nothing() {
    let node = node_with_points("");
    let client = node.client();
    let text = post("/write?db=db", "", "cut v=1 1\ncut v=2 22");
    let stream = send(&node, &client.address, &text[..text.len() - 1], Disconnect::HalfClose).unwrap();
    assert!(read_response(stream).starts_with("HTTP/1.1 400 "));
    assert!(!client.query("db", "SHOW MEASUREMENTS").contains("cut"));
}

#[test]
fn hangup_completes_changes_and_cancels_the_following_select() {
    let node = node_with_points("");
    let client = node.client();
    for disconnect in [Disconnect::Close, Disconnect::Reset] {
        let statements = format!(
            "CREATE DATABASE {disconnect:?}; SELECT v INTO {disconnect:?} FROM slow; {ENDLESS_QUERY}"
        );
        // The write runs only after the endless query has ended.
        let text = query(&statements) + &post("/write?db=db", "", &format!("{disconnect:?} v=3 3"));
        send(&node, &client.address, &text, disconnect);
        wait_for_points(&client, &format!("{disconnect:?}"), 3);
        assert!(client.query("", "SHOW DATABASES").contains(&format!("{disconnect:?}")));
        wait_until("the query is cancelled", || endless_query_id(&client).is_none());
    }
}

#[test]
fn a_half_closed_client_gets_the_response_to_a_slow_query() {
    let node = node_with_points("");
    let client = node.client();
    let stream = send(&node, &client.address, &query(ENDLESS_QUERY), Disconnect::HalfClose).unwrap();
    // The server sends bytes early to find out whether a half-closed client is still reading.
    assert_eq!(
        stream.peek(&mut [0]).unwrap(),
        1,
        "the server did not probe the half-closed connection during the query"
    );
    client.query("", &format!("KILL QUERY {}", endless_query_id(&client).unwrap()));
    let text = read_response(stream);
    assert!(text.starts_with("HTTP/1.1 200 OK\r\n") && text.contains("query interrupted"), "{text}");
}

/// Sends a chunked query whose second statement is [`ENDLESS_QUERY`]. Returns the socket and the response up
/// to the first statement's result. That result must be read, because closing a socket with unread input
/// would reset the connection.
fn streaming_response(client: &Client, version: &str) -> (TcpStream, String) {
    let mut stream = TcpStream::connect(&client.address).expect("socket I/O failed");
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("socket I/O failed");
    let path = format!("/query?db=db&chunked=true&q={}", encode(&format!("SHOW DATABASES; {ENDLESS_QUERY}")));
    let request = post(&path, "", "").replace("HTTP/1.1", version);
    stream.write_all(request.as_bytes()).expect("socket I/O failed");
    wait_until("the query runs", || endless_query_id(client).is_some());
    let (mut text, mut buffer) = (String::new(), [0; 4096]);
    while !text.contains("}]}]}") {
        let count = stream.read(&mut buffer).expect("socket I/O failed");
        assert!(count > 0, "{text}");
        text += &String::from_utf8_lossy(&buffer[..count]);
    }
    (stream, text)
}

/// Decodes a chunked body, which must be complete.
fn dechunked(mut body: &str) -> String {
    let mut text = String::new();
    loop {
        let (size, rest) = body.split_once("\r\n").expect("missing chunk size");
        let (chunk, rest) = rest.split_at(usize::from_str_radix(size, 16).expect("invalid chunk size"));
        body = rest.strip_prefix("\r\n").expect("missing CRLF after a chunk");
        if chunk.is_empty() {
            return text;
        }
        text += chunk;
    }
}

#[test]
fn disconnect_between_chunks_cancels_the_query() {
    let node = node_with_points("");
    let client = node.client();
    for version in ["HTTP/1.1", "HTTP/1.0"] {
        drop(streaming_response(&client, version));
        wait_until("the query is cancelled", || endless_query_id(&client).is_none());
    }
}

#[test]
fn half_close_between_chunks_gets_the_complete_response() {
    let node = node_with_points("");
    let client = node.client();
    for version in ["HTTP/1.1", "HTTP/1.0"] {
        let (stream, start) = streaming_response(&client, version);
        stream.shutdown(Shutdown::Write).unwrap();
        assert_eq!(
            stream.peek(&mut [0]).unwrap(),
            1,
            "the server did not probe the half-closed connection during the query"
        );
        client.query("", &format!("KILL QUERY {}", endless_query_id(&client).unwrap()));
        let text = start + &read_response(stream);
        let body = text.split_once("\r\n\r\n").unwrap().1;
        let body = if version == "HTTP/1.1" { dechunked(body) } else { body.to_owned() };
        assert!(body.ends_with("query interrupted\"}]}\n"), "{text}");
        assert!(body.lines().all(|line| serde_json::from_str::<serde_json::Value>(line).is_ok()), "{text}");
    }
}

#[test]
fn disconnect_after_half_close_cancels_the_query() {
    let node = node_with_points("");
    let client = node.client();
    for is_streaming in [false, true] {
        let mut stream = match is_streaming {
            true => streaming_response(&client, "HTTP/1.1").0,
            false => send(&node, &client.address, &query(ENDLESS_QUERY), Disconnect::HalfClose).unwrap(),
        };
        if is_streaming {
            stream.shutdown(Shutdown::Write).unwrap();
        }
        assert!(
            stream.read(&mut [0; 4096]).unwrap() > 0,
            "the server did not probe the half-closed connection during the query"
        );
        drop(stream);
        wait_until("the query is cancelled", || endless_query_id(&client).is_none());
    }
}

#[test]
fn lines_survive_a_hangup_on_every_stream_listener() {
    let ports = [free_port(), free_port(), free_port()];
    let sections = ["tcp", "opentsdb", "graphite"].iter().zip(ports).map(|(name, port)| {
        format!(
            "[[{name}]]\nenabled = true\nbind-address = \"127.0.0.1:{port}\"\ndatabase = \"db\"\n\
             batch-timeout = \"50ms\"\n"
        )
    });
    let node = node_with_points(&sections.collect::<String>());
    for disconnect in DISCONNECTS {
        // The first lines make the listener send responses, which fails if the client has closed its socket.
        // The last line must be stored anyway.
        let texts = [
            format!("bad\n\nbad\n\n{disconnect:?} value=1 1\n"),
            format!("version\nversion\nversion\nput {disconnect:?} 1500000000 1\n"),
            format!("{disconnect:?} 1 1600000000\n"),
        ];
        for (at, (text, port)) in texts.iter().zip(ports).enumerate() {
            let _open = send(&node, &format!("127.0.0.1:{port}"), text, disconnect);
            wait_for_points(&node.client(), &format!("{disconnect:?}"), at + 1);
        }
    }
}

#[test]
fn writes_over_a_unix_socket_survive_a_hangup() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("socket");
    let node = node_with_points(&format!("unix-socket-enabled = true\nbind-socket = {path:?}"));
    let text: String = (0..5).map(|time| post("/write?db=db", "", &format!("m v=1 {time}"))).collect();
    UnixStream::connect(&path).unwrap().write_all(text.as_bytes()).unwrap();
    wait_for_points(&node.client(), "m", 5);
}

#[test]
fn writes_over_tls_survive_a_hangup() {
    let (directory, port) = (tempfile::tempdir().unwrap(), free_port());
    let path = directory.path().join("localhost.pem");
    std::fs::write(&path, LOCALHOST_PEM).unwrap();
    let node = node_with_points(&format!(
        "[[opentsdb]]\nenabled = true\nbind-address = \"127.0.0.1:{port}\"\ndatabase = \"db\"\n\
         tls-enabled = true\ncertificate = {path:?}"
    ));
    for disconnect in [Disconnect::HalfClose, Disconnect::Close] {
        let put = |time| {
            post("/api/put", "", &format!(r#"{{"metric":"{disconnect:?}","timestamp":{time},"value":1}}"#))
        };
        let socket = TcpStream::connect(("127.0.0.1", port)).unwrap();
        socket.set_nodelay(true).unwrap();
        let mut stream = rustls::StreamOwned::new(tls_client(LOCALHOST_PEM), socket);
        stream.write_all((1..=5).map(put).collect::<String>().as_bytes()).unwrap();
        stream.flush().unwrap();
        if matches!(disconnect, Disconnect::HalfClose) {
            stream.sock.shutdown(Shutdown::Write).unwrap();
            let mut text = String::new();
            // The server may close without a `close_notify`, as this client did.
            let _ = stream.read_to_string(&mut text);
            assert_eq!(text.matches("HTTP/1.1 204 ").count(), 5, "{text}");
        }
        drop(stream);
        wait_for_points(&node.client(), &format!("{disconnect:?}"), 5);
    }
}
