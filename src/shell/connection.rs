//! The shell's blocking HTTP client for ping, query and write requests. A [`Connection`] is cheap to clone,
//! and clones share a socket pool and the choice of a node (see [`failover`]).

use std::io::{BufReader, Read};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use ureq::Agent;
use ureq::http::Response;
use ureq::tls::{Certificate, RootCerts, TlsConfig, TlsProvider};
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{Connector, RustlsConnector};

use super::failover::{self, NodeCheck, PROBE_TIMEOUT, Selection};
use super::interrupt::Interrupt;
use super::resend::Resend;
use super::response::QueryResponse;
use super::socket::{NodeHung, SocketConnector, WaitHooks, Watchdog};

/// Maximum number of bytes to read from an error response.
const ERROR_BYTES_MAX: u64 = 64 << 10;

/// The HTTP port of an address that has none.
pub const DEFAULT_PORT: u32 = 8086;

/// How rustls begins the message for a certificate that fails verification.
const BAD_CERTIFICATE: &str = "invalid peer certificate";

pub(crate) const VERSION_HEADER: &str = "x-influxdb-version";

const OCTET_STREAM: &str = "application/octet-stream";

/// The most memory that a response's `Content-Length` alone can claim: one chunk of a backup.
const PREALLOCATED_BYTES_MAX: u64 = 1 << 20;

/// Locations of the CA bundle on common Linux distributions.
const CERTIFICATE_FILES: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];

/// The HTTP address of a server.
#[derive(Debug, Clone, PartialEq)]
pub struct Address {
    pub ssl: bool,
    pub host: String,
    pub port: u32,
    /// Has no leading or trailing slash. Empty if there is no prefix.
    pub path_prefix: String,
}

impl Address {
    /// Parses `host`, `host:port` or `[v6]:port`, with an optional `http://` or `https://` scheme and an
    /// optional path.
    pub fn parse(text: &str, ssl: bool) -> Result<Self, String> {
        Self::parse_with_port(text, ssl, DEFAULT_PORT)
    }

    pub(crate) fn parse_with_port(text: &str, ssl: bool, default_port: u32) -> Result<Self, String> {
        let (ssl, rest) = match (text.strip_prefix("https://"), text.strip_prefix("http://")) {
            (Some(rest), _) => (true, rest),
            (_, Some(rest)) => (false, rest),
            _ => (ssl, text),
        };
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        reject_embedded_password(rest)?;
        let has_port = authority.rfind(':').is_some_and(|colon| !authority[colon..].contains(']'))
            && (authority.starts_with('[') || authority.matches(':').count() == 1);
        let (host, port) = match authority.rsplit_once(':').filter(|_| has_port) {
            Some((host, port)) => {
                let port = port.parse().map_err(|_| format!("invalid port number {port:?} in {text:?}"))?;
                (host, port)
            }
            None => (authority, default_port),
        };
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let host = if host.is_empty() { "localhost" } else { host };
        Ok(Self { ssl, host: host.to_owned(), port, path_prefix: path.trim_matches('/').to_owned() })
    }

    /// Returns the address as a URL without a trailing slash.
    pub fn url(&self) -> String {
        let scheme = if self.ssl { "https" } else { "http" };
        let host = match self.host.contains(':') {
            true => format!("[{}]", self.host),
            false => self.host.clone(),
        };
        let prefix = match self.path_prefix.as_str() {
            "" => String::new(),
            prefix => format!("/{prefix}"),
        };
        format!("{scheme}://{host}:{}{prefix}", self.port)
    }
}

/// Fails if an address has the form `user:password@host`, because later errors quote the address.
pub(crate) fn reject_embedded_password(address: &str) -> Result<(), String> {
    let rest = address.split_once("://").map_or(address, |(_, rest)| rest);
    let authority = rest.split_once('/').map_or(rest, |(authority, _)| authority);
    match authority.rsplit_once('@').is_some_and(|(login, _)| login.contains(':')) {
        true => Err("an address cannot contain a password: use -username and -password".to_owned()),
        false => Ok(()),
    }
}

/// The address, TLS options and credentials of a connection.
#[derive(Debug, Clone)]
pub struct Target {
    pub address: Address,
    /// The path of a Unix socket to connect to instead of `address`.
    pub unix: Option<PathBuf>,
    /// True if the server's TLS certificate is not verified (`-unsafeSsl`).
    pub unsafe_ssl: bool,
    pub username: String,
    pub password: String,
}

