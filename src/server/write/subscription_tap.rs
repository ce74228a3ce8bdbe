//! Copies written points to subscriptions, as line protocol with nanosecond timestamps.
//!
//! Each subscriber receives these copies through a bounded queue. Each core has its own queues.
//! Writes never wait for a consumer. A slow consumer loses whole request bodies, and their points are
//! reported to it.

use std::cell::{Cell, RefCell};
use std::fmt::NumBuffer;
use std::rc::Rc;

use bytes::Bytes;
use tidemark_engine::data::RetentionPolicyId;
use tidemark_line_protocol::{Point, Rejection, Sink, SinkAction};

use super::forward_path::ForwardPath;

/// The points of one stored request body.
#[derive(Debug, Clone)]
pub struct Lines {
    pub bytes: Bytes,
    pub points: u64,
    /// The clusters that the points passed through before this one.
    pub path: ForwardPath,
}

/// The unsent lines of one consumer, including those that it is sending. Cheap to clone.
#[derive(Clone, Default)]
pub struct Backlog(Rc<Totals>);

#[derive(Default)]
struct Totals {
    writes: Cell<u64>,
    bytes: Cell<u64>,
    points: Cell<u64>,
}

impl Backlog {
    pub(crate) fn writes(&self) -> u64 {
        self.0.writes.get()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.0.bytes.get()
    }

    pub(crate) fn points(&self) -> u64 {
        self.0.points.get()
    }

    fn add(&self, lines: &Lines) {
        self.0.writes.set(self.writes() + 1);
        self.0.bytes.set(self.bytes() + lines.bytes.len() as u64);
        self.0.points.set(self.points() + lines.points);
    }

    pub(crate) fn remove(&self, lines: &Lines) {
        self.0.writes.set(self.writes() - 1);
        self.0.bytes.set(self.bytes() - lines.bytes.len() as u64);
        self.0.points.set(self.points() - lines.points);
    }
}

/// The sending end of one consumer's queue, which receives the writes to one retention policy.
#[derive(Clone)]
pub struct SubscriberQueue {
    pub policy: RetentionPolicyId,
    pub sender: flume::Sender<Lines>,
    /// Limited by `writes_max` and `bytes_max`.
    pub backlog: Backlog,
    pub writes_max: u64,
    pub bytes_max: u64,
    /// Called with the number of points that did not fit.
    pub on_overflow: Rc<dyn Fn(u64)>,
}

/// The subscriber queues of a core.
#[derive(Default)]
pub struct SubscriberQueues {
    queues: RefCell<Vec<SubscriberQueue>>,
    share_bytes: Cell<Option<u64>>,
}

impl SubscriberQueues {
    pub(crate) fn replace(&self, taps: Vec<SubscriberQueue>) {
        self.queues.replace(taps);
    }

    /// Sets each queue's share of the memory budget. A queue that has reached it takes no further body.
    pub(crate) fn set_share(&self, bytes: u64) {
        self.share_bytes.set(Some(bytes));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queues.borrow().is_empty()
    }

    pub(crate) fn has_tap_for(&self, policy: RetentionPolicyId) -> bool {
        self.queues.borrow().iter().any(|tap| tap.policy == policy)
    }

    /// Queues lines for every matching subscriber. The `earlier_bytes` of the same body do not count against
    /// a queue's share, because no subscriber can take them as fast as they are parsed.
    pub(crate) fn publish(&self, policy: RetentionPolicyId, lines: &Lines, earlier_bytes: u64) {
        for tap in self.queues.borrow().iter() {
            if tap.policy != policy {
                continue;
            }
            let bytes = tap.backlog.bytes() + lines.bytes.len() as u64;
            let backlog = tap.backlog.bytes().saturating_sub(earlier_bytes);
            let has_room = tap.backlog.writes() < tap.writes_max
                && self.share_bytes.get().is_none_or(|share| backlog < share);
            if has_room && bytes <= tap.bytes_max && tap.sender.try_send(lines.clone()).is_ok() {
                tap.backlog.add(lines);
            } else {
                (tap.on_overflow)(lines.points);
            }
        }
    }
}

/// Collects points as lines. Publishes them when they reach a size limit, and when it is dropped.
pub(crate) struct LineCollector<'a> {
    bytes: Vec<u8>,
    bytes_max: u64,
    points: u64,
    last_line: Option<u32>,
    publish: &'a dyn Fn(Lines),
}

impl<'a> LineCollector<'a> {
    pub(crate) fn new(bytes_max: u64, publish: &'a dyn Fn(Lines)) -> Self {
        Self { bytes: Vec::new(), bytes_max, points: 0, last_line: None, publish }
    }

    pub(crate) fn allocated_bytes(&self) -> usize {
        self.bytes.capacity()
    }

