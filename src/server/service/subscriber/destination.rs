//! Subscription destinations: `http://`, `https://` and `udp://` URLs with a host and a port.
//!
//! The host name is resolved again for every connection. Link-local addresses are rejected, because cloud
//! metadata services expose credentials there. The connection uses exactly the IP address that passed this
//! check, and redirects are not followed.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::{Method, Request, StatusCode, header};
use http_body_util::Full;
use percent_encoding::{percent_decode, utf8_percent_encode};
use tidemark_influxql::redact_url;
use tidemark_net::http1::ESCAPED_IN_PARAMETERS;
use tidemark_net::http1::client::Client;
use tidemark_net::socket::system::{UdpSocket, bind_udp};
use tidemark_net::socket::tls::Tls;
use tidemark_net::socket::{BoxStream, Connector};
use tidemark_runtime::{PlainError, Runtime};

use crate::cluster::error_text::dropped_count;
use crate::write::forward_path::{FORWARDED_BY, ForwardPath};
use crate::write::subscription_tap::Lines;

/// A datagram size that avoids fragmentation on any network. A longer line is sent in its own datagram.
const DATAGRAM_BYTES: usize = 512;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scheme {
    Http,
    Https,
    Udp,
}

/// A parsed destination URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Destination {
    scheme: Scheme,
    /// Without the brackets of an IPv6 address.
    host: String,
    port: u16,
    /// The path prefix before `/write`.
    path: String,
    /// The value of the `Authorization` header.
    authorization: Option<String>,
}

/// Why a write was not delivered.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The cause may not last. That includes most statuses: InfluxDB responds with 500 to a timeout, and a
    /// proxy with 404 while it has no backend.
    Unavailable(String),
    /// A retry would fail too. The destination has the other points of the write.
    Refused { points: u64, error: String },
}

impl Failure {
    fn of_response(status: StatusCode, body: &[u8], points: u64) -> Self {
        let text = String::from_utf8_lossy(&body[..body.len().min(200)]);
        let error = format!("{status}: {}", text.trim());
        match status.as_u16() {
            400 | 413 | 422 => {
                Self::Refused { points: dropped_count(body).map_or(points, |it| it.min(points)), error }
            }
            _ => Self::Unavailable(error),
        }
    }

    pub(crate) fn message(&self) -> &str {
        let (Self::Unavailable(error) | Self::Refused { error, .. }) = self;
        error
    }
}

/// An open connection to a destination.
pub(crate) enum Connection {
    Http(Client),
    Udp(UdpSocket, SocketAddr),
}

impl Destination {
    pub(crate) fn parse(url: &str) -> Result<Self, PlainError> {
        let invalid_url = || format!("invalid URL {}", redact_url(url));
        let (scheme, rest) = url.split_once("://").ok_or_else(invalid_url)?;
        let scheme = match scheme.to_ascii_lowercase().as_str() {
            "http" => Scheme::Http,
            "https" => Scheme::Https,
            "udp" => Scheme::Udp,
            other => return Err(format!("unknown destination scheme {other}").into()),
        };
        let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
        let (authority, path) = rest.split_at(end);
        let (credentials, address) = match authority.rsplit_once('@') {
            Some((credentials, address)) => (Some(credentials), address),
            None => (None, authority),
        };
        let (host, port) = address.rsplit_once(':').ok_or_else(invalid_url)?;
        let path = path.split(['?', '#']).next().unwrap_or_default().trim_end_matches('/');
        Ok(Self {
            scheme,
            host: host.trim_start_matches('[').trim_end_matches(']').to_owned(),
            port: port.parse().map_err(|_| invalid_url())?,
            path: path.to_owned(),
            authorization: credentials.map(basic_auth_header),
        })
    }

    /// Connects to the destination. The caller must apply a timeout.
    pub(crate) async fn connect(
        &self,
        runtime: &Runtime,
        connector: &dyn Connector,
        tls: &Option<Arc<rustls::ClientConfig>>,
    ) -> io::Result<Connection> {
        let address = resolve(runtime, &self.host, self.port).await?[0];
        if self.scheme == Scheme::Udp {
            let bind_address = match address {
                SocketAddr::V4(_) => SocketAddr::from(([0; 4], 0)),
                SocketAddr::V6(_) => SocketAddr::from(([0; 16], 0)),
            };
            return Ok(Connection::Udp(UdpSocket::new(bind_udp(bind_address, 0)?)?, address));
        }
        let mut stream = connector.connect(address).await?;
        if self.scheme == Scheme::Https {
            stream = start_tls(stream, tls, &self.host).await?;
        }
        Ok(Connection::Http(Client::new(stream).await?))
    }

