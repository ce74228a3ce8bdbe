//! Tests of writes that exceed a link. A write that fails is sent again without a deadline, as a hint is.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::{BTreeMap, VecDeque};

use super::ResetCode;
use super::client::{ClientEvent, ClientState, OutgoingRequest};
use super::connection::FramedConnection;
use super::handshake::RequestLimits;
use super::send_window::tests::TestWindow;
use super::server::{ServerEvent, ServerState};

const LIMITS: RequestLimits = RequestLimits { request_bytes: 32 << 20, urgent_bytes: 4 << 20 };
const TIMEOUT_MS: u64 = 10_000;
const DELAY_MS: u64 = 50;
const STEP_MS: u64 = 10;
const END_MS: u64 = 240_000;

/// Bytes on their way, with their time of arrival.
type Pipe = VecDeque<(u64, Vec<u8>)>;

/// One core's connection.
struct Connection {
    client: ClientState,
    server: ServerState,
    requests: Pipe,
    responses: Pipe,
    /// The deadline of each open call.
    calls: BTreeMap<u32, Option<u64>>,
    /// The bytes that the server still needs of each request.
    missing: BTreeMap<u32, usize>,
}

fn deliver(pipe: &mut Pipe, wire: &mut FramedConnection, now_ms: u64) -> bool {
    let Some((_, bytes)) = pipe.pop_front_if(|(due_ms, _)| *due_ms <= now_ms) else { return false };
    let buffer = wire.read_buffer();
    let count = buffer.len().min(bytes.len());
    buffer[..count].copy_from_slice(&bytes[..count]);
    wire.mark_received(count, now_ms);
    if count < bytes.len() {
        pipe.push_front((now_ms, bytes[count..].to_vec()));
    }
    true
}

/// Sends the output in packets. `due_ms` returns when a packet of a given size arrives.
fn send(wire: &mut FramedConnection, pipe: &mut Pipe, mut due_ms: impl FnMut(u64) -> u64) {
    pipe.extend(wire.unsent().chunks(1_448).map(|packet| (due_ms(packet.len() as u64), packet.to_vec())));
    wire.mark_sent(wire.unsent().len());
}

impl Connection {
    fn new(window: &TestWindow) -> Self {
        let (mut client, server) = (ClientState::new(LIMITS, 0), ServerState::new(LIMITS, 0));
        client.wire.pacer = Some(window.pacer());
        let (requests, responses, calls, missing) = Default::default();
        Self { client, server, requests, responses, calls, missing }
    }

    /// Returns whether the call was started.
    fn call(&mut self, bytes: usize, deadline_ms: Option<u64>) -> bool {
        let body = vec![0; bytes];
        let request = OutgoingRequest { method: 1, is_urgent: false, body, deadline_ms, window: 1_000 };
        let is_started = !self.client.must_shed(&request);
        if is_started {
            self.calls.insert(self.client.start_call(request).unwrap(), deadline_ms);
        }
        is_started
    }

    fn serve(&mut self, now_ms: u64) {
        while deliver(&mut self.requests, &mut self.server.wire, now_ms) {
            while let Some(event) = self.server.next_event().unwrap() {
                let (stream, missing) = match event {
                    ServerEvent::Call { stream, size, .. } => (stream, size as usize),
                    ServerEvent::RequestData { stream } => (stream, self.missing[&stream]),
                    ServerEvent::Canceled { stream } => {
                        self.server.end(stream, Some(ResetCode::Canceled));
                        continue;
                    }
                    ServerEvent::GoAway(_) => continue,
                };
                self.missing.insert(stream, missing - self.server.payload().len());
                if self.missing[&stream] == 0 {
                    self.server.end(stream, None);
                }
            }
        }
        self.server.write_frames(now_ms);
        send(&mut self.server.wire, &mut self.responses, |_| now_ms + DELAY_MS);
    }

    /// Returns the numbers of calls that have succeeded and that have timed out.
    fn end_calls(&mut self, now_ms: u64) -> (u64, u64) {
        let open = self.calls.len();
        while deliver(&mut self.responses, &mut self.client.wire, now_ms) {
            while let Some(event) = self.client.next_event().unwrap() {
                if let ClientEvent::Response { stream, .. } = event {
                    self.calls.remove(&stream);
                }
            }
        }
        let succeeded = (open - self.calls.len()) as u64;
        let late = self.calls.extract_if(.., |_, deadline_ms| deadline_ms.is_some_and(|ms| ms <= now_ms));
        (succeeded, late.inspect(|(stream, _)| self.client.cancel(*stream)).count() as u64)
    }
}

/// Returns the share of the link that carried acknowledged requests, and the time of the last shed write.
fn run(bytes_per_ms: u64, cores: usize, bytes: usize, is_write_due: impl Fn(u64) -> bool) -> (f64, u64) {
    let window = TestWindow::default();
    let mut connections = Vec::from_iter((0..cores).map(|_| Connection::new(&window)));
    let (mut link_bytes, mut writes, mut hints, mut stored, mut shed_ms) = (0, 0, 0, 0, 0);
    for now_ms in (0..END_MS).step_by(STEP_MS as usize) {
        if is_write_due(now_ms) {
            writes += 1;
            if !connections[writes % cores].call(bytes, Some(now_ms + TIMEOUT_MS)) {
                (hints, shed_ms) = (hints + 1, now_ms);
            }
        }
        if hints > 0 && connections[0].calls.values().all(Option::is_some) {
            assert!(connections[0].call(bytes, None));
            hints -= 1;
        }
        for connection in &mut connections {
            connection.serve(now_ms);
            let (succeeded, late) = connection.end_calls(now_ms);
            (stored, hints) = (stored + succeeded, hints + late);
            connection.client.write_frames(now_ms);
            send(&mut connection.client.wire, &mut connection.requests, |packet_bytes| {
                link_bytes = link_bytes.max(now_ms * bytes_per_ms) + packet_bytes;
                link_bytes / bytes_per_ms + DELAY_MS
            });
        }
        window.advance(STEP_MS);
    }
    ((stored * bytes as u64) as f64 / (END_MS * bytes_per_ms) as f64, shed_ms)
}

#[test]
fn narrow_link_carries_mostly_useful_bytes_at_any_rate_of_writes() {
    let cases = [(1, 20_000, 400), (8, 20_000, 400), (1, 20_000, 50), (8, 50_000, 100), (1, 400_000, 1_000)];
    let shares = cases.map(|(cores, bytes, interval_ms)| run(32, cores, bytes, |ms| ms % interval_ms == 0).0);
    println!("{shares:.2?}");
    assert!(shares.iter().all(|share| *share > 0.6), "{shares:.2?}");
}

#[test]
fn burst_that_meets_its_deadlines_is_not_shed() {
    assert_eq!(run(32, 1, 20_000, |ms| ms % 20_000 < 100).1, 0);
}

#[test]
fn shedding_ends_when_the_link_is_idle() {
    let (_, shed_ms) = run(32, 1, 20_000, |ms| ms < 250 || ms % 4_000 == 0);
    assert!((TIMEOUT_MS..3 * TIMEOUT_MS).contains(&shed_ms), "{shed_ms} ms");
}

#[test]
fn fast_network_sheds_nothing_after_a_missed_deadline() {
    let window = TestWindow::default();
    let mut connection = Connection::new(&window);
    assert!(connection.call(1 << 20, Some(TIMEOUT_MS)));
    connection.client.write_frames(0);
    assert_eq!(connection.end_calls(TIMEOUT_MS), (0, 1));
    assert!(connection.call(1 << 20, Some(2 * TIMEOUT_MS)));
}
