//! Seeded tests of a client and a server connected by a pipe that splits, stalls and corrupts data. Every
//! call must end exactly once with the right bytes, and no state may be left over.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::{HashMap, VecDeque};

use super::client::{ClientEvent, ClientState, OutgoingRequest};
use super::frame::{HEADER_BYTES, PAYLOAD_BYTES_MAX};
use super::handshake::RequestLimits;
use super::send_window::tests::TestWindow;
use super::server::{ServerEvent, ServerState};
use super::{CloseReason, ResetCode};

const LIMITS: RequestLimits = RequestLimits { request_bytes: 150_000, urgent_bytes: 20_000 };
/// Number of response bytes that the client may buffer.
const RESPONSE_WINDOW: u32 = 10_000;

struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % limit
    }
}

/// Returns a byte pattern that identifies a request or a response chunk.
fn content(method: u16, chunk: usize, length: usize) -> Vec<u8> {
    let block: Vec<u8> =
        (0..=255).map(|at: u8| at.wrapping_mul(31) ^ method as u8 ^ (chunk << 3) as u8).collect();
    let mut bytes = block.repeat(length / block.len() + 1);
    bytes.truncate(length);
    bytes
}

/// Returns the chunk lengths of the response to a call.
fn response_lengths(method: u16) -> Vec<usize> {
    let mut random = Random(u64::from(method));
    (0..random.below(5)).map(|_| [1, 100, 9_999, 80_000][random.below(4)]).collect()
}

/// The client's record of an open call.
struct ClientCall {
    method: u16,
    chunk_lengths: Vec<usize>,
    partial_chunk: Vec<u8>,
}

/// The server's record of an open call.
struct ServerCall {
    method: u16,
    /// The request size, or `usize::MAX` once the whole request has arrived.
    size: usize,
    request: Vec<u8>,
    chunks: VecDeque<Vec<u8>>,
}

struct Pair {
    random: Random,
    client: ClientState,
    server: ServerState,
    client_calls: HashMap<u32, ClientCall>,
    server_calls: HashMap<u32, ServerCall>,
    started_calls: u16,
    completed: usize,
    canceled: usize,
    rejected: usize,
    now_ms: u64,
    /// Position of a bit to flip in the stream from the server to the client.
    flipped_bit: Option<usize>,
    delivered_bytes: usize,
}

impl Pair {
    fn new(seed: u64) -> Self {
        Self {
            random: Random(seed),
            client: ClientState::new(LIMITS, 0),
            server: ServerState::new(LIMITS, 0),
            client_calls: HashMap::new(),
            server_calls: HashMap::new(),
            started_calls: 0,
            completed: 0,
            canceled: 0,
            rejected: 0,
            now_ms: 0,
            flipped_bit: None,
            delivered_bytes: 0,
        }
    }

    fn start_call(&mut self) {
        self.started_calls += 1;
        let is_urgent = self.random.below(4) == 0;
        let size = [0, 10, 5_000, 70_000, 200_000][self.random.below(if is_urgent { 3 } else { 5 })];
        let body = content(self.started_calls, 0, size);
        let request = OutgoingRequest {
            method: self.started_calls,
            is_urgent,
            body,
            deadline_ms: None,
            window: RESPONSE_WINDOW,
        };
        let stream = self.client.start_call(request).unwrap();
        self.client_calls.insert(
            stream,
            ClientCall { method: self.started_calls, chunk_lengths: Vec::new(), partial_chunk: Vec::new() },
        );
    }

    fn cancel_oldest(&mut self) {
        if let Some(stream) = self.client_calls.keys().min().copied() {
            self.client.cancel(stream);
            self.client_calls.remove(&stream);
            self.canceled += 1;
        }
    }