    fn flush(&mut self) {
        let (bytes, points) = (std::mem::take(&mut self.bytes), std::mem::take(&mut self.points));
        if points > 0 {
            // A queue is charged for the length, so it must not hold spare capacity.
            let bytes = bytes.into_boxed_slice().into();
            (self.publish)(Lines { bytes, points, path: ForwardPath::default() });
        }
    }
}

impl Drop for LineCollector<'_> {
    fn drop(&mut self) {
        self.flush();
    }
}

impl Sink for LineCollector<'_> {
    fn point(&mut self, point: &Point<'_>) -> SinkAction {
        if self.bytes.len() as u64 >= self.bytes_max {
            self.flush();
        }
        if point.text.is_empty() {
            point.put_line(&mut self.bytes);
        } else if self.last_line.replace(point.line) == Some(point.line) {
            // Each row of a wide line has the text of the whole line.
            return SinkAction::Continue;
        } else {
            self.bytes.extend_from_slice(without_timestamp(point.text));
            self.bytes.push(b' ');
            self.bytes.extend_from_slice(point.timestamp.format_into(&mut NumBuffer::new()).as_bytes());
        }
        self.bytes.push(b'\n');
        self.points += 1;
        SinkAction::Continue
    }

    fn reject(&mut self, _: u32, _: &Rejection<'_>) {}
}

/// Strips the timestamp from a line. The text after the last space is a timestamp if it is a number, because
/// a field always contains `=`.
fn without_timestamp(line: &[u8]) -> &[u8] {
    let line = line.trim_ascii();
    match line.iter().rposition(|byte| *byte == b' ') {
        Some(space) => {
            let last = &line[space + 1..];
            let digits = last.strip_prefix(b"-").unwrap_or(last);
            let is_number = !digits.is_empty() && digits.iter().all(u8::is_ascii_digit);
            if is_number { line[..space].trim_ascii_end() } else { line }
        }
        None => line,
    }
}

#[cfg(test)]
mod tests {
    use tidemark_line_protocol::{Options, Parser, Precision, Scratch};

    use super::*;

    #[test]
    fn copies_carry_their_timestamps_in_nanoseconds() {
        let body = "m,t=a v=1 5\nm v=2\nm s=\"a 1\"\r\n# no point\nbad\nm s=\"x, y=1 7\",v=3i  -9 \n";
        let options = Options {
            precision: Precision::Second,
            now: 77_000_000_001,
            unsigned: false,
            validate_keys: false,
        };
        let published = Cell::new(None);
        let publish = |lines| published.set(Some(lines));
        let mut collector = LineCollector::new(u64::MAX, &publish);
        Parser::new(options, Scratch::default()).step(body.as_bytes(), &mut collector, usize::MAX);
        drop(collector);
        let lines = published.take().expect("nothing was published");
        assert_eq!(lines.points, 4);
        assert_eq!(
            String::from_utf8_lossy(&lines.bytes),
            "m,t=a v=1 5000000000\nm v=2 77000000000\nm s=\"a 1\" 77000000000\n\
             m s=\"x, y=1 7\",v=3i -9000000000\n"
        );
    }

    #[test]
    fn slow_consumer_loses_whole_bodies() {
        let (sender, receiver) = flume::unbounded();
        let dropped = Rc::new(Cell::new(0));
        let counter = Rc::clone(&dropped);
        let tap = SubscriberQueue {
            policy: RetentionPolicyId(1),
            sender,
            backlog: Backlog::default(),
            writes_max: 2,
            bytes_max: 100,
            on_overflow: Rc::new(move |points| counter.set(counter.get() + points)),
        };
        let taps = SubscriberQueues::default();
        taps.replace(vec![tap.clone()]);
        let lines =
            |bytes: usize| Lines { bytes: vec![0; bytes].into(), points: 3, path: ForwardPath::default() };
        taps.publish(tap.policy, &lines(101), 0);
        assert_eq!(dropped.get(), 3);
        taps.publish(RetentionPolicyId(2), &lines(10), 0);
        taps.publish(tap.policy, &lines(10), 0);
        taps.publish(tap.policy, &lines(10), 0);
        taps.publish(tap.policy, &lines(10), 0);
        assert_eq!((dropped.get(), tap.backlog.bytes(), receiver.len()), (6, 20, 2));
        // A body counts until it has been sent.
        assert_eq!(receiver.try_iter().count(), 2);
        tap.backlog.remove(&lines(10));
        taps.set_share(10);
        taps.publish(tap.policy, &lines(10), 0);
        assert_eq!(dropped.get(), 9);
        taps.publish(tap.policy, &lines(10), 10);
        assert_eq!(receiver.len(), 1, "the rest of a body was dropped");
    }
}
