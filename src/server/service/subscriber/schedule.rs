//! Decides when each write of a subscription's queue is sent. It does no I/O.
//!
//! A failure may be the destination's or the write's, and the response does not say which. Only the fate of
//! other writes does:
//!
//! * While writes succeed, they are sent concurrently, and one that fails is retried later by itself.
//! * If none succeeds, the destination is *down*. Writes are then sent one at a time, oldest first, until the
//!   backlog has arrived or new writes threaten to fill the queue. Points matter more than their order.
//! * A write that fails again although another has succeeded meanwhile is a *suspect*. No other write waits
//!   for its success, and it is given up in the end.

use std::collections::BTreeMap;

/// The delay before a retry doubles within these bounds.
const BACKOFF_MIN_NS: u64 = 200_000_000;
const BACKOFF_MAX_NS: u64 = 5_000_000_000;

/// The destination is down once attempts have failed for this long without a success.
const DOWN_AFTER_NS: u64 = 1_000_000_000;

/// From this many failures of the oldest writes, each is followed by a *probe* with a later write.
const PROBE_AFTER_FAILURES: u32 = 3;

/// A suspect is given up after this many failures between successes of others. A destination that refuses
/// half of all requests at random then loses one write in a million.
const STRIKES_MAX: u32 = 20;

fn backoff_ns(failures: u32) -> u64 {
    BACKOFF_MAX_NS.min(BACKOFF_MIN_NS << failures.saturating_sub(1).min(8))
}

/// How far a failed attempt got. A write cannot be the cause before it is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Connecting,
    Sending,
}

/// A write and its history.
pub(super) struct Entry<T> {
    pub write: T,
    /// Its position in the order of arrival.
    number: u64,
    failures: u32,
    strikes: u32,
    /// Whether it is being sent ahead of its turn.
    is_probe: bool,
    /// The counts at its last failure.
    seen: Counts,
}

#[derive(Debug, Clone, Copy, Default)]
struct Counts {
    successes: u64,
    overflows: u64,
}

/// The state from the start of an outage until its backlog has arrived.
#[derive(Default)]
struct Ordered {
    /// The number of failures of the oldest writes since the last success.
    failures: u32,
    resume_ns: u64,
    wants_probe: bool,
    /// The fill at which the order is given up: half of the room that was left at the first success, or 0
    /// after a later overflow.
    fill_max: Option<f64>,
}

pub(super) struct Schedule<T> {
    concurrency: usize,
    next_number: u64,
    counts: Counts,
    /// By number.
    ready: BTreeMap<u64, Entry<T>>,
    /// By the time of their retry, then by number. Empty while the writes are ordered.
    delayed: BTreeMap<(u64, u64), Entry<T>>,
    suspects: BTreeMap<(u64, u64), Entry<T>>,
    sending: usize,
    sending_suspects: usize,
    failing_since_ns: Option<u64>,
    ordered: Option<Ordered>,
}

impl<T> Schedule<T> {
    pub(super) fn new(concurrency: usize) -> Self {
        Self {
            concurrency: concurrency.max(1),
            next_number: 0,
            counts: Counts::default(),
            ready: BTreeMap::new(),
            delayed: BTreeMap::new(),
            suspects: BTreeMap::new(),
            sending: 0,
            sending_suspects: 0,
            failing_since_ns: None,
            ordered: None,
        }
    }

    pub(super) fn push(&mut self, write: T) {
        self.insert(self.next_number, write);
        self.next_number += 1;
    }

    fn insert(&mut self, number: u64, write: T) {
        self.ready.insert(
            number,
            Entry { write, number, failures: 0, strikes: 0, is_probe: false, seen: self.counts },
        );
    }

    /// Records that a new write did not fit in the queue.
    pub(super) fn record_overflow(&mut self) {
        self.counts.overflows += 1;
        if let Some(Ordered { fill_max: Some(fill_max), .. }) = &mut self.ordered {
            *fill_max = 0.0;
        }
    }