    /// Sends lines with nanosecond timestamps. After a failure, the connection must be discarded.
    /// `path` ends with this cluster. UDP cannot carry it.
    pub(crate) async fn send(
        &self,
        connection: &mut Connection,
        database: &str,
        policy: &str,
        lines: &Lines,
        path: &ForwardPath,
    ) -> Result<(), Failure> {
        match connection {
            Connection::Http(client) => self.post(client, database, policy, lines, path).await,
            Connection::Udp(socket, address) => send_datagrams(socket, *address, lines).await,
        }
    }

    async fn post(
        &self,
        client: &mut Client,
        database: &str,
        policy: &str,
        lines: &Lines,
        path: &ForwardPath,
    ) -> Result<(), Failure> {
        let host = if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() };
        let uri = format!(
            "{}/write?consistency=&db={}&precision=ns&rp={}{}",
            self.path,
            utf8_percent_encode(database, ESCAPED_IN_PARAMETERS),
            utf8_percent_encode(policy, ESCAPED_IN_PARAMETERS),
            if may_have_unsigned(&lines.bytes) { "&unsigned=true" } else { "" }
        );
        let mut request = Request::builder()
            .method(Method::POST)
            .uri(uri)
            .header(header::HOST, format!("{host}:{}", self.port))
            .header(header::USER_AGENT, "Tidemark")
            .header(FORWARDED_BY, path.to_string());
        if let Some(authorization) = &self.authorization {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        let request = request.body(Full::new(lines.bytes.clone()));
        let request =
            request.map_err(|error| Failure::Refused { points: lines.points, error: error.to_string() })?;
        let response = client.send(request).await.map_err(|error| Failure::Unavailable(error.to_string()))?;
        match response.status() {
            status if status.is_success() => Ok(()),
            status => Err(Failure::of_response(status, response.body(), lines.points)),
        }
    }
}

/// Returns the addresses of `host` that are allowed as destinations, at least one.
pub(super) async fn resolve(runtime: &Runtime, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let name = (host.to_owned(), port);
    let resolved = runtime.offload(move || name.to_socket_addrs().map(Iterator::collect::<Vec<_>>)).await;
    let mut addresses =
        resolved.ok_or_else(|| io::Error::other("name resolution is currently unavailable"))??;
    let first = addresses.first().ok_or_else(|| io::Error::other(format!("{host} has no address")))?.ip();
    addresses.retain(|address| is_allowed(address.ip()));
    if addresses.is_empty() {
        return Err(io::Error::other(format!(
            "address {first} is not allowed as a subscription destination"
        )));
    }
    Ok(addresses)
}

/// Performs the TLS handshake with `host`. The caller must apply a timeout.
pub(super) async fn start_tls(
    stream: BoxStream,
    tls: &Option<Arc<rustls::ClientConfig>>,
    host: &str,
) -> io::Result<BoxStream> {
    let config = tls.clone().ok_or_else(|| io::Error::other("TLS is not configured"))?;
    Ok(Box::new(Tls::connect(stream, config, host).await?))
}

/// Returns false if no line has an unsigned integer, which `/write` accepts only on request.
fn may_have_unsigned(lines: &[u8]) -> bool {
    let is_suffix = |at: usize| {
        at > 0 && lines[at - 1].is_ascii_digit() && matches!(lines.get(at + 1), Some(b',' | b' '))
    };
    memchr::memchr_iter(b'u', lines).any(is_suffix)
}

/// A line that is too long for a datagram does not hold up the others.
async fn send_datagrams(socket: &UdpSocket, address: SocketAddr, lines: &Lines) -> Result<(), Failure> {
    let mut too_long = 0;
    for datagram in datagrams(&lines.bytes) {
        match socket.send(datagram, address).await {
            Ok(_) => {}
            Err(error) if error.raw_os_error() == Some(libc::EMSGSIZE) => too_long += 1,
            Err(error) => return Err(Failure::Unavailable(error.to_string())),
        }
    }
    match lines.points.min(too_long) {
        0 => Ok(()),
        points => Err(Failure::Refused { points, error: "a line is too long for a datagram".to_owned() }),
    }
}

