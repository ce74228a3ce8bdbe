//! Reads an object, and resumes at the same offset of the same version if the connection breaks.

use std::io::{self, Read};

use ureq::BodyReader;
use ureq::http::Method;

use super::client::{Client, Request};
use super::error::{S3Error, S3Result};

pub(super) struct Download<'a> {
    client: &'a Client,
    key: String,
    etag: String,
    pub length: u64,
    offset: u64,
    /// The rest of the object, or `None` after a failure.
    body: Option<BodyReader<'static>>,
}

impl<'a> Download<'a> {
    /// Returns `None` if the object does not exist.
    pub(super) fn start(client: &'a Client, key: &str) -> S3Result<Option<Self>> {
        client.get(key, |response| {
            let (etag, length) = (response.etag()?, response.content_length()?);
            let body = Some(response.into_reader());
            Ok(Self { client, key: key.to_owned(), etag, length, offset: 0, body })
        })
    }

    fn resume(&self) -> S3Result<BodyReader<'static>> {
        let request = Request::object(Method::GET, &self.key)
            .header("range", format!("bytes={}-", self.offset))
            .header("if-match", format!("\"{}\"", self.etag));
        let replaced = || S3Error::Permanent("the object was replaced during the download".to_owned());
        let response = match self.client.send_once(&request) {
            Err(S3Error::Response { status: 412, .. }) => return Err(replaced()),
            result => result?,
        };
        // A server or proxy may ignore either header.
        if response.etag()? != self.etag {
            return Err(replaced());
        }
        let range = format!("bytes {}-{}/{}", self.offset, self.length - 1, self.length);
        if self.offset > 0 && response.header("Content-Range") != Some(&range) {
            return Err(S3Error::invalid_response(
                "the server did not resume the download at the requested offset",
            ));
        }
        Ok(response.into_reader())
    }

    fn read_once(&mut self, buffer: &mut [u8]) -> S3Result<usize> {
        let mut body = self.body.take().map_or_else(|| self.resume(), Ok)?;
        let count = body.read(buffer).map_err(ureq::Error::from)?;
        if count == 0 {
            return Err(S3Error::Connection("the download ended early".to_owned()));
        }
        self.offset += count as u64;
        if self.offset == self.length {
            // The connection returns to the pool when its reader sees the end.
            let _ = body.read(&mut [0]);
        }
        self.body = Some(body);
        Ok(count)
    }
}

impl Read for Download<'_> {
    /// Each call has its own attempts, so a download continues for as long as it makes progress.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.is_empty() || self.offset >= self.length {
            return Ok(0);
        }
        let client = self.client;
        let result = client.retry(u32::MAX, || self.read_once(buffer));
        result.map_err(|error| io::Error::other(client.failed_to("read", &self.key)(error)))
    }
}
