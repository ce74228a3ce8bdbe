//! Bandwidth and delay for the simulated network.
//!
//! A [`Wire`] has one queue for all of its connections and never drops a packet. This is the worst case for a
//! small message, which waits for everything that any connection has written before it.
//!
//! ```text
//! written ── queue ──▶ leaves ── delay ──▶ arrives ──▶ read
//! ```

use std::cell::Cell;
use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Context;
use std::time::Duration;

/// The payload and the headers of a full TCP packet on Ethernet.
const PAYLOAD_BYTES_MAX: usize = 1448;
const HEADER_BYTES: usize = 52;

type Sleep = Pin<Box<dyn Future<Output = ()>>>;

/// The clock of a simulation. Cheap to clone.
#[derive(Clone)]
pub struct Timer {
    now_ns: Rc<dyn Fn() -> u64>,
    sleep: Rc<dyn Fn(Duration) -> Sleep>,
}

impl Timer {
    /// Wraps a runtime, given its functions that read the monotonic clock and that sleep.
    pub fn new<R: Clone + 'static>(
        runtime: R,
        now_ns: fn(&R) -> u64,
        sleep: impl AsyncFn(&R, Duration) + Copy + 'static,
    ) -> Self {
        let reader = runtime.clone();
        Self {
            now_ns: Rc::new(move || now_ns(&reader)),
            sleep: Rc::new(move |time| {
                let runtime = runtime.clone();
                Box::pin(async move { sleep(&runtime, time).await })
            }),
        }
    }

    fn sleep_until(&self, due_ns: u64) -> Sleep {
        (self.sleep)(Duration::from_nanos(due_ns.saturating_sub((self.now_ns)())))
    }
}

/// A one-way bottleneck that any number of links can share. Cheap to clone.
#[derive(Clone)]
pub struct Wire(Rc<WireState>);

struct WireState {
    timer: Timer,
    bits_per_second: u64,
    delay_ns: u64,
    /// When the last queued packet leaves.
    free_at_ns: Cell<u64>,
    bytes_sent: Cell<u64>,
}

impl Wire {
    /// `delay` is the time in one direction, so half of a round trip.
    pub fn new(timer: Timer, bits_per_second: u64, delay: Duration) -> Self {
        assert!(bits_per_second > 0, "BUG: a wire without bandwidth; close the link instead");
        let (free_at_ns, bytes_sent) = Default::default();
        let delay_ns = delay.as_nanos() as u64;
        Self(Rc::new(WireState { timer, bits_per_second, delay_ns, free_at_ns, bytes_sent }))
    }

    /// Returns the bytes that have entered the queue, including packet headers.
    pub fn bytes_sent(&self) -> u64 {
        self.0.bytes_sent.get()
    }

    /// Returns how long a packet that is written now waits in the queue.
    pub fn backlog(&self) -> Duration {
        Duration::from_nanos(self.0.free_at_ns.get().saturating_sub((self.0.timer.now_ns)()))
    }

    /// Sends an empty packet, and waits until it arrives.
    pub(super) async fn cross(&self) {
        self.0.timer.sleep_until(self.enqueue(0).arrives_ns).await;
    }

    fn enqueue(&self, len: usize) -> Packet {
        let (state, bytes) = (&self.0, (len + HEADER_BYTES) as u64);
        let starts_ns = state.free_at_ns.get().max((state.timer.now_ns)());
        let leaves_ns = starts_ns + bytes * 8_000_000_000 / state.bits_per_second;
        state.free_at_ns.set(leaves_ns);
        state.bytes_sent.set(state.bytes_sent.get() + bytes);
        Packet { len, leaves_ns, arrives_ns: leaves_ns + state.delay_ns }
    }
}

struct Packet {
    len: usize,
    leaves_ns: u64,
    arrives_ns: u64,
}

/// The bytes of one direction of a connection that have been written, but have not arrived. They arrive in
/// order, even if the link's wire is replaced or removed.
#[derive(Default)]
pub(super) struct Transit {
    /// The timer of the last wire.
    timer: Option<Timer>,
    queued: VecDeque<Packet>,
    queued_bytes: usize,
    /// The packets that have left the queue.
    flying: VecDeque<Packet>,
    flying_bytes: usize,
    departure: Alarm,
    arrival: Alarm,
}

impl Transit {
    /// Adds written bytes. Without a wire, they only wait for earlier ones.
    pub(super) fn push(&mut self, len: usize, wire: Option<&Wire>) {
        if let Some(wire) = wire {
            self.timer = Some(wire.0.timer.clone());
            let lens = (0..len).step_by(PAYLOAD_BYTES_MAX).map(|at| PAYLOAD_BYTES_MAX.min(len - at));
            self.queued.extend(lens.map(|len| wire.enqueue(len)));
            self.queued_bytes += len;
        } else if self.bytes() > 0 {
            self.queued.push_back(Packet { len, leaves_ns: 0, arrives_ns: 0 });
            self.queued_bytes += len;
        }
    }