/// The reason why a request failed.
#[derive(Debug)]
pub enum RequestError {
    /// The user pressed Ctrl-C.
    Interrupted,
    /// The server was unreachable, the connection was lost, or the response was malformed.
    Unreachable(String),
    /// The request was abandoned at a hung node, which may execute it when it resumes.
    Hung(String),
    /// Each of several addresses has failed, at least one of them temporarily. A write that cannot be
    /// resent has not been executed.
    NoNode(String),
    /// The server returned an error status. `body` is the raw response body.
    Rejected { status: u16, message: String, body: String, retry_after: Option<Duration> },
}

impl RequestError {
    /// Returns whether the server's TLS certificate failed verification.
    pub fn is_bad_certificate(&self) -> bool {
        matches!(self, Self::Unreachable(cause) if cause.contains(BAD_CERTIFICATE))
    }

    /// Returns whether the failure points to a wrong address, certificate, login or request.
    pub fn is_permanent(&self) -> bool {
        self.is_bad_certificate() || matches!(self, Self::Rejected { status: ..=428 | 430..=499 | 501, .. })
    }
}

impl std::fmt::Display for RequestError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Interrupted => f.write_str("aborted by user"),
            Self::Unreachable(message)
            | Self::Hung(message)
            | Self::NoNode(message)
            | Self::Rejected { message, .. } => f.write_str(message),
        }
    }
}

/// A query and its request parameters.
#[derive(Debug, Clone, Default)]
pub struct QueryRequest {
    pub text: String,
    pub database: String,
    pub retention_policy: String,
    /// The timestamp precision, such as `ns`. Empty selects RFC 3339.
    pub epoch: String,
    pub chunked: bool,
    /// Rows per chunk, or 0 for the server's default.
    pub chunk_size: u64,
    /// The id of the node to query, or 0 for all nodes.
    pub node: i64,
    pub timeout: Option<Duration>,
}

/// The destination and parameters of a write request.
#[derive(Debug, Clone, Default)]
pub(crate) struct WriteTarget {
    pub database: String,
    pub retention_policy: String,
    /// Empty means nanoseconds.
    pub precision: String,
    pub consistency: String,
}

/// One node and the sockets to it.
#[derive(Clone)]
struct Endpoint {
    agent: Agent,
    /// Like `agent`, but never has a watchdog.
    unwatched_agent: Agent,
    target: Target,
}

impl Endpoint {
    fn new(target: Target, wait_hooks: &WaitHooks, watchdog: Option<Watchdog>) -> Self {
        let tls = TlsConfig::builder()
            .provider(TlsProvider::Rustls)
            .root_certs(match target.unsafe_ssl || !target.address.ssl {
                true => RootCerts::Specific(Arc::new(Vec::new())),
                false => RootCerts::Specific(Arc::new(trusted_certificates())),
            })
            .disable_verification(target.unsafe_ssl)
            .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .build();
        let config = Agent::config_builder()
            .http_status_as_error(false)
            .proxy(None)
            .max_redirects(0)
            .user_agent(concat!("TidemarkShell/", env!("CARGO_PKG_VERSION")))
            .tls_config(tls)
            .build();
        let connector =
            SocketConnector { unix: target.unix.clone(), wait_hooks: wait_hooks.clone(), watchdog }
                .chain(RustlsConnector::default());
        let agent = Agent::with_parts(config, connector, DefaultResolver::default());
        Self { unwatched_agent: agent.clone(), agent, target }
    }

    /// Creates an endpoint whose requests fail if the node hangs.
    fn watched(target: Target, wait_hooks: &WaitHooks) -> Self {
        let (agent, url) =
            (Self::new(target.clone(), wait_hooks, None).agent, format!("{}/ping", target.address.url()));
        let watchdog = Watchdog { agent: agent.clone(), url, timeout: PROBE_TIMEOUT };
        Self { unwatched_agent: agent, ..Self::new(target, wait_hooks, Some(watchdog)) }
    }
}

#[derive(Clone)]
pub struct Connection {
    /// Never empty.
    endpoints: Arc<[Endpoint]>,
    pub(crate) selection: Arc<Mutex<Selection>>,
    /// Overrides `selection`.
    pub(crate) pinned_index: Option<usize>,
    pub(crate) node_check: Option<NodeCheck>,
    /// The time limit of requests that do not have their own. It applies to each node separately.
    timeout: Option<Duration>,
    /// False if a POST waits for a hung node.
    watches_posts: bool,
    /// Shared by all clones.
    has_exchanged: Arc<AtomicBool>,
    pub wait_hooks: WaitHooks,
}

