//! Tests of HTTP connections over simulated pipes.

use std::cell::Cell;
use std::io::Write;
use std::rc::Rc;
use std::task::{Context, Waker};

use futures_lite::future::{block_on, or, poll_once, zip};
use futures_lite::{AsyncReadExt, AsyncWriteExt};
use http::{Request, Response, StatusCode};
use tidemark_memory::Pool;

use super::*;
use crate::socket::draining::DrainingStream;
use crate::socket::peeked::PeekedStream;
use crate::socket::sim::{Faults, Pipe, pair};

/// Responds with the body's length and first bytes, or with the error.
async fn echo(pool: Pool, bytes_max: u64, request: Request<RequestBody>) -> Response<ResponseBody> {
    let (head, body) = request.into_parts();
    let collected = body.collect(Encoding::from_headers(&head.headers), bytes_max, pool.empty());
    match collected.await {
        Ok(body) => {
            let text = format!("{} {}", body.len(), String::from_utf8_lossy(&body[..body.len().min(20)]));
            Response::new(ResponseBody::full(text))
        }
        Err(error) => {
            let status = match error {
                Error::TooLarge { .. } | Error::ExceedsMemory { .. } => StatusCode::PAYLOAD_TOO_LARGE,
                Error::PoolFull { .. } => StatusCode::SERVICE_UNAVAILABLE,
                _ => StatusCode::BAD_REQUEST,
            };
            let mut response = Response::new(ResponseBody::full(error.to_string()));
            *response.status_mut() = status;
            response
        }
    }
}

