//! Estimates the size of a send window from the flights that the peer confirms.
//!
//! The size grows as soon as more is confirmed within a horizon. It shrinks only at the end of a period, or
//! if a PONG is overdue, so that a peer that is briefly busy does not throttle a fast network.
//!
//! If no round trip of a period was close to the base, the window empties and sends one frame as a *probe*.
//! A longer route or other programs' traffic then becomes the new base, but this node's own queue does not.
//! Periods follow the wall clock, so that all nodes that share a link empty it at the same time. Otherwise,
//! each would take the others' queue for the base, and add to it.

use super::Flight;

/// The delay that a sender may add to a link's queue. Elections and leases tolerate several times as much.
pub(super) const QUEUE_MS: u64 = 100;

/// With its header and a PING, a frame of this size fills one Ethernet packet.
const QUANTUM_MIN: u64 = 1_400;
/// At this many bytes per PING, the PONGs cost a fast network no more than its CREDIT frames do.
const QUANTUM_MAX: u64 = 256 << 10;
const SIZE_MIN: u64 = 2 * QUANTUM_MIN;
/// An unused window halves in each period, down to this size, which still holds most responses.
const IDLE_SIZE: u64 = 32 << 10;
/// This many halvings take any window to `IDLE_SIZE`.
const IDLE_PERIODS_MAX: u64 = 16;

/// Long enough that the pause for a probe costs a few percent.
const PERIOD_MS: i64 = 10_000;

/// A PONG is overdue after this long, or after four horizons if that is longer.
const OVERDUE_MS_MIN: u64 = 1_000;

/// A link is narrow if it has a queue for `SATURATED_MS` without a break and makes a sender wait, although it
/// carries less than 8 Mbit/s. It stays so for `NARROW_MS`, which spans the pauses between most agents'
/// writes.
const NARROW_BYTES_PER_MS: u64 = 1_000;
const SATURATED_MS: u64 = 1_000;
const NARROW_MS: u64 = 600_000;

/// A narrow link is overloaded for this many timeouts after a request has missed its deadline unsent. Such
/// requests can waste the link for one timeout before the first miss and one after it: a quarter of the time.
const OVERLOAD_TIMEOUTS: u64 = 6;

#[derive(Debug)]
pub(super) struct Capacity {
    size: u64,
    /// The round trip of the empty link.
    base_ms: Option<u64>,
    is_probing: bool,
    /// The bytes confirmed since `counted_since_ms`, for one horizon.
    count: u64,
    counted_since_ms: u64,
    period: Period,
    /// The first and the last of the latest unbroken run of PONGs that were delayed by a queue.
    queued_ms: Option<(u64, u64)>,
    narrow_until_ms: u64,
    overloaded_until_ms: u64,
    /// When a sender last had to wait for the window.
    waited_ms: Option<u64>,
}

/// What has been measured in the current period.
#[derive(Debug, Default)]
struct Period {
    number: i64,
    /// The highest count.
    peak: u64,
    shortest_round_trip_ms: Option<u64>,
    /// Whether a round trip exceeded the horizon, as it does if the window is too large.
    was_late: bool,
}

impl Default for Capacity {
    fn default() -> Self {
        Self {
            size: SIZE_MIN,
            base_ms: None,
            is_probing: false,
            count: 0,
            counted_since_ms: 0,
            period: Period::default(),
            queued_ms: None,
            narrow_until_ms: 0,
            overloaded_until_ms: 0,
            waited_ms: None,
        }
    }
}

impl Capacity {
    /// Returns whether another frame may follow `in_flight` bytes.
    pub(super) fn allows(&self, in_flight: u64) -> bool {
        if self.is_probing { in_flight == 0 } else { in_flight < self.size }
    }

    /// Returns the bytes of one sender's turn, which are also the most that go without a PING.
    pub(super) fn quantum(&self) -> u64 {
        if self.is_probing { QUANTUM_MIN } else { (self.size / 4).clamp(QUANTUM_MIN, QUANTUM_MAX) }
    }

    pub(super) fn is_probing(&self) -> bool {
        self.is_probing
    }

    pub(super) fn base_ms(&self) -> Option<u64> {
        self.base_ms
    }

    pub(super) fn is_narrow(&self, now_ms: u64) -> bool {
        now_ms < self.narrow_until_ms
    }