impl Connection {
    pub fn new(target: Target, wait_hooks: WaitHooks) -> Self {
        Self::with_targets(vec![target], wait_hooks)
    }

    /// Creates a connection that fails over between the nodes of a cluster. Panics if `targets` is empty.
    pub fn with_targets(targets: Vec<Target>, wait_hooks: WaitHooks) -> Self {
        assert!(!targets.is_empty(), "BUG: a connection needs an address");
        let is_single = targets.len() == 1;
        let endpoints = targets.into_iter().map(|target| match is_single {
            true => Endpoint::new(target, &wait_hooks, None),
            false => Endpoint::watched(target, &wait_hooks),
        });
        Self::with_endpoints(endpoints.collect(), wait_hooks)
    }

    fn with_endpoints(endpoints: Arc<[Endpoint]>, wait_hooks: WaitHooks) -> Self {
        Self {
            endpoints,
            selection: Arc::default(),
            pinned_index: None,
            node_check: None,
            timeout: None,
            watches_posts: true,
            has_exchanged: Arc::default(),
            wait_hooks,
        }
    }

    /// Returns the node in use.
    pub fn target(&self) -> &Target {
        &self.endpoints[self.index()].target
    }

    /// Returns all nodes, starting with the one in use.
    pub fn targets(&self) -> impl Iterator<Item = &Target> {
        let (earlier, later) = self.endpoints.split_at(self.index());
        later.iter().chain(earlier).map(|endpoint| &endpoint.target)
    }

    pub fn node_count(&self) -> usize {
        self.endpoints.len()
    }

    /// Returns a separate connection to each node.
    pub fn nodes(&self) -> impl Iterator<Item = Self> {
        (0..self.node_count()).map(|index| self.node(index))
    }

    pub(crate) fn node(&self, index: usize) -> Self {
        let endpoints = Arc::new([self.endpoints[index].clone()]);
        Self {
            timeout: self.timeout,
            watches_posts: self.watches_posts,
            ..Self::with_endpoints(endpoints, self.wait_hooks.clone())
        }
    }

    pub(crate) fn index(&self) -> usize {
        self.pinned_index.unwrap_or_else(|| failover::lock(&self.selection).index)
    }

    /// Returns a connection to the same server with different credentials.
    pub(crate) fn with_user(&self, username: &str, password: &str) -> Self {
        let mut endpoints = self.endpoints.to_vec();
        for Endpoint { target, .. } in &mut endpoints {
            (target.username, target.password) = (username.to_owned(), password.to_owned());
        }
        Self { endpoints: endpoints.into(), ..self.clone() }
    }