/// Sends `bytes` and returns everything that the server sends back.
fn exchange(seed: u64, pool_bytes: u64, bytes_max: u64, bytes: &[u8]) -> String {
    block_on(async {
        let (mut client, server) = pair(seed, Faults { chunk_bytes_max: 4096, ..Faults::default() });
        let connections = Connections::new(Budget::unlimited(), || 0);
        let pool = Pool::new("requests", pool_bytes);
        let serve = connections.serve(server, |_, request| echo(pool.clone(), bytes_max, request));
        let mut received = Vec::new();
        let client_task = async {
            let _ = client.write_all(bytes).await;
            let mut buffer = [0; 1024];
            while let Ok(count) = client.read(&mut buffer).await {
                if count == 0 {
                    break;
                }
                received.extend_from_slice(&buffer[..count]);
            }
        };
        zip(serve, client_task).await.0.ok();
        assert_eq!(pool.used(), 0, "reserved memory was not released");
        String::from_utf8(received).unwrap()
    })
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

fn post(headers: &str, body: &[u8]) -> Vec<u8> {
    let mut bytes = format!("POST / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{headers}\r\n").into_bytes();
    bytes.extend_from_slice(body);
    bytes
}

fn check(bytes_max: u64, request: &[u8], expected_status: &str, expected_body: &str) {
    for seed in 0..10 {
        let response = exchange(seed, 8 << 20, bytes_max, request);
        let expected_head = format!("HTTP/1.1 {expected_status}\r\n");
        assert!(response.starts_with(&expected_head), "seed {seed}: {response}");
        assert!(response.ends_with(&format!("\r\n\r\n{expected_body}")), "seed {seed}: {response}");
    }
}

#[test]
fn bodies_arrive_intact_with_every_framing() {
    check(1 << 20, &post("Content-Length: 5\r\n", b"hello"), "200 OK", "5 hello");
    check(1 << 20, &post("Content-Length: 0\r\n", b""), "200 OK", "0 ");
    let chunked = post("Transfer-Encoding: chunked\r\n", b"3\r\nabc\r\n4\r\ndefg\r\n0\r\n\r\n");
    check(1 << 20, &chunked, "200 OK", "7 abcdefg");
    let compressed = gzip(&[b'x'; 3_000_000]);
    let headers = format!("Content-Encoding: gzip\r\nContent-Length: {}\r\n", compressed.len());
    check(4 << 20, &post(&headers, &compressed), "200 OK", &format!("3000000 {}", "x".repeat(20)));
}

#[test]
fn oversized_body_is_rejected_compressed_or_not() {
    check(4, &post("Content-Length: 5\r\n", b"hello"), "413 Payload Too Large", "body of more than 4 bytes");
    let chunked = post("Transfer-Encoding: chunked\r\n", b"5\r\nhello\r\n0\r\n\r\n");
    check(4, &chunked, "413 Payload Too Large", "body of more than 4 bytes");
    let bomb = gzip(&[0; 2_000_000]);
    let headers = format!("Content-Encoding: gzip\r\nContent-Length: {}\r\n", bomb.len());
    check(1_000_000, &post(&headers, &bomb), "413 Payload Too Large", "body of more than 1000000 bytes");
}

#[test]
fn invalid_gzip_returns_go_error_messages() {
    let truncated = &gzip(b"hello hello hello")[..15];
    let headers = format!("Content-Encoding: gzip\r\nContent-Length: {}\r\n", truncated.len());
    check(1 << 20, &post(&headers, truncated), "400 Bad Request", "unexpected EOF");
    let junk = b"this is no gzip at all";
    let headers = format!("Content-Encoding: gzip\r\nContent-Length: {}\r\n", junk.len());
    check(1 << 20, &post(&headers, junk), "400 Bad Request", "gzip: invalid header");
}

#[test]
fn body_size_is_limited_by_the_pool_size() {
    let pool_bytes = (2 << 20) + 5;
    for (length, status) in [(pool_bytes, 200), (pool_bytes + 1, 413)] {
        let compressed = gzip(&vec![b'y'; length]);
        let headers = format!("Content-Encoding: gzip\r\nContent-Length: {}\r\n", compressed.len());
        let response = exchange(3, pool_bytes as u64, 100 << 20, &post(&headers, &compressed));
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{response}");
    }
}

#[test]
fn expect_100_continue_is_answered_before_the_body() {
    let response =
        exchange(1, 1 << 20, 1 << 20, &post("Expect: 100-continue\r\nContent-Length: 2\r\n", b"ok"));
    assert!(response.starts_with("HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\n"), "{response}");
}

/// Rejects every request without reading its body.
async fn reject(_: Peer, _: Request<RequestBody>) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::full("no"));
    *response.status_mut() = StatusCode::NOT_FOUND;
    response
}

async fn read_response(client: &mut Pipe) -> String {
    let mut received = Vec::new();
    let mut buffer = [0; 512];
    while !received.ends_with(b"\r\n\r\nno") {
        let count = client.read(&mut buffer).await.unwrap();
        assert!(count > 0, "closed after {:?}", String::from_utf8_lossy(&received));
        received.extend_from_slice(&buffer[..count]);
    }
    String::from_utf8(received).unwrap()
}

#[test]
fn short_rejected_body_keeps_the_connection_open() {
    for seed in 0..20 {
        block_on(async {
            let (mut client, server) = pair(seed, Faults::default());
            let connections = Connections::new(Budget::unlimited(), || 0);
            let client_task = async {
                let lengths = [5, limits::BODY_DRAIN_BYTES_MAX as usize];
                for length in lengths {
                    let head = format!("POST / HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n");
                    client.write_all(head.as_bytes()).await.unwrap();
                    futures_lite::future::yield_now().await;
                    client.write_all(&vec![b'x'; length]).await.unwrap();
                    let response = read_response(&mut client).await;
                    assert!(!response.to_lowercase().contains("connection:"), "seed {seed}: {response}");
                }
                client.close().await.unwrap();
            };
            zip(connections.serve(server, reject), client_task).await.0.unwrap();
        });
    }
}

