//! The RPC port of a real server: peer authentication, and failure to bind the port.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{SystemTime, UNIX_EPOCH};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tidemark::cluster::RpcMethod;
use tidemark_net::mux::ResetCode;
use tidemark_net::mux::client::{ClientEvent, ClientState, OutgoingRequest};
use tidemark_net::mux::handshake::{Handshake, HandshakeInfo, RequestLimits, Secret, TrafficClass};

use crate::support::receiver::LOCALHOST_PEM;
use crate::support::{Node, wait_until};

const SECRET: &str = "known to every node of the cluster";

/// An RPC method number that will never be assigned.
const UNKNOWN_METHOD: u16 = 0xffff;

/// The body of an `RpcMethod::Core` request that lists running queries.
const LIST_QUERIES: [u8; 1] = [1];

/// Sends an RPC and returns the first event of its response.
fn send_rpc(stream: &mut TcpStream, state: &mut ClientState, method: u16, body: Vec<u8>) -> ClientEvent {
    let request = OutgoingRequest { method, is_urgent: false, body, deadline_ms: None, window: 1_000 };
    let stream_id = state.start_call(request).expect("no free stream number");
    loop {
        state.write_frames(0);
        let unsent = state.wire.unsent().to_vec();
        stream.write_all(&unsent).expect("failed to write to the socket");
        state.wire.mark_sent(unsent.len());
        if !state.is_sent(stream_id) {
            continue;
        }
        let count = stream.read(state.wire.read_buffer()).expect("failed to read the response");
        assert!(count > 0, "the node has closed the connection");
        state.wire.mark_received(count, 0);
        if let Some(event) = state.next_event().expect("invalid RPC frame") {
            return event;
        }
    }
}

fn connect(port: u16) -> TcpStream {
    TcpStream::connect(("127.0.0.1", port)).expect("failed to connect")
}

/// Performs the client side of the RPC handshake.
fn perform_handshake<S: Read + Write>(mut stream: S, secret: &str) -> Result<(S, RequestLimits), String> {
    let wall_ns =
        SystemTime::now().duration_since(UNIX_EPOCH).expect("system time is before 1970").as_nanos() as i64;
    let limits = RequestLimits { request_bytes: 1 << 20, urgent_bytes: 1 << 20 };
    let identity = HandshakeInfo { cluster: 0, node: 0, incarnation: 0, wall_ns, limits, nonce: [1; 16] };
    let secret = (!secret.is_empty()).then(|| Secret::new(secret.as_bytes()));
    let mut handshake = Handshake::dial(identity, secret, TrafficClass::LowLatency, 0);
    loop {
        let bytes_needed = handshake.bytes_needed();
        stream.write_all(&handshake.take_output()).map_err(|error| error.to_string())?;
        if bytes_needed == 0 {
            return Ok((stream, handshake.finish().expect("the handshake is incomplete").peer.limits));
        }
        let mut bytes = vec![0; bytes_needed];
        stream.read_exact(&mut bytes).map_err(|error| error.to_string())?;
        if let Err(error) = handshake.receive(&bytes) {
            let _ = stream.write_all(&handshake.take_output());
            return Err(error.to_string());
        }
    }
}

/// Reads the RPC port from the node's log.
fn rpc_port(node: &Node) -> u16 {
    let mut port = None;
    wait_until("the RPC port is logged", || {
        let log = node.log();
        let line = log.lines().rfind(|line| line.contains("listening for other nodes"));
        let after_host = line.and_then(|line| line.split("127.0.0.1:").nth(1));
        let digits = after_host.map(|rest| rest.chars().take_while(char::is_ascii_digit).collect::<String>());
        port = digits.and_then(|digits| digits.parse().ok());
        port.is_some()
    });
    port.expect("the RPC port was not logged")
}

#[test]
fn rpc_requires_the_secret_and_logs_mismatch_once() {
    let node = Node::start(&format!("[nodes]\nshared-secret = \"{SECRET}\"\n"));
    let port = rpc_port(&node);
    let (mut stream, limits) = perform_handshake(connect(port), SECRET).expect("the secret was rejected");
    let mut state = ClientState::new(limits, 0);
    let unknown = send_rpc(&mut stream, &mut state, UNKNOWN_METHOD, vec![1; 100_000]);
    assert!(matches!(unknown, ClientEvent::Reset { code: ResetCode::Unsupported, .. }), "{unknown:?}");
    let queries = send_rpc(&mut stream, &mut state, RpcMethod::Core.number(), LIST_QUERIES.to_vec());
    assert!(matches!(queries, ClientEvent::Response { .. }), "{queries:?}");

    for _ in 0..3 {
        let error = perform_handshake(connect(port), "not known to any node of the cluster")
            .expect_err("a wrong secret was accepted");
        assert!(error.contains("different secrets"), "{error}");
    }
    let count = || node.log().matches("different secrets").count();
    wait_until("the reason is in the log", || count() > 0);
    assert_eq!(count(), 1);
    assert_eq!(node.client().request("GET", "/ping", &[], b"").status, 204);
}

