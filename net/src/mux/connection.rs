//! State shared by both sides of a connection: frame buffers, keepalive and pacing.

use super::CloseReason;
use super::frame::{HEADER_BYTES, Header, Kind, PAYLOAD_BYTES_MAX, ReceivedHeader};
use super::send_window::{Pacer, Permit};

/// Initial and maximum size of the input buffer. It starts at 4 KiB and grows to two full frames when it
/// first fills.
const INPUT_BYTES_MIN: usize = 4 << 10;
const INPUT_BYTES_MAX: usize = 2 * (HEADER_BYTES + PAYLOAD_BYTES_MAX);

/// No more frames are written while this many bytes are unsent. This bounds the delay of urgent frames.
const OUTPUT_BYTES_MAX: usize = 64 << 10;

/// A PING is sent after this long without input while a response is pending. The caller ticks once per
/// second.
const PING_AFTER_MS: u64 = 900;

/// A PING is sent after this long without input on an idle connection, to detect dead peers.
const IDLE_PING_AFTER_MS: u64 = 60_000;

/// The connection is closed if nothing arrives for this long after a PING. The timeout is generous because
/// closing leaves the outcome of in-flight calls unknown.
const PING_TIMEOUT_MS: u64 = 10_000;

/// Buffers are freed after this long without input, so that a connection in use keeps them.
const TRIM_AFTER_MS: u64 = 5_000;

/// Frame buffers and keepalive state of one connection.
#[derive(Debug, Default)]
pub struct FramedConnection {
    input: Vec<u8>,
    /// Range of `input` that has been received but not parsed.
    unread: std::ops::Range<usize>,
    /// Range of `input` that holds the payload of the last parsed frame.
    payload: std::ops::Range<usize>,
    output: Vec<u8>,
    /// Length of the prefix of `output` that has already been written to the socket.
    sent: usize,
    last_received_ms: u64,
    /// When the outstanding keepalive PING was issued.
    pinged_ms: Option<u64>,
    is_ping_due: bool,
    /// The number of PINGs written. Each carries the low bits of its number, which starts at 1.
    pings: u64,
    /// The connection's share of a send window, if it is paced.
    pub(crate) pacer: Option<Pacer>,
    /// The PING's opaque value, to echo in the PONG. Only the most recent PING gets a reply.
    pending_pong: Option<u32>,
    /// The reason for a GOAWAY that has been queued but not yet written to `output`.
    pending_goaway: Option<CloseReason>,
    /// Whether a GOAWAY has ever been queued. At most one is sent.
    is_going_away: bool,
}

impl FramedConnection {
    pub(crate) fn new(now_ms: u64) -> Self {
        Self { last_received_ms: now_ms, ..Self::default() }
    }

    /// Returns a non-empty buffer to read into. Invalidates the last payload.
    pub fn read_buffer(&mut self) -> &mut [u8] {
        self.payload = 0..0;
        if self.unread.is_empty() {
            self.unread = 0..0;
        } else if self.unread.start > 0
            && self.input.len() - self.unread.end < HEADER_BYTES + PAYLOAD_BYTES_MAX
        {
            self.input.copy_within(self.unread.clone(), 0);
            self.unread = 0..self.unread.len();
        }
        if self.unread.end == self.input.len() {
            let is_first = self.input.is_empty();
            self.input.resize(if is_first { INPUT_BYTES_MIN } else { INPUT_BYTES_MAX }, 0);
        }
        &mut self.input[self.unread.end..]
    }

    /// Frees the buffers of an idle connection. Returns the size of the buffers that remain.
    pub(crate) fn trim(&mut self, now_ms: u64) -> usize {
        let is_idle = now_ms.saturating_sub(self.last_received_ms) >= TRIM_AFTER_MS;
        if is_idle && self.unread.is_empty() && self.output.is_empty() {
            (self.input, self.unread, self.payload, self.output) = Default::default();
        }
        self.input.capacity() + self.output.capacity()
    }

    /// Records that `count` bytes were read into the read buffer.
    pub fn mark_received(&mut self, count: usize, now_ms: u64) {
        self.unread.end += count;
        self.last_received_ms = now_ms;
        self.pinged_ms = None;
    }

    /// Returns the next stream frame or GOAWAY, or `None` if more input is needed.
    pub(crate) fn next_frame(&mut self) -> Result<Option<Header>, CloseReason> {
        loop {
            let Some(bytes) = self.input[self.unread.clone()].first_chunk::<HEADER_BYTES>() else {
                return Ok(None);
            };
            let received = ReceivedHeader::decode(bytes)?;
            let payload =
                self.unread.start + HEADER_BYTES..self.unread.start + HEADER_BYTES + received.length;
            if payload.end > self.unread.end {
                return Ok(None);
            }
            received.verify_payload(&self.input[payload.clone()])?;
            self.unread.start = payload.end;
            self.payload = payload;
            match received.header.kind {
                Kind::Ping => self.pending_pong = Some(received.header.argument),
                Kind::Pong => self.on_pong(received.header.argument),
                Kind::Ignorable => {}
                _ => return Ok(Some(received.header)),
            }
        }
    }