    /// Returns a connection to the same server whose requests fail after `timeout`.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self.clone() }
    }

    /// Returns a connection whose POST requests wait for a hung node, as they do with one address.
    pub fn with_unwatched_posts(self) -> Self {
        Self { watches_posts: false, ..self }
    }

    /// Returns whether the server has accepted an [`exchange`](Self::exchange) of this connection or a clone.
    pub fn has_exchanged(&self) -> bool {
        self.has_exchanged.load(Ordering::Relaxed)
    }

    /// Pings the server and returns its version, if it reports one.
    pub fn ping(&self) -> Result<Option<String>, RequestError> {
        if self.node_count() > 1 {
            return self.ping_any();
        }
        let response = self.send("GET", "ping", &[], None, None)?;
        let version = response.headers().get(VERSION_HEADER);
        Ok(version.and_then(|value| value.to_str().ok()).map(str::to_owned))
    }

    /// Sends a query and returns an iterator over the response chunks. Once the response has begun, the
    /// query is not resent, because the caller would see rows twice.
    pub(crate) fn query(&self, request: &QueryRequest) -> Result<ResponseStream, RequestError> {
        self.with_failover(|| Resend::for_query(&request.text), |node| self.query_on(node, request))
    }

    fn query_on(&self, node: &Self, request: &QueryRequest) -> Result<ResponseStream, RequestError> {
        let chunk_size = request.chunk_size.to_string();
        let node_id = request.node.to_string();
        let mut parameters = vec![("db", request.database.as_str())];
        let mut add = |is_set: bool, name, value| {
            if is_set {
                parameters.push((name, value));
            }
        };
        add(!request.retention_policy.is_empty(), "rp", request.retention_policy.as_str());
        add(!request.epoch.is_empty(), "epoch", request.epoch.as_str());
        add(request.chunked, "chunked", "true");
        add(request.chunked && request.chunk_size > 0, "chunk_size", &chunk_size);
        add(request.node > 0, "node_id", &node_id);
        // Send the query in the body, because it may exceed the URL length limit.
        let body = format!("q={}", percent_encode(&request.text));
        let response = node.send(
            "POST",
            "query",
            &parameters,
            Some((body.as_bytes(), "application/x-www-form-urlencoded")),
            request.timeout,
        )?;
        if self.node_count() > 1 && failover::is_unavailable(response.status().as_u16()) {
            return Err(rejection(response));
        }
        Ok(ResponseStream::new(response, request.chunked, self.wait_hooks.interrupt.clone()))
    }

    /// Sends a query and buffers the entire response. Use it only for small results.
    pub fn query_buffered(&self, request: &QueryRequest) -> Result<QueryResponse, RequestError> {
        let read_all = |node: &Self| {
            let mut merged = QueryResponse::default();
            for chunk in self.query_on(node, request)? {
                let chunk = chunk?;
                merged.results.extend(chunk.results);
                merged.error = merged.error.or(chunk.error);
            }
            Ok(merged)
        };
        self.with_failover(|| Resend::for_query(&request.text), read_all)
    }

    pub(crate) fn write(&self, target: &WriteTarget, lines: &[u8]) -> Result<(), RequestError> {
        self.with_failover(|| Resend::for_write(lines), |node| node.write_once(target, lines))
    }

    fn write_once(&self, target: &WriteTarget, lines: &[u8]) -> Result<(), RequestError> {
        let parameters = [
            ("db", target.database.as_str()),
            ("rp", target.retention_policy.as_str()),
            ("precision", target.precision.as_str()),
            ("consistency", target.consistency.as_str()),
            // Exports contain unsigned integers. InfluxDB ignores this parameter.
            ("unsigned", "true"),
        ];
        let response =
            self.send("POST", "write", &parameters, Some((lines, "text/plain; charset=utf-8")), None)?;
        let status = response.status().as_u16();
        if status == 204 || status == 200 {
            return Ok(());
        }
        Err(rejection(response))
    }

    /// Sends a binary request and returns the response body. Any status other than 200 is an error, and so
    /// is a response that is not binary. The request must be idempotent, because it may be resent.
    pub fn exchange(
        &self,
        method: &str,
        path: &str,
        parameters: &[(&str, &str)],
        body: Option<&[u8]>,
    ) -> Result<Vec<u8>, RequestError> {
        let exchange = |node: &Self| {
            let body = body.map(|bytes| (bytes, OCTET_STREAM));
            let response = node.send(method, path, parameters, body, None)?;
            let status = response.status().as_u16();
            if status != 200 || response.headers().get("content-type").is_none_or(|kind| kind != OCTET_STREAM)
            {
                return Err(rejection(response));
            }
            self.has_exchanged.store(true, Ordering::Relaxed);
            let length = response.body().content_length().unwrap_or(0);
            let mut bytes = Vec::with_capacity(length.min(PREALLOCATED_BYTES_MAX) as usize);
            let read = response.into_body().into_reader().read_to_end(&mut bytes);
            read.map(|_| bytes).map_err(|error| RequestError::Unreachable(error.to_string()))
        };
        self.with_failover(|| Resend::Always, exchange)
    }

    /// Sends a request without a body and returns the JSON response. `path` has no leading slash. Any status
    /// other than 200 is [`RequestError::Rejected`], and so is a response that is not JSON. Only a GET is
    /// resent after a node may have received it.
    pub fn request_json(
        &self,
        method: &str,
        path: &str,
        parameters: &[(&str, &str)],
    ) -> Result<serde_json::Value, RequestError> {
        let resend = || if method == "GET" { Resend::Always } else { Resend::IfUnsent };
        self.with_failover(resend, |node| node.request_json_once(method, path, parameters))
    }

    fn request_json_once(
        &self,
        method: &str,
        path: &str,
        parameters: &[(&str, &str)],
    ) -> Result<serde_json::Value, RequestError> {
        // Without a body of known length, a POST would use chunked encoding.
        let body = (method == "POST").then_some((&[][..], OCTET_STREAM));
        let response = self.send(method, path, parameters, body, None)?;
        let status = response.status().as_u16();
        if status != 200 {
            return Err(rejection(response));
        }
        let mut bytes = Vec::new();
        let read = response.into_body().into_reader().read_to_end(&mut bytes);
        read.map_err(|error| self.convert_error(&error.into()))?;
        serde_json::from_slice(&bytes).map_err(|error| RequestError::Rejected {
            status,
            message: format!("the response is not JSON: {error}"),
            body: String::from_utf8_lossy(&bytes).into(),
            retry_after: None,
        })
    }

    /// Sends a request once, to the node in use.
    pub(crate) fn send(
        &self,
        method: &str,
        path: &str,
        parameters: &[(&str, &str)],
        body: Option<(&[u8], &str)>,
        timeout: Option<Duration>,
    ) -> Result<Response<ureq::Body>, RequestError> {
        let Endpoint { agent, unwatched_agent, target } = &self.endpoints[self.index()];
        let agent = if method == "POST" && !self.watches_posts { unwatched_agent } else { agent };
        let mut url = match &target.unix {
            // A Unix socket ignores the host, but the URL still needs a valid one.
            Some(_) => format!("http://127.0.0.1/{path}"),
            None => format!("{}/{path}", target.address.url()),
        };
        for (at, (name, value)) in parameters.iter().enumerate() {
            url.push(if at == 0 { '?' } else { '&' });
            url.push_str(&format!("{name}={}", percent_encode(value)));
        }
        let mut request = ureq::http::Request::builder().method(method).uri(url);
        if !target.username.is_empty() {
            let credentials = format!("{}:{}", target.username, target.password);
            request =
                request.header("Authorization", format!("Basic {}", BASE64_STANDARD.encode(credentials)));
        }
        if let Some((_, content_type)) = body {
            request = request.header("Content-Type", content_type);
        }
        let timeout = timeout.or(self.timeout);
        let invalid_request = |error: ureq::http::Error| RequestError::Unreachable(error.to_string());
        let result = match body {
            Some((bytes, _)) => {
                let request = agent.configure_request(request.body(bytes).map_err(invalid_request)?);
                agent.run(request.timeout_global(timeout).build())
            }
            None => {
                let request = agent.configure_request(request.body(()).map_err(invalid_request)?);
                agent.run(request.timeout_global(timeout).build())
            }
        };
        result.map_err(|error| self.convert_error(&error))
    }

    fn convert_error(&self, error: &ureq::Error) -> RequestError {
        match error {
            _ if self.wait_hooks.interrupt.is_set() => RequestError::Interrupted,
            ureq::Error::Io(error) if error.get_ref().is_some_and(|cause| cause.is::<NodeHung>()) => {
                RequestError::Hung(error.to_string())
            }
            ureq::Error::Io(error) => RequestError::Unreachable(error.to_string()),
            other => RequestError::Unreachable(other.to_string()),
        }
    }
}

