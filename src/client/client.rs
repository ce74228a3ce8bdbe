//! The blocking client: settings, requests and retries.

use std::borrow::Borrow;
use std::io::Read;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fmt, thread};

use tidemark_trust::{TlsConnector, Trust};
use ureq::Agent;
use ureq::http::{Request, Response, Uri};
use ureq::unversioned::resolver::DefaultResolver;

use crate::asynchronous::Connections;
use crate::nodes::{Failure, Nodes};
use crate::request::{Target, parse_error_response};
use crate::resend::Resend;
use crate::retries::Retries;
use crate::{Consistency, Error, Point, Precision, Query, line, point, transport};

/// The timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A node that takes longer to respond to a probe is treated as hung. It allows for two lost SYN packets.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// The maximum number of bytes read from the body of an error response.
const ERROR_BODY_BYTES_MAX: u64 = 1 << 20;

/// A blocking client for one server or cluster. Clones are cheap and share a connection pool.
#[derive(Clone)]
pub struct Client {
    agent: Agent,
    /// Used instead of `agent` by asynchronous requests.
    pub(crate) connections: Arc<Connections>,
    nodes: Arc<Nodes>,
    pub(crate) target: Target,
    pub(crate) timeout: Duration,
    pub(crate) retry_for: Duration,
}

impl Client {
    /// Creates a client for the server at `url`, such as `http://127.0.0.1:8086`, without connecting to it.
    ///
    /// For `https`, the client trusts the certificates in the file named by `SSL_CERT_FILE`, or else the
    /// system's CA bundle, and those in the directories of `SSL_CERT_DIR`.
    pub fn new(url: &str) -> Self {
        Self::with_urls(vec![base_url(url, "http")])
    }

    /// Creates a client that fails over between the nodes of one cluster, without connecting to them.
    ///
    /// ```
    /// let client = tidemark_client::Client::with_addresses("db1:8086,db2:8086".split(','))?;
    /// # Ok::<(), tidemark_client::Error>(())
    /// ```
    ///
    /// The client and its clones stay with a node until it is unreachable, exceeds the
    /// [timeout](Self::timeout), or responds with 502, 503 or 504. Each attempt tries every node if needed.
    ///
    /// * Pings, queries that only read, and writes of [`Point`]s or of lines with timestamps are resent to
    ///   the next node. A query is not resent once its response has begun. A hung node may still execute a
    ///   resent write later, and [overwrite newer values](Self::retry_for).
    /// * Other statements and lines are sent once, to a node that has just responded to `/ready`. After
    ///   [`Error::Unavailable`], they may or may not have been executed.
    /// * `KILL QUERY` goes only to the node in use.
    ///
    /// An address without a scheme uses `https` if another one does. With one address, the client behaves as
    /// with [`new`](Self::new). Returns [`Error::Invalid`] if there is no address, or if one is malformed.
    pub fn with_addresses<A: AsRef<str>>(addresses: impl IntoIterator<Item = A>) -> Result<Self, Error> {
        let addresses = Vec::from_iter(addresses.into_iter().map(|it| it.as_ref().trim().to_owned()));
        if addresses.is_empty() {
            return Err(Error::Invalid("the address list is empty".to_owned()));
        }
        let scheme = if addresses.iter().any(|it| it.starts_with("https://")) { "https" } else { "http" };
        let urls = Vec::from_iter(addresses.iter().map(|address| base_url(address, scheme)));
        let is_valid = |uri: Uri| {
            matches!(uri.scheme_str(), Some("http" | "https"))
                && uri.host().is_some_and(|host| !host.is_empty() && !host.contains(','))
        };
        match urls.iter().position(|url| !url.parse().is_ok_and(is_valid)) {
            // The address is not quoted, because it may contain a password.
            Some(index) => Err(Error::Invalid(format!("address {} is not a valid HTTP URL", index + 1))),
            None => Ok(Self::with_urls(urls)),
        }
    }

    fn with_urls(urls: Vec<String>) -> Self {
        let uses_tls = urls.iter().any(|url| url.starts_with("https"));
        let tls = TlsConnector::new(if uses_tls { Trust::system() } else { Trust::none() });
        let agent = agent(tls.clone());
        Self {
            connections: Connections::new(agent.config().clone(), tls),
            agent,
            nodes: Arc::new(Nodes::new(urls)),
            target: Target::default(),
            timeout: Duration::from_secs(30),
            retry_for: Duration::from_secs(60),
        }
    }

