//! A minimal blocking HTTP/1.1 client with keep-alive, Content-Length and chunked responses.
//!
//! It is hand-written so that its overhead is small and known. It supports only the responses that the
//! benchmarked servers send.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

/// The socket read and write timeout.
const TIMEOUT: Duration = Duration::from_secs(300);

pub struct Client {
    address: String,
    stream: Option<TcpStream>,
    incoming: ReadBuffer,
}

pub struct Response {
    pub status: u16,
    pub body: Vec<u8>,
    /// The `Retry-After` header, in seconds.
    pub retry_after: Option<u64>,
}

/// The parts of a response's status line and headers that callers need.
struct ResponseHead {
    status: u16,
    retry_after: Option<u64>,
}

impl Client {
    pub fn new(address: &str) -> Self {
        Self { address: address.to_owned(), stream: None, incoming: ReadBuffer::default() }
    }

    pub fn get(&mut self, path: &str) -> Result<Response, String> {
        self.request_buffered("GET", path, "", b"")
    }

    pub fn post(&mut self, path: &str, headers: &str, body: &[u8]) -> Result<Response, String> {
        self.request_buffered("POST", path, headers, body)
    }

    /// Sends a POST request, passes the response body to `on_chunk` as it arrives, and returns the status.
    /// Use this for responses that may not fit in memory.
    pub fn post_streaming(
        &mut self,
        path: &str,
        headers: &str,
        body: &[u8],
        on_chunk: &mut dyn FnMut(&[u8]),
    ) -> Result<u16, String> {
        self.request("POST", path, headers, body, on_chunk).map(|head| head.status)
    }

    /// Executes an InfluxQL statement and returns the response body.
    pub fn query(&mut self, database: &str, statement: &str) -> Result<String, String> {
        let path = format!("/query?db={}&q={}", encode(database), encode(statement));
        let response = self.post(&path, "", b"")?;
        let text = String::from_utf8_lossy(&response.body).into_owned();
        if response.status == 200 { Ok(text) } else { Err(format!("{}: {text}", response.status)) }
    }

    fn request_buffered(
        &mut self,
        method: &str,
        path: &str,
        headers: &str,
        body: &[u8],
    ) -> Result<Response, String> {
        let mut response_body = Vec::new();
        let head =
            self.request(method, path, headers, body, &mut |chunk| response_body.extend_from_slice(chunk))?;
        Ok(Response { status: head.status, body: response_body, retry_after: head.retry_after })
    }

    fn request(
        &mut self,
        method: &str,
        path: &str,
        headers: &str,
        body: &[u8],
        on_chunk: &mut dyn FnMut(&[u8]),
    ) -> Result<ResponseHead, String> {
        let head = format!(
            "{method} {path} HTTP/1.1\r\nHost: {}\r\nContent-Length: {}\r\n{headers}\r\n",
            self.address,
            body.len()
        );
        let is_new_connection = self.stream.is_none();
        match self.exchange(&head, body, on_chunk) {
            Err(_) if !is_new_connection => {
                // The server may have closed the idle connection.
                self.stream = None;
                self.exchange(&head, body, on_chunk)
            }
            result => result,
        }
        .map_err(|error| {
            self.stream = None;
            format!("HTTP request to {} failed: {error}", self.address)
        })
    }

    fn exchange(
        &mut self,
        head: &str,
        body: &[u8],
        on_chunk: &mut dyn FnMut(&[u8]),
    ) -> std::io::Result<ResponseHead> {
        if self.stream.is_none() {
            let stream = TcpStream::connect(&self.address)?;
            stream.set_nodelay(true)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.set_write_timeout(Some(TIMEOUT))?;
            self.stream = Some(stream);
            self.incoming.clear();
        }
        let stream = self.stream.as_mut().expect("BUG: the stream must be connected here");
        stream.write_all(head.as_bytes())?;
        stream.write_all(body)?;
        read_response(stream, &mut self.incoming, on_chunk)
    }
}