    /// Returns whether the link is narrow, has lately missed a deadline, and is still busy. The pause between
    /// one bulk request and the next does not count as idle.
    pub(super) fn is_overloaded(&self, now_ms: u64) -> bool {
        let is_busy = self.waited_ms.is_some_and(|waited_ms| now_ms <= waited_ms + self.overdue_ms());
        self.is_narrow(now_ms) && now_ms < self.overloaded_until_ms && is_busy
    }

    pub(super) fn record_missed_deadline(&mut self, timeout_ms: u64, now_ms: u64) {
        let until_ms = now_ms.saturating_add(timeout_ms.saturating_mul(OVERLOAD_TIMEOUTS));
        self.overloaded_until_ms = self.overloaded_until_ms.max(until_ms);
    }

    pub(super) fn record_wait(&mut self, now_ms: u64) {
        self.waited_ms = Some(now_ms);
    }

    pub(super) fn is_overdue(&self, flight: &Flight, now_ms: u64) -> bool {
        now_ms.saturating_sub(flight.pinged_ms) > self.overdue_ms()
    }

    fn overdue_ms(&self) -> u64 {
        OVERDUE_MS_MIN.max(4 * self.horizon_ms())
    }

    fn horizon_ms(&self) -> u64 {
        self.base_ms.unwrap_or(0) + QUEUE_MS
    }

    fn shows_queue(&self, round_trip_ms: u64) -> bool {
        self.base_ms.is_some_and(|base_ms| round_trip_ms > base_ms + QUEUE_MS / 2)
    }

    /// Records that the peer has confirmed `flight`.
    pub(super) fn record(&mut self, flight: &Flight, now_ms: u64) {
        let round_trip_ms = now_ms.saturating_sub(flight.pinged_ms);
        if flight.is_probe {
            (self.base_ms, self.is_probing) = (None, false);
        }
        self.base_ms = Some(self.base_ms.unwrap_or(u64::MAX).min(round_trip_ms));
        let horizon_ms = self.horizon_ms();
        let shortest_ms = self.period.shortest_round_trip_ms.unwrap_or(u64::MAX);
        self.period.shortest_round_trip_ms = Some(shortest_ms.min(round_trip_ms));
        self.period.was_late |= round_trip_ms > horizon_ms;
        if self.is_overdue(flight, now_ms) {
            return self.collapse();
        }
        if now_ms >= self.counted_since_ms + horizon_ms {
            (self.count, self.counted_since_ms) = (0, now_ms);
        }
        // Bytes that took longer than a horizon count in proportion.
        self.count += flight.bytes * horizon_ms / now_ms.saturating_sub(flight.started_ms).max(horizon_ms);
        self.period.peak = self.period.peak.max(self.count);
        self.size = self.size.max(self.count);
        self.update_narrowness(flight, now_ms);
    }

    fn update_narrowness(&mut self, flight: &Flight, now_ms: u64) {
        let run = self.queued_ms.filter(|(_, last_ms)| flight.pinged_ms <= *last_ms);
        let since_ms = run.map_or(now_ms, |(first_ms, _)| first_ms);
        let is_queued = self.shows_queue(now_ms.saturating_sub(flight.pinged_ms));
        self.queued_ms = is_queued.then_some((since_ms, now_ms));
        if self.size >= NARROW_BYTES_PER_MS * self.horizon_ms() {
            self.narrow_until_ms = 0;
        } else if is_queued && now_ms >= since_ms + SATURATED_MS && self.waited_ms >= Some(since_ms) {
            self.narrow_until_ms = now_ms + NARROW_MS;
        }
    }

    /// Returns to the smallest size.
    pub(super) fn collapse(&mut self) {
        (self.size, self.count, self.period.peak, self.queued_ms) = (SIZE_MIN, 0, 0, None);
    }

    /// Also forgets the round trip. A narrow link stays narrow, since those are the links that often break.
    pub(super) fn reset(&mut self) {
        self.collapse();
        (self.base_ms, self.is_probing) = (None, false);
    }

    /// Ends the periods that have passed. A step of the clock only makes one end early.
    pub(super) fn set_wall_clock(&mut self, wall_ms: i64) {
        let number = wall_ms.div_euclid(PERIOD_MS);
        for _ in 0..number.abs_diff(self.period.number).min(IDLE_PERIODS_MAX) {
            let ended = std::mem::replace(&mut self.period, Period { number, ..Period::default() });
            let floor = if ended.was_late { SIZE_MIN } else { (self.size / 2).max(self.size.min(IDLE_SIZE)) };
            self.size = ended.peak.max(floor);
            self.is_probing = ended.shortest_round_trip_ms.is_some_and(|ms| self.shows_queue(ms));
        }
    }
}
