//! A mock subscriber that records the HTTP requests it receives.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use flate2::read::GzDecoder;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::WAIT_TIMEOUT;

/// PEM certificate and key for 127.0.0.1.
pub const LOCALHOST_PEM: &str = include_str!("localhost.pem");

/// The same from `openssl req -x509`, which marks the certificate as a CA.
pub const SELF_SIGNED_PEM: &str = include_str!("self_signed.pem");

fn tls_config() -> Arc<rustls::ServerConfig> {
    let chain = CertificateDer::pem_slice_iter(SELF_SIGNED_PEM.as_bytes()).flatten().collect();
    let key = PrivateKeyDer::from_pem_slice(SELF_SIGNED_PEM.as_bytes()).expect("invalid private key");
    let provider = Arc::new(tidemark_trust::crypto_provider());
    let builder = rustls::ServerConfig::builder_with_provider(provider);
    let builder = builder.with_safe_default_protocol_versions().expect("unsupported TLS versions");
    Arc::new(
        builder
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .expect("key does not match the certificate"),
    )
}

/// A received HTTP request. Its body has been decompressed.
#[derive(Debug, Clone)]
pub struct ReceivedRequest {
    pub head: String,
    pub body: String,
}

/// A mock HTTP server. Its listener thread runs until the process exits.
pub struct Receiver {
    pub port: u16,
    requests: Arc<Mutex<Vec<ReceivedRequest>>>,
}

impl Receiver {
    /// Starts a server that responds to every request with `status`.
    pub fn start(status: u16) -> Self {
        Self::start_responding(move |_| status)
    }

    /// Starts a server that calls `status` with the body of each request.
    pub fn start_responding(status: impl Fn(&str) -> u16 + Send + Sync + 'static) -> Self {
        Self::start_with(move |stream, received| serve(stream, &status, received))
    }

    /// Like [`start`](Self::start), but serves TLS with the [`SELF_SIGNED_PEM`] certificate.
    pub fn start_tls(status: u16) -> Self {
        let config = tls_config();
        Self::start_with(move |stream, received| {
            if let Ok(connection) = rustls::ServerConnection::new(Arc::clone(&config)) {
                serve(rustls::StreamOwned::new(connection, stream), &|_| status, received);
            }
        })
    }

    fn start_with(serve: impl Fn(TcpStream, &Mutex<Vec<ReceivedRequest>>) + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("failed to bind a socket");
        let port = listener.local_addr().expect("failed to get the local address").port();
        let requests = Arc::new(Mutex::new(Vec::new()));
        let received = Arc::clone(&requests);
        let serve = Arc::new(serve);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let (serve, received) = (Arc::clone(&serve), Arc::clone(&received));
                std::thread::spawn(move || serve(stream, &received));
            }
        });
        Self { port, requests }
    }

    /// Returns all requests received so far.
    pub fn requests(&self) -> Vec<ReceivedRequest> {
        self.requests.lock().expect("lock poisoned").clone()
    }

    /// Waits until the request bodies total at least `lines` lines, and returns all requests.
    pub fn wait_for_lines(&self, lines: usize) -> Vec<ReceivedRequest> {
        let started = Instant::now();
        loop {
            let requests = self.requests();
            let count: usize = requests.iter().map(|request| request.body.lines().count()).sum();
            if count >= lines {
                return requests;
            }
            assert!(started.elapsed() < WAIT_TIMEOUT, "received only {count} lines: {requests:?}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

/// Serves the requests of one connection. Bodies must have a `Content-Length`.
fn serve(
    mut stream: impl Read + Write,
    status: &dyn Fn(&str) -> u16,
    received: &Mutex<Vec<ReceivedRequest>>,
) {
    let mut bytes = Vec::new();
    let mut chunk = [0; 4096];
    loop {
        let Ok(count @ 1..) = stream.read(&mut chunk) else { return };
        bytes.extend_from_slice(&chunk[..count]);
        let Some(end) = bytes.windows(4).position(|window| window == b"\r\n\r\n") else { continue };
        let head = String::from_utf8_lossy(&bytes[..end]).into_owned();
        let length =
            head.lines().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
        let request_len = end + 4 + length.unwrap_or(0);
        if bytes.len() < request_len {
            continue;
        }
        let mut body = bytes[end + 4..request_len].to_vec();
        if head.to_lowercase().contains("content-encoding: gzip") {
            let compressed = std::mem::take(&mut body);
            GzDecoder::new(&compressed[..]).read_to_end(&mut body).expect("invalid gzip body");
        }
        let body = String::from_utf8_lossy(&body).into_owned();
        let status = status(&body);
        received.lock().expect("lock poisoned").push(ReceivedRequest { head, body });
        bytes.drain(..request_len);
        if stream.write_all(format!("HTTP/1.1 {status} X\r\nContent-Length: 0\r\n\r\n").as_bytes()).is_err() {
            return;
        }
    }
}
