//! The connection to a durable subscription's destination.
//!
//! Closing it, even by a kill, resets it. The kernel would otherwise deliver the rest of an abandoned request
//! after its repeat, and possibly after an overwrite.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, header};
use http_body_util::Full;
use tidemark_meta::WriteUrl;
use tidemark_net::http1::client::Client;
use tidemark_net::socket::BoxStream;
use tidemark_runtime::Runtime;

use super::progress::WatchedStream;
use crate::service::subscriber::Settings;
use crate::service::subscriber::destination::{resolve, start_tls};
use crate::write::forward_path::{DURABLE, FORWARDED_BY, ForwardPath};

/// The kernel's own attempts are further apart after this, so a new one notices sooner that a link is back.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A lookup's result is kept for this many times its duration. Without an uplink, each one blocks the thread
/// that also checks passwords for many seconds.
const LOOKUP_REUSE_FACTOR: u64 = 10;
const LOOKUP_REUSE_MAX_NS: u64 = 60_000_000_000;

/// Where the points of a queue go.
#[derive(Clone, PartialEq)]
pub(super) struct Endpoint {
    pub url: WriteUrl,
    /// The path and query of a request.
    pub target: String,
}

/// Opens connections to one endpoint, and keeps the last.
pub(super) struct Connection<'a> {
    runtime: &'a Runtime,
    settings: &'a Settings,
    endpoint: &'a Endpoint,
    open: Option<(Client, WatchedStream)>,
    /// The result of the last lookup, and the monotonic time at which it expires.
    lookup: Option<(io::Result<Vec<SocketAddr>>, u64)>,
}

impl<'a> Connection<'a> {
    pub(super) fn new(runtime: &'a Runtime, settings: &'a Settings, endpoint: &'a Endpoint) -> Self {
        Self { runtime, settings, endpoint, open: None, lookup: None }
    }

    /// Connects, unless the last connection is still usable.
    pub(super) async fn ensure_open(&mut self) -> io::Result<()> {
        if let Some((client, _)) = &mut self.open
            && client.is_reusable().await
        {
            return Ok(());
        }
        self.open = None;
        let stream = self.connect().await?;
        stream.reset_on_close()?;
        let (watched, url) = (WatchedStream::new(stream), &self.endpoint.url);
        let mut stream: BoxStream = Box::new(watched.clone());
        if url.is_https {
            let handshake = start_tls(stream, &self.settings.tls, &url.host);
            stream = watched.while_moving(self.runtime, self.settings.timeout, handshake).await?;
        }
        self.open = Some((Client::new(stream).await?, watched));
        Ok(())
    }

    /// Sends gzipped lines over the open connection. `path` ends with this cluster.
    pub(super) async fn post(&mut self, body: Bytes, path: &ForwardPath) -> io::Result<Response<Bytes>> {
        let Endpoint { url, target } = self.endpoint;
        let mut request = Request::post(target)
            .header(header::HOST, url.host_header())
            .header(header::USER_AGENT, "Tidemark")
            .header(header::CONTENT_TYPE, "text/plain; charset=utf-8")
            .header(header::CONTENT_ENCODING, "gzip")
            .header(FORWARDED_BY, path.to_string())
            .header(DURABLE, "true");
        if let Some(authorization) = &url.authorization {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        let request = request.body(Full::new(body)).map_err(io::Error::other)?;
        let (mut client, watched) = self.open.take().ok_or(io::ErrorKind::NotConnected)?;
        let response =
            watched.while_moving(self.runtime, self.settings.timeout, client.send(request)).await?;
        // An early response leaves part of the request in the kernel, and a long one is not fully read.
        if client.is_reusable().await {
            self.open = Some((client, watched));
        }
        Ok(response)
    }

    /// Tries each address of the host in turn.
    async fn connect(&mut self) -> io::Result<BoxStream> {
        let mut result = Err(io::ErrorKind::AddrNotAvailable.into());
        for address in self.addresses().await? {
            let connected = self.runtime.timeout(CONNECT_TIMEOUT, self.settings.connector.connect(address));
            result = connected.await.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into()));
            if result.is_ok() {
                break;
            }
        }
        result
    }

    async fn addresses(&mut self) -> io::Result<Vec<SocketAddr>> {
        let (url, started_ns) = (&self.endpoint.url, self.runtime.monotonic_ns());
        let lookup = match self.lookup.take() {
            Some(lookup @ (_, expires_ns)) if started_ns < expires_ns => lookup,
            _ => {
                let result = resolve(self.runtime, &url.host, url.port).await;
                let now_ns = self.runtime.monotonic_ns();
                (result, now_ns + (LOOKUP_REUSE_FACTOR * (now_ns - started_ns)).min(LOOKUP_REUSE_MAX_NS))
            }
        };
        self.lookup.insert(lookup).0.as_ref().cloned().map_err(|error| io::Error::other(error.to_string()))
    }
}