#[test]
fn standalone_server_with_auth_serves_no_anonymous_rpcs() {
    let response = |configuration: &str| {
        let node = Node::start(&format!("{configuration}\n[engine]\ncores = 1"));
        let (mut stream, limits) = perform_handshake(connect(rpc_port(&node)), "").expect("no handshake");
        let mut state = ClientState::new(limits, 0);
        match send_rpc(&mut stream, &mut state, RpcMethod::Core.number(), LIST_QUERIES.to_vec()) {
            ClientEvent::Response { .. } => state.payload().len(),
            event => panic!("unexpected event: {event:?}"),
        }
    };
    assert_ne!(response("auth-enabled = false"), 0);
    assert_eq!(response("auth-enabled = true"), 0);
}

#[test]
fn rpc_over_tls_requires_a_client_certificate() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let file = dir.path().join("pem");
    std::fs::write(&file, LOCALHOST_PEM).expect("failed to write the file");
    let file = file.display();
    let node = Node::start(&format!("[nodes]\ncertificate = \"{file}\"\nca = \"{file}\"\n"));
    let port = rpc_port(&node);
    let trusted: Vec<_> = CertificateDer::pem_slice_iter(LOCALHOST_PEM.as_bytes()).flatten().collect();
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(trusted.clone());
    let builder = rustls::ClientConfig::builder_with_provider(tidemark_trust::crypto_provider().into());
    let builder = builder.with_safe_default_protocol_versions().expect("unsupported TLS versions");
    let builder = builder.with_root_certificates(roots);
    let key = PrivateKeyDer::from_pem_slice(LOCALHOST_PEM.as_bytes()).expect("invalid private key");
    let with_certificate =
        builder.clone().with_client_auth_cert(trusted, key).expect("key does not match the certificate");
    let connect_tls = |config: rustls::ClientConfig| {
        let name = "127.0.0.1".try_into().expect("invalid server name");
        let tls = rustls::ClientConnection::new(config.into(), name).expect("failed to create a TLS client");
        perform_handshake(rustls::StreamOwned::new(tls, connect(port)), "").map(|_| ())
    };
    assert_eq!(connect_tls(with_certificate), Ok(()));
    assert!(connect_tls(builder.with_no_client_auth()).is_err());
    assert!(perform_handshake(connect(port), "").is_err(), "without TLS");
    assert_eq!(node.client().request("GET", "/ping", &[], b"").status, 204);
}

#[test]
fn server_serves_clients_without_an_rpc_port() {
    let mut node = Node::start("");
    let occupied = TcpListener::bind("127.0.0.1:0").expect("failed to bind a socket");
    let occupied = occupied
        .local_addr()
        .map(|address| (occupied, address.to_string()))
        .expect("failed to get the local address");
    // One address is in use. The other is reachable from other hosts but has no authentication configured.
    for address in [occupied.1.as_str(), "0.0.0.0:0"] {
        node.stop();
        node.bind_address = address.to_owned();
        let warning_count = |node: &Node| node.log().matches("continuing without the RPC listener").count();
        let before = warning_count(&node);
        node.restart();
        wait_until("the warning is logged", || warning_count(&node) > before);
        assert_eq!(warning_count(&node), before + 1, "{}", node.log());
        assert_eq!(node.client().request("GET", "/ping", &[], b"").status, 204);
    }
}

#[test]
fn peer_that_stops_during_the_handshake_is_not_blamed_for_its_secret() {
    let node = Node::start(&format!("[nodes]\nshared-secret = \"{SECRET}\"\n"));
    let limits = RequestLimits { request_bytes: 1 << 20, urgent_bytes: 1 << 20 };
    let wall_ns =
        SystemTime::now().duration_since(UNIX_EPOCH).expect("invalid system time").as_nanos() as i64;
    let identity = HandshakeInfo { cluster: 0, node: 0, incarnation: 0, wall_ns, limits, nonce: [1; 16] };
    let secret = Some(Secret::new(SECRET.as_bytes()));
    let hello = Handshake::dial(identity, secret, TrafficClass::LowLatency, 0).take_output();
    let mut stream = connect(rpc_port(&node));
    stream.write_all(&hello).and_then(|()| stream.read_exact(&mut [0; 8])).expect("the handshake failed");
    drop(stream);
    wait_until("the connection is logged", || node.log().contains("rejected a connection"));
    assert!(!node.log().contains("different secrets"));
}

#[test]
fn node_with_a_copied_hostname_is_not_admitted() {
    let config = format!("[engine]\ncores = 1\n[nodes]\nshared-secret = \"{SECRET}\"");
    let start =
        |join: &str| Node::start_member_at("127.0.0.1", crate::support::free_port(), join, &config, |_| {});
    let first = start("");
    let second = start(&first.bind_address);
    for original in [&first, &second] {
        // This stands for another machine. On a plain loopback address, the node would ignore its hostname.
        let bind = original.bind_address.replace("127.0.0.1", "[::ffff:127.0.0.2]");
        let join = first.bind_address.clone();
        let log = Node::startup_error_with_command(&config, move |command| {
            command.env("TIDEMARK_HOSTNAME", "127.0.0.1");
            command.env("TIDEMARK_BIND_ADDRESS", &bind).env("TIDEMARK_JOIN", &join);
        });
        assert!(log.contains("is running there. Set hostname") && !log.contains("cluster remove"), "{log}");
        // A node is listed as a data node and as a meta node.
        let servers = first.client().query("", "SHOW SERVERS");
        assert_eq!(servers.matches(&original.bind_address).count(), 2, "{servers}");
    }
}
