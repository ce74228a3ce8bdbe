//! Seeded tests of RPCs over simulated pipes.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::cell::Cell;
use std::future::Future;
use std::rc::Rc;

use futures_lite::future::{block_on, or, poll_once, yield_now, zip};
use tidemark_memory::Pool;

use super::client::{Client, Request, RequestError};
use super::server::{self, Server};
use super::{Clock, perform_handshake};
use crate::mux::handshake::{Handshake, HandshakeInfo, RequestLimits, Secret, TrafficClass};
use crate::socket::BoxStream;
use crate::socket::sim::{Faults, pair};

const LIMITS: RequestLimits = RequestLimits { request_bytes: 1 << 20, urgent_bytes: 1 << 16 };

/// The method number selects the behavior of the test handler.
const ECHO: u16 = 1;
const STREAM: u16 = 2;
const UNKNOWN: u16 = 3;
const ABORT: u16 = 4;
const EXPAND: u16 = 5;

fn request(method: u16, bytes: usize) -> Request {
    Request { method, is_urgent: false, body: vec![7; bytes], timeout_ms: None }
}

async fn handle(request: server::Request) {
    let bytes = request.body.len() as u64 * if request.method == EXPAND { 10 } else { 1 };
    let Some(server::Request { method, body, responder, memory, .. }) = request.grow_to(bytes) else {
        return;
    };
    match method {
        ECHO | EXPAND => assert!(responder.sender().send(body).await),
        STREAM => {
            for number in 0..100 {
                if !responder.sender().send(vec![number; 10_000]).await {
                    return;
                }
            }
        }
        ABORT => return,
        _ => responder.sender().reject_unsupported(),
    }
    responder.end();
    drop(memory);
}

/// Connects a client to a server and runs `work` while both are driven. The server handles one request at a
/// time.
fn with_connection<F: Future>(
    seed: u64,
    faults: Faults,
    pool: Pool,
    work: impl FnOnce(Client) -> F,
) -> F::Output {
    let now = Rc::new(Cell::new(0));
    let clock: Clock = Rc::new(move || now.replace(now.get() + 1));
    block_on(async {
        let (client_stream, server_stream) = pair(seed, faults);
        let (mut client_stream, mut server_stream): (BoxStream, BoxStream) =
            (Box::new(client_stream), Box::new(server_stream));
        let identity = |node| HandshakeInfo {
            cluster: 1,
            node,
            incarnation: 0,
            wall_ns: 0,
            limits: LIMITS,
            nonce: [node as u8; 16],
        };
        let secret = Secret::new(b"secret");
        let dial = Handshake::dial(identity(1), Some(secret.clone()), TrafficClass::LowLatency, 2);
        let accept = Handshake::accept(identity(2), Some(secret));
        let (client_result, server_result) =
            zip(perform_handshake(&mut client_stream, dial), perform_handshake(&mut server_stream, accept))
                .await;
        assert_eq!(server_result.unwrap().peer.node, 1);
        let (client, client_driver) = Client::new(client_stream, &client_result.unwrap(), clock.clone());
        let (requests, incoming) = flume::unbounded();
        let (_server, server_driver) = Server::new(server_stream, LIMITS, pool, clock, move |request| {
            let _ = requests.send(request);
        });
        let handler = async {
            while let Ok(request) = incoming.recv_async().await {
                handle(request).await;
            }
        };
        let background = zip(zip(client_driver, server_driver), handler);
        or(work(client), async {
            let _ = background.await;
            std::future::pending().await
        })
        .await
    })
}

async fn call_unary(client: &Client, method: u16, bytes: usize) -> Result<Vec<u8>, RequestError> {
    client.call(request(method, bytes))?.read_all().await
}

#[test]
fn unary_and_streaming_responses_arrive_intact() {
    for seed in 0..20 {
        let pool = Pool::new("requests", 1 << 20);
        with_connection(seed, Faults::default(), pool.clone(), |client| async move {
            for bytes in [0, 1, 70_000, 1 << 20] {
                assert_eq!(call_unary(&client, ECHO, bytes).await, Ok(vec![7; bytes]));
            }
            let mut response = client.call_streaming(request(STREAM, 0)).unwrap();
            for number in 0..100 {
                assert_eq!(response.next().await, Ok(Some(vec![number; 10_000])));
            }
            assert_eq!(response.next().await, Ok(None));
        });
        assert_eq!(pool.used(), 0, "request memory was not released");
    }
}

#[test]
fn errors_report_whether_the_request_may_have_run() {
    let pool = Pool::new("requests", 1_000);
    let _held = pool.try_reserve(100).unwrap();
    with_connection(3, Faults::default(), pool, |client| async move {
        assert_eq!(call_unary(&client, ECHO, 1_000).await, Err(RequestError::Busy));
        assert_eq!(call_unary(&client, ECHO, 1_001).await, Err(RequestError::TooLarge));
        assert_eq!(call_unary(&client, EXPAND, 90).await, Ok(vec![7; 90]));
        assert_eq!(call_unary(&client, EXPAND, 100).await, Err(RequestError::Busy));
        assert_eq!(call_unary(&client, EXPAND, 101).await, Err(RequestError::TooLarge));
        assert_eq!(call_unary(&client, UNKNOWN, 5).await, Err(RequestError::Unsupported));
        assert!(matches!(call_unary(&client, ABORT, 5).await, Err(RequestError::Unknown(_))));
        assert_eq!(call_unary(&client, ECHO, 5).await, Ok(vec![7; 5]), "the connection is still usable");
    });
}

#[test]
fn unread_response_blocks_until_it_is_canceled() {
    with_connection(4, Faults::default(), Pool::new("requests", 1 << 20), |client| async move {
        let mut response = client.call_streaming(request(STREAM, 0)).unwrap();
        assert!(response.next().await.unwrap().is_some());
        for _ in 0..10_000 {
            yield_now().await;
        }
        assert!(client.is_busy(), "a 1 MB response exceeds the window");
        drop(response);
        assert_eq!(call_unary(&client, ECHO, 5).await, Ok(vec![7; 5]), "the handler is free again");
        assert!(!client.is_busy());
    });
}

#[test]
fn broken_connection_fails_every_call() {
    let faults = Faults { cut_after_bytes: Some(50_000), ..Faults::default() };
    with_connection(5, faults, Pool::new("requests", 1 << 20), |client| async move {
        let (partly_sent, fully_sent) =
            zip(call_unary(&client, ECHO, 200_000), call_unary(&client, ABORT + 96, 0)).await;
        assert!(matches!(partly_sent, Err(RequestError::NotSent(_))), "{partly_sent:?}");
        assert!(fully_sent.is_err());
        assert!(client.close_reason().is_some());
        let call_after_close = poll_once(call_unary(&client, ECHO, 0)).await;
        assert!(matches!(call_after_close, Some(Err(RequestError::NotSent(_)))));
    });
}
