//! Seeded tests of RPCs over simulated pipes.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::cell::Cell;
use std::future::Future;
use std::rc::Rc;

use futures_lite::future::{block_on, or, poll_once, yield_now, zip};

use super::client::{Client, NoAnswer, Request};
use super::server::{self, Server};
use super::{Clock, greet};
use crate::mux::handshake::{Handshake, Identity, Lane, Room, Secret};
use crate::pool::Pool;
use crate::socket::BoxStream;
use crate::socket::sim::{Faults, pair};

const ROOM: Room = Room { request_bytes: 1 << 20, urgent_bytes: 1 << 16 };

/// The method number selects the behavior of the test handler.
const ECHO: u16 = 1;
const PIECES: u16 = 2;
const UNKNOWN: u16 = 3;
const LOST: u16 = 4;

fn request(call: u16, bytes: usize) -> Request {
    Request { call, is_urgent: false, body: vec![7; bytes], time_ms: None }
}

async fn answer(request: server::Request) {
    let server::Request { call, body, answer, memory } = request;
    match call {
        ECHO => assert!(answer.pieces().send(body).await),
        PIECES => {
            for number in 0..100 {
                if !answer.pieces().send(vec![number; 10_000]).await {
                    return;
                }
            }
        }
        LOST => return,
        _ => answer.pieces().refuse(),
    }
    answer.end();
    drop(memory);
}

/// Connects a client to a server and runs `work` while both are driven. The server handles one request at a
/// time.
fn met<F: Future>(seed: u64, faults: Faults, pool: Pool, work: impl FnOnce(Client) -> F) -> F::Output {
    let now = Rc::new(Cell::new(0));
    let clock: Clock = Rc::new(move || now.replace(now.get() + 1));
    block_on(async {
        let (one, other) = pair(seed, faults);
        let (mut one, mut other): (BoxStream, BoxStream) = (Box::new(one), Box::new(other));
        let identity = |node| Identity { cluster: 1, node, wall_ns: 0, room: ROOM, nonce: [node as u8; 16] };
        let secret = Secret::new(b"secret");
        let dial = Handshake::dial(identity(1), Some(secret.clone()), Lane::Prompt, 2);
        let accept = Handshake::accept(identity(2), Some(secret));
        let (dialled, accepted) = zip(greet(&mut one, dial), greet(&mut other, accept)).await;
        assert_eq!(accepted.unwrap().peer.node, 1);
        let (client, asking) = Client::new(one, &dialled.unwrap(), clock.clone());
        let (requests, asked) = flume::unbounded();
        let (_server, serving) = Server::new(other, ROOM, pool, clock, move |request| {
            let _ = requests.send(request);
        });
        let answering = async {
            while let Ok(request) = asked.recv_async().await {
                answer(request).await;
            }
        };
        let moving = zip(zip(asking, serving), answering);
        or(work(client), async {
            let _ = moving.await;
            std::future::pending().await
        })
        .await
    })
}

async fn ask(client: &Client, call: u16, bytes: usize) -> Result<Vec<u8>, NoAnswer> {
    client.ask(request(call, bytes))?.whole().await
}

#[test]
fn answers_come_back_whole_or_in_pieces() {
    for seed in 0..20 {
        let pool = Pool::new(1 << 20);
        met(seed, Faults::default(), pool.clone(), |client| async move {
            for bytes in [0, 1, 70_000, 1 << 20] {
                assert_eq!(ask(&client, ECHO, bytes).await, Ok(vec![7; bytes]));
            }
            let mut pieces = client.ask_for_pieces(request(PIECES, 0)).unwrap();
            for number in 0..100 {
                assert_eq!(pieces.next().await, Ok(Some(vec![number; 10_000])));
            }
            assert_eq!(pieces.next().await, Ok(None));
        });
        assert_eq!(pool.used(), 0, "request memory was not released");
    }
}

#[test]
fn what_cannot_be_answered_says_whether_anything_has_happened() {
    let pool = Pool::new(1_000);
    let _held = pool.try_reserve(100).unwrap();
    met(3, Faults::default(), pool, |client| async move {
        assert!(matches!(ask(&client, ECHO, 1_000).await, Err(NoAnswer::NotSent(_))), "the pool is full");
        assert_eq!(ask(&client, ECHO, 1_001).await, Err(NoAnswer::TooLarge));
        assert_eq!(ask(&client, UNKNOWN, 5).await, Err(NoAnswer::Unsupported));
        assert!(matches!(ask(&client, LOST, 5).await, Err(NoAnswer::Unknown(_))));
        assert_eq!(ask(&client, ECHO, 5).await, Ok(vec![7; 5]), "the connection is still usable");
    });
}

#[test]
fn an_answer_that_nobody_reads_waits_and_one_that_is_given_up_ends() {
    met(4, Faults::default(), Pool::new(1 << 20), |client| async move {
        let mut pieces = client.ask_for_pieces(request(PIECES, 0)).unwrap();
        assert!(pieces.next().await.unwrap().is_some());
        for _ in 0..10_000 {
            yield_now().await;
        }
        assert!(client.is_busy(), "a 1 MB response exceeds the window");
        drop(pieces);
        assert_eq!(ask(&client, ECHO, 5).await, Ok(vec![7; 5]), "the handler is free again");
        assert!(!client.is_busy());
    });
}

#[test]
fn a_connection_that_is_cut_ends_every_call() {
    let faults = Faults { cut_after_bytes: Some(50_000), ..Faults::default() };
    met(5, faults, Pool::new(1 << 20), |client| async move {
        let (half, whole) = zip(ask(&client, ECHO, 200_000), ask(&client, LOST + 96, 0)).await;
        assert!(matches!(half, Err(NoAnswer::NotSent(_))), "{half:?}");
        assert!(whole.is_err());
        assert!(client.closed().is_some());
        let late = poll_once(ask(&client, ECHO, 0)).await;
        assert!(matches!(late, Some(Err(NoAnswer::NotSent(_)))));
    });
}