    pub(super) fn is_down(&self) -> bool {
        self.ordered.as_ref().is_some_and(|ordered| ordered.failures > 0)
    }

    /// Returns a write to send now. The caller passes it to [`Self::accept`], [`Self::finish`] or
    /// [`Self::fail`].
    pub(super) fn start(&mut self, now_ns: u64) -> Option<Entry<T>> {
        if self.sending >= self.concurrency {
            return None;
        }
        while let Some(entry) = pop_due(&mut self.delayed, now_ns) {
            self.ready.insert(entry.number, entry);
        }
        let entry = self.pop_ready(now_ns).or_else(|| match self.holds_suspects() {
            true => None,
            false => pop_due(&mut self.suspects, now_ns),
        })?;
        self.sending += 1;
        self.sending_suspects += usize::from(entry.strikes > 0);
        Some(entry)
    }

    /// Returns the time at which [`Self::start`] may return a write, if nothing else happens before.
    pub(super) fn next_start_ns(&self, now_ns: u64) -> Option<u64> {
        let first = |entries: &BTreeMap<(u64, u64), Entry<T>>| entries.keys().next().map(|key| key.0);
        let resume_ns = self.ordered.as_ref().map(|ordered| ordered.resume_ns);
        [first(&self.delayed), first(&self.suspects), resume_ns]
            .into_iter()
            .flatten()
            .filter(|ns| *ns > now_ns)
            .min()
    }

    fn holds_suspects(&self) -> bool {
        self.is_down() && !self.ready.is_empty()
    }

    fn pop_ready(&mut self, now_ns: u64) -> Option<Entry<T>> {
        let oldest = *self.ready.keys().next()?;
        let Some(ordered) = &mut self.ordered else { return self.ready.remove(&oldest) };
        if self.sending > self.sending_suspects {
            return None;
        }
        // The newest of the least tried writes, because several may be undeliverable.
        if std::mem::take(&mut ordered.wants_probe) {
            let later = || self.ready.values().skip(1).rev();
            let untried = later().find(|entry| entry.failures == 0);
            if let Some(probe) = untried.or_else(|| later().min_by_key(|entry| entry.failures)) {
                let number = probe.number;
                return self.ready.remove(&number).map(|entry| Entry { is_probe: true, ..entry });
            }
        }
        if now_ns < ordered.resume_ns { None } else { self.ready.remove(&oldest) }
    }

    fn end_attempt(&mut self, entry: &Entry<T>) {
        self.sending -= 1;
        self.sending_suspects -= usize::from(entry.strikes > 0);
    }

    /// Records that the destination has accepted the write. Returns it, unless it is a probe: that is sent
    /// again in its turn, so that the older writes do not replace its values.
    pub(super) fn accept(&mut self, entry: Entry<T>, fill: f64) -> Option<T> {
        let Entry { number, is_probe, .. } = entry;
        let write = self.finish(entry, fill);
        if !is_probe {
            return Some(write);
        }
        self.insert(number, write);
        None
    }

    /// Records that the destination has accepted the write, or refused it for good. `fill` is how full the
    /// queue is, from 0 to 1.
    pub(super) fn finish(&mut self, entry: Entry<T>, fill: f64) -> T {
        self.end_attempt(&entry);
        self.counts.successes += 1;
        self.failing_since_ns = None;
        self.ordered = self.ordered.take().and_then(|Ordered { fill_max, .. }| {
            let limit = fill_max.unwrap_or(fill.midpoint(1.0));
            let has_backlog = !self.ready.is_empty() && (fill_max.is_none() || fill < limit);
            has_backlog.then(|| Ordered { fill_max: Some(limit), ..Ordered::default() })
        });
        entry.write
    }

