//! Seeded tests of a client and a server connected by a pipe that splits, stalls and corrupts data. Every
//! call must end exactly once with the right bytes, and no state may be left over.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::{HashMap, VecDeque};

use super::client::{Asking, Heard, Question};
use super::frame::{HEADER_BYTES, PAYLOAD_BYTES_MAX};
use super::handshake::Room;
use super::server::{Asked, Serving};
use super::{Reason, Refusal};

const ROOM: Room = Room { request_bytes: 150_000, urgent_bytes: 20_000 };
/// Number of response bytes that the client may buffer.
const ANSWER_ROOM: u32 = 10_000;

struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % limit
    }
}

/// Returns a byte pattern that identifies a request or a response chunk.
fn content(call: u16, piece: usize, length: usize) -> Vec<u8> {
    let block: Vec<u8> =
        (0..=255).map(|at: u8| at.wrapping_mul(31) ^ call as u8 ^ (piece << 3) as u8).collect();
    let mut bytes = block.repeat(length / block.len() + 1);
    bytes.truncate(length);
    bytes
}

/// Returns the chunk lengths of the response to a call.
fn answer_of(call: u16) -> Vec<usize> {
    let mut random = Random(u64::from(call));
    (0..random.below(5)).map(|_| [1, 100, 9_999, 80_000][random.below(4)]).collect()
}

/// The client's record of an open call.
struct Open {
    call: u16,
    pieces: Vec<usize>,
    piece: Vec<u8>,
}

/// The server's record of an open call.
struct Work {
    call: u16,
    size: usize,
    request: Vec<u8>,
    pieces: VecDeque<Vec<u8>>,
}

struct Pair {
    random: Random,
    asking: Asking,
    serving: Serving,
    open: HashMap<u32, Open>,
    work: HashMap<u32, Work>,
    calls: u16,
    answered: usize,
    given_up: usize,
    refused: usize,
    now_ms: u64,
    /// Position of a bit to flip in the stream from the server to the client.
    altered: Option<usize>,
    passed: usize,
}

impl Pair {
    fn new(seed: u64) -> Self {
        Self {
            random: Random(seed),
            asking: Asking::new(ROOM, 0),
            serving: Serving::new(ROOM, 0),
            open: HashMap::new(),
            work: HashMap::new(),
            calls: 0,
            answered: 0,
            given_up: 0,
            refused: 0,
            now_ms: 0,
            altered: None,
            passed: 0,
        }
    }

    fn ask(&mut self) {
        self.calls += 1;
        let is_urgent = self.random.below(4) == 0;
        let size = [0, 10, 5_000, 70_000, 200_000][self.random.below(if is_urgent { 3 } else { 5 })];
        let body = content(self.calls, 0, size);
        let question = Question { call: self.calls, is_urgent, body, ends_ms: None, room: ANSWER_ROOM };
        let stream = self.asking.ask(question).unwrap();
        self.open.insert(stream, Open { call: self.calls, pieces: Vec::new(), piece: Vec::new() });
    }

    fn give_up(&mut self) {
        if let Some(stream) = self.open.keys().min().copied() {
            self.asking.give_up(stream);
            self.open.remove(&stream);
            self.given_up += 1;
        }
    }