    /// Moves the packets to where they are at the current time.
    pub(super) fn advance(&mut self) {
        let Some(now_ns) = self.timer.as_ref().map(|timer| (timer.now_ns)()) else { return };
        while self.queued.front().is_some_and(|packet| packet.leaves_ns <= now_ns)
            && let Some(packet) = self.queued.pop_front()
        {
            self.queued_bytes -= packet.len;
            self.flying_bytes += packet.len;
            self.flying.push_back(packet);
        }
        while self.flying.front().is_some_and(|packet| packet.arrives_ns <= now_ns)
            && let Some(packet) = self.flying.pop_front()
        {
            self.flying_bytes -= packet.len;
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.queued_bytes + self.flying_bytes
    }

    /// Returns the bytes that occupy the buffer of neither end.
    pub(super) fn flying_bytes(&self) -> usize {
        self.flying_bytes
    }

    /// Wakes the task when the next packet leaves the queue, if there is one.
    pub(super) fn wake_on_departure(&mut self, cx: &mut Context<'_>) {
        if let (Some(timer), Some(packet)) = (&self.timer, self.queued.front()) {
            self.departure.set(timer, packet.leaves_ns, cx);
        }
    }

    /// Wakes the task when the next packet arrives, if there is one.
    pub(super) fn wake_on_arrival(&mut self, cx: &mut Context<'_>) {
        if let (Some(timer), Some(packet)) = (&self.timer, self.flying.front().or(self.queued.front())) {
            self.arrival.set(timer, packet.arrives_ns, cx);
        }
    }
}

/// A pending sleep and its due time.
#[derive(Default)]
struct Alarm(Option<(u64, Sleep)>);

impl Alarm {
    fn set(&mut self, timer: &Timer, due_ns: u64, cx: &mut Context<'_>) {
        let current = self.0.take().filter(|(current_ns, _)| *current_ns == due_ns);
        let mut sleep = current.map_or_else(|| timer.sleep_until(due_ns), |(_, sleep)| sleep);
        match sleep.as_mut().poll(cx).is_ready() {
            true => cx.waker().wake_by_ref(),
            false => self.0 = Some((due_ns, sleep)),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may panic")]
mod tests {
    use std::net::{IpAddr, SocketAddr};

    use futures_lite::future::{block_on, or, yield_now, zip};
    use futures_lite::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::socket::sim::{Faults, Network, Pipe};
    use crate::socket::{BoxStream, Connector, Listener};

    const HOSTS: [IpAddr; 2] =
        [IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1)), IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2))];

    /// Two hosts with a round trip of 100 ms. A full packet takes 10 ms. Each poll takes 1 ms.
    struct Lab {
        network: Network,
        now_ms: Rc<Cell<u64>>,
        forward: Wire,
    }

    impl Lab {
        fn run(test: impl AsyncFnOnce(&Self)) {
            let now_ms = Rc::new(Cell::new(0));
            let sleep = async |now_ms: &Rc<Cell<u64>>, time: Duration| {
                let due_ms = now_ms.get() + time.as_millis() as u64;
                while now_ms.get() < due_ms {
                    yield_now().await;
                }
            };
            let timer = Timer::new(Rc::clone(&now_ms), |now_ms| now_ms.get() * 1_000_000, sleep);
            let [forward, back] =
                [(); 2].map(|()| Wire::new(timer.clone(), 1_200_000, Duration::from_millis(50)));
            let faults = Faults { delay_percent: 0, chunk_bytes_max: usize::MAX, cut_after_bytes: None };
            let lab = Self { network: Network::new(1, faults), now_ms, forward };
            lab.network.set_wire(HOSTS[0], HOSTS[1], Some(&lab.forward));
            lab.network.set_wire(HOSTS[1], HOSTS[0], Some(&back));
            block_on(or(test(&lab), async {
                loop {
                    lab.now_ms.set(lab.now_ms.get() + 1);
                    yield_now().await;
                }
            }));
        }

        async fn connect(&self) -> (BoxStream, Pipe) {
            let address = SocketAddr::new(HOSTS[1], 8088);
            let listener = self.network.listen(address);
            let client = self.network.connector(HOSTS[0]).connect(address).await.unwrap();
            (client, listener.accept().await.unwrap())
        }

        async fn takes<T>(&self, expected_ms: u64, work: impl Future<Output = T>) -> T {
            let started_ms = self.now_ms.get();
            let result = work.await;
            let elapsed_ms = self.now_ms.get() - started_ms;
            assert!(elapsed_ms.abs_diff(expected_ms) <= 10, "took {elapsed_ms} ms, not {expected_ms}");
            result
        }
    }

    #[test]
    fn transfer_takes_its_size_over_the_rate_plus_the_delay() {
        Lab::run(async |lab| {
            let (mut client, mut server) = lab.takes(100, lab.connect()).await;
            let (sent, mut received) = (vec![7; 100 * PAYLOAD_BYTES_MAX], vec![0; 100 * PAYLOAD_BYTES_MAX]);
            // The writer returns when all but 64 KiB have left.
            let write = lab.takes(550, client.write_all(&sent));
            let (written, read) = zip(write, lab.takes(1050, server.read_exact(&mut received))).await;
            assert!(written.is_ok() && read.is_ok() && received == sent);
            assert!((150_000..151_000).contains(&lab.forward.bytes_sent()));
        });
    }

    #[test]
    fn small_message_waits_for_the_packets_of_other_connections() {
        Lab::run(async |lab| {
            let ((mut bulk, _receiver), (mut client, mut server)) =
                (lab.connect().await, lab.connect().await);
            bulk.write_all(&vec![0; 40 * PAYLOAD_BYTES_MAX]).await.unwrap();
            assert_eq!(lab.forward.backlog(), Duration::from_millis(400));
            client.write_all(b"x").await.unwrap();
            lab.takes(450, server.read_exact(&mut [0])).await.unwrap();
        });
    }

    #[test]
    fn bytes_and_end_of_stream_stay_in_order_when_the_wire_is_removed() {
        Lab::run(async |lab| {
            let (mut client, mut server) = lab.connect().await;
            client.write_all(b"slow").await.unwrap();
            lab.network.set_wire(HOSTS[0], HOSTS[1], None);
            client.write_all(b"fast").await.unwrap();
            drop(client);
            let mut received = Vec::new();
            lab.takes(50, server.read_to_end(&mut received)).await.unwrap();
            assert_eq!(received, b"slowfast");
        });
    }
}
