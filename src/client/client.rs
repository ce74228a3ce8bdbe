//! The client: its settings, and requests that are sent until they are answered.

use std::borrow::Borrow;
use std::fmt;
use std::io::Read;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, SystemTime};

use ureq::Agent;
use ureq::http::{Request, Response};
use ureq::tls::{Certificate, PemItem, RootCerts, TlsConfig, TlsProvider, parse_pem};
use ureq::unversioned::resolver::DefaultResolver;

use crate::asynchronous::Connections;
use crate::request::{Target, refusal};
use crate::retries::Retries;
use crate::{Consistency, Error, Point, Precision, Query, asynchronous, line, point, transport};

/// Longest time until a server accepts a connection.
const CONNECT_MAX: Duration = Duration::from_secs(10);

/// Of a refusal, what is read.
const REFUSAL_BYTES_MAX: u64 = 1 << 20;

/// Where Linux distributions keep the certificates they trust.
const CERTIFICATE_FILES: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];

/// A server as a program speaks to it. Cheap to clone; clones share their connections.
#[derive(Clone)]
pub struct Client {
    agent: Agent,
    /// Used instead of `agent` by asynchronous requests.
    connections: Arc<Connections>,
    target: Target,
    timeout: Duration,
    retry_for: Duration,
}

impl Client {
    /// `url` is that of the server, such as `http://127.0.0.1:8086`. Nothing is sent yet.
    ///
    /// For `https` the machine's certificates are trusted, or those in the file that `SSL_CERT_FILE` names.
    pub fn new(url: &str) -> Self {
        let url = match url.contains("://") {
            true => url.to_owned(),
            false => format!("http://{url}"),
        };
        let trusted = if url.starts_with("https") { trusted_certificates() } else { Vec::new() };
        let agent = agent(trusted);
        Self {
            connections: Connections::new(agent.config().clone()),
            agent,
            target: Target { url: url.trim_end_matches('/').to_owned(), ..Target::default() },
            timeout: Duration::from_secs(30),
            retry_for: Duration::from_secs(60),
        }
    }

    /// For `https`: trusts these certificates alone, such as that of the server. `pem` is the text of a file.
    pub fn trust(mut self, pem: &[u8]) -> Result<Self, Error> {
        let trusted = certificates(pem);
        if trusted.is_empty() {
            return Err(Error::Invalid("there is no certificate to trust".to_owned()));
        }
        self.agent = agent(trusted);
        self.connections = Connections::new(self.agent.config().clone());
        Ok(self)
    }

    /// Where points are written, and what queries are about.
    pub fn database(mut self, name: impl Into<String>) -> Self {
        self.target.database = name.into();
        self
    }

    /// Instead of the database's default one.
    pub fn retention_policy(mut self, name: impl Into<String>) -> Self {
        self.target.retention_policy = name.into();
        self
    }

    pub fn user(mut self, name: &str, password: &str) -> Self {
        self.target.authorize(name, password);
        self
    }

    /// Of the timestamps that are written. Nanoseconds, unless it is set.
    pub fn precision(mut self, precision: Precision) -> Self {
        self.target.precision = precision;
        self
    }