    /// Delivers a random number of bytes to the server and handles its events.
    fn carry_requests(&mut self) -> Result<(), Reason> {
        self.asking.fill(self.now_ms);
        let space = self.serving.wire.space();
        assert!(space.len() <= 2 * (HEADER_BYTES + PAYLOAD_BYTES_MAX), "memory is bounded");
        let count = self.random.below(200_000).min(space.len()).min(self.asking.wire.unsent().len());
        space[..count].copy_from_slice(&self.asking.wire.unsent()[..count]);
        self.asking.wire.sent(count);
        self.serving.wire.filled(count, self.now_ms);
        while let Some(asked) = self.serving.hear()? {
            let bytes = self.serving.payload();
            let stream = match asked {
                Asked::Call { stream, call, size } => {
                    let work =
                        Work { call, size: size as usize, request: bytes.to_vec(), pieces: VecDeque::new() };
                    self.work.insert(stream, work);
                    if call % 50 == 0 {
                        self.serving.end(stream, Some(Refusal::Busy));
                        self.work.remove(&stream);
                        continue;
                    }
                    stream
                }
                Asked::Request { stream } => {
                    self.work.get_mut(&stream).unwrap().request.extend_from_slice(bytes);
                    stream
                }
                Asked::GivenUp { stream } => {
                    self.serving.end(stream, Some(Refusal::GivenUp));
                    self.work.remove(&stream);
                    continue;
                }
                Asked::Leaving(_) => continue,
            };
            let work = self.work.get_mut(&stream).unwrap();
            if work.request.len() == work.size {
                assert_eq!(
                    work.request,
                    content(work.call, 0, work.size),
                    "request bytes differ from those sent"
                );
                let pieces = answer_of(work.call).into_iter().enumerate();
                work.pieces = pieces.map(|(at, length)| content(work.call, at + 1, length)).collect();
                work.size = usize::MAX;
            }
        }
        Ok(())
    }

    fn answer(&mut self) {
        let ready = self.work.iter().filter(|(_, work)| work.size == usize::MAX).map(|(stream, _)| *stream);
        let mut ready: Vec<u32> = ready.collect();
        ready.sort_unstable();
        for stream in ready {
            if self.serving.is_full(stream) || self.random.below(3) == 0 {
                continue;
            }
            match self.work.get_mut(&stream).unwrap().pieces.pop_front() {
                Some(piece) => assert!(self.serving.send(stream, piece)),
                None => {
                    self.serving.end(stream, None);
                    self.work.remove(&stream);
                }
            }
        }
    }

    /// Delivers a random number of bytes to the client and handles its events.
    fn carry_answers(&mut self) -> Result<(), Reason> {
        self.serving.fill(self.now_ms);
        self.serving.take_drained();
        let space = self.asking.wire.space();
        let count = self.random.below(200_000).min(space.len()).min(self.serving.wire.unsent().len());
        space[..count].copy_from_slice(&self.serving.wire.unsent()[..count]);
        if let Some(bit) = self.altered
            && (self.passed..self.passed + count).contains(&(bit / 8))
        {
            space[bit / 8 - self.passed] ^= 1 << (bit % 8);
        }
        self.passed += count;
        self.serving.wire.sent(count);
        self.asking.wire.filled(count, self.now_ms);
        while let Some(heard) = self.asking.hear()? {
            match heard {
                Heard::Answer { stream, is_piece, is_last } => {
                    let open = self.open.get_mut(&stream).unwrap();
                    open.piece.extend_from_slice(self.asking.payload());
                    if is_piece && !open.piece.is_empty() {
                        let want = content(open.call, open.pieces.len() + 1, open.piece.len());
                        assert!(open.piece == want, "chunk bytes differ from those sent");
                        open.pieces.push(open.piece.len());
                        open.piece.clear();
                    }
                    if is_last {
                        assert_eq!(open.pieces, answer_of(open.call), "response has the wrong chunks");
                        self.open.remove(&stream);
                        self.answered += 1;
                    } else {
                        self.asking.allow(stream, ANSWER_ROOM);
                    }
                }
                Heard::Refused { stream, refusal } => {
                    let open = self.open.remove(&stream).unwrap();
                    assert_eq!((refusal, open.call % 50), (Refusal::Busy, 0));
                    self.refused += 1;
                }
                Heard::Leaving(_) => {}
            }
        }
        Ok(())
    }

