//! The simulated network: in-memory pipes driven by a seed.
//!
//! Bytes arrive in order, in chunks of random size. Reads and writes may spuriously return `Pending`, and a
//! pipe may be cut after a given number of bytes. Such a delay is just an extra poll. Simulated nodes
//! connect through a [`Network`], whose links take time only if they have a [`Wire`].

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use futures_lite::{AsyncRead, AsyncWrite};

use super::{BoxStream, Connecting, Connector, Listener, Peer, Stream};

mod network;
mod wire;

use network::Link;
use wire::Transit;

pub use network::{HostConnector, Network};
pub use wire::{Timer, Wire};

/// Bytes buffered per direction before a writer blocks, like a socket's send buffer.
const PIPE_BYTES_MAX: usize = 64 << 10;

/// Faults to inject into a pipe.
#[derive(Debug, Clone, Copy)]
pub struct Faults {
    /// Each read or write transfers a random number of bytes, from 1 to this.
    pub chunk_bytes_max: usize,
    /// Percentage of polls that spuriously return `Pending`.
    pub delay_percent: u64,
    /// Cuts the connection once this many bytes have been sent in one direction.
    pub cut_after_bytes: Option<u64>,
}

impl Default for Faults {
    fn default() -> Self {
        Self { chunk_bytes_max: 16 << 10, delay_percent: 20, cut_after_bytes: None }
    }
}

#[derive(Default)]
struct Direction {
    bytes: VecDeque<u8>,
    /// Covers the end of `bytes` that cannot be read yet.
    transit: Transit,
    bytes_sent: u64,
    /// Closed in an orderly way. Buffered bytes can still be read.
    is_closed: bool,
    /// Reset by an injected fault. Reads and writes fail.
    is_cut: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Direction {
    fn wake(&mut self) {
        for waker in [self.reader.take(), self.writer.take()].into_iter().flatten() {
            waker.wake();
        }
    }
}

/// The state that both ends of a connection share.
struct ConnectionState {
    directions: [Direction; 2],
    /// The network link for each direction.
    links: Option<[Rc<Link>; 2]>,
    faults: Faults,
    rng_state: u64,
}

impl ConnectionState {
    /// Returns the next pseudorandom number (SplitMix64).
    fn random(&mut self) -> u64 {
        self.rng_state = self.rng_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.rng_state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn should_delay(&mut self) -> bool {
        self.random() % 100 < self.faults.delay_percent
    }

    fn is_open(&self, direction: usize, cx: &Context<'_>) -> bool {
        self.links.as_ref().is_none_or(|links| links[direction].is_open(cx))
    }

    fn chunk_len(&mut self, requested: usize) -> usize {
        let max_len = self.faults.chunk_bytes_max.max(1) as u64;
        requested.min((self.random() % max_len) as usize + 1)
    }
}

/// One end of a simulated connection.
pub struct Pipe {
    state: Rc<RefCell<ConnectionState>>,
    /// The direction this end writes to; it reads from the other.
    side: usize,
    peer: Peer,
}

/// Returns the client and server ends of a new connection.
pub fn pair(seed: u64, faults: Faults) -> (Pipe, Pipe) {
    pair_over(seed, faults, None)
}

fn pair_over(seed: u64, faults: Faults, links: Option<[Rc<Link>; 2]>) -> (Pipe, Pipe) {
    let state = Rc::new(RefCell::new(ConnectionState {
        directions: Default::default(),
        links,
        faults,
        rng_state: seed,
    }));
    let client = Pipe { state: Rc::clone(&state), side: 0, peer: Peer::Simulated(seed) };
    (client, Pipe { state, side: 1, peer: Peer::Simulated(seed) })
}

impl Pipe {
    /// Cuts both directions. Buffered bytes are lost, and both ends get errors.
    pub(crate) fn cut(&self) {
        for direction in &mut self.state.borrow_mut().directions {
            direction.is_cut = true;
            direction.bytes.clear();
            direction.transit = Transit::default();
            direction.wake();
        }
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        let mut state = self.state.borrow_mut();
        for direction in &mut state.directions {
            direction.is_closed = true;
            direction.wake();
        }
    }
}

fn connection_reset_error() -> io::Error {
    io::Error::from(io::ErrorKind::ConnectionReset)
}

impl Stream for Pipe {
    fn peer(&self) -> Peer {
        self.peer
    }