/// Builds a Basic `Authorization` header value from a URL's percent-encoded `user:password`.
fn basic_auth_header(credentials: &str) -> String {
    let (decoded, colon) =
        (percent_decode(credentials.as_bytes()), if credentials.contains(':') { "" } else { ":" });
    format!("Basic {}", BASE64_STANDARD.encode(format!("{}{colon}", decoded.decode_utf8_lossy())))
}

/// Splits `lines` into datagrams at line boundaries.
fn datagrams(lines: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = lines;
    std::iter::from_fn(move || {
        let mut end = 0;
        while let Some(newline) = memchr::memchr(b'\n', &rest[end..]) {
            let next = end + newline + 1;
            if next > DATAGRAM_BYTES && end > 0 {
                break;
            }
            end = next;
        }
        if end == 0 {
            end = rest.len();
        }
        let (datagram, after) = rest.split_at(end);
        rest = after;
        (!datagram.is_empty()).then_some(datagram)
    })
}

/// Returns whether `address` is allowed as a destination.
fn is_allowed(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => {
            !(address.is_link_local()
                || address.is_multicast()
                || address.is_broadcast()
                || address.is_unspecified())
        }
        IpAddr::V6(address) => {
            // fd00:ec2::254 is the IPv6 counterpart of the metadata service at 169.254.169.254.
            let is_metadata = address.segments() == [0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254];
            !(is_metadata
                || address.is_unicast_link_local()
                || address.is_multicast()
                || address.is_unspecified())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_is_parsed_into_its_components() {
        let http = Destination::parse("http://me:p%40ss@h:9092/base/").expect("failed to parse the URL");
        assert_eq!(
            (http.scheme, http.host.as_str(), http.port, http.path.as_str()),
            (Scheme::Http, "h", 9092, "/base")
        );
        assert_eq!(http.authorization.as_deref(), Some("Basic bWU6cEBzcw=="));
        let udp = Destination::parse("udp://[::1]:9093").expect("failed to parse the URL");
        assert_eq!((udp.scheme, udp.host.as_str(), udp.authorization), (Scheme::Udp, "::1", None));
        assert_eq!(Destination::parse("ftp://h:1"), Err("unknown destination scheme ftp".into()));
        assert!(Destination::parse("http://h").is_err());
    }

    #[test]
    fn credentials_are_decoded_for_basic_authentication() {
        for (credentials, expected) in [
            ("", ":"),
            ("me", "me:"),
            ("m%3Ae", "m:e:"),
            ("me:a:b+c", "me:a:b+c"),
            ("%C3%a9:%2541", "é:%41"),
            ("%4:%zz%", "%4:%zz%"),
            ("me:%+A%+z%-1%+", "me:%+A%+z%-1%+"),
            ("%C3:%A9", "\u{fffd}:\u{fffd}"),
        ] {
            let expected = format!("Basic {}", BASE64_STANDARD.encode(expected));
            assert_eq!(basic_auth_header(credentials), expected, "{credentials}");
        }
    }

    #[test]
    fn metadata_and_non_unicast_addresses_are_rejected() {
        for (address, expected) in [
            ("127.0.0.1", true),
            ("10.0.0.1", true),
            ("169.254.169.254", false),
            ("::ffff:169.254.169.254", false),
            ("fe80::1", false),
            ("fd00:ec2::254", false),
            ("0.0.0.0", false),
            ("224.0.0.1", false),
            ("::1", true),
        ] {
            assert_eq!(is_allowed(address.parse().expect("invalid IP address")), expected, "{address}");
        }
    }

    #[test]
    fn partial_write_drops_only_the_reported_points() {
        let dropped = |body: &str| match Failure::of_response(StatusCode::BAD_REQUEST, body.as_bytes(), 10) {
            Failure::Refused { points, .. } => points,
            other => panic!("{other:?}"),
        };
        assert_eq!(dropped(r#"{"error":"partial write: field type conflict dropped=3"}"#), 3);
        assert_eq!(dropped(r#"{"error":"partial write: unable to parse 'x' dropped=0"}"#), 10);
        assert_eq!([" dropped=11", " dropped=", ""].map(dropped), [10; 3]);
    }

    #[test]
    fn datagrams_hold_whole_lines() {
        let line = |bytes: usize| "x".repeat(bytes - 1) + "\n";
        let lines = [line(300), line(200), line(100), line(900), line(5)].concat();
        let lengths: Vec<_> = datagrams(lines.as_bytes()).map(<[u8]>::len).collect();
        assert_eq!(lengths, [500, 100, 900, 5]);
    }
}