    /// Of writes to a cluster; unless it is set, the server decides.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.target.consistency = Some(consistency);
        self
    }

    /// Longest time for one try of a write, and until the answer to a query begins. 30 seconds, unless it is set.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// How long a write is tried again while the server is away or has no room: no try begins later. 60 seconds, unless it is
    /// set; zero for one try.
    pub fn retry_for(mut self, time: Duration) -> Self {
        self.retry_for = time;
        self
    }

    /// The server's version.
    pub fn ping(&self) -> Result<String, Error> {
        let response = self.send(&self.target.ping()?, Some(self.timeout))?;
        let version = response.headers().get("X-Influxdb-Version").and_then(|value| value.to_str().ok());
        Ok(version.unwrap_or_default().to_owned())
    }

    /// Writes points in one request; afterwards they are stored.
    ///
    /// If one of them cannot be said in line protocol, none is sent.
    pub fn write<P: Borrow<Point>>(&self, points: impl IntoIterator<Item = P>) -> Result<(), Error> {
        self.write_lines(&self.lines(points)?)
    }

    /// Writes line protocol as it is; timestamps count in the client's precision.
    pub fn write_lines(&self, lines: &str) -> Result<(), Error> {
        self.write_lines_for(lines, self.retry_for)
    }

    /// Begins a query, or any other statement.
    pub fn query(&self, text: impl Into<String>) -> Query {
        Query::new(self.clone(), text.into())
    }

    /// The same client for tasks.
    pub fn asynchronous(self) -> asynchronous::Client {
        asynchronous::Client(self)
    }

    pub(crate) fn connections(&self) -> &Arc<Connections> {
        &self.connections
    }

    /// Returns a client that sends its requests through `agent`.
    pub(crate) fn with_agent(self, agent: Agent) -> Self {
        Self { agent, ..self }
    }

    pub(crate) fn request_timeout(&self) -> Duration {
        self.timeout
    }

    pub(crate) fn retry_time(&self) -> Duration {
        self.retry_for
    }

    pub(crate) fn target(&self) -> &Target {
        &self.target
    }

    pub(crate) fn lines<P: Borrow<Point>>(
        &self,
        points: impl IntoIterator<Item = P>,
    ) -> Result<String, Error> {
        let now_ns = point::nanoseconds(SystemTime::now());
        let mut lines = String::new();
        for point in points {
            self.put_line(&mut lines, point.borrow(), now_ns)?;
        }
        Ok(lines)
    }

    /// A point without a time gets one here: sent twice, it is stored once.
    pub(crate) fn put_line(&self, lines: &mut String, point: &Point, now_ns: i64) -> Result<(), Error> {
        line::put(lines, point, point.time_ns.or(Some(now_ns)), self.target.precision)?;
        lines.push('\n');
        Ok(())
    }

    pub(crate) fn write_lines_for(&self, lines: &str, retry_for: Duration) -> Result<(), Error> {
        if lines.is_empty() {
            return Ok(());
        }
        let request = self.target.write(lines)?;
        let mut retries = Retries::new(retry_for);
        loop {
            let Err(error) = self.send(&request, Some(self.timeout)) else { return Ok(()) };
            let Some(wait) = retries.after(&error) else { return Err(error) };
            thread::sleep(wait);
        }
    }

    /// Sends a query, whose answer may take longer than it takes to begin.
    pub(crate) fn ask(&self, request: &Request<Vec<u8>>) -> Result<Response<ureq::Body>, Error> {
        self.send(request, None)
    }

    /// One try; an answer that is a refusal is an error.
    fn send(
        &self,
        request: &Request<Vec<u8>>,
        whole: Option<Duration>,
    ) -> Result<Response<ureq::Body>, Error> {
        let mut sent = Request::builder().method(request.method()).uri(request.uri());
        if let Some(headers) = sent.headers_mut() {
            headers.clone_from(request.headers());
        }
        let sent = sent.body(request.body().as_slice()).map_err(|error| Error::Invalid(error.to_string()))?;
        let sent = self.agent.configure_request(sent);
        let sent = sent.timeout_global(whole).timeout_recv_response(Some(self.timeout)).build();
        let response = self.agent.run(sent)?;
        if response.status().is_success() {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let mut text = Vec::new();
        // The status says enough where the rest does not arrive.
        let _ = body.into_reader().take(REFUSAL_BYTES_MAX).read_to_end(&mut text);
        Err(refusal(head.status.as_u16(), &head.headers, &text))
    }
}

/// Without the password.
impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Target { url, database, .. } = &self.target;
        f.debug_struct("Client").field("url", url).field("database", database).finish_non_exhaustive()
    }
}

/// Connections, which are shared by clones.
fn agent(trusted: Vec<Certificate<'static>>) -> Agent {
    let tls = TlsConfig::builder()
        .provider(TlsProvider::Rustls)
        .root_certs(RootCerts::Specific(Arc::new(trusted)))
        .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .build();
    let config = Agent::config_builder()
        .http_status_as_error(false)
        .max_redirects(0)
        .proxy(None)
        .timeout_connect(Some(CONNECT_MAX))
        .user_agent(concat!("tidemark-client/", env!("CARGO_PKG_VERSION")))
        .tls_config(tls)
        .build();
    Agent::with_parts(config, transport::connector(), DefaultResolver::default())
}

/// What the machine trusts.
fn trusted_certificates() -> Vec<Certificate<'static>> {
    let named = std::env::var("SSL_CERT_FILE").ok();
    let files = named.iter().map(String::as_str).chain(CERTIFICATE_FILES);
    let mut found = files.filter_map(|file| std::fs::read(file).ok()).map(|pem| certificates(&pem));
    found.find(|certificates| !certificates.is_empty()).unwrap_or_default()
}

fn certificates(pem: &[u8]) -> Vec<Certificate<'static>> {
    let certificate = |item| match item {
        PemItem::Certificate(certificate) => Some(certificate),
        _ => None,
    };
    parse_pem(pem).flatten().filter_map(certificate).collect()
}
