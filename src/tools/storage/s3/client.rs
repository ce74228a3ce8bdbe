//! Sends signed requests, with timeouts and retries. Every request must be safe to repeat.

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read, Seek, SeekFrom};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use chrono::{DateTime, Utc};
use md5::{Digest, Md5};
use ring::digest;
use ureq::http::{self, Method};
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{ConnectProxyConnector, Connector, TcpConnector};
use ureq::{Agent, AsSendBody, BodyReader, SendBody};

use super::config::{Config, locked};
use super::error::{S3Error, S3Result, file_error};
use super::signals;
use super::signature::{hex, sha256, sign};
use super::xml::{self, Element};
use crate::Error;

/// A page of a listing has 1,000 keys of up to 1,024 bytes, and XML may spend 6 bytes on each byte.
const DOCUMENT_BYTES_MAX: u64 = 8 << 20;
const ERROR_BYTES_MAX: u64 = 64 << 10;

/// The same limit as in the AWS SDKs.
const BACKOFF_MAX: Duration = Duration::from_secs(20);

/// Limits name resolution, connecting, and the wait for the first response of a run.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Until a request has succeeded, a failed connection probably means a wrong endpoint. It is retried only
/// within these limits.
const FIRST_CONTACT_ATTEMPTS_MAX: u32 = 3;
const FIRST_CONTACT_TIME_MAX: Duration = Duration::from_secs(2);

/// A larger payload waits for `100 Continue`. A server that rejects a request closes the connection, and the
/// failed write would hide its reason.
const EAGER_PAYLOAD_BYTES_MAX: u64 = 256 << 10;

/// A request body and its checksums. The signature covers the SHA-256, but not every server verifies it, and
/// buckets with Object Lock require the MD5.
pub(super) struct Payload<'a> {
    /// Returns a reader of the contents.
    open: Box<dyn Fn() -> io::Result<Box<dyn Read>> + 'a>,
    pub length: u64,
    pub sha256: String,
    pub md5: [u8; 16],
}

impl<'a> Payload<'a> {
    pub(super) fn bytes(bytes: &'a [u8]) -> Self {
        let (length, md5) = (bytes.len() as u64, Md5::digest(bytes).into());
        let open = Box::new(move || Ok(Box::new(io::Cursor::new(bytes.to_vec())) as _));
        Self { open, length, sha256: sha256(bytes), md5 }
    }

    /// Reads the range for its checksums. Each attempt reads it again, so that it is never held in memory.
    pub(super) fn file(file: &'a File, offset: u64, length: u64) -> io::Result<Self> {
        let open = move || -> io::Result<Box<dyn Read>> {
            let mut file = file.try_clone()?;
            file.seek(SeekFrom::Start(offset))?;
            Ok(Box::new(file.take(length)))
        };
        let (sha256, md5) = checksums(open()?)?;
        Ok(Self { open: Box::new(open), length, sha256, md5 })
    }
}

/// Returns the SHA-256 and the MD5 of the rest of `reader`.
pub(super) fn checksums(mut reader: impl Read) -> io::Result<(String, [u8; 16])> {
    let (mut sha256, mut md5) = (digest::Context::new(&digest::SHA256), Md5::new());
    let mut buffer = vec![0; 128 << 10];
    while let count @ 1.. = reader.read(&mut buffer)? {
        sha256.update(&buffer[..count]);
        md5.update(&buffer[..count]);
    }
    Ok((hex(sha256.finish().as_ref()), md5.finalize().into()))
}

