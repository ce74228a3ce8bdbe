//! Rejected and unusual HTTP requests: the client receives the reason, and the connection stays usable.

use std::io::{Read, Write};
use std::net::{TcpStream, UdpSocket};
use std::time::Duration;

use crate::support::{Node, free_port, wait_until};

fn connect(node: &Node) -> TcpStream {
    let stream = TcpStream::connect(node.client().address).expect("failed to connect");
    stream.set_read_timeout(Some(Duration::from_secs(20))).expect("failed to set the timeout");
    stream
}

/// Reads from `stream` until the received data ends with `ending`.
fn read_response(stream: &mut TcpStream, ending: &str) -> String {
    let (mut received, mut chunk) = (Vec::new(), [0; 1024]);
    while !received.ends_with(ending.as_bytes()) {
        let count = stream.read(&mut chunk).expect("failed to read the response");
        assert!(count > 0, "closed after {}", String::from_utf8_lossy(&received));
        received.extend_from_slice(&chunk[..count]);
    }
    String::from_utf8(received).expect("invalid UTF-8")
}

#[test]
fn connection_is_reusable_after_a_rejected_write() {
    let node = Node::start("");
    let mut stream = connect(&node);
    for path in [
        "/write?db=missing",
        "/write",
        "/write?db=missing&precision=x",
        "/wrte",
        "/api/v2/write?bucket=missing",
    ] {
        let head = format!("POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: 100000\r\n\r\n");
        stream.write_all(head.as_bytes()).expect("failed to write to the socket");
        // Send the body in a separate packet.
        std::thread::sleep(Duration::from_millis(20));
        stream.write_all(&[b'x'; 100_000]).expect("failed to write to the socket");
        let response = read_response(&mut stream, "\n");
        assert!(
            response.starts_with("HTTP/1.1 40") && !response.contains("onnection: close"),
            "{path}: {response}"
        );
        stream
            .write_all(b"POST /query?q=SHOW+DATABASES HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n")
            .expect("failed to write to the socket");
        assert!(read_response(&mut stream, "\n").contains("\"databases\""), "{path}");
    }
}

