//! Tests of the window's rules, and of its estimate on a modeled link.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use super::*;

/// A window whose clocks the test sets.
#[derive(Clone, Default)]
pub(crate) struct TestWindow(Rc<TestState>);

#[derive(Default)]
struct TestState {
    window: RefCell<SendWindow>,
    now_ms: Cell<u64>,
    wall_offset_ms: Cell<i64>,
}

impl SharedWindow for TestWindow {
    fn with(&self, access: &mut dyn FnMut(&mut SendWindow)) {
        let (now_ms, mut window) = (self.0.now_ms.get(), self.0.window.borrow_mut());
        window.set_time(now_ms, now_ms as i64 + self.0.wall_offset_ms.get());
        access(&mut window);
    }
}

impl TestWindow {
    pub(crate) fn pacer(&self) -> Pacer {
        Pacer::new(Box::new(self.clone()))
    }

    pub(crate) fn advance(&self, ms: u64) {
        self.0.now_ms.set(self.0.now_ms.get() + ms);
    }

    /// Returns whether nothing is charged, granted or waiting.
    pub(crate) fn is_unused(&self) -> bool {
        let window = self.0.window.borrow();
        window.in_flight == window.unpinged && window.grants.is_empty() && window.waiters.is_empty()
    }

    fn connect(&self) -> Connection {
        Connection { pacer: self.pacer(), pings: 0 }
    }

    fn is_narrow(&self) -> bool {
        self.0.window.borrow().is_narrow()
    }
}

struct Connection {
    pacer: Pacer,
    pings: u64,
}

impl Connection {
    fn send_frame(&mut self, wanted: usize) -> Permit {
        let permit = self.pacer.request(wanted, self.pings + 1);
        self.pings += u64::from(permit.must_ping);
        permit
    }

    /// Sends until the window refuses, and returns the bytes.
    fn fill(&mut self) -> usize {
        let frames = std::iter::repeat_with(|| self.send_frame(usize::MAX).bytes);
        let bytes = frames.take_while(|bytes| *bytes > 0).sum();
        self.pacer.end_burst();
        bytes
    }

    fn confirm_all(&self) {
        self.pacer.confirm(self.pings);
    }

    /// Confirms everything at once until the window exceeds `bytes`. Returns the number of round trips.
    fn grow_to(&mut self, bytes: usize) -> usize {
        let round_trip = |_: &usize| (self.fill(), self.confirm_all()).0 < bytes;
        let round_trips = (0..).take_while(round_trip).count();
        self.pacer.end_burst();
        round_trips
    }
}

/// Nodes that saturate one link with a single queue.
struct Model {
    bytes_per_ms: u64,
    round_trip_ms: u64,
    nodes: usize,
    cores: usize,
    /// How much longer the round trip is after 15 seconds.
    added_ms: u64,
}

struct Measured {
    payload_share: f64,
    longest_queue_ms: u64,
    is_narrow: bool,
}

impl Model {
    fn new(bytes_per_ms: u64, round_trip_ms: u64) -> Self {
        Self { bytes_per_ms, round_trip_ms, nodes: 1, cores: 1, added_ms: 0 }
    }