#[test]
fn long_rejected_body_closes_after_the_response() {
    let length = limits::BODY_DRAIN_BYTES_MAX as usize + 1;
    for head in [
        format!("Content-Length: {length}\r\n\r\n"),
        format!("Transfer-Encoding: chunked\r\n\r\n{length:x}\r\n"),
        format!("Expect: 100-continue\r\nContent-Length: {length}\r\n\r\n"),
    ] {
        block_on(async {
            let (mut client, server) = pair(3, Faults::default());
            let connections = Connections::new(Budget::unlimited(), || 0);
            let client_task = async {
                client.write_all(format!("POST / HTTP/1.1\r\nHost: x\r\n{head}").as_bytes()).await.unwrap();
                // The server consumes the whole body even though the client is not reading yet.
                client.write_all(&vec![b'x'; length]).await.unwrap();
                let response = read_response(&mut client).await;
                assert!(
                    response.contains("Connection: close\r\n") && !response.contains("100 Continue"),
                    "{response}"
                );
                assert_eq!(client.read(&mut [0; 10]).await.unwrap(), 0);
                client.close().await.unwrap();
            };
            zip(connections.serve(server, reject), client_task).await.0.unwrap();
            assert_eq!(connections.open_count(), 0);
        });
    }
}

#[test]
fn client_stalled_in_a_rejected_body_gets_the_response() {
    block_on(async {
        let (mut client, server) = pair(1, Faults { delay_percent: 0, ..Faults::default() });
        let now_ms = Rc::new(Cell::new(0));
        let clock = Rc::clone(&now_ms);
        let connections = Connections::new(Budget::unlimited(), move || clock.get());
        let client_task = async {
            client
                .write_all(b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nx\r\n")
                .await
                .unwrap();
            for _ in 0..10 {
                futures_lite::future::yield_now().await;
            }
            now_ms.set(limits::BODY_DRAIN_TIMEOUT.as_millis() as u64 + 1);
            connections.tick();
            assert!(read_response(&mut client).await.contains("Connection: close\r\n"));
            client.close().await.unwrap();
        };
        zip(connections.serve(server, reject), client_task).await.0.unwrap();
    });
}

#[test]
fn endless_rejected_body_is_cut_off_after_lingering() {
    block_on(async {
        let (mut client, server) = pair(1, Faults { delay_percent: 0, ..Faults::default() });
        let now_ms = Rc::new(Cell::new(0));
        let clock = Rc::clone(&now_ms);
        let connections = Connections::new(Budget::unlimited(), move || clock.get());
        let client_task = async {
            client
                .write_all(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 9999999999\r\n\r\nx")
                .await
                .unwrap();
            read_response(&mut client).await;
            for _ in 0..10 {
                futures_lite::future::yield_now().await;
            }
            now_ms.set(limits::LINGER_MAX.as_millis() as u64);
            connections.tick();
            assert!(client.write_all(b"more").await.is_ok());
            now_ms.set(limits::LINGER_MAX.as_millis() as u64 + 1);
            connections.tick();
        };
        zip(connections.serve(server, reject), client_task).await.0.unwrap();
        assert!(client.write_all(b"more").await.is_err());
    });
}

#[test]
fn url_may_contain_unescaped_characters() {
    let request = "GET /q?q=\"é\"<1>#x HTTP/1.1\r\nHost: x\r\n";
    for seed in 0..20 {
        block_on(async {
            let (mut client, server) = pair(seed, Faults { chunk_bytes_max: 9, ..Faults::default() });
            let connections = Connections::new(Budget::unlimited(), || 0);
            let serve = connections.serve(server, |_, request| async move {
                Response::new(ResponseBody::full(request.uri().query().unwrap_or_default().to_owned()))
            });
            let mut received = Vec::new();
            let client_task = async {
                for last in ["", "Connection: close\r\n"] {
                    client.write_all(format!("{request}{last}\r\n").as_bytes()).await.unwrap();
                    received.clear();
                    let mut buffer = [0; 100];
                    while !received.ends_with(b"#x") && !received.ends_with(b"%23x") {
                        let count = client.read(&mut buffer).await.unwrap();
                        assert!(count > 0, "seed {seed}: {}", String::from_utf8_lossy(&received));
                        received.extend_from_slice(&buffer[..count]);
                    }
                }
            };
            zip(serve, client_task).await.0.unwrap();
            let received = String::from_utf8(received).unwrap();
            assert!(received.ends_with("q=%22%C3%A9%22%3C1%3E%23x"), "seed {seed}: {received}");
        });
    }
}

#[test]
fn long_query_string_arrives_intact_and_is_accounted() {
    let query_bytes_max = limits::REQUEST_LINE_BYTES_MAX - "GET /?".len();
    let too_long = query_bytes_max + limits::QUERY_OVERFLOW_BYTES_MAX + 1;
    for (sent, pool_bytes, status) in [
        ("a".repeat(query_bytes_max - 1), 1 << 20, 200),
        ("a".repeat(query_bytes_max), 1 << 20, 200),
        ("a".repeat(query_bytes_max + 1), 8 << 20, 200),
        ("é".repeat(50_000), 8 << 20, 200),
        ("a".repeat(too_long - 1), 8 << 20, 200),
        ("a".repeat(too_long), 8 << 20, 414),
        ("a".repeat(200_000), 100_000, 503),
    ] {
        block_on(async {
            let (mut client, server) = pair(1, Faults::default());
            let pool = Budget::new(pool_bytes, 8);
            let connections = Connections::new(pool.clone(), || 0);
            let (pool, expected) = (&pool, &sent.replace('é', "%C3%A9"));
            let serve = connections.serve(server, |_, request| async move {
                assert!(query(&request.into_parts().0) == expected);
                assert!(pool.used() > expected.len() as u64);
                Response::new(ResponseBody::empty())
            });
            let mut response = String::new();
            let client_task = async {
                client
                    .write_all(format!("GET /?{sent} HTTP/1.1\r\nHost: x\r\n\r\n").as_bytes())
                    .await
                    .unwrap();
                client.close().await.unwrap();
                client.read_to_string(&mut response).await.unwrap();
            };
            assert_eq!(zip(serve, client_task).await.0.is_ok(), status != 503);
            assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{} bytes: {response}", sent.len());
            assert_eq!(pool.used(), 0);
        });
    }
}

#[test]
fn pipelined_requests_are_answered_in_order() {
    let mut bytes = b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\na".to_vec();
    bytes.extend_from_slice(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\nb");
    bytes.extend_from_slice(&post("Content-Length: 1\r\n", b"c"));
    let response = exchange(5, 1 << 20, 1 << 20, &bytes);
    let bodies: Vec<_> = response.match_indices("1 ").map(|(at, _)| &response[at + 2..at + 3]).collect();
    let order: String = bodies.into_iter().filter(|body| "abc".contains(*body)).collect();
    assert_eq!(order, "abc", "{response}");
}

#[test]
fn inactive_connection_times_out_in_each_phase() {
    let cases: [(&[u8], u64, &str); 3] = [
        (b"", limits::IDLE_TIMEOUT.as_millis() as u64, "idle"),
        (b"POST / HT", limits::HEAD_TIMEOUT.as_millis() as u64, "reading the request headers"),
        (
            b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nhe",
            limits::BODY_READ_TIMEOUT.as_millis() as u64,
            "reading the request body",
        ),
    ];
    for (sent, after_ms, expected_phase) in cases {
        block_on(async {
            let (mut client, server) = pair(1, Faults { delay_percent: 0, ..Faults::default() });
            let now_ms = Rc::new(Cell::new(0));
            let clock = Rc::clone(&now_ms);
            let connections = Connections::new(Budget::unlimited(), move || clock.get());
            let pool = Pool::new("requests", 1 << 20);
            let serve = connections.serve(server, |_, request| echo(pool.clone(), 1 << 20, request));
            let ticks = async {
                client.write_all(sent).await.unwrap();
                for _ in 0..10 {
                    futures_lite::future::yield_now().await;
                }
                now_ms.set(after_ms);
                connections.tick();
                futures_lite::future::yield_now().await;
                assert_eq!(connections.stats().connections_timed_out, 0, "timed out too early");
                now_ms.set(after_ms + 1);
                connections.tick();
                std::future::pending::<Result<()>>().await
            };
            let error = or(serve, ticks).await.unwrap_err();
            assert_eq!(error.to_string(), format!("timed out: {expected_phase}"));
            assert_eq!(connections.open_count(), 0);
        });
    }
}

#[test]
fn idle_time_counts_from_accept_not_from_the_last_tick() {
    block_on(async {
        let (_client, server) = pair(1, Faults::default());
        let now_ms = Rc::new(Cell::new(0));
        let clock = Rc::clone(&now_ms);
        let connections = Connections::new(Budget::unlimited(), move || clock.get());
        connections.tick();
        now_ms.set(60_000);
        let pool = Rc::new(Pool::new("requests", 1));
        let serve = connections.serve(server, |_, request| echo((*pool).clone(), 1, request));
        let ticks = async {
            futures_lite::future::yield_now().await;
            now_ms.set(60_001);
            assert_eq!(connections.tick(), 0, "the connection is not idle yet");
            now_ms.set(60_000 + limits::IDLE_AFTER.as_millis() as u64);
            assert_eq!(connections.tick(), 1);
            Ok(())
        };
        or(serve, ticks).await.unwrap();
    });
}

#[test]
fn shutdown_closes_an_idle_connection() {
    block_on(async {
        let (_client, server) = pair(1, Faults::default());
        let connections = Connections::new(Budget::unlimited(), || 0);
        let pool = Rc::new(Pool::new("requests", 1));
        let serve = connections.serve(server, |_, request| echo((*pool).clone(), 1, request));
        let (served, ()) = zip(serve, async {
            futures_lite::future::yield_now().await;
            connections.begin_shutdown();
        })
        .await;
        served.unwrap();
    });
}

const PING: &str = "GET /ping HTTP/1.1\r\nHost: x\r\n\r\n";
const WRITE: &str = "POST /write HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nm v=1";

/// A core with memory for about 30 requests, whose disk can stall.
struct SmallServer {
    connections: Connections,
    is_stalled: Rc<Cell<bool>>,
    tasks: Vec<Pin<Box<dyn Future<Output = ()>>>>,
}

impl SmallServer {
    const MEMORY_BYTES: u64 = 1 << 20;

    fn new() -> Self {
        let connections = Connections::new(Budget::new(Self::MEMORY_BYTES, 1_000), || 0);
        Self { connections, is_stalled: Rc::default(), tasks: Vec::new() }
    }

    fn connect(&mut self, request: &str) -> Pipe {
        let (mut client, server) = pair(1, Faults { delay_percent: 0, ..Faults::default() });
        block_on(client.write_all(request.as_bytes())).unwrap();
        let (connections, is_stalled) = (self.connections.clone(), Rc::clone(&self.is_stalled));
        self.tasks.push(Box::pin(async move {
            let handler = async |_, request: Request<RequestBody>| {
                if request.method() == http::Method::POST {
                    let reservation = Pool::new("requests", 100).empty();
                    let body = request.into_body().collect(Encoding::Identity, 100, reservation).await;
                    assert_eq!(&*body.unwrap(), b"m v=1");
                    poll_fn(|_| if is_stalled.get() { Poll::Pending } else { Poll::Ready(()) }).await;
                }
                Response::new(ResponseBody::empty())
            };
            connections.serve(DrainingStream::new(server), handler).await.unwrap();
        }));
        client
    }

    /// Polls the connections until they have done all that they can.
    fn run(&mut self) {
        let cx = &mut Context::from_waker(Waker::noop());
        for _ in 0..20 {
            self.tasks.retain_mut(|task| task.as_mut().poll(cx).is_pending());
        }
    }
}

/// Checks that a response has arrived, and returns it.
fn take_response(client: &mut Pipe) -> String {
    let (mut buffer, mut received) = ([0; 512], Vec::new());
    while let Some(Ok(count @ 1..)) = block_on(poll_once(client.read(&mut buffer))) {
        received.extend_from_slice(&buffer[..count]);
    }
    let response = String::from_utf8(received).unwrap();
    assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response:?}");
    response
}

#[test]
fn write_that_arrived_whole_is_not_woken_while_it_waits() {
    struct Wakeups(flume::Sender<()>);
    impl std::task::Wake for Wakeups {
        fn wake(self: std::sync::Arc<Self>) {
            self.0.send(()).unwrap();
        }
    }
    let (mut server, (sender, wakeups)) = (SmallServer::new(), flume::unbounded());
    server.is_stalled.set(true);
    let (_client, waker) = (server.connect(WRITE), Waker::from(std::sync::Arc::new(Wakeups(sender))));
    assert!(server.tasks[0].as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    assert_eq!((server.connections.stats().bytes_read, wakeups.len()), (WRITE.len() as u64, 0));
}

#[test]
fn probe_overtakes_writes_that_wait_for_the_disk() {
    let mut server = SmallServer::new();
    server.is_stalled.set(true);
    let mut writers: Vec<_> = (0..100).map(|_| server.connect(WRITE)).collect();
    server.run();
    // A write that follows a probe on its connection must not keep the probe's memory.
    for _ in 0..20 {
        let mut client = server.connect(PING);
        server.run();
        take_response(&mut client);
        block_on(client.write_all(WRITE.as_bytes())).unwrap();
        writers.push(client);
    }
    assert!(server.connections.budget().used() < SmallServer::MEMORY_BYTES / 8 * 9);
    server.is_stalled.set(false);
    server.run();
    for writer in &mut writers {
        take_response(writer);
    }
}

#[test]
fn shutdown_answers_every_request_that_has_arrived() {
    let mut server = SmallServer::new();
    let (mut unread, mut unfinished) = (server.connect(PING), server.connect(PING));
    let _silent = [server.connect(""), server.connect("\r\n")];
    server.run();
    take_response(&mut unread);
    take_response(&mut unfinished);
    block_on(unfinished.write_all(&WRITE.as_bytes()[..10])).unwrap();
    server.is_stalled.set(true);
    let mut clients: Vec<_> = (0..100).map(|_| server.connect(WRITE)).collect();
    server.run();
    block_on(unread.write_all(WRITE.as_bytes())).unwrap();
    server.connections.begin_shutdown();
    server.run();
    block_on(unfinished.write_all(&WRITE.as_bytes()[10..])).unwrap();
    clients.extend([unread, unfinished, server.connect(PING)]);
    server.is_stalled.set(false);
    server.run();
    for client in &mut clients {
        assert!(take_response(client).contains("Connection: close\r\n"));
    }
    assert_eq!((server.connections.open_count(), server.connections.budget().used()), (0, 0));
}

#[test]
fn gzip_response_round_trips() {
    block_on(async {
        let text: String = (0..100_000).map(|n| format!("{n},")).collect();
        let mut body = Box::pin(ResponseBody::full(text.clone()).gzip());
        let mut inflate = flate2::write::GzDecoder::new(Vec::new());
        while let Some(frame) = poll_fn(|cx| hyper::body::Body::poll_frame(body.as_mut(), cx)).await {
            inflate.write_all(&frame.unwrap().into_data().unwrap()).unwrap();
        }
        assert_eq!(inflate.finish().unwrap(), text.as_bytes());
    });
}

/// A socket whose send buffer never drains far enough for another write. Its input ends in a partial record.
struct Congested {
    request: &'static [u8],
    queued_bytes: Rc<Cell<usize>>,
}

impl Stream for Congested {
    fn peer(&self) -> Peer {
        Peer::Unix
    }

    fn has_partial_input(&self) -> bool {
        self.request.is_empty()
    }

    fn queued_bytes(&self) -> Option<usize> {
        Some(self.queued_bytes.get())
    }
}

type Polled<T> = Poll<std::io::Result<T>>;

impl futures_lite::AsyncRead for Congested {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut [u8]) -> Polled<usize> {
        if self.request.is_empty() {
            Poll::Pending
        } else {
            Pin::new(&mut self.request).poll_read(cx, buffer)
        }
    }
}

impl futures_lite::AsyncWrite for Congested {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, _: &[u8]) -> Polled<usize> {
        Poll::Pending
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Polled<()> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Polled<()> {
        Poll::Ready(Ok(()))
    }
}

/// Returns the second at which a client is disconnected, if it is. It takes bytes when `reads` says so.
fn second_of_disconnect(is_starved: bool, reads: fn(u64) -> bool) -> Option<u64> {
    let (now_ms, queued_bytes) = (Rc::new(Cell::new(0)), Rc::new(Cell::new(4 << 20)));
    let clock = Rc::clone(&now_ms);
    let connections = Connections::new(Budget::unlimited(), move || clock.get());
    let socket = Congested { request: PING.as_bytes(), queued_bytes: Rc::clone(&queued_bytes) };
    let stream = PeekedStream::new(Vec::new(), Box::new(DrainingStream::new(socket)));
    let mut serving = Box::pin(connections.serve(stream, async |_, request: Request<RequestBody>| {
        request.body().cancellation().mark_holding_memory();
        Response::new(ResponseBody::full("rows"))
    }));
    (0..2 * limits::IDLE_TIMEOUT.as_secs()).find(|&second| {
        now_ms.set(second * 1_000);
        queued_bytes.update(|bytes| if reads(second) { bytes - 1_000 } else { bytes });
        connections.tick();
        if is_starved {
            connections.close_stalled();
        }
        let result = block_on(poll_once(&mut serving));
        assert!(matches!(result, None | Some(Err(Error::StalledReader(_)))), "{result:?}");
        result.is_some()
    })
}

#[test]
fn client_that_keeps_reading_is_never_disconnected() {
    assert_eq!(second_of_disconnect(false, |second| second % 100 == 0), None);
    assert_eq!(second_of_disconnect(true, |_| true), None);
    // Linux reopens the window at these times for a client that reads 7 kB/s.
    assert_eq!(second_of_disconnect(true, |second| second % 14 == 10), None);
}

#[test]
fn client_that_stops_reading_is_disconnected_sooner_if_queries_starve() {
    assert_eq!(second_of_disconnect(false, |_| false), Some(122));
    assert_eq!(second_of_disconnect(true, |_| false), Some(12));
    assert_eq!(second_of_disconnect(true, |second| second <= 200), Some(212));
    assert_eq!(second_of_disconnect(true, |second| [10, 30].contains(&second)), Some(57));
}

#[test]
fn partial_record_times_out_at_shutdown() {
    let now_ms = Rc::new(Cell::new(0));
    let clock = Rc::clone(&now_ms);
    let connections = Connections::new(Budget::unlimited(), move || clock.get());
    let socket = Congested { request: b"", queued_bytes: Rc::default() };
    let mut serving =
        Box::pin(connections.serve(socket, |_, request| echo(Pool::new("pool", 1), 1, request)));
    connections.begin_shutdown();
    let has_ended = |&second: &u64| {
        now_ms.set(second * 1_000);
        connections.tick();
        block_on(poll_once(&mut serving)).is_some()
    };
    assert_eq!((0..20).find(has_ended), Some(limits::HEAD_TIMEOUT.as_secs() + 1));
}
