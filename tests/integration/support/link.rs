//! A link with bandwidth and delay between real processes: TCP relays for any protocol. Needs no privileges.
//!
//! Each direction has one queue for all connections and drops nothing. This is the worst case for a small
//! message, which waits for everything that any connection has sent before it.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, Weak, mpsc};
use std::thread;
use std::time::{Duration, Instant};

/// The payload and the headers of a full TCP packet on Ethernet.
const PAYLOAD_BYTES_MAX: usize = 1448;
const HEADER_BYTES: usize = 52;

/// The packets that one direction of a connection may have on the link, like TCP's window: 64 KiB.
const WINDOW_PACKETS: usize = 45;

/// One end of a [`Link`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Near,
    Far,
}

/// A link that is as fast as loopback until it is [shaped](Self::shape). Cheap to clone.
#[derive(Clone, Default)]
pub struct Link(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    bits_per_second: Option<u64>,
    delay: Duration,
    is_down: bool,
    /// Indexed by the side that receives.
    wires: [Wire; 2],
    sockets: Vec<Weak<TcpStream>>,
}

#[derive(Default)]
struct Wire {
    /// When the last queued packet leaves.
    free_at: Option<Instant>,
    bytes_sent: u64,
}

impl Link {
    /// Sets the rate of each direction and the round trip, also for open connections.
    pub fn shape(&self, bits_per_second: u64, round_trip: Duration) {
        let mut state = self.state();
        (state.bits_per_second, state.delay) = (Some(bits_per_second), round_trip / 2);
    }

    /// While the link is down, it closes all connections, both open and new ones.
    pub fn set_down(&self, is_down: bool) {
        let mut state = self.state();
        state.is_down = is_down;
        if is_down {
            for socket in state.sockets.drain(..).filter_map(|socket| socket.upgrade()) {
                let _ = socket.shutdown(Shutdown::Both);
            }
        }
    }

    /// Returns the bytes that were sent toward `side`, including packet headers.
    pub fn bytes_sent_to(&self, side: Side) -> u64 {
        self.state().wires[side as usize].bytes_sent
    }

    /// Forwards connections from `listen`, whose port may be 0, across the link to `server`, which is on
    /// `side`. Returns the address for clients. The relay lasts until the process ends.
    pub fn relay(&self, listen: &str, server: &str, side: Side) -> SocketAddr {
        let listener = TcpListener::bind(listen).expect("failed to bind");
        let address = listener.local_addr().expect("no address");
        let (link, server) = (self.clone(), server.to_owned());
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let (link, server) = (link.clone(), server.clone());
                thread::spawn(move || link.serve(client, &server, side));
            }
        });
        address
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("a relay has panicked")
    }

    fn serve(&self, client: TcpStream, server: &str, side: Side) -> io::Result<()> {
        let other_side = if side == Side::Near { Side::Far } else { Side::Near };
        // Connecting takes a round trip.
        sleep_until(self.enqueue(0, side));
        sleep_until(self.enqueue(0, other_side));
        if self.state().is_down {
            return Ok(());
        }
        let sockets = [client, TcpStream::connect(server)?].map(Arc::new);
        sockets.iter().try_for_each(|socket| socket.set_nodelay(true))?;
        {
            let mut state = self.state();
            if state.is_down {
                return Ok(());
            }
            state.sockets.retain(|socket| socket.strong_count() > 0);
            state.sockets.extend(sockets.iter().map(Arc::downgrade));
        }
        let [client, server] = &sockets;
        thread::scope(|scope| {
            scope.spawn(|| self.forward(client, server, side));
            self.forward(server, client, other_side);
        });
        Ok(())
    }

    /// Copies one direction of a connection until it ends.
    fn forward(&self, mut from: &TcpStream, mut to: &TcpStream, side: Side) {
        let (sender, packets) = mpsc::sync_channel::<(Instant, Vec<u8>)>(WINDOW_PACKETS);
        thread::scope(|scope| {
            scope.spawn(move || {
                let mut buffer = [0; PAYLOAD_BYTES_MAX];
                while let Ok(length @ 1..) = from.read(&mut buffer)
                    && sender.send((self.enqueue(length, side), buffer[..length].to_vec())).is_ok()
                {
                }
            });
            let delivered = packets.into_iter().try_for_each(|(arrival, packet)| {
                sleep_until(arrival);
                to.write_all(&packet)
            });
            let _ = to.shutdown(Shutdown::Write);
            if delivered.is_err() {
                let _ = from.shutdown(Shutdown::Read);
            }
        });
    }

    /// Queues a packet toward `side`, and returns when it will arrive.
    fn enqueue(&self, length: usize, side: Side) -> Instant {
        let (mut state, bytes, now) = (self.state(), (length + HEADER_BYTES) as u64, Instant::now());
        let sending_ns = state.bits_per_second.map_or(0, |rate| bytes * 8_000_000_000 / rate);
        let wire = &mut state.wires[side as usize];
        let leaves = wire.free_at.map_or(now, |free_at| free_at.max(now)) + Duration::from_nanos(sending_ns);
        wire.free_at = Some(leaves);
        wire.bytes_sent += bytes;
        leaves + state.delay
    }
}

fn sleep_until(due: Instant) {
    thread::sleep(due.saturating_duration_since(Instant::now()));
}

#[test]
fn link_limits_the_rate_adds_delay_and_goes_down() {
    let (link, listener) = (Link::default(), TcpListener::bind("127.0.0.1:0").expect("failed to bind"));
    let address =
        link.relay("127.0.0.1:0", &listener.local_addr().expect("no address").to_string(), Side::Far);
    link.shape(2_000_000, Duration::from_millis(100));
    let (started, sent) = (Instant::now(), vec![7; 50_000]);
    let mut client = TcpStream::connect(address).expect("failed to connect");
    client.write_all(&sent).expect("failed to write");
    let (mut server, mut received) = (listener.accept().expect("failed to accept").0, vec![0; sent.len()]);
    server.read_exact(&mut received).expect("failed to read");
    // 100 ms to connect, 200 ms to send, and 50 ms to arrive.
    assert!(received == sent && started.elapsed() > Duration::from_millis(350), "{:?}", started.elapsed());
    assert!((51_000..53_000).contains(&link.bytes_sent_to(Side::Far)));
    link.set_down(true);
    assert_eq!(client.read(&mut [0]).unwrap_or(0), 0);
}