/// Yields the JSON documents of a response as they arrive. Dropping it early closes the connection, which
/// makes the server cancel the query.
pub(crate) struct ResponseStream {
    status: u16,
    documents: Documents,
    is_json: bool,
    is_chunked: bool,
    is_finished: bool,
    /// True once a chunk has contained an error, so that an error status need not be reported separately.
    has_error: bool,
    interrupt: Interrupt,
}

type Documents = serde_json::StreamDeserializer<
    'static,
    serde_json::de::IoRead<BufReader<Box<dyn Read + Send>>>,
    QueryResponse,
>;

impl ResponseStream {
    fn new(response: Response<ureq::Body>, is_chunked: bool, interrupt: Interrupt) -> Self {
        let status = response.status().as_u16();
        let is_json = response
            .headers()
            .get("content-type")
            .and_then(|value| value.to_str().ok())
            .is_none_or(|kind| kind.contains("json"));
        let reader: Box<dyn Read + Send> = match is_json {
            true => Box::new(response.into_body().into_reader()),
            false => {
                let text = serde_json::json!({ "error": error_message(&read_error_body(response)) });
                Box::new(std::io::Cursor::new(text.to_string().into_bytes()))
            }
        };
        let documents = serde_json::Deserializer::from_reader(BufReader::with_capacity(64 << 10, reader));
        Self {
            status,
            documents: documents.into_iter(),
            is_json,
            is_chunked,
            is_finished: false,
            has_error: false,
            interrupt,
        }
    }

    /// Returns whether the body is JSON. Any other body, such as a proxy's error page, is yielded as an error
    /// document.
    pub(crate) fn is_json(&self) -> bool {
        self.is_json
    }
}