    /// Delivers a random number of bytes to the server and handles its events.
    fn deliver_requests(&mut self) -> Result<(), CloseReason> {
        self.client.write_frames(self.now_ms);
        let buffer = self.server.wire.read_buffer();
        assert!(buffer.len() <= 2 * (HEADER_BYTES + PAYLOAD_BYTES_MAX), "read buffer exceeds two frames");
        let count = self.random.below(200_000).min(buffer.len()).min(self.client.wire.unsent().len());
        buffer[..count].copy_from_slice(&self.client.wire.unsent()[..count]);
        self.client.wire.mark_sent(count);
        self.server.wire.mark_received(count, self.now_ms);
        while let Some(event) = self.server.next_event()? {
            let bytes = self.server.payload();
            let stream = match event {
                ServerEvent::Call { stream, method, size } => {
                    let server_call = ServerCall {
                        method,
                        size: size as usize,
                        request: bytes.to_vec(),
                        chunks: VecDeque::new(),
                    };
                    self.server_calls.insert(stream, server_call);
                    if method % 50 == 0 {
                        self.server.end(stream, Some(ResetCode::Busy));
                        self.server_calls.remove(&stream);
                        continue;
                    }
                    stream
                }
                ServerEvent::RequestData { stream } => {
                    self.server_calls.get_mut(&stream).unwrap().request.extend_from_slice(bytes);
                    stream
                }
                ServerEvent::Canceled { stream } => {
                    self.server.end(stream, Some(ResetCode::Canceled));
                    self.server_calls.remove(&stream);
                    continue;
                }
                ServerEvent::GoAway(_) => continue,
            };
            let server_call = self.server_calls.get_mut(&stream).unwrap();
            if server_call.request.len() == server_call.size {
                assert_eq!(
                    server_call.request,
                    content(server_call.method, 0, server_call.size),
                    "request bytes differ from those sent"
                );
                let chunks = response_lengths(server_call.method).into_iter().enumerate();
                server_call.chunks =
                    chunks.map(|(at, length)| content(server_call.method, at + 1, length)).collect();
                server_call.size = usize::MAX;
            }
        }
        Ok(())
    }

    fn respond(&mut self) {
        let ready = self
            .server_calls
            .iter()
            .filter(|(_, server_call)| server_call.size == usize::MAX)
            .map(|(stream, _)| *stream);
        let mut ready: Vec<u32> = ready.collect();
        ready.sort_unstable();
        for stream in ready {
            if self.server.has_queued_chunks(stream) || self.random.below(3) == 0 {
                continue;
            }
            match self.server_calls.get_mut(&stream).unwrap().chunks.pop_front() {
                Some(chunk) => assert!(self.server.send(stream, chunk)),
                None => {
                    self.server.end(stream, None);
                    self.server_calls.remove(&stream);
                }
            }
        }
    }

    /// Delivers a random number of bytes to the client and handles its events.
    fn deliver_responses(&mut self) -> Result<(), CloseReason> {
        self.server.write_frames(self.now_ms);
        self.server.take_drained();
        let buffer = self.client.wire.read_buffer();
        let count = self.random.below(200_000).min(buffer.len()).min(self.server.wire.unsent().len());
        buffer[..count].copy_from_slice(&self.server.wire.unsent()[..count]);
        if let Some(bit) = self.flipped_bit
            && (self.delivered_bytes..self.delivered_bytes + count).contains(&(bit / 8))
        {
            buffer[bit / 8 - self.delivered_bytes] ^= 1 << (bit % 8);
        }
        self.delivered_bytes += count;
        self.server.wire.mark_sent(count);
        self.client.wire.mark_received(count, self.now_ms);
        while let Some(event) = self.client.next_event()? {
            match event {
                ClientEvent::Response { stream, ends_chunk, is_last } => {
                    let client_call = self.client_calls.get_mut(&stream).unwrap();
                    client_call.partial_chunk.extend_from_slice(self.client.payload());
                    if ends_chunk && !client_call.partial_chunk.is_empty() {
                        let expected = content(
                            client_call.method,
                            client_call.chunk_lengths.len() + 1,
                            client_call.partial_chunk.len(),
                        );
                        assert!(client_call.partial_chunk == expected, "chunk bytes differ from those sent");
                        client_call.chunk_lengths.push(client_call.partial_chunk.len());
                        client_call.partial_chunk.clear();
                    }
                    if is_last {
                        assert_eq!(
                            client_call.chunk_lengths,
                            response_lengths(client_call.method),
                            "response has the wrong chunks"
                        );
                        self.client_calls.remove(&stream);
                        self.completed += 1;
                    } else {
                        self.client.grant_credit(stream, RESPONSE_WINDOW);
                    }
                }
                ClientEvent::Reset { stream, code } => {
                    let client_call = self.client_calls.remove(&stream).unwrap();
                    assert_eq!((code, client_call.method % 50), (ResetCode::Busy, 0));
                    self.rejected += 1;
                }
                ClientEvent::GoAway(_) => {}
            }
        }
        Ok(())
    }

    fn step(&mut self, may_start_calls: bool) -> Result<(), CloseReason> {
        self.now_ms += 1;
        match self.random.below(if may_start_calls { 34 } else { 30 }) {
            0..10 => self.deliver_requests(),
            10..20 => self.deliver_responses(),
            20..30 => {
                self.respond();
                Ok(())
            }
            30 => {
                self.cancel_oldest();
                Ok(())
            }
            _ => {
                self.start_call();
                Ok(())
            }
        }
    }