pub(super) struct Request<'a> {
    method: Method,
    key: Option<&'a str>,
    query: Vec<(&'static str, String)>,
    pub headers: Vec<(&'static str, String)>,
    payload: Option<&'a Payload<'a>>,
    attempts_max: u32,
}

impl<'a> Request<'a> {
    /// Returns a `GET` request for the bucket.
    pub(super) fn bucket() -> Self {
        let (query, headers) = (Vec::new(), Vec::new());
        Self { method: Method::GET, key: None, query, headers, payload: None, attempts_max: u32::MAX }
    }

    /// `key` is relative to the storage's prefix.
    pub(super) fn object(method: Method, key: &'a str) -> Self {
        Self { method, key: Some(key), ..Self::bucket() }
    }

    pub(super) fn query(mut self, name: &'static str, value: impl ToString) -> Self {
        self.query.push((name, value.to_string()));
        self
    }

    /// `name` must be in lowercase.
    pub(super) fn header(mut self, name: &'static str, value: impl ToString) -> Self {
        self.headers.push((name, value.to_string()));
        self
    }

    pub(super) fn payload(self, payload: &'a Payload<'a>) -> Self {
        let request = self.header("content-md5", BASE64_STANDARD.encode(payload.md5));
        Self { payload: Some(payload), ..request }
    }

    /// Limits the retries of a cleanup, so that it does not delay the report of an outage.
    pub(super) fn best_effort(self) -> Self {
        Self { attempts_max: 3, ..self }
    }
}

/// A response with a 2xx status.
pub(super) struct Response(http::Response<ureq::Body>);

impl Response {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.0.headers().get(name)?.to_str().ok()
    }

    fn parsed_header<T>(&self, name: &str, parse: impl Fn(&str) -> Option<T>) -> S3Result<T> {
        self.header(name)
            .and_then(parse)
            .ok_or_else(|| S3Error::invalid_response(format!("no valid {name} header")))
    }

    pub(super) fn content_length(&self) -> S3Result<u64> {
        self.parsed_header("Content-Length", |text| text.parse().ok())
    }

    /// Returns the ETag without its quotes, which some servers omit in listings.
    pub(super) fn etag(&self) -> S3Result<String> {
        self.parsed_header("ETag", |text| Some(text.trim_matches('"').to_owned()))
    }

    /// Returns a time on the server's clock.
    pub(super) fn time(&self, name: &str) -> S3Result<DateTime<Utc>> {
        self.parsed_header(name, |text| Some(DateTime::parse_from_rfc2822(text).ok()?.to_utc()))
    }

    pub(super) fn into_reader(self) -> BodyReader<'static> {
        self.0.into_body().into_reader()
    }

    /// Fails if the body is longer than [`DOCUMENT_BYTES_MAX`].
    pub(super) fn into_bytes(self) -> S3Result<Vec<u8>> {
        Ok(self.0.into_body().into_with_config().limit(DOCUMENT_BYTES_MAX).read_to_vec()?)
    }

    /// See [`xml::parse`].
    pub(super) fn parse<T>(self, root: &str, read: impl FnOnce(Element<'_>) -> S3Result<T>) -> S3Result<T> {
        xml::parse(self.0.status().as_u16(), &self.into_bytes()?, root, read)
    }
}

pub(super) struct Client {
    pub config: Config,
    agent: Agent,
    /// Set when the first request succeeds.
    first_success: OnceLock<()>,
}

impl Client {
    pub(super) fn new(config: Config) -> Self {
        let settings = Agent::config_builder()
            .http_status_as_error(false)
            .proxy(config.endpoint.proxy.clone())
            .max_redirects(0)
            .max_idle_connections_per_host(8)
            .user_agent(concat!("Tidemark/", env!("CARGO_PKG_VERSION")))
            .timeout_resolve(Some(CONNECT_TIMEOUT))
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_per_read(Some(config.stall_timeout))
            .timeout_per_write(Some(config.stall_timeout))
            .build();
        let connector =
            ().chain(ConnectProxyConnector::default())
                .chain(TcpConnector::default())
                .chain(config.tls.clone());
        let agent = Agent::with_parts(settings, connector, DefaultResolver::default());
        Self { config, agent, first_success: OnceLock::new() }
    }

    /// Returns a function that formats an error as `failed to {operation} {location}: {error}`.
    pub(super) fn failed_to(&self, operation: &str, key: &str) -> impl Fn(S3Error) -> Error {
        move |error| {
            format!("failed to {operation} {}: {}", self.config.location(key), error.describe(&self.config))
                .into()
        }
    }

    /// Sends a request until it succeeds. The caller reads the body, if any.
    pub(super) fn send(&self, request: &Request<'_>) -> S3Result<Response> {
        self.fetch(request, Ok)
    }

    /// Sends a request until both it and `read` succeed.
    pub(super) fn fetch<T>(
        &self,
        request: &Request<'_>,
        read: impl Fn(Response) -> S3Result<T>,
    ) -> S3Result<T> {
        let attempt = || read(self.send_once(request)?);
        let guarded = || if request.method.is_safe() { attempt() } else { signals::guard_write(attempt) };
        self.retry(request.attempts_max, guarded)
    }

    /// Gets an object and passes the response to `read`. Returns `None` if the object does not exist.
    pub(super) fn get<T>(&self, key: &str, read: impl Fn(Response) -> S3Result<T>) -> S3Result<Option<T>> {
        match self.fetch(&Request::object(Method::GET, key), read) {
            Err(error) if error.has_code("NoSuchKey") => Ok(None),
            result => result.map(Some),
        }
    }