    /// Deprecated alias of [`add_root_certificate`](Self::add_root_certificate).
    #[deprecated(note = "renamed to `add_root_certificate`")]
    pub fn trust(self, pem: &[u8]) -> Result<Self, Error> {
        self.add_root_certificate(pem)
    }

    /// Trusts the PEM-encoded certificates in `pem` for `https`, such as a server's self-signed certificate.
    ///
    /// They replace the system's certificates and those of any earlier call, so pass all of them in one
    /// bundle. Returns [`Error::Invalid`] if `pem` contains no certificate.
    pub fn add_root_certificate(mut self, pem: &[u8]) -> Result<Self, Error> {
        let trusted = Trust::from_pem(pem);
        if trusted.is_empty() {
            return Err(Error::Invalid("no certificate found in the PEM data".to_owned()));
        }
        let tls = TlsConnector::new(trusted);
        self.agent = agent(tls.clone());
        self.connections = Connections::new(self.agent.config().clone(), tls);
        Ok(self)
    }

    /// Sets the database for writes and queries.
    pub fn database(mut self, name: impl Into<String>) -> Self {
        self.target.database = name.into();
        self
    }

    /// Sets the retention policy to use instead of the database's default.
    pub fn retention_policy(mut self, name: impl Into<String>) -> Self {
        self.target.retention_policy = name.into();
        self
    }

    /// Deprecated alias of [`basic_auth`](Self::basic_auth).
    #[deprecated(note = "renamed to `basic_auth`")]
    pub fn user(self, name: &str, password: &str) -> Self {
        self.basic_auth(name, password)
    }

    /// Sets the username and password for HTTP basic authentication.
    pub fn basic_auth(mut self, name: &str, password: &str) -> Self {
        self.target.set_basic_auth(name, password);
        self
    }

    /// Authenticates with a secret from `CREATE TOKEN`, instead of a username and password.
    pub fn token(mut self, token: &str) -> Self {
        self.target.authorization = Some(format!("Token {token}"));
        self
    }

    /// Sets the precision of written timestamps. The default is nanoseconds.
    pub fn precision(mut self, precision: Precision) -> Self {
        self.target.precision = precision;
        self
    }