    /// Runs without starting new calls until all calls have ended.
    fn finish(&mut self) -> Result<(), CloseReason> {
        for _ in 0..200_000 {
            if !self.client.is_busy() && !self.server.is_busy() {
                return Ok(());
            }
            self.step(false)?;
        }
        panic!(
            "deadlock: {} calls open on the client, {} on the server",
            self.client_calls.len(),
            self.server_calls.len()
        );
    }
}

#[test]
fn every_call_ends_once_with_the_right_bytes() {
    for seed in 0..20 {
        let mut pair = Pair::new(seed);
        for _ in 0..3_000 {
            pair.step(true).unwrap();
        }
        pair.finish().unwrap();
        assert!(pair.client_calls.is_empty() && pair.server_calls.is_empty(), "seed {seed}");
        let ended = pair.completed + pair.canceled + pair.rejected;
        assert_eq!(ended, usize::from(pair.started_calls), "seed {seed}");
        assert!(pair.completed > 100 && pair.canceled > 10 && pair.rejected > 0, "seed {seed}");
    }
}

#[test]
fn paced_calls_end_with_the_right_bytes_and_release_the_window() {
    for seed in 0..10 {
        // Both sides share one window, so each often waits for the other. Long steps make PONGs overdue.
        let (mut pair, window) = (Pair::new(seed), TestWindow::default());
        (pair.client.wire.pacer, pair.server.wire.pacer) = (Some(window.pacer()), Some(window.pacer()));
        for step in 0..3_000 {
            window.advance([1, 20, 200][step / 200 % 3]);
            [&pair.client.wire, &pair.server.wire].iter().flat_map(|it| &it.pacer).for_each(|it| it.tick());
            pair.step(true).unwrap();
        }
        pair.finish().unwrap();
        (0..100).try_for_each(|_| pair.step(false)).unwrap();
        let ended = pair.completed + pair.canceled + pair.rejected;
        assert_eq!(ended, usize::from(pair.started_calls), "seed {seed}");
        assert!(pair.completed > 100 && window.is_unused(), "seed {seed}");
    }
}

#[test]
fn corrupt_bytes_close_the_connection_undelivered() {
    for at in 0..100 {
        let mut pair = Pair::new(7);
        pair.flipped_bit = Some(at * 4_013);
        let result = (0..400).try_for_each(|_| pair.step(true));
        assert!(result.is_err() || pair.delivered_bytes * 8 <= at * 4_013, "bit {}", at * 4_013);
    }
}

#[test]
fn urgent_call_overtakes_large_requests() {
    let mut client = ClientState::new(LIMITS, 0);
    let request = |method, is_urgent, bytes| OutgoingRequest {
        method,
        is_urgent,
        body: vec![1; bytes],
        deadline_ms: None,
        window: RESPONSE_WINDOW,
    };
    client.start_call(request(1, false, 140_000)).unwrap();
    client.start_call(request(2, false, 140_000)).unwrap();
    client.write_frames(0);
    let before = client.wire.unsent().len();
    assert!(before < 2 * PAYLOAD_BYTES_MAX, "the output buffer exceeds its limit");
    client.start_call(request(3, true, 100)).unwrap();
    client.wire.mark_sent(before);
    client.write_frames(0);
    // Byte 6 of the first frame's header is the method number.
    assert_eq!(client.wire.unsent()[6], 3);
}

#[test]
fn unresponsive_peer_is_pinged_and_then_times_out() {
    let mut client = ClientState::new(LIMITS, 0);
    assert!(client.wire.tick(500, true).is_ok());
    client.write_frames(500);
    assert!(client.wire.unsent().is_empty());
    assert!(client.wire.tick(1_000, true).is_ok());
    client.write_frames(1_000);
    assert_eq!(client.wire.unsent().len(), HEADER_BYTES, "expected exactly one PING frame");
    assert!(client.wire.tick(10_999, true).is_ok());
    assert_eq!(client.wire.unresponsive_ms(4_000), 3_000);
    assert_eq!(client.wire.tick(11_000, true), Err(CloseReason::TimedOut));

    // A PONG resets the timeout.
    let mut server = ServerState::new(LIMITS, 0);
    let ping = client.wire.unsent().to_vec();
    server.wire.read_buffer()[..ping.len()].copy_from_slice(&ping);
    server.wire.mark_received(ping.len(), 0);
    assert_eq!(server.next_event(), Ok(None));
    server.write_frames(0);
    let pong = server.wire.unsent().to_vec();
    client.wire.read_buffer()[..pong.len()].copy_from_slice(&pong);
    client.wire.mark_received(pong.len(), 11_000);
    assert_eq!(client.next_event(), Ok(None));
    assert!(client.wire.tick(11_500, true).is_ok() && client.wire.unresponsive_ms(11_500) == 0);
}