    /// Confirms the bytes before a PING. Ignores a PONG for a PING that was never sent.
    fn on_pong(&self, argument: u32) {
        let later_pings = (self.pings as u32).wrapping_sub(argument);
        if let (Some(pacer), Some(ping)) = (&self.pacer, self.pings.checked_sub(u64::from(later_pings))) {
            pacer.confirm(ping);
        }
    }

    pub(crate) fn last_received_ms(&self) -> u64 {
        self.last_received_ms
    }

    /// Returns the payload of the last frame.
    pub(crate) fn payload(&self) -> &[u8] {
        &self.input[self.payload.clone()]
    }

    /// Returns whether the output buffer has capacity for another frame.
    pub(crate) fn has_capacity(&self) -> bool {
        self.output.len() - self.sent < OUTPUT_BYTES_MAX
    }

    /// Appends a frame to the output. Its payload is the concatenation of the two slices.
    pub(crate) fn write_frame(&mut self, header: Header, payload: [&[u8]; 2]) {
        header.encode(payload, &mut self.output);
    }

    /// Appends a frame with `head` and as much of `body` as the frame and the send window allow. `header`
    /// gets that length. Returns the length, or `None` if the connection must wait for the window.
    pub(crate) fn write_paced_frame(
        &mut self,
        head: &[u8],
        body: &[u8],
        header: impl FnOnce(usize) -> Header,
    ) -> Option<usize> {
        let wanted = PAYLOAD_BYTES_MAX.min(head.len() + body.len());
        let permit = match &mut self.pacer {
            Some(pacer) => pacer.request(wanted, self.pings + 1),
            None => Permit { bytes: wanted, must_ping: false },
        };
        let length = (permit.bytes > 0).then(|| permit.bytes - head.len());
        if let Some(length) = length {
            self.write_frame(header(length), [head, &body[..length]]);
        }
        if permit.must_ping {
            self.write_ping();
        }
        length
    }

    /// Must follow each run of calls to [`write_paced_frame`](Self::write_paced_frame), even an empty one.
    pub(crate) fn end_burst(&mut self) {
        if let Some(pacer) = &mut self.pacer {
            pacer.end_burst();
        }
    }

    fn write_ping(&mut self) {
        self.pings += 1;
        self.write_frame(Header::new(Kind::Ping, 0, self.pings as u32), [&[]; 2]);
    }

    /// Writes pending connection-level frames: PONG, PING and GOAWAY.
    pub(crate) fn write_control_frames(&mut self) {
        if let Some(number) = self.pending_pong.take() {
            self.write_frame(Header::new(Kind::Pong, 0, number), [&[]; 2]);
        }
        if std::mem::take(&mut self.is_ping_due) {
            self.write_ping();
        }
        if let Some(reason) = self.pending_goaway.take() {
            self.write_frame(Header::new(Kind::Goaway, 0, reason.number()), [&[]; 2]);
        }
    }

    /// Returns the bytes waiting to be sent. They stay at the front of the output until they are marked as
    /// sent.
    pub fn unsent(&self) -> &[u8] {
        &self.output[self.sent..]
    }

    pub fn mark_sent(&mut self, count: usize) {
        self.sent += count;
        if self.sent == self.output.len() {
            self.output.clear();
            self.sent = 0;
        } else if self.sent >= OUTPUT_BYTES_MAX {
            self.output.drain(..self.sent);
            self.sent = 0;
        }
    }

    /// Queues a GOAWAY, which asks the peer to start no new calls on this connection.
    pub(crate) fn go_away(&mut self, reason: CloseReason) {
        if !self.is_going_away {
            self.is_going_away = true;
            self.pending_goaway = Some(reason);
        }
    }

    pub(crate) fn is_going_away(&self) -> bool {
        self.is_going_away
    }

    /// Runs the keepalive check and returns whether a PING must be sent. Call it about once per second, with
    /// `expects_response` set if a response is pending. Fails if the peer has timed out.
    pub(crate) fn tick(&mut self, now_ms: u64, expects_response: bool) -> Result<bool, CloseReason> {
        if let Some(pacer) = &self.pacer {
            pacer.tick();
        }
        if self.pinged_ms.is_some_and(|pinged_ms| now_ms.saturating_sub(pinged_ms) >= PING_TIMEOUT_MS) {
            return Err(CloseReason::TimedOut);
        }
        let after_ms = if expects_response { PING_AFTER_MS } else { IDLE_PING_AFTER_MS };
        if self.pinged_ms.is_none() && now_ms.saturating_sub(self.last_received_ms) >= after_ms {
            self.pinged_ms = Some(now_ms);
            self.is_ping_due = true;
        }
        if self.unread.is_empty() && self.pinged_ms.is_some() {
            // Free the buffers of an idle connection.
            (self.input, self.unread, self.payload) = (Vec::new(), 0..0, 0..0);
            if self.unsent().is_empty() {
                (self.output, self.sent) = (Vec::new(), 0);
            }
        }
        Ok(self.is_ping_due)
    }

    /// Returns how long the outstanding PING has gone without a reply, or 0 if there is none.
    pub(crate) fn unresponsive_ms(&self, now_ms: u64) -> u64 {
        self.pinged_ms.map_or(0, |pinged_ms| now_ms.saturating_sub(pinged_ms))
    }
}
