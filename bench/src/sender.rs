//! Sends write requests over HTTP or TCP.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;

use crate::client::Client;

/// The header of a body from [`gzip`].
pub const GZIP_HEADER: &str = "Content-Encoding: gzip\r\n";

pub fn gzip(body: &[u8], level: Compression) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), level);
    encoder.write_all(body).and_then(|()| encoder.finish()).expect("BUG: compressing to memory cannot fail")
}

/// A connection that sends request bodies.
pub enum Sender {
    Http { client: Client, path: String, headers: &'static str },
    Tcp { address: String, stream: Option<BufReader<TcpStream>> },
}

impl Sender {
    /// Sends one body and waits for the acknowledgement. Retries while the server responds with 503.
    pub fn send(&mut self, body: &[u8], retries: &mut u64) -> Result<(), String> {
        match self {
            Self::Http { client, path, headers } => loop {
                let response = client.post(path, headers, body)?;
                match response.status {
                    200 | 204 => return Ok(()),
                    503 => {
                        *retries += 1;
                        let wait = response.retry_after.map_or(100, |seconds| (seconds * 1_000).min(1_000));
                        std::thread::sleep(Duration::from_millis(wait));
                    }
                    _ => return Err(format!("write failed with status {}", response.describe())),
                }
            },
            Self::Tcp { address, stream } => {
                if stream.is_none() {
                    let connected = TcpStream::connect(&*address).map_err(|error| error.to_string())?;
                    *stream = Some(BufReader::new(connected));
                }
                let stream = stream.as_mut().expect("BUG: the stream must be connected here");
                let mut response = String::new();
                stream
                    .get_mut()
                    .write_all(body)
                    .and_then(|()| stream.get_mut().write_all(b"\n"))
                    .and_then(|()| stream.read_line(&mut response))
                    .map_err(|error| error.to_string())?;
                if response.starts_with("ok ") { Ok(()) } else { Err(response) }
            }
        }
    }
}
