//! The RPC port of a real server: peer authentication, and failure to bind the port.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{SystemTime, UNIX_EPOCH};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tidemark::cluster::Call;
use tidemark_net::mux::Refusal;
use tidemark_net::mux::client::{Asking, Heard, Question};
use tidemark_net::mux::handshake::{Handshake, Identity, Lane, Room, Secret};

use super::support::receiver::LOCALHOST;
use super::support::{Node, wait_until};

const SECRET: &str = "known to every node of the cluster";

/// An RPC method number that will never be assigned.
const UNKNOWN_CALL: u16 = 0xffff;

/// The body of a core RPC that lists running queries.
const LIST_QUERIES: [u8; 1] = [1];

/// Sends an RPC and returns the first event of its response.
fn ask(stream: &mut TcpStream, asking: &mut Asking, call: u16, body: Vec<u8>) -> Heard {
    let question = Question { call, is_urgent: false, body, ends_ms: None, room: 1_000 };
    let number = asking.ask(question).expect("a free number");
    loop {
        asking.fill(0);
        let unsent = asking.wire.unsent().to_vec();
        stream.write_all(&unsent).expect("the node reads");
        asking.wire.sent(unsent.len());
        if !asking.is_sent(number) {
            continue;
        }
        let count = stream.read(asking.wire.space()).expect("the node responds");
        assert!(count > 0, "the node has closed the connection");
        asking.wire.filled(count, 0);
        if let Some(heard) = asking.hear().expect("valid frames") {
            return heard;
        }
    }
}

fn connect(port: u16) -> TcpStream {
    TcpStream::connect(("127.0.0.1", port)).expect("the node listens")
}

/// Performs the client side of the RPC handshake.
fn greet<S: Read + Write>(mut stream: S, secret: &str) -> Result<(S, Room), String> {
    let wall_ns = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_nanos() as i64;
    let room = Room { request_bytes: 1 << 20, urgent_bytes: 1 << 20 };
    let identity = Identity { cluster: 0, node: 0, wall_ns, room, nonce: [1; 16] };
    let secret = (!secret.is_empty()).then(|| Secret::new(secret.as_bytes()));
    let mut handshake = Handshake::dial(identity, secret, Lane::Prompt, 0);
    loop {
        let needs = handshake.needs();
        stream.write_all(&handshake.output()).map_err(|error| error.to_string())?;
        if needs == 0 {
            return Ok((stream, handshake.agreed().expect("the handshake is complete").peer.room));
        }
        let mut bytes = vec![0; needs];
        stream.read_exact(&mut bytes).map_err(|error| error.to_string())?;
        handshake.hear(&bytes).map_err(|error| error.to_string())?;
    }
}

/// Reads the RPC port from the node's log.
fn node_port(node: &Node) -> u16 {
    let mut port = None;
    wait_until("the RPC port is logged", || {
        let log = node.log();
        let line = log.lines().rfind(|line| line.contains("listening for other nodes"));
        let told = line.and_then(|line| line.split("127.0.0.1:").nth(1));
        let digits = told.map(|rest| rest.chars().take_while(char::is_ascii_digit).collect::<String>());
        port = digits.and_then(|digits| digits.parse().ok());
        port.is_some()
    });
    port.expect("the port was logged")
}

#[test]
fn who_knows_the_secret_is_heard_and_the_log_tells_once_why_others_are_not() {
    let node = Node::start(&format!("[nodes]\nshared-secret = \"{SECRET}\"\n"));
    let port = node_port(&node);
    let (mut stream, room) = greet(connect(port), SECRET).expect("the secret is accepted");
    let mut asking = Asking::new(room, 0);
    let unknown = ask(&mut stream, &mut asking, UNKNOWN_CALL, vec![1; 100_000]);
    assert!(matches!(unknown, Heard::Refused { refusal: Refusal::Unsupported, .. }), "{unknown:?}");
    let queries = ask(&mut stream, &mut asking, Call::Core.number(), LIST_QUERIES.to_vec());
    assert!(matches!(queries, Heard::Answer { .. }), "{queries:?}");

    for _ in 0..3 {
        let refused =
            greet(connect(port), "not known to any node of the cluster").expect_err("another secret");
        assert!(refused.contains("different secrets"), "{refused}");
    }
    let count = || node.log().matches("different secrets").count();
    wait_until("the reason is in the log", || count() > 0);
    assert_eq!(count(), 1);
    assert_eq!(node.client().request("GET", "/ping", &[], b"").status, 204);
}

#[test]
fn with_certificates_only_who_shows_one_is_heard() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let file = folder.path().join("pem");
    std::fs::write(&file, LOCALHOST).expect("a file");
    let file = file.display();
    let node = Node::start(&format!("[nodes]\ncertificate = \"{file}\"\nca = \"{file}\"\n"));
    let port = node_port(&node);
    let trusted: Vec<_> = CertificateDer::pem_slice_iter(LOCALHOST.as_bytes()).flatten().collect();
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(trusted.clone());
    let builder =
        rustls::ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
    let builder = builder.with_safe_default_protocol_versions().expect("known versions");
    let builder = builder.with_root_certificates(roots);
    let key = PrivateKeyDer::from_pem_slice(LOCALHOST.as_bytes()).expect("a key");
    let shown = builder.clone().with_client_auth_cert(trusted, key).expect("a key of the certificate");
    let meet = |config: rustls::ClientConfig| {
        let name = "127.0.0.1".try_into().expect("a name");
        let tls = rustls::ClientConnection::new(config.into(), name).expect("a good configuration");
        greet(rustls::StreamOwned::new(tls, connect(port)), "").map(|_| ())
    };
    assert_eq!(meet(shown), Ok(()));
    assert!(meet(builder.with_no_client_auth()).is_err());
    assert!(greet(connect(port), "").is_err(), "without TLS");
    assert_eq!(node.client().request("GET", "/ping", &[], b"").status, 204);
}

#[test]
fn a_server_without_a_port_for_other_nodes_serves_clients() {
    let mut node = Node::start("");
    let taken = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let taken = taken.local_addr().map(|address| (taken, address.to_string())).expect("an address");
    // One address is in use. The other is reachable from other hosts but has no authentication configured.
    for address in [taken.1.as_str(), "0.0.0.0:0"] {
        node.stop();
        node.bind_address = address.to_owned();
        let told = |node: &Node| node.log().matches("not listening for other nodes").count();
        let before = told(&node);
        node.start_again();
        wait_until("the warning is logged", || told(&node) > before);
        assert_eq!(told(&node), before + 1, "{}", node.log());
        assert_eq!(node.client().request("GET", "/ping", &[], b"").status, 204);
    }
}