impl Iterator for ResponseStream {
    type Item = Result<QueryResponse, RequestError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.is_finished {
            return None;
        }
        match self.documents.next() {
            Some(Ok(chunk)) => {
                self.has_error |= chunk.first_error().is_some();
                self.is_finished = chunk.error.is_some() || !self.is_chunked;
                Some(Ok(chunk))
            }
            Some(Err(error)) => {
                self.is_finished = true;
                Some(Err(match error.io_error_kind() {
                    // Test the Ctrl-C flag instead of the error kind, which the TLS and HTTP layers may have
                    // changed.
                    _ if self.interrupt.is_set() => RequestError::Interrupted,
                    Some(_) => RequestError::Unreachable(format!("connection lost: {error}")),
                    None => RequestError::Unreachable(format!("invalid response from server: {error}")),
                }))
            }
            None => {
                self.is_finished = true;
                let is_rejected = self.status != 200 && !self.has_error;
                is_rejected.then(|| {
                    Err(RequestError::Rejected {
                        status: self.status,
                        message: format!("received status code {} from server", self.status),
                        body: String::new(),
                        retry_after: None,
                    })
                })
            }
        }
    }
}

/// Converts an error response.
fn rejection(response: Response<ureq::Body>) -> RequestError {
    let status = response.status().as_u16();
    let retry_after = response
        .headers()
        .get("retry-after")
        .and_then(|value| value.to_str().ok()?.parse().ok())
        .map(Duration::from_secs);
    let body = read_error_body(response);
    RequestError::Rejected { status, message: error_message(&body), body, retry_after }
}

/// Reads the body of an error response, up to [`ERROR_BYTES_MAX`].
fn read_error_body(response: Response<ureq::Body>) -> String {
    let mut bytes = Vec::new();
    let _ = response.into_body().into_reader().take(ERROR_BYTES_MAX).read_to_end(&mut bytes);
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Returns the `error` field of a JSON body, or else the entire body.
fn error_message(text: &str) -> String {
    match serde_json::from_str::<QueryResponse>(text) {
        Ok(QueryResponse { error: Some(error), .. }) => error,
        _ => text.trim_end().to_owned(),
    }
}

/// Loads the CA certificates from `SSL_CERT_FILE` or the system bundle.
pub fn trusted_certificates() -> Vec<Certificate<'static>> {
    let env_path = std::env::var("SSL_CERT_FILE").ok();
    for path in env_path.iter().map(String::as_str).chain(CERTIFICATE_FILES) {
        let Ok(pem) = std::fs::read(path) else { continue };
        let certificates: Vec<_> = CertificateDer::pem_slice_iter(&pem)
            .flatten()
            .map(|der| Certificate::from_der(&der).to_owned())
            .collect();
        if !certificates.is_empty() {
            return certificates;
        }
    }
    Vec::new()
}

/// Percent-encodes a query parameter.
pub fn percent_encode(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + text.len() / 8);
    for byte in text.bytes() {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => out.push(byte as char),
            byte => out.push_str(&format!("%{byte:02X}")),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_parses_all_supported_forms() {
        for (text, expected) in [
            ("localhost:8086", "http://localhost:8086"),
            ("h", "http://h:8086"),
            ("h:1", "http://h:1"),
            ("https://h:1/", "https://h:1"),
            ("http://h:1/a/b/", "http://h:1/a/b"),
            ("[::1]:9", "http://[::1]:9"),
            ("::1", "http://[::1]:8086"),
            (":9", "http://localhost:9"),
        ] {
            assert_eq!(Address::parse(text, false).unwrap().url(), expected);
        }
        assert_eq!(Address::parse("h", true).unwrap().url(), "https://h:8086");
        assert!(Address::parse("h:x", false).is_err());
    }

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
    fn non_json_error_body_is_reported() {
        let (connection, _server_thread) = server(
            "HTTP/1.1 404 Not Found\r\nContent-Type: text/plain\r\nContent-Length: 9\r\n\r\nnot here\n",
        );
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
        let mut chunks =
            connection.query(&QueryRequest { chunked: true, ..QueryRequest::default() }).unwrap();
        assert!(chunks.next().unwrap().is_ok());
        connection.wait_hooks.interrupt.set();
        assert!(matches!(chunks.next(), Some(Err(RequestError::Interrupted))));
        drop(chunks);
        server_thread.join().unwrap();
    }
}