    fn is_broken(&self) -> bool {
        let to = &self.state.borrow().directions[self.side];
        to.is_cut || to.is_closed
    }
}

impl AsyncRead for Pipe {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        let mut state = self.state.borrow_mut();
        if state.should_delay() {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if !state.is_open(1 - self.side, cx) {
            return Poll::Pending;
        }
        let max_len = state.chunk_len(buffer.len());
        let from = &mut state.directions[1 - self.side];
        if from.is_cut {
            return Poll::Ready(Err(connection_reset_error()));
        }
        from.transit.advance();
        let arrived = from.bytes.len() - from.transit.bytes();
        if arrived == 0 {
            if from.is_closed && from.bytes.is_empty() {
                return Poll::Ready(Ok(0));
            }
            from.transit.wake_on_arrival(cx);
            from.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let count = max_len.min(arrived);
        for (slot, byte) in buffer.iter_mut().zip(from.bytes.drain(..count)) {
            *slot = byte;
        }
        from.wake();
        Poll::Ready(Ok(count))
    }
}

impl AsyncWrite for Pipe {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &[u8]) -> Poll<io::Result<usize>> {
        let mut state = self.state.borrow_mut();
        if state.should_delay() {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let max_len = state.chunk_len(buffer.len());
        let cut_after = state.faults.cut_after_bytes;
        let wire = state.links.as_ref().and_then(|links| links[self.side].wire());
        let to = &mut state.directions[self.side];
        if to.is_cut || to.is_closed {
            return Poll::Ready(Err(connection_reset_error()));
        }
        to.transit.advance();
        let free_bytes = PIPE_BYTES_MAX.saturating_sub(to.bytes.len() - to.transit.flying_bytes());
        if free_bytes == 0 {
            to.transit.wake_on_departure(cx);
            to.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let count = max_len.min(free_bytes);
        to.bytes.extend(&buffer[..count]);
        to.transit.push(count, wire.as_ref());
        to.bytes_sent += count as u64;
        let should_cut = cut_after.is_some_and(|after| to.bytes_sent >= after);
        to.wake();
        drop(state);
        if should_cut {
            self.cut();
        }
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.state.borrow_mut();
        let to = &mut state.directions[self.side];
        to.is_closed = true;
        to.wake();
        Poll::Ready(Ok(()))
    }
}

/// A listener for simulated connections.
#[derive(Clone, Default)]
pub struct PipeListener(Rc<RefCell<Backlog>>);

#[derive(Default)]
struct Backlog {
    pipes: VecDeque<Pipe>,
    waiters: Vec<Waker>,
}

impl PipeListener {
    fn connect_over(&self, seed: u64, faults: Faults, links: Option<[Rc<Link>; 2]>) -> Pipe {
        let (client, server) = pair_over(seed, faults, links);
        let mut backlog = self.0.borrow_mut();
        backlog.pipes.push_back(server);
        backlog.waiters.drain(..).for_each(Waker::wake);
        client
    }
}

impl Listener for PipeListener {
    type Accepted = Pipe;

    async fn accept(&self) -> io::Result<Pipe> {
        std::future::poll_fn(|cx| {
            let mut backlog = self.0.borrow_mut();
            match backlog.pipes.pop_front() {
                Some(pipe) => Poll::Ready(Ok(pipe)),
                None => {
                    backlog.waiters.push(cx.waker().clone());
                    Poll::Pending
                }
            }
        })
        .await
    }

    fn open(&self, accepted: Pipe) -> io::Result<BoxStream> {
        Ok(Box::new(accepted))
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, zip};
    use futures_lite::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[test]
    fn bytes_arrive_in_order_for_every_seed() {
        for seed in 0..50 {
            block_on(async {
                let (mut client, mut server) = pair(seed, Faults { chunk_bytes_max: 7, ..Faults::default() });
                let sent: Vec<u8> = (0..5000u32).map(|n| n as u8).collect();
                let mut received = Vec::new();
                zip(
                    async {
                        client.write_all(&sent).await.unwrap();
                        client.close().await.unwrap();
                    },
                    async { server.read_to_end(&mut received).await.unwrap() },
                )
                .await;
                assert_eq!(received, sent, "seed {seed}");
            });
        }
    }

    #[test]
    fn cut_pipe_returns_errors_on_both_ends() {
        block_on(async {
            let faults = Faults { cut_after_bytes: Some(10), delay_percent: 0, ..Faults::default() };
            let (mut client, mut server) = pair(1, faults);
            let error = client.write_all(&[0; 100_000]).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
            assert!(server.read(&mut [0; 10]).await.is_err());
        });
    }
}
