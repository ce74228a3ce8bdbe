//! Fuzzes the protocol between nodes. Checksums are corrected first so that the input reaches the decoders.

use std::cell::Cell;
use std::rc::Rc;

use futures_lite::future::{block_on, or};
use futures_lite::{AsyncReadExt, AsyncWriteExt};
use tidemark_net::mux::client::{Asking, Question};
use tidemark_net::mux::connection::Wire;
use tidemark_net::mux::frame::{HEADER_BYTES, PAYLOAD_BYTES_MAX};
use tidemark_net::mux::handshake::{Handshake, Identity, Lane, Room, Secret};
use tidemark_net::mux::server::Serving;
use tidemark_net::pool::Pool;
use tidemark_net::rpc::server::Server;
use tidemark_net::socket::sim::{Faults, pair};

const ROOM: Room = Room { request_bytes: 1 << 20, urgent_bytes: 1 << 16 };
const POOL_BYTES: u64 = 1 << 20;

/// Offset of the handshake field that holds the length of the extension bytes for future versions.
const GREETING_LATER_AT: usize = 80;

fn handshakes() -> [Handshake; 2] {
    let identity = || Identity { cluster: 1, node: 2, wall_ns: 0, room: ROOM, nonce: [7; 16] };
    let secret = Some(Secret::new(b"secret"));
    [Handshake::dial(identity(), secret.clone(), Lane::Bulk, 2), Handshake::accept(identity(), secret)]
}

pub fn greeting(bytes: &[u8]) {
    let mut bytes = bytes.to_vec();
    if let Some(later) = bytes.get(GREETING_LATER_AT..GREETING_LATER_AT + 4) {
        let end = GREETING_LATER_AT + 4 + usize::from(later[0]);
        if bytes.len() >= end + 4 {
            let sum = crc32c::crc32c(&bytes[..end]);
            bytes[end..end + 4].copy_from_slice(&sum.to_le_bytes());
        }
    }
    for mut handshake in handshakes() {
        let mut rest = &bytes[..];
        while let Some((heard, after)) = rest.split_at_checked(handshake.needs())
            && handshake.needs() > 0
        {
            if handshake.hear(heard).is_err() {
                break;
            }
            assert!(handshake.output().len() < 200, "the handshake response is short");
            rest = after;
        }
    }
}

pub fn greeting_seeds() -> Vec<Vec<u8>> {
    let [mut dialler, mut acceptor] = handshakes();
    let greeting = dialler.output();
    let mut rest = &greeting[..];
    while acceptor.needs() <= rest.len() && !rest.is_empty() {
        let (heard, after) = rest.split_at(acceptor.needs());
        acceptor.hear(heard).expect("a valid handshake");
        rest = after;
    }
    vec![greeting, acceptor.output()]
}

/// Corrects the lengths and checksums of the frames in `bytes`.
fn seal(bytes: &[u8]) -> Vec<u8> {
    let mut sealed = bytes.to_vec();
    let mut rest = &mut sealed[..];
    while rest.len() >= HEADER_BYTES {
        let (header, after) = rest.split_at_mut(HEADER_BYTES);
        let length = usize::from(header[0]) | usize::from(header[1]) << 8;
        let length = length.min(after.len());
        header[..4].copy_from_slice(&(length as u32).to_le_bytes());
        let (payload, next) = after.split_at_mut(length);
        header[16..20].copy_from_slice(&crc32c::crc32c(payload).to_le_bytes());
        let sum = crc32c::crc32c(&header[..20]);
        header[20..].copy_from_slice(&sum.to_le_bytes());
        rest = next;
    }
    sealed
}

fn question(is_urgent: bool) -> Question {
    Question { call: 0x0101, is_urgent, body: vec![1; 100], ends_ms: Some(1_000), room: 10_000 }
}

/// Returns a client with urgent and normal calls in flight, the first of them canceled.
fn asking() -> Asking {
    let mut asking = Asking::new(ROOM, 0);
    let streams = [true, false, true, false].map(|is_urgent| asking.ask(question(is_urgent)));
    asking.fill(0);
    streams.iter().flatten().take(1).for_each(|stream| asking.give_up(*stream));
    asking
}

/// Feeds `wire` as many bytes as it accepts and returns the rest.
fn give<'a>(wire: &mut Wire, bytes: &'a [u8]) -> &'a [u8] {
    let space = wire.space();
    assert!(!space.is_empty() && space.len() <= 2 * (HEADER_BYTES + PAYLOAD_BYTES_MAX));
    let (now, later) = bytes.split_at(bytes.len().min(space.len()));
    space[..now.len()].copy_from_slice(now);
    wire.filled(now.len(), 1);
    later
}

pub fn frames(bytes: &[u8]) {
    let bytes = seal(bytes);
    let (mut asking, mut rest) = (asking(), &bytes[..]);
    while !rest.is_empty() {
        rest = give(&mut asking.wire, rest);
        while let Ok(Some(_)) = asking.hear() {
            asking.payload();
        }
        if asking.hear().is_err() {
            break;
        }
        asking.fill(1);
    }
    let (mut serving, mut rest) = (Serving::new(ROOM, 0), &bytes[..]);
    while !rest.is_empty() {
        rest = give(&mut serving.wire, rest);
        while let Ok(Some(_)) = serving.hear() {
            serving.payload();
        }
        if serving.hear().is_err() {
            break;
        }
        serving.overdue(5_000);
        serving.fill(1);
    }
}

pub fn frames_seeds() -> Vec<Vec<u8>> {
    let mut asking = asking();
    asking.fill(0);
    let requests = asking.wire.unsent().to_vec();
    let mut serving = Serving::new(ROOM, 0);
    give(&mut serving.wire, &requests);
    while let Ok(Some(_)) = serving.hear() {}
    for stream in 1..4 {
        serving.send(stream, vec![3; 50]);
        serving.end(stream, None);
    }
    serving.fill(0);
    vec![requests, serving.wire.unsent().to_vec()]
}

/// Sends the frames to an RPC server and disconnects. Every call must end and release its memory.
pub fn calls(bytes: &[u8]) {
    let (bytes, pool, now) = (seal(bytes), Pool::new(POOL_BYTES), Rc::new(Cell::new(0)));
    block_on(async {
        let (mut client, server) = pair(1, Faults { piece_bytes_max: 512, ..Faults::default() });
        let clock = Rc::new(move || now.replace(now.get() + 1));
        let (requests, asked) = flume::unbounded();
        let (_server, moving) = Server::new(Box::new(server), ROOM, pool.clone(), clock, move |request| {
            let _ = requests.send(request);
        });
        let answering = async {
            while let Ok(request) = asked.recv_async().await {
                if request.answer.pieces().send(request.body).await {
                    request.answer.end();
                }
            }
        };
        let talk = async {
            let _ = client.write_all(&bytes).await;
            let _ = client.close().await;
            let mut piece = [0; 1024];
            while client.read(&mut piece).await.is_ok_and(|count| count > 0) {}
        };
        let serving = or(
            async {
                let _ = moving.await;
            },
            answering,
        );
        or(serving, async {
            talk.await;
            std::future::pending().await
        })
        .await;
    });
    assert_eq!(pool.used(), 0, "BUG: request memory was not returned to the pool");
}

pub fn calls_seeds() -> Vec<Vec<u8>> {
    frames_seeds()
}