    /// Runs for 100 seconds. The nodes start one after another, and their clocks differ by 5 ms each.
    fn run(&self) -> Measured {
        const END_MS: u64 = 100_000;
        let windows = Vec::from_iter((0..self.nodes).map(|_| TestWindow::default()));
        windows.iter().zip(0..).for_each(|(window, node)| window.0.wall_offset_ms.set(5 * node));
        let node_of = |connection: usize| connection / self.cores;
        let mut connections =
            Vec::from_iter((0..self.nodes * self.cores).map(|at| windows[node_of(at)].connect()));
        // When each PONG arrives, its connection, and its number.
        let mut pongs = VecDeque::<(u64, usize, u64)>::new();
        let (mut link_bytes, mut payload, mut longest_queue_ms) = (0, 0, 0);
        for now_ms in 0..END_MS {
            windows.iter().for_each(|window| window.0.now_ms.set(now_ms));
            while let Some(&(_, at, ping)) = pongs.front().filter(|(due_ms, ..)| *due_ms <= now_ms) {
                connections[at].pacer.confirm(ping);
                pongs.pop_front();
            }
            for (at, connection) in connections.iter_mut().enumerate() {
                if now_ms % 1_000 == 0 {
                    connection.pacer.tick();
                }
                let mut may_send = now_ms >= 7_000 * node_of(at) as u64;
                while may_send {
                    let Permit { bytes, must_ping } = connection.send_frame(usize::MAX);
                    let framed = (bytes + 2 * HEADER_BYTES) as u64;
                    link_bytes = link_bytes.max(now_ms * self.bytes_per_ms);
                    longest_queue_ms = longest_queue_ms.max(link_bytes / self.bytes_per_ms - now_ms);
                    may_send = bytes > 0;
                    if may_send || must_ping {
                        link_bytes += framed + 52 * framed.div_ceil(1_448);
                        payload += bytes;
                    }
                    if must_ping {
                        let delay_ms = self.round_trip_ms + if now_ms > 15_000 { self.added_ms } else { 0 };
                        pongs.push_back((link_bytes / self.bytes_per_ms + delay_ms, at, connection.pings));
                    }
                }
                connection.pacer.end_burst();
            }
        }
        let payload_share = payload as f64 / (END_MS * self.bytes_per_ms) as f64;
        Measured { payload_share, longest_queue_ms, is_narrow: windows.iter().all(TestWindow::is_narrow) }
    }
}

#[test]
fn link_is_used_fully_while_its_queue_stays_short() {
    let check = |model: Model, share_min: f64, queue_ms_max: u64, is_narrow: bool| {
        let measured = model.run();
        let (share, queue_ms) = (measured.payload_share, measured.longest_queue_ms);
        let case = format!("{} kB/s, {} nodes, {} cores", model.bytes_per_ms, model.nodes, model.cores);
        println!("{case}: {share:.2} of the link, {queue_ms} ms");
        assert!(share >= share_min && queue_ms <= queue_ms_max, "{case}: {share:.2}, {queue_ms} ms");
        assert_eq!(measured.is_narrow, is_narrow, "{case}");
    };
    check(Model::new(8, 100), 0.85, 600, true);
    check(Model::new(32, 0), 0.85, 300, true);
    check(Model::new(32, 100), 0.85, 300, true);
    check(Model { cores: 8, ..Model::new(32, 100) }, 0.85, 350, true);
    check(Model { nodes: 2, ..Model::new(32, 100) }, 0.85, 400, true);
    check(Model { nodes: 4, ..Model::new(32, 100) }, 0.85, 700, true);
    check(Model::new(250, 100), 0.9, 300, true);
    check(Model { cores: 8, ..Model::new(250, 100) }, 0.9, 300, true);
    check(Model::new(12_000, 40), 0.9, 200, false);
    check(Model { added_ms: 300, ..Model::new(12_000, 1) }, 0.85, 450, false);
}

#[test]
fn window_doubles_with_each_round_trip_of_a_fast_network() {
    let window = TestWindow::default();
    assert!(window.connect().grow_to(10 << 20) <= 14);
    assert!(!window.is_narrow());
}

#[test]
fn small_messages_share_a_ping() {
    let window = TestWindow::default();
    let mut connections = [window.connect(), window.connect()];
    let pings = [0, 1, 0, 1, 0].map(|at| connections[at].send_frame(400).must_ping);
    assert_eq!(pings, [false, false, false, true, false]);
}

#[test]
fn unused_window_decays_to_a_floor() {
    let size_after = |idle_ms, clock_step_ms| {
        let window = TestWindow::default();
        let mut connection = window.connect();
        connection.grow_to(1 << 20);
        window.advance(idle_ms);
        window.0.wall_offset_ms.set(clock_step_ms);
        connection.fill()
    };
    let grown = size_after(0, 0);
    assert_eq!(size_after(10_000, 0), grown);
    assert!((grown / 3..grown * 2 / 3).contains(&size_after(20_000, 0)));
    for (idle_ms, clock_step_ms) in [(3_600_000, 0), (0, i64::MAX), (0, i64::MIN)] {
        assert!((30_000..42_000).contains(&size_after(idle_ms, clock_step_ms)));
    }
}