    /// Records a failure that may not last. Returns the write if it is given up.
    pub(super) fn fail(&mut self, mut entry: Entry<T>, stage: Stage, now_ns: u64) -> Option<T> {
        self.end_attempt(&entry);
        let (is_retry, seen) = (entry.failures > 0, std::mem::replace(&mut entry.seen, self.counts));
        (entry.failures, entry.is_probe) = (entry.failures.saturating_add(1), false);
        entry.strikes +=
            u32::from(is_retry && stage == Stage::Sending && seen.successes < self.counts.successes);
        if entry.strikes == 0 {
            self.record_failure(&entry, stage, now_ns);
        }
        // Without the second rule, a queue that is full of undeliverable writes would stay so.
        if entry.strikes == STRIKES_MAX || is_retry && seen.overflows < self.counts.overflows {
            return Some(entry.write);
        }
        let retry = (now_ns + backoff_ns(entry.failures), entry.number);
        match (entry.strikes, &self.ordered) {
            (1.., _) => self.suspects.insert(retry, entry),
            (0, Some(_)) => self.ready.insert(entry.number, entry),
            (0, None) => self.delayed.insert(retry, entry),
        };
        None
    }

    fn record_failure(&mut self, entry: &Entry<T>, stage: Stage, now_ns: u64) {
        let failing_ns = now_ns - *self.failing_since_ns.get_or_insert(now_ns);
        // A concurrency of 1 asks for the order, so it is kept from the first failure.
        if self.ordered.is_none() && failing_ns < DOWN_AFTER_NS && self.concurrency > 1 {
            return;
        }
        let delayed = std::mem::take(&mut self.delayed).into_values();
        self.ready.extend(delayed.map(|entry| (entry.number, entry)));
        let ordered = self.ordered.get_or_insert_default();
        let is_oldest = self.ready.keys().next().is_none_or(|oldest| entry.number < *oldest);
        if is_oldest || ordered.failures == 0 {
            ordered.failures = ordered.failures.saturating_add(1);
            ordered.resume_ns = now_ns + backoff_ns(ordered.failures);
            ordered.wants_probe =
                is_oldest && stage == Stage::Sending && ordered.failures >= PROBE_AFTER_FAILURES;
        }
    }

    /// Removes the writes that are not being sent.
    pub(super) fn take_waiting(&mut self) -> impl Iterator<Item = T> + use<T> {
        let retries =
            [&mut self.delayed, &mut self.suspects].map(|entries| std::mem::take(entries).into_values());
        let entries = std::mem::take(&mut self.ready).into_values().chain(retries.into_iter().flatten());
        entries.map(|entry| entry.write)
    }
}