    /// Returns the headers of an object, or `None` if it does not exist.
    pub(super) fn head(&self, key: &str) -> S3Result<Option<Response>> {
        match self.send(&Request::object(Method::HEAD, key)) {
            // The response to HEAD has no error document, so a missing bucket looks like a missing key.
            Err(error @ S3Error::Response { .. }) if !error.is_transient() => self.get(key, Ok),
            result => result.map(Some),
        }
    }

    /// Sends a `DELETE` request. Succeeds if the object or upload does not exist.
    pub(super) fn delete(&self, request: &Request<'_>) -> S3Result<()> {
        match self.send(request) {
            Err(error) if error.has_code("NoSuchKey") || error.has_code("NoSuchUpload") => Ok(()),
            result => result.map(drop),
        }
    }

    /// Calls `attempt` until it succeeds, fails permanently, or reaches `limit` or the configured maximum.
    pub(super) fn retry<T>(&self, limit: u32, mut attempt: impl FnMut() -> S3Result<T>) -> S3Result<T> {
        let started = Instant::now();
        let mut backoff = self.config.backoff;
        let mut attempts = 0;
        loop {
            attempts += 1;
            let error = match attempt() {
                Ok(value) => {
                    self.first_success.get_or_init(|| ());
                    return Ok(value);
                }
                Err(error) => error,
            };
            let is_unreachable = matches!(error, S3Error::Connection(_))
                && self.first_success.get().is_none()
                && (attempts >= FIRST_CONTACT_ATTEMPTS_MAX || started.elapsed() >= FIRST_CONTACT_TIME_MAX);
            if is_unreachable || !error.is_transient() || attempts >= limit.min(self.config.attempts_max) {
                return Err(error);
            }
            // Jitter keeps throttled clients from retrying in step.
            let percent = 50 + (RandomState::new().hash_one(()) % 51) as u32;
            std::thread::sleep(backoff * percent / 100);
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// Makes one attempt, in which it may switch to the bucket's region once, and renew the credentials once.
    pub(super) fn send_once(&self, request: &Request<'_>) -> S3Result<Response> {
        let Config { region, credentials, .. } = &self.config;
        let (first_region, mut has_moved, mut has_renewed) = (locked(region).clone(), false, false);
        locked(credentials).keep_fresh(Utc::now())?;
        loop {
            let result = self.exchange(request);
            let Err(error) = &result else { return result };
            if let Some(actual) = error.bucket_region().filter(|it| !has_moved && *it != first_region) {
                (*locked(region), has_moved) = (actual.to_owned(), true);
            } else if !has_renewed && error.has_code("ExpiredToken") && locked(credentials).renew()? {
                has_renewed = true;
            } else {
                return result;
            }
        }
    }

    fn exchange(&self, request: &Request<'_>) -> S3Result<Response> {
        let Request { method, key, query, headers, payload, .. } = request;
        let hash = payload.as_ref().map_or_else(|| sha256(&[]), |payload| payload.sha256.clone());
        let mut head = sign(&self.config, method.as_str(), *key, query, headers.clone(), &hash, Utc::now());
        let response = match payload {
            Some(payload) => {
                let (length, mut reader) = (payload.length, (payload.open)().map_err(file_error)?);
                if length > EAGER_PAYLOAD_BYTES_MAX {
                    head = head.header("expect", "100-continue");
                }
                self.run(head.header("content-length", length), SendBody::from_reader(&mut reader))?
            }
            None => self.run(head, ())?,
        };
        let status = response.0.status();
        if status.is_success() {
            return Ok(response);
        }
        let region = response.header("x-amz-bucket-region").map(str::to_owned);
        let mut body = Vec::new();
        let read = response.into_reader().take(ERROR_BYTES_MAX).read_to_end(&mut body);
        read.map_err(ureq::Error::from)?;
        Err(xml::parse_error(status.as_u16(), &body, region.as_deref()))
    }

    fn run(&self, head: http::request::Builder, body: impl AsSendBody) -> Result<Response, ureq::Error> {
        let timeout = self.first_success.get().is_none().then_some(CONNECT_TIMEOUT);
        let request = self.agent.configure_request(head.body(body)?).timeout_recv_response(timeout).build();
        self.agent.run(request).map(Response)
    }
}