fn read_response(
    stream: &mut TcpStream,
    incoming: &mut ReadBuffer,
    on_chunk: &mut dyn FnMut(&[u8]),
) -> std::io::Result<ResponseHead> {
    let (head_bytes, status, length, chunked, retry_after) = loop {
        let mut headers = [httparse::EMPTY_HEADER; 64];
        let mut response = httparse::Response::new(&mut headers);
        match response.parse(incoming.unread()).map_err(std::io::Error::other)? {
            httparse::Status::Complete(head) => {
                let find = |name: &str| {
                    response
                        .headers
                        .iter()
                        .find(|header| header.name.eq_ignore_ascii_case(name))
                        .map(|header| String::from_utf8_lossy(header.value).into_owned())
                };
                let length = find("content-length").and_then(|text| text.parse::<usize>().ok());
                let chunked = find("transfer-encoding").is_some_and(|text| text.contains("chunked"));
                let retry = find("retry-after").and_then(|text| text.parse().ok());
                break (head, response.code.unwrap_or(0), length, chunked, retry);
            }
            httparse::Status::Partial => incoming.fill(stream)?,
        }
    };
    incoming.consume(head_bytes);
    if chunked {
        loop {
            let line_len = loop {
                match incoming.unread().windows(2).position(|pair| pair == b"\r\n") {
                    Some(at) => break at,
                    None => incoming.fill(stream)?,
                }
            };
            let text = String::from_utf8_lossy(&incoming.unread()[..line_len]).into_owned();
            let size = usize::from_str_radix(text.split(';').next().unwrap_or("").trim(), 16)
                .map_err(std::io::Error::other)?;
            incoming.consume(line_len + 2);
            stream_body(stream, incoming, size, on_chunk)?;
            while incoming.unread().len() < 2 {
                incoming.fill(stream)?;
            }
            incoming.consume(2);
            if size == 0 {
                break;
            }
        }
    } else {
        let length = if status == 204 { 0 } else { length.unwrap_or(0) };
        stream_body(stream, incoming, length, on_chunk)?;
    }
    Ok(ResponseHead { status, retry_after })
}

/// Passes the next `remaining` bytes to `on_chunk` as they arrive.
fn stream_body(
    stream: &mut TcpStream,
    incoming: &mut ReadBuffer,
    mut remaining: usize,
    on_chunk: &mut dyn FnMut(&[u8]),
) -> std::io::Result<()> {
    while remaining > 0 {
        if incoming.unread().is_empty() {
            incoming.fill(stream)?;
        }
        let available = incoming.unread().len().min(remaining);
        on_chunk(&incoming.unread()[..available]);
        incoming.consume(available);
        remaining -= available;
    }
    Ok(())
}

/// Received bytes that have not been consumed. The backing memory is zeroed once, not on every read.
#[derive(Default)]
struct ReadBuffer {
    bytes: Vec<u8>,
    /// The unconsumed bytes are `bytes[start..end]`.
    start: usize,
    end: usize,
}

/// The minimum free space for each read.
const READ_BYTES: usize = 256 * 1024;

impl ReadBuffer {
    fn unread(&self) -> &[u8] {
        &self.bytes[self.start..self.end]
    }

    fn consume(&mut self, bytes: usize) {
        self.start += bytes;
    }

    fn clear(&mut self) {
        (self.start, self.end) = (0, 0);
    }

    /// Blocks until more bytes arrive.
    fn fill(&mut self, stream: &mut TcpStream) -> std::io::Result<()> {
        if self.start > 0 {
            self.bytes.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        if self.bytes.len() < self.end + READ_BYTES {
            self.bytes.resize(self.end + READ_BYTES, 0);
        }
        let read = loop {
            match stream.read(&mut self.bytes[self.end..]) {
                // A read with a timeout is interrupted when the process is stopped and resumed. Retry it.
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                read => break read?,
            }
        };
        self.end += read;
        if read == 0 { Err(std::io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
    }
}

/// Percent-encodes a query parameter.
pub fn encode(text: &str) -> String {
    text.bytes()
        .map(|byte| match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => (byte as char).to_string(),
            byte => format!("%{byte:02X}"),
        })
        .collect()
}
