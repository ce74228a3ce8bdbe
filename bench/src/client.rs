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
    incoming: Incoming,
}

pub struct Answer {
    pub status: u16,
    pub body: Vec<u8>,
    /// The `Retry-After` header, in seconds.
    pub retry_after: Option<u64>,
}

struct Head {
    status: u16,
    retry_after: Option<u64>,
}

impl Client {
    pub fn new(address: &str) -> Self {
        Self { address: address.to_owned(), stream: None, incoming: Incoming::default() }
    }

    pub fn get(&mut self, path: &str) -> Result<Answer, String> {
        self.collected("GET", path, "", b"")
    }

    pub fn post(&mut self, path: &str, headers: &str, body: &[u8]) -> Result<Answer, String> {
        self.collected("POST", path, headers, body)
    }

    /// Sends a POST request, passes the response body to `on_chunk` as it arrives, and returns the status.
    /// Use this for responses that may not fit in memory.
    pub fn post_streaming(
        &mut self,
        path: &str,
        headers: &str,
        body: &[u8],
        piece: &mut dyn FnMut(&[u8]),
    ) -> Result<u16, String> {
        self.request("POST", path, headers, body, piece).map(|head| head.status)
    }

    /// Executes an InfluxQL statement and returns the response body.
    pub fn query(&mut self, database: &str, statement: &str) -> Result<String, String> {
        let path = format!("/query?db={}&q={}", encode(database), encode(statement));
        let answer = self.post(&path, "", b"")?;
        let text = String::from_utf8_lossy(&answer.body).into_owned();
        if answer.status == 200 { Ok(text) } else { Err(format!("{}: {text}", answer.status)) }
    }

    fn collected(&mut self, method: &str, path: &str, headers: &str, body: &[u8]) -> Result<Answer, String> {
        let mut answer = Vec::new();
        let head = self.request(method, path, headers, body, &mut |piece| answer.extend_from_slice(piece))?;
        Ok(Answer { status: head.status, body: answer, retry_after: head.retry_after })
    }

    fn request(
        &mut self,
        method: &str,
        path: &str,
        headers: &str,
        body: &[u8],
        piece: &mut dyn FnMut(&[u8]),
    ) -> Result<Head, String> {
        let head = format!(
            "{method} {path} HTTP/1.1\r\nHost: {}\r\nContent-Length: {}\r\n{headers}\r\n",
            self.address,
            body.len()
        );
        let fresh = self.stream.is_none();
        match self.exchange(&head, body, piece) {
            Err(_) if !fresh => {
                // The server may have closed the idle connection.
                self.stream = None;
                self.exchange(&head, body, piece)
            }
            result => result,
        }
        .map_err(|error| {
            self.stream = None;
            format!("{}: {error}", self.address)
        })
    }

    fn exchange(&mut self, head: &str, body: &[u8], piece: &mut dyn FnMut(&[u8])) -> std::io::Result<Head> {
        if self.stream.is_none() {
            let stream = TcpStream::connect(&self.address)?;
            stream.set_nodelay(true)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.set_write_timeout(Some(TIMEOUT))?;
            self.stream = Some(stream);
            self.incoming.clear();
        }
        let stream = self.stream.as_mut().expect("connected above");
        stream.write_all(head.as_bytes())?;
        stream.write_all(body)?;
        read_answer(stream, &mut self.incoming, piece)
    }
}

fn read_answer(
    stream: &mut TcpStream,
    incoming: &mut Incoming,
    piece: &mut dyn FnMut(&[u8]),
) -> std::io::Result<Head> {
    let (head_bytes, status, length, chunked, retry_after) = loop {
        let mut headers = [httparse::EMPTY_HEADER; 64];
        let mut response = httparse::Response::new(&mut headers);
        match response.parse(incoming.here()).map_err(std::io::Error::other)? {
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
    incoming.take(head_bytes);
    if chunked {
        loop {
            let line = loop {
                match incoming.here().windows(2).position(|pair| pair == b"\r\n") {
                    Some(at) => break at,
                    None => incoming.fill(stream)?,
                }
            };
            let text = String::from_utf8_lossy(&incoming.here()[..line]).into_owned();
            let size = usize::from_str_radix(text.split(';').next().unwrap_or("").trim(), 16)
                .map_err(std::io::Error::other)?;
            incoming.take(line + 2);
            hand_on(stream, incoming, size, piece)?;
            while incoming.here().len() < 2 {
                incoming.fill(stream)?;
            }
            incoming.take(2);
            if size == 0 {
                break;
            }
        }
    } else {
        let length = if status == 204 { 0 } else { length.unwrap_or(0) };
        hand_on(stream, incoming, length, piece)?;
    }
    Ok(Head { status, retry_after })
}

/// Passes the next `left` bytes to `on_chunk` as they arrive.
fn hand_on(
    stream: &mut TcpStream,
    incoming: &mut Incoming,
    mut left: usize,
    piece: &mut dyn FnMut(&[u8]),
) -> std::io::Result<()> {
    while left > 0 {
        if incoming.here().is_empty() {
            incoming.fill(stream)?;
        }
        let here = incoming.here().len().min(left);
        piece(&incoming.here()[..here]);
        incoming.take(here);
        left -= here;
    }
    Ok(())
}

/// Received bytes that have not been consumed. The backing memory is zeroed once, not on every read.
#[derive(Default)]
struct Incoming {
    bytes: Vec<u8>,
    /// The unconsumed bytes are `bytes[start..end]`.
    start: usize,
    end: usize,
}

/// The minimum free space for each read.
const READ_BYTES: usize = 256 * 1024;

impl Incoming {
    fn here(&self) -> &[u8] {
        &self.bytes[self.start..self.end]
    }

    fn take(&mut self, bytes: usize) {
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
                // This happens when the process is stopped and resumed.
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