fn pop_due<T>(entries: &mut BTreeMap<(u64, u64), Entry<T>>, now_ns: u64) -> Option<Entry<T>> {
    entries.first_entry().filter(|first| first.key().0 <= now_ns).map(|first| first.remove())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLISECOND_NS: u64 = 1_000_000;
    const CAPACITY: usize = 1_000;

    struct Load {
        concurrency: usize,
        /// Writes arrive at this interval, and are numbered from 0.
        every_ms: u64,
        writes: u64,
        latency_ms: u64,
    }

    /// Runs a queue for ten minutes, and returns the delivered writes in order. `accepts` gets the write and
    /// the time in milliseconds.
    fn deliver(load: &Load, mut accepts: impl FnMut(u64, u64) -> bool) -> Vec<u64> {
        let (mut schedule, mut delivered) = (Schedule::new(load.concurrency), Vec::new());
        let (mut sending, mut queued, mut wake_ns) = (Vec::<(u64, Entry<u64>)>::new(), 0, None);
        for ms in 0..600_000 {
            let now_ns = ms * MILLISECOND_NS;
            let mut is_awake = wake_ns.is_some_and(|ns| ns <= now_ns);
            if ms % load.every_ms == 0 && ms / load.every_ms < load.writes {
                is_awake = true;
                if queued < CAPACITY {
                    schedule.push(ms / load.every_ms);
                    queued += 1;
                } else {
                    schedule.record_overflow();
                }
            }
            for (_, entry) in sending.extract_if(.., |attempt| attempt.0 == ms) {
                is_awake = true;
                if accepts(entry.write, ms) {
                    // Only the last delivery of a write decides its place.
                    if let Some(write) = schedule.accept(entry, queued as f64 / CAPACITY as f64) {
                        delivered.push(write);
                        queued -= 1;
                    }
                } else if schedule.fail(entry, Stage::Sending, now_ns).is_some() {
                    queued -= 1;
                }
            }
            if is_awake {
                sending.extend(
                    std::iter::from_fn(|| schedule.start(now_ns)).map(|it| (ms + load.latency_ms, it)),
                );
                wake_ns = schedule.next_start_ns(now_ns);
            }
        }
        delivered
    }

    fn sorted(mut writes: Vec<u64>) -> Vec<u64> {
        writes.sort_unstable();
        writes
    }

    #[test]
    fn backlog_of_an_outage_arrives_in_order() {
        for (concurrency, outage_ms) in [(1, 700..1_000), (1, 700..60_000), (40, 700..60_000)] {
            let load = Load { concurrency, every_ms: 100, writes: 900, latency_ms: 2 };
            assert_eq!(deliver(&load, |_, ms| !outage_ms.contains(&ms)), Vec::from_iter(0..900));
        }
    }

    #[test]
    fn backlog_arrives_in_order_if_failures_are_slow() {
        for outage_ms in (3_000..30_000).step_by(500) {
            let load = Load { concurrency: 1, every_ms: 100, writes: 10, latency_ms: 1_000 };
            assert_eq!(deliver(&load, |_, ms| ms > outage_ms), Vec::from_iter(0..10), "{outage_ms}");
        }
    }

    #[test]
    fn undeliverable_writes_hold_up_no_other() {
        for (concurrency, every_ms, writes, latency_ms) in [
            (40, 25, 20_000, 5),
            (1, 25, 20_000, 5),
            (40, 10_000, 50, 5),
            (1, 10_000, 50, 5),
            (40, 20_000, 12, 30_000),
        ] {
            let load = Load { concurrency, every_ms, writes, latency_ms };
            let is_good = |write: u64| !matches!(write % 200, 0..3);
            let expected = Vec::from_iter((0..writes).filter(|write| is_good(*write)));
            assert_eq!(
                sorted(deliver(&load, |write, _| is_good(write))),
                expected,
                "{concurrency}, {every_ms}"
            );
        }
    }

    #[test]
    fn random_failures_lose_nothing_even_after_an_outage() {
        for (outage_ms, failing_percent) in [(0, 10), (0, 40), (3_000, 10)] {
            let (load, mut random) =
                (Load { concurrency: 40, every_ms: 7, writes: 20_000, latency_ms: 100 }, 1_u64);
            let delivered = deliver(&load, |_, ms| {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                ms >= outage_ms && (random >> 33) % 100 >= failing_percent
            });
            assert_eq!(delivered.len(), 20_000, "{outage_ms}, {failing_percent}");
        }
    }

    #[test]
    fn unreachable_destination_gets_only_the_oldest_write() {
        let mut schedule = Schedule::new(1);
        (0..3).for_each(|write| schedule.push(write));
        for round in 0..10 {
            let now_ns = round * BACKOFF_MAX_NS;
            let entry = schedule.start(now_ns).expect("no retry");
            assert_eq!(entry.write, 0);
            assert!(schedule.fail(entry, Stage::Connecting, now_ns).is_none());
        }
    }

    #[test]
    fn suspect_is_given_up() {
        let (load, mut attempts) = (Load { concurrency: 40, every_ms: 100, writes: 5_000, latency_ms: 2 }, 0);
        deliver(&load, |write, _| {
            attempts += u32::from(write == 0);
            write != 0
        });
        assert_eq!(attempts, STRIKES_MAX + 1);
    }

    #[test]
    fn queue_that_is_full_of_undeliverable_writes_recovers() {
        let load = Load { concurrency: 40, every_ms: 10, writes: 50_000, latency_ms: 2 };
        let delivered = deliver(&load, |write, _| write >= CAPACITY as u64);
        assert!(delivered.ends_with(&Vec::from_iter(49_000..50_000)), "{}", delivered.len());
    }
}