#[test]
fn client_receives_error_after_large_rejected_body() {
    let node = Node::start("");
    let mut stream = connect(&node);
    let length = 30_000_000;
    let head = format!("POST /write?db=missing HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n");
    stream.write_all(head.as_bytes()).expect("failed to write to the socket");
    // Like most HTTP libraries, send the whole body before reading the response.
    stream.write_all(&vec![b'x'; length]).expect("failed to send the body");
    let response = read_response(&mut stream, "\n");
    assert!(response.starts_with("HTTP/1.1 404") && response.contains("Connection: close"), "{response}");
    assert!(response.contains(r#"database not found: \"missing\""#), "{response}");
    assert_eq!(stream.read(&mut [0; 10]).expect("failed to read to the end of the stream"), 0);
}

#[test]
fn error_format_follows_the_accept_header() {
    let node = Node::start("");
    let client = node.client();
    for (accept, path, content_type, body) in [
        ("application/csv", "/write?db=no", "text/csv", "error\n\"database not found: \"\"no\"\"\"\n"),
        ("text/csv", "/query", "text/csv", "error\n\"missing required parameter \"\"q\"\"\"\n"),
        (
            "*/*",
            "/query?pretty=true",
            "application/json",
            "{\n    \"error\": \"missing required parameter \\\"q\\\"\"\n}\n",
        ),
        (
            "application/x-msgpack",
            "/write?db=no",
            "application/x-msgpack",
            "\u{81}\u{a5}error\u{b8}database not found: \"no\"",
        ),
    ] {
        let (reply, bytes) = client.request_bytes("POST", path, &[("Accept", accept)], b"");
        assert_eq!(reply.header("content-type"), Some(content_type), "{accept}");
        // Decode as Latin-1 so that binary bodies can be compared.
        assert_eq!(bytes.iter().map(|byte| *byte as char).collect::<String>(), body, "{accept}");
    }
}

#[test]
fn unescaped_characters_in_urls_are_accepted() {
    let node = Node::start("");
    for (request, expected) in [
        ("POST /query?q=CREATE+DATABASE+\"plant-1\"", r#"{"results":[{"statement_id":0}]}"#),
        (
            "GET /query?db=plant-1&q=SELECT+*+FROM+a+WHERE+time>0+AND+s='é'",
            r#"{"results":[{"statement_id":0}]}"#,
        ),
        ("GET /query?x=#&q=SHOW+DATABASES", r#"[["plant-1"]]"#),
        ("GET /query?q=\u{feff}SHOW+DATABASES", r#"[["plant-1"]]"#),
    ] {
        let mut stream = connect(&node);
        stream
            .write_all(format!("{request} HTTP/1.1\r\nHost: x\r\n\r\n").as_bytes())
            .expect("failed to write to the socket");
        let response = read_response(&mut stream, "\n");
        assert!(response.starts_with("HTTP/1.1 200") && response.contains(expected), "{request}: {response}");
    }
}

#[test]
fn write_without_content_length_is_rejected() {
    let node = Node::start("");
    node.client().query("", "CREATE DATABASE db");
    for path in ["/write?db=db", "/api/v2/write?bucket=db", "/api/v1/prom/write?db=db"] {
        let mut stream = connect(&node);
        stream
            .write_all(format!("POST {path} HTTP/1.0\r\n\r\nm v=1").as_bytes())
            .expect("failed to write to the socket");
        let response = read_response(&mut stream, "\n");
        assert!(response.starts_with("HTTP/1.0 411 Length Required"), "{path}: {response}");
    }
}

#[test]
fn precision_us_means_nanoseconds_as_in_influxdb() {
    let node = Node::start("");
    let client = node.client();
    client.query("", "CREATE DATABASE db");
    assert_eq!(client.write("db=db&precision=us", "m v=1 1600000000000000001").status, 204);
    assert_eq!(client.write("db=db&precision=u", "m v=2 1600000000000000").status, 204);
    assert!(
        client.query("db", "SELECT v FROM m").contains("[[1600000000000000000,2],[1600000000000000001,1]]")
    );
}

/// Covers every input that accepts line protocol.
#[test]
fn crlf_and_byte_order_mark_are_accepted() {
    let (udp, tcp) = (free_port(), free_port());
    let section = |name: &str, port: u16| {
        format!(
            "[[{name}]]\nenabled = true\nbind-address = \"127.0.0.1:{port}\"\ndatabase = \"{name}\"\n\
             batch-timeout = \"50ms\"\n"
        )
    };
    let node = Node::start(&(section("udp", udp) + &section("tcp", tcp)));
    let client = node.client();
    client.query("", "CREATE DATABASE tcp; CREATE DATABASE v1; CREATE DATABASE v2");
    let text = "\u{feff}door,room=hall state=\"open\" 1\r\n\r\npower watts=412i 1\r\nlog s=\"a\r\nb\" 1\r\n";
    assert_eq!(client.write("db=v1", text).status, 204);
    assert_eq!(client.request("POST", "/api/v2/write?bucket=v2", &[], text.as_bytes()).status, 204);
    UdpSocket::bind("127.0.0.1:0")
        .expect("failed to bind a socket")
        .send_to(text.as_bytes(), ("127.0.0.1", udp))
        .expect("failed to write to the socket");
    let mut stream = TcpStream::connect(("127.0.0.1", tcp)).expect("failed to connect");
    stream.write_all(text.as_bytes()).expect("failed to write to the socket");
    drop(stream);
    for database in ["v1", "v2", "udp", "tcp"] {
        let query = || {
            client.query(
                database,
                "SELECT * FROM door; SELECT * FROM power; SELECT * FROM log; SHOW MEASUREMENTS",
            )
        };
        wait_until("all lines are stored", || {
            query().contains("\"measurements\"") && query().contains("\"log\"")
        });
        let response = query();
        for expected in
            [r#"[[1,"hall","open"]]"#, "[[1,412]]", r#"[[1,"a\r\nb"]]"#, r#"[["door"],["log"],["power"]]"#]
        {
            assert!(response.contains(expected), "{database}: {response}");
        }
    }
}
