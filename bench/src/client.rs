//! A minimal blocking HTTP/1.1 client with keep-alive, Content-Length and chunked responses.
//!
//! It is hand-written so that its overhead is small and known. It supports only the responses that the
//! benchmarked servers send.

use std::io::{self, BufRead, BufReader, ErrorKind, Write};
use std::net::TcpStream;
use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// The socket read and write timeout.
const TIMEOUT: Duration = Duration::from_secs(300);

const READ_BUFFER_BYTES: usize = 256 << 10;

pub struct Client {
    address: String,
    stream: Option<BufReader<TcpStream>>,
}

pub struct Response {
    pub status: u16,
    pub body: Vec<u8>,
    /// The `Retry-After` header, in seconds.
    pub retry_after: Option<u64>,
}

impl Response {
    /// Returns the status and the body, for an error message.
    pub fn describe(&self) -> String {
        format!("{}: {}", self.status, String::from_utf8_lossy(&self.body))
    }
}

/// The parts of a response's status line and headers that callers need.
struct ResponseHead {
    status: u16,
    retry_after: Option<u64>,
}

impl Client {
    pub fn new(address: &str) -> Self {
        Self { address: address.to_owned(), stream: None }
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
    ) -> io::Result<ResponseHead> {
        if self.stream.is_none() {
            let stream = TcpStream::connect(&self.address)?;
            stream.set_nodelay(true)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            stream.set_write_timeout(Some(TIMEOUT))?;
            self.stream = Some(BufReader::with_capacity(READ_BUFFER_BYTES, stream));
        }
        let stream = self.stream.as_mut().expect("BUG: the stream must be connected here");
        stream.get_mut().write_all(head.as_bytes())?;
        stream.get_mut().write_all(body)?;
        read_response(stream, on_chunk)
    }
}

fn read_response(stream: &mut dyn BufRead, on_chunk: &mut dyn FnMut(&[u8])) -> io::Result<ResponseHead> {
    let mut head = Vec::new();
    while httparse::Response::new(&mut [httparse::EMPTY_HEADER; 64])
        .parse(&head)
        .is_ok_and(|it| it.is_partial())
    {
        if stream.read_until(b'\n', &mut head)? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
    }
    let mut headers = [httparse::EMPTY_HEADER; 64];
    let mut response = httparse::Response::new(&mut headers);
    response.parse(&head).map_err(io::Error::other)?;
    let find = |name: &str| {
        let header = response.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name));
        header.map(|header| String::from_utf8_lossy(header.value).into_owned()).unwrap_or_default()
    };
    let status = response.code.unwrap_or(0);
    if find("transfer-encoding").contains("chunked") {
        loop {
            let mut line = String::new();
            if stream.read_line(&mut line)? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            let digits = line.split(';').next().unwrap_or("").trim();
            let size = usize::from_str_radix(digits, 16).map_err(io::Error::other)?;
            stream_body(stream, size, on_chunk)?;
            stream_body(stream, "\r\n".len(), &mut |_| {})?;
            if size == 0 {
                break;
            }
        }
    } else if status != 204 {
        stream_body(stream, find("content-length").parse().unwrap_or(0), on_chunk)?;
    }
    Ok(ResponseHead { status, retry_after: find("retry-after").parse().ok() })
}

/// Passes the next `left` bytes to `on_chunk` as they arrive.
fn stream_body(stream: &mut dyn BufRead, mut left: usize, on_chunk: &mut dyn FnMut(&[u8])) -> io::Result<()> {
    while left > 0 {
        let unread = match stream.fill_buf() {
            // A read with a timeout is interrupted when the process is stopped and resumed. Retry it.
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Ok([]) => return Err(ErrorKind::UnexpectedEof.into()),
            result => result?,
        };
        let available = unread.len().min(left);
        on_chunk(&unread[..available]);
        stream.consume(available);
        left -= available;
    }
    Ok(())
}

/// Percent-encodes a query parameter.
pub fn encode(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, ESCAPED).to_string()
}
