//! Fuzzes the RPC protocol between nodes. The checksums in the mutated input are recomputed first, so that
//! the input is not rejected before it reaches the decoders.

use std::cell::Cell;
use std::rc::Rc;

use futures_lite::future::{block_on, or};
use futures_lite::{AsyncReadExt, AsyncWriteExt};
use tidemark_memory::Pool;
use tidemark_net::mux::client::{ClientState, OutgoingRequest};
use tidemark_net::mux::connection::FramedConnection;
use tidemark_net::mux::frame::{HEADER_BYTES, PAYLOAD_BYTES_MAX};
use tidemark_net::mux::handshake::{Handshake, HandshakeInfo, RequestLimits, Secret, TrafficClass};
use tidemark_net::mux::server::ServerState;
use tidemark_net::rpc::server::Server;
use tidemark_net::socket::sim::{Faults, pair};

const LIMITS: RequestLimits = RequestLimits { request_bytes: 1 << 20, urgent_bytes: 1 << 16 };
const POOL_BYTES: u64 = 1 << 20;

/// Offset of the handshake's extension length field. The extension is reserved for future protocol versions.
const EXTENSION_LENGTH_OFFSET: usize = 80;

fn handshakes() -> [Handshake; 2] {
    let identity =
        || HandshakeInfo { cluster: 1, node: 2, incarnation: 3, wall_ns: 0, limits: LIMITS, nonce: [7; 16] };
    let secret = Some(Secret::new(b"secret"));
    [
        Handshake::dial(identity(), secret.clone(), TrafficClass::Bulk, 2),
        Handshake::accept(identity(), secret),
    ]
}

pub fn handshake(bytes: &[u8]) {
    let mut bytes = bytes.to_vec();
    if let Some(length) = bytes.get(EXTENSION_LENGTH_OFFSET..EXTENSION_LENGTH_OFFSET + 4) {
        let end = EXTENSION_LENGTH_OFFSET + 4 + usize::from(length[0]);
        if bytes.len() >= end + 4 {
            let checksum = crc32c::crc32c(&bytes[..end]);
            bytes[end..end + 4].copy_from_slice(&checksum.to_le_bytes());
        }
    }
    for mut handshake in handshakes() {
        let mut rest = &bytes[..];
        while let Some((received, after)) = rest.split_at_checked(handshake.bytes_needed())
            && handshake.bytes_needed() > 0
        {
            if handshake.receive(received).is_err() {
                break;
            }
            assert!(handshake.take_output().len() < 200, "the handshake response is too long");
            rest = after;
        }
    }
}

pub fn handshake_seeds() -> Vec<Vec<u8>> {
    let [mut client, mut server] = handshakes();
    let hello = client.take_output();
    let mut rest = &hello[..];
    while server.bytes_needed() <= rest.len() && !rest.is_empty() {
        let (received, after) = rest.split_at(server.bytes_needed());
        server.receive(received).expect("the server rejected the handshake");
        rest = after;
    }
    vec![hello, server.take_output()]
}

/// Corrects the lengths and checksums of the frames in `bytes`.
fn fix_frames(bytes: &[u8]) -> Vec<u8> {
    let mut fixed = bytes.to_vec();
    let mut rest = &mut fixed[..];
    while rest.len() >= HEADER_BYTES {
        let (header, after) = rest.split_at_mut(HEADER_BYTES);
        let length = usize::from(header[0]) | usize::from(header[1]) << 8;
        let length = length.min(after.len());
        header[..4].copy_from_slice(&(length as u32).to_le_bytes());
        let (payload, next) = after.split_at_mut(length);
        header[16..20].copy_from_slice(&crc32c::crc32c(payload).to_le_bytes());
        let checksum = crc32c::crc32c(&header[..20]);
        header[20..].copy_from_slice(&checksum.to_le_bytes());
        rest = next;
    }
    fixed
}

