//! A mock server that sends canned responses in order and records the requests.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use flate2::read::GzDecoder;

pub struct Mock {
    pub url: String,
    serving: JoinHandle<Vec<RecordedRequest>>,
}

pub struct RecordedRequest {
    /// The request line.
    pub line: String,
    pub headers: String,
    /// The decompressed body.
    pub body: String,
}

impl Mock {
    /// Starts the server. Each of `responses` is a complete HTTP response.
    pub fn new(responses: Vec<String>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let serving = thread::spawn(move || {
            let serve = |response: String| {
                let (mut stream, _) = listener.accept().unwrap();
                let request = read_request(&mut BufReader::new(&stream));
                stream.write_all(response.as_bytes()).unwrap();
                request
            };
            responses.into_iter().map(serve).collect()
        });
        Self { url, serving }
    }

    /// Waits until all responses have been sent, and returns the requests.
    pub fn requests(self) -> Vec<RecordedRequest> {
        self.serving.join().unwrap()
    }
}

/// A server whose connections the test handles itself.
pub struct Listener {
    pub url: String,
    listener: TcpListener,
}

impl Listener {
    pub fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        Self { url: format!("http://{}", listener.local_addr().unwrap()), listener }
    }

    /// Waits for a connection. Reading from it fails after 20 seconds, so that a test cannot hang there.
    pub fn accept(&self) -> TcpStream {
        let (stream, _) = self.listener.accept().unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        stream
    }

    /// Waits for a connection and reads one request from it.
    pub fn request(&self) -> (TcpStream, RecordedRequest) {
        let stream = self.accept();
        let request = read_request(&mut BufReader::new(&stream));
        (stream, request)
    }
}

/// Formats an HTTP response that closes the connection.
pub fn http_response(status: u16, headers: &str, body: &str) -> String {
    let length = body.len();
    format!("HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n{body}")
}

pub fn read_request(stream: &mut impl BufRead) -> RecordedRequest {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert!(stream.read_line(&mut head).unwrap() > 0, "truncated request: {head}");
    }
    let (line, headers) = head.split_once("\r\n").unwrap();
    let headers = headers.to_lowercase();
    let header = |name: &str| headers.lines().find_map(|line| line.strip_prefix(name));
    let length = header("content-length: ").map_or(0, |length| length.parse().unwrap());
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).unwrap();
    let mut body = String::new();
    match header("content-encoding: ") {
        Some(_) => GzDecoder::new(bytes.as_slice()).read_to_string(&mut body).unwrap(),
        None => bytes.as_slice().read_to_string(&mut body).unwrap(),
    };
    RecordedRequest { line: line.to_owned(), headers, body }
}