    /// Sets the consistency level for writes to a cluster. By default, the server chooses it.
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.target.consistency = Some(consistency);
        self
    }

    /// Sets the timeout for each write attempt, and for the start of a query's response. The default is 30
    /// seconds.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets how long a write is retried while the server is unreachable or overloaded. No attempt starts
    /// after this time. The default is 60 seconds; zero disables retries.
    ///
    /// A timeout does not cancel a write. A hung node may execute it when it resumes, even after a retry has
    /// succeeded, and so overwrite a newer value of the same series, field and timestamp, or bring back a
    /// deleted point. To see every timeout as an error, use one address and disable retries.
    pub fn retry_for(mut self, time: Duration) -> Self {
        self.retry_for = time;
        self
    }

    /// Checks that the server is reachable and returns its version.
    pub fn ping(&self) -> Result<String, Error> {
        let response = self
            .send(&self.target.get("ping")?, || Resend::Always, Some(self.timeout))
            .map_err(|it| it.error)?;
        let version = response.headers().get("X-Influxdb-Version").and_then(|value| value.to_str().ok());
        Ok(version.unwrap_or_default().to_owned())
    }

    /// Writes points in one request and waits until they are stored.
    ///
    /// If any point cannot be encoded as line protocol, returns [`Error::Invalid`] and sends nothing.
    pub fn write<P: Borrow<Point>>(&self, points: impl IntoIterator<Item = P>) -> Result<(), Error> {
        self.write_lines(&self.encode_points(points)?)
    }

    /// Writes raw line protocol. Its timestamps must be in the client's [precision](Self::precision).
    pub fn write_lines(&self, lines: &str) -> Result<(), Error> {
        self.try_write_lines(lines, self.retry_for).map_err(|failure| failure.error)
    }

    /// Creates a query or other InfluxQL statement without sending it.
    pub fn query(&self, text: impl Into<String>) -> Query {
        Query::new(self.clone(), text.into())
    }

    /// Returns a client that sends its requests through `agent`.
    pub(crate) fn with_agent(self, agent: Agent) -> Self {
        Self { agent, ..self }
    }

    /// Encodes points as line protocol. Points without a timestamp all get the current time, so that
    /// retries do not duplicate them.
    pub(crate) fn encode_points<P: Borrow<Point>>(
        &self,
        points: impl IntoIterator<Item = P>,
    ) -> Result<String, Error> {
        let now_ns = point::nanoseconds(SystemTime::now());
        let mut lines = String::new();
        for point in points {
            let point: &Point = point.borrow();
            line::put(&mut lines, point, point.time_ns.or(Some(now_ns)), self.target.precision)?;
            lines.push('\n');
        }
        Ok(lines)
    }

    /// Writes line protocol, and retries after retryable errors for up to `retry_for`.
    pub(crate) fn try_write_lines(&self, lines: &str, retry_for: Duration) -> Result<(), Failure> {
        if lines.is_empty() {
            return Ok(());
        }
        let request = self.target.write(lines)?;
        let mut retries = Retries::new(retry_for);
        loop {
            let sent = self.send(&request, || Resend::for_write(lines), Some(self.timeout));
            let Err(failure) = sent else { return Ok(()) };
            let wait = retries.next_delay(&failure.error).filter(|_| failure.may_resend).ok_or(failure)?;
            thread::sleep(wait);
        }
    }

    /// Makes one attempt, which may involve several nodes.
    pub(crate) fn send(
        &self,
        request: &Request<Vec<u8>>,
        resend: impl FnOnce() -> Resend,
        total_timeout: Option<Duration>,
    ) -> Result<Response<ureq::Body>, Failure> {
        let probe = |url: &str| {
            let response =
                self.send_to(url, &self.target.get("ready")?, Some(self.timeout.min(PROBE_TIMEOUT)))?;
            // Reading the body makes the connection reusable.
            response.into_body().read_to_vec()?;
            Ok(())
        };
        self.nodes.send(resend, probe, |url| self.send_to(url, request, total_timeout))
    }

    /// Sends a request once. Returns an error for any status other than 2xx.
    fn send_to(
        &self,
        url: &str,
        request: &Request<Vec<u8>>,
        total_timeout: Option<Duration>,
    ) -> Result<Response<ureq::Body>, Error> {
        let mut outgoing = Request::builder().method(request.method()).uri(format!("{url}{}", request.uri()));
        if let Some(headers) = outgoing.headers_mut() {
            headers.clone_from(request.headers());
        }
        let outgoing =
            outgoing.body(request.body().as_slice()).map_err(|error| Error::Invalid(error.to_string()))?;
        let mut outgoing = self.agent.configure_request(outgoing);
        if self.nodes.urls.len() > 1 {
            // A hung node must not block a query before the wait for its response begins.
            outgoing = outgoing
                .timeout_connect(Some(self.timeout.min(CONNECT_TIMEOUT)))
                .timeout_per_write(Some(self.timeout));
        }
        let outgoing =
            outgoing.timeout_global(total_timeout).timeout_recv_response(Some(self.timeout)).build();
        let response = self.agent.run(outgoing)?;
        if response.status().is_success() {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let mut text = Vec::new();
        // If the body cannot be read, the status alone is enough to classify the error.
        let _ = body.into_reader().take(ERROR_BODY_BYTES_MAX).read_to_end(&mut text);
        Err(parse_error_response(head.status.as_u16(), &head.headers, &text))
    }
}

/// Omits the credentials.
impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (url, database) = (&self.nodes.urls.join(","), &self.target.database);
        f.debug_struct("Client").field("url", url).field("database", database).finish_non_exhaustive()
    }
}

/// Returns an address as a URL without a trailing slash.
fn base_url(address: &str, default_scheme: &str) -> String {
    let url = match address.contains("://") {
        true => address.to_owned(),
        false => format!("{default_scheme}://{address}"),
    };
    url.trim_end_matches('/').to_owned()
}

/// Creates the HTTP agent, which owns the connection pool.
fn agent(tls: TlsConnector) -> Agent {
    let config = Agent::config_builder()
        .http_status_as_error(false)
        .max_redirects(0)
        .proxy(None)
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .user_agent(concat!("tidemark-client/", env!("CARGO_PKG_VERSION")))
        .build();
    Agent::with_parts(config, transport::connector(tls), DefaultResolver::default())
}