fn sample_request(is_urgent: bool) -> OutgoingRequest {
    OutgoingRequest {
        method: 0x0101,
        is_urgent,
        body: vec![1; 100],
        deadline_ms: Some(1_000),
        window: 10_000,
    }
}

/// Returns a client with urgent and normal calls in flight, the first of them canceled.
fn client_with_calls() -> ClientState {
    let mut client = ClientState::new(LIMITS, 0);
    let streams = [true, false, true, false].map(|is_urgent| client.start_call(sample_request(is_urgent)));
    client.write_frames(0);
    streams.iter().flatten().take(1).for_each(|stream| client.cancel(*stream));
    client
}

/// Copies as many bytes as fit into the connection's read buffer, and returns the remaining bytes.
fn feed<'a>(wire: &mut FramedConnection, bytes: &'a [u8]) -> &'a [u8] {
    let space = wire.read_buffer();
    assert!(!space.is_empty() && space.len() <= 2 * (HEADER_BYTES + PAYLOAD_BYTES_MAX));
    let (accepted, rest) = bytes.split_at(bytes.len().min(space.len()));
    space[..accepted.len()].copy_from_slice(accepted);
    wire.mark_received(accepted.len(), 1);
    rest
}

pub fn frames(bytes: &[u8]) {
    let bytes = fix_frames(bytes);
    let (mut client, mut rest) = (client_with_calls(), &bytes[..]);
    while !rest.is_empty() {
        rest = feed(&mut client.wire, rest);
        while let Ok(Some(_)) = client.next_event() {
            client.payload();
        }
        if client.next_event().is_err() {
            break;
        }
        client.write_frames(1);
    }
    let (mut server, mut rest) = (ServerState::new(LIMITS, 0), &bytes[..]);
    while !rest.is_empty() {
        rest = feed(&mut server.wire, rest);
        while let Ok(Some(_)) = server.next_event() {
            server.payload();
        }
        if server.next_event().is_err() {
            break;
        }
        server.cancel_expired(5_000);
        server.write_frames(1);
    }
}

pub fn frames_seeds() -> Vec<Vec<u8>> {
    let mut client = client_with_calls();
    client.write_frames(0);
    let requests = client.wire.unsent().to_vec();
    let mut server = ServerState::new(LIMITS, 0);
    feed(&mut server.wire, &requests);
    while let Ok(Some(_)) = server.next_event() {}
    for stream in 1..4 {
        server.send(stream, vec![3; 50]);
        server.end(stream, None);
    }
    server.write_frames(0);
    vec![requests, server.wire.unsent().to_vec()]
}

/// Sends the frames to an RPC server and disconnects. Every call must end and release its memory.
pub fn calls(bytes: &[u8]) {
    let (bytes, pool, now) = (fix_frames(bytes), Pool::new("requests", POOL_BYTES), Rc::new(Cell::new(0)));
    block_on(async {
        let (mut client, server) = pair(1, Faults { chunk_bytes_max: 512, ..Faults::default() });
        let clock = Rc::new(move || now.replace(now.get() + 1));
        let (requests, incoming) = flume::unbounded();
        let (_server, driver) = Server::new(Box::new(server), LIMITS, pool.clone(), clock, move |request| {
            let _ = requests.send(request);
        });
        let echo = async {
            while let Ok(request) = incoming.recv_async().await {
                if request.responder.sender().send(request.body).await {
                    request.responder.end();
                }
            }
        };
        let run_client = async {
            let _ = client.write_all(&bytes).await;
            let _ = client.close().await;
            let mut buffer = [0; 1024];
            while client.read(&mut buffer).await.is_ok_and(|count| count > 0) {}
        };
        let serving = or(
            async {
                let _ = driver.await;
            },
            echo,
        );
        or(serving, async {
            run_client.await;
            std::future::pending().await
        })
        .await;
    });
    assert_eq!(pool.used(), 0, "BUG: request memory was not returned to the pool");
}

pub fn calls_seeds() -> Vec<Vec<u8>> {
    frames_seeds()
}