#[test]
fn waiters_take_turns() {
    let window = TestWindow::default();
    let [mut first, mut second, mut third] = [(); 3].map(|()| window.connect());
    assert_eq!([first.fill(), second.fill(), third.fill()], [2_800, 0, 0]);
    first.pacer.confirm(1);
    assert_eq!([third.fill(), second.fill(), first.fill()], [0, 0, 1_400]);
    window.advance(QUEUE_MS);
    first.pacer.confirm(2);
    assert_eq!([first.fill(), third.fill(), second.fill()], [0, 0, 1_400]);
}

#[test]
fn turn_passes_on_if_its_waiter_is_canceled_closed_or_stalled() {
    let check = |give_up: fn(&TestWindow, &mut Option<Connection>)| {
        let window = TestWindow::default();
        let [mut first, mut second, mut third] = [(); 3].map(|()| window.connect());
        assert_eq!(first.fill(), 2_800);
        first.pacer.end_burst();
        assert_eq!([second.fill(), third.fill()], [0, 0]);
        first.pacer.confirm(1);
        assert_eq!(third.fill(), 0);
        let mut second = Some(second);
        give_up(&window, &mut second);
        third.pacer.tick();
        assert_eq!(third.fill(), 1_400);
    };
    check(|_, waiter| waiter.iter_mut().for_each(|waiter| waiter.pacer.end_burst()));
    check(|_, waiter| *waiter = None);
    check(|window, _| window.advance(GRANT_TIMEOUT_MS));
}

#[test]
fn silent_connection_loses_its_share_and_waits_for_its_pong() {
    let window = TestWindow::default();
    let [mut silent, mut other] = [(); 2].map(|()| window.connect());
    silent.grow_to(1 << 20);
    assert!(silent.fill() > 1 << 20 && other.fill() == 0);
    window.advance(1_001);
    other.pacer.tick();
    assert_eq!(other.fill(), 2_800);
    other.confirm_all();
    other.pacer.end_burst();
    assert_eq!((silent.fill(), silent.pacer.line_moved_ms()), (0, None));
    silent.confirm_all();
    assert_eq!(silent.fill(), 2_800);
    drop(silent);
    assert!(window.is_unused());
}

#[test]
fn sender_that_must_wait_asks_to_confirm_what_others_sent_without_a_ping() {
    let window = TestWindow::default();
    let [mut idle, mut other] = [(); 2].map(|()| window.connect());
    idle.grow_to(1 << 20);
    assert_eq!(idle.send_frame(50_000), Permit { bytes: 50_000, must_ping: false });
    window.0.window.borrow_mut().reset();
    assert_eq!(other.send_frame(100), Permit { bytes: 0, must_ping: true });
    other.pacer.end_burst();
    other.confirm_all();
    assert_eq!(other.send_frame(100).bytes, 100);
}

#[test]
fn occasional_stalls_do_not_make_a_link_narrow() {
    let window = TestWindow::default();
    let mut connection = window.connect();
    for stall_ms in [0, 300, 300, 300, 300, 2_000, 300, 900] {
        connection.fill();
        window.advance(stall_ms);
        connection.confirm_all();
        window.advance(100);
        assert!(!window.is_narrow());
    }
}

#[test]
fn late_pongs_make_a_link_narrow_only_if_a_sender_waits() {
    for must_wait in [false, true] {
        let window = TestWindow::default();
        let mut connection = window.connect();
        connection.grow_to(20_000);
        for _ in 0..30 {
            let earlier_pings = connection.pings;
            if must_wait {
                connection.fill();
            } else {
                assert!(connection.send_frame(usize::MAX).must_ping);
            }
            window.advance(80);
            connection.pacer.confirm(earlier_pings);
        }
        let changes = [(); 2].map(|()| window.0.window.borrow_mut().take_narrowness_change());
        assert_eq!(changes, [must_wait.then_some(true), None]);
    }
}