    fn step(&mut self, may_ask: bool) -> Result<(), Reason> {
        self.now_ms += 1;
        match self.random.below(if may_ask { 34 } else { 30 }) {
            0..10 => self.carry_requests(),
            10..20 => self.carry_answers(),
            20..30 => {
                self.answer();
                Ok(())
            }
            30 => {
                self.give_up();
                Ok(())
            }
            _ => {
                self.ask();
                Ok(())
            }
        }
    }

    /// Runs without starting new calls until all calls have ended.
    fn finish(&mut self) -> Result<(), Reason> {
        for _ in 0..200_000 {
            if !self.asking.is_busy() && !self.serving.is_busy() {
                return Ok(());
            }
            self.step(false)?;
        }
        panic!("deadlock: {} calls open on the client, {} on the server", self.open.len(), self.work.len());
    }
}

#[test]
fn every_call_ends_once_with_its_own_bytes_whatever_the_seed() {
    for seed in 0..20 {
        let mut pair = Pair::new(seed);
        for _ in 0..3_000 {
            pair.step(true).unwrap();
        }
        pair.finish().unwrap();
        assert!(pair.open.is_empty() && pair.work.is_empty(), "seed {seed}");
        let ended = pair.answered + pair.given_up + pair.refused;
        assert_eq!(ended, usize::from(pair.calls), "seed {seed}");
        assert!(pair.answered > 100 && pair.given_up > 10 && pair.refused > 0, "seed {seed}");
    }
}

#[test]
fn altered_bytes_end_the_connection_and_are_never_delivered() {
    for at in 0..100 {
        let mut pair = Pair::new(7);
        pair.altered = Some(at * 4_013);
        let done = (0..400).try_for_each(|_| pair.step(true));
        assert!(done.is_err() || pair.passed * 8 <= at * 4_013, "bit {}", at * 4_013);
    }
}

#[test]
fn an_urgent_call_passes_what_fills_the_connection() {
    let mut asking = Asking::new(ROOM, 0);
    let question = |call, is_urgent, bytes| Question {
        call,
        is_urgent,
        body: vec![1; bytes],
        ends_ms: None,
        room: ANSWER_ROOM,
    };
    asking.ask(question(1, false, 140_000)).unwrap();
    asking.ask(question(2, false, 140_000)).unwrap();
    asking.fill(0);
    let before = asking.wire.unsent().len();
    assert!(before < 2 * PAYLOAD_BYTES_MAX, "the output buffer exceeds its limit");
    asking.ask(question(3, true, 100)).unwrap();
    asking.wire.sent(before);
    asking.fill(0);
    // Byte 6 of the first frame's header is the method number.
    assert_eq!(asking.wire.unsent()[6], 3);
}

#[test]
fn a_side_that_says_nothing_is_asked_and_then_given_up() {
    let mut asking = Asking::new(ROOM, 0);
    assert!(asking.wire.tick(500, true).is_ok());
    asking.fill(500);
    assert!(asking.wire.unsent().is_empty());
    assert!(asking.wire.tick(1_000, true).is_ok());
    asking.fill(1_000);
    assert_eq!(asking.wire.unsent().len(), HEADER_BYTES, "a PING");
    assert!(asking.wire.tick(10_999, true).is_ok());
    assert_eq!(asking.wire.silent_ms(4_000), 3_000);
    assert_eq!(asking.wire.tick(11_000, true), Err(Reason::Silent));

    // A PONG resets the timeout.
    let mut serving = Serving::new(ROOM, 0);
    let ping = asking.wire.unsent().to_vec();
    serving.wire.space()[..ping.len()].copy_from_slice(&ping);
    serving.wire.filled(ping.len(), 0);
    assert_eq!(serving.hear(), Ok(None));
    serving.fill(0);
    let pong = serving.wire.unsent().to_vec();
    asking.wire.space()[..pong.len()].copy_from_slice(&pong);
    asking.wire.filled(pong.len(), 11_000);
    assert_eq!(asking.hear(), Ok(None));
    assert!(asking.wire.tick(11_500, true).is_ok() && asking.wire.silent_ms(11_500) == 0);
}
