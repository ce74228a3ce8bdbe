//! TLS on any stream.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_lite::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use futures_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use rustls::pki_types::ServerName;

use super::peeked::PeekedStream;
use super::{BoxStream, Peer, Stream, read_byte};

/// The response to a client that sends plain HTTP to a TLS port.
const PLAIN_HTTP: &[u8] =
    b"HTTP/1.0 400 Bad Request\r\nContent-Type: text/plain; charset=utf-8\r\nConnection: close\r\n\r\n\
    Client sent an HTTP request to an HTTPS server.\n";

/// Bytes peeked before the handshake, enough for most plain HTTP requests.
const PEEK_BYTES: usize = 4 << 10;

/// The maximum size of a TLS record.
const RECORD_BYTES: usize = 16 << 10;

/// A TLS stream.
pub struct Tls(TlsStream<PeekedStream>);

impl Tls {
    /// Performs the server handshake. A plain HTTP client gets a 400 response. The caller must apply a
    /// timeout.
    pub async fn accept(stream: BoxStream, config: Arc<rustls::ServerConfig>) -> io::Result<Self> {
        let mut stream = PeekedStream::peek(stream, PEEK_BYTES).await?;
        // An HTTP method starts with a letter, and a TLS handshake does not.
        if stream.peeked().first().is_some_and(u8::is_ascii_uppercase) {
            stream.write_all(PLAIN_HTTP).await?;
            stream.close().await?;
            // Closing with unread input would reset the connection and could destroy the response.
            while stream.read(&mut [0; PEEK_BYTES]).await? > 0 {}
            return Err(io::Error::new(io::ErrorKind::InvalidData, "client sent plain HTTP to a TLS port"));
        }
        stream.follow_tls_records();
        // The handshake would otherwise also decrypt the first record, for which there may be no memory.
        stream.limit_reads(true);
        let mut stream = TlsAcceptor::from(config).accept(stream).await?;
        stream.get_mut().0.limit_reads(false);
        Ok(Self(stream.into()))
    }

    /// Performs the client handshake with the server `name`. The caller must apply a timeout.
    pub async fn connect(
        stream: BoxStream,
        config: Arc<rustls::ClientConfig>,
        name: &str,
    ) -> io::Result<Self> {
        let name = ServerName::try_from(name.to_owned())
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let stream = TlsConnector::from(config).connect(name, PeekedStream::new(Vec::new(), stream)).await?;
        Ok(Self(stream.into()))
    }
}

impl Stream for Tls {
    fn peer(&self) -> Peer {
        self.0.get_ref().0.peer()
    }

    fn read_ahead(&mut self, cx: &mut Context<'_>) -> Option<u8> {
        self.0.get_mut().0.limit_reads(true);
        let byte = read_byte(self, cx);
        self.0.get_mut().0.limit_reads(false);
        byte
    }

    fn has_partial_input(&self) -> bool {
        self.0.get_ref().0.has_partial_input()
    }

    fn poll_readable(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let (stream, session) = self.0.get_mut();
        if session.wants_read() { stream.poll_readable(cx) } else { Poll::Ready(()) }
    }

    /// A record and its plaintext.
    fn buffer_bytes(&self) -> usize {
        2 * RECORD_BYTES
    }

    fn queued_bytes(&self) -> Option<usize> {
        self.0.get_ref().0.queued_bytes()
    }

    fn is_broken(&self) -> bool {
        self.0.get_ref().0.is_broken()
    }
}

impl AsyncRead for Tls {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Tls {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buffer)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_close(cx)
    }
}

#[cfg(all(test, feature = "sim"))]
#[allow(clippy::unwrap_used, reason = "a test may panic")]
mod tests {
    use futures_lite::future::{block_on, zip};
    use rustls::server::{ClientHello, ResolvesServerCert};
    use rustls::sign::CertifiedKey;

    use super::*;
    use crate::socket::sim::{Faults, pair};

    /// A resolver for tests that fail before a certificate is needed.
    #[derive(Debug)]
    struct NoCertificate;

    impl ResolvesServerCert for NoCertificate {
        fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
            None
        }
    }

    #[test]
    fn plain_http_on_a_tls_port_gets_400() {
        let provider = Arc::new(tidemark_trust::crypto_provider());
        let builder =
            rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config = builder.unwrap().with_no_client_auth().with_cert_resolver(Arc::new(NoCertificate));
        block_on(async {
            let (mut client, server) = pair(1, Faults { chunk_bytes_max: 5, ..Faults::default() });
            let client_task = async move {
                client.write_all(b"GET /ping HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
                let mut response = String::new();
                client.read_to_string(&mut response).await.unwrap();
                response
            };
            let (accepted, response) =
                zip(Tls::accept(Box::new(server), Arc::new(config)), client_task).await;
            assert!(accepted.is_err());
            assert!(response.starts_with("HTTP/1.0 400 Bad Request\r\n"), "{response}");
            assert!(response.ends_with("Client sent an HTTP request to an HTTPS server.\n"), "{response}");
        });
    }
}
