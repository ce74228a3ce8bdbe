//! The memory and descriptors of one core's connections and listeners.
//!
//! A connection that waits for input holds no buffers. Once input has arrived, it asks for room, and the
//! input stays in the kernel until there is some. Buffers are charged as they grow, so a charge never fails.
//! They grow freely only while memory is [ample](Budget::is_ample).
//!
//! Each [`Usage`] that waits has its own queue, and may use an eighth of the limit whatever the others hold.
//! One usage therefore cannot starve or deadlock another, and the total may exceed the limit by those shares.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;

use futures_lite::AsyncRead;
use tidemark_memory::{Account, Reservation, Ticket, WaitQueue};

/// The size of the buffer in [`Budget::with_scratch`], which limits one read or write.
pub const SCRATCH_BYTES: usize = 128 << 10;

/// What memory is used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Usage {
    /// An open connection to the HTTP API. Each charge also counts as a descriptor.
    HttpSocket,
    /// The same for another listener. Its clients would lose points if it were closed to make room.
    InputSocket,
    /// An HTTP connection that receives a request head or serves a write. It may wait for the disk.
    Request,
    /// What a probe needs while writes fill [`Usage::Request`]: a TLS handshake, or a connection that
    /// receives a GET or HEAD request.
    Head,
    /// An HTTP connection that serves another request or has a long head. Rejected instead of queued.
    Refusable,
    /// A listener's connection that parses or writes lines.
    Lines,
    /// Room to complete a long line.
    LongLine,
    /// A listener's batch that waits to be written.
    Batch,
    /// Buffers whose owners bound them and never wait.
    Buffer,
}

const USAGES: usize = Usage::Buffer as usize + 1;

/// One per core, cheap to clone.
#[derive(Clone)]
pub struct Budget(Rc<State>);

#[derive(Default)]
struct State {
    limit: u64,
    sockets_max: u64,
    used: Cell<u64>,
    tallies: [Tally; USAGES],
    waiter_count: Cell<usize>,
    scratch: RefCell<Vec<u8>>,
}

#[derive(Default)]
struct Tally {
    bytes: Cell<u64>,
    /// The number of live [`ConnectionAccount`]s.
    charges: Cell<u64>,
    waiters: RefCell<WaitQueue>,
}

impl Budget {
    /// Creates a budget of `limit` bytes and `sockets_max` descriptors.
    pub fn new(limit: u64, sockets_max: u64) -> Self {
        Self(Rc::new(State { limit, sockets_max, ..State::default() }))
    }

    pub fn unlimited() -> Self {
        Self::new(u64::MAX, u64::MAX)
    }

    pub fn limit(&self) -> u64 {
        self.0.limit
    }

    pub fn used(&self) -> u64 {
        self.0.used.get()
    }

    /// Returns whether connections may use large buffers, and keep them between requests.
    #[inline]
    pub fn is_ample(&self) -> bool {
        self.0.used.get() < self.0.limit / 4 * 3
    }

    /// Returns whether a response may hold a gzip encoder, which needs as much memory as ten requests.
    pub fn has_room_for_encoder(&self) -> bool {
        self.is_ample() && self.tally(Usage::Refusable).bytes.get() < self.0.limit / 4
    }

    /// Returns whether `usage` may take more memory.
    #[inline]
    pub fn has_room(&self, usage: Usage) -> bool {
        let (limit, sockets_max, tally) = (self.0.limit, self.0.sockets_max, self.tally(usage));
        match usage {
            Usage::HttpSocket => self.socket_bytes() < limit / 2 && self.socket_count() < sockets_max,
            // Leave an eighth of the sockets for the HTTP API.
            Usage::InputSocket => {
                self.has_room(Usage::HttpSocket)
                    && tally.bytes.get() < limit / 16 * 7
                    && tally.charges.get() < sockets_max - sockets_max.div_ceil(8)
            }
            // Ignore the usages that wait, because any burst of writes fills the budget for a moment.
            Usage::Refusable => tally.bytes.get() + self.socket_bytes() < limit,
            _ => self.used() < limit || tally.bytes.get() < limit / 8,
        }
    }

    /// Returns whether idle connections should be closed. They may use only two thirds of the descriptors.
    pub(crate) fn is_crowded(&self) -> bool {
        !self.has_room(Usage::HttpSocket) || self.socket_count() > self.0.sockets_max / 3 * 2
    }

    /// Charges `bytes`, even if there is no room.
    pub fn charge(&self, usage: Usage, bytes: usize) -> Reservation<ConnectionAccount> {
        self.tally(usage).charges.update(|count| count + 1);
        let mut charge = Reservation::from(ConnectionAccount { budget: self.clone(), usage });
        charge.set(bytes as u64);
        charge
    }

    /// Returns whether [`Budget::acquire`] would wait.
    #[inline]
    pub(crate) fn would_wait(&self, usage: Usage) -> bool {
        !self.tally(usage).waiters.borrow().is_empty() || !self.has_room(usage)
    }

    /// Waits for room in FIFO order, then charges `bytes`. The caller must hold no memory of the same usage.
    /// Drop the future to stop waiting.
    pub async fn acquire(&self, usage: Usage, bytes: usize) -> Reservation<ConnectionAccount> {
        if self.would_wait(usage) {
            let waiters = &self.tally(usage).waiters;
            let ticket = waiters.borrow_mut().join(());
            self.0.waiter_count.update(|count| count + 1);
            let _waiter = Waiter { budget: self, usage, ticket };
            poll_fn(|cx| {
                let mut waiters = waiters.borrow_mut();
                waiters.register(ticket, cx.waker());
                if waiters.is_first(ticket) && self.has_room(usage) { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
        }
        self.charge(usage, bytes)
    }

    /// Lends a buffer of [`SCRATCH_BYTES`] that all connections share. Calls must not nest.
    pub fn with_scratch<T>(&self, action: impl FnOnce(&mut [u8]) -> T) -> T {
        let mut scratch = self.0.scratch.borrow_mut();
        if scratch.is_empty() {
            *scratch = vec![0; SCRATCH_BYTES];
        }
        action(&mut scratch)
    }

    /// Discards input until `stream` ends or fails, without holding a buffer.
    pub async fn discard_input(&self, stream: &mut (impl AsyncRead + Unpin)) {
        let mut stream = Pin::new(stream);
        while let Ok(1..) = poll_fn(|cx| self.with_scratch(|into| stream.as_mut().poll_read(cx, into))).await
        {
            futures_lite::future::yield_now().await;
        }
    }

    #[inline]
    fn tally(&self, usage: Usage) -> &Tally {
        &self.0.tallies[usage as usize]
    }

    fn socket_bytes(&self) -> u64 {
        self.tally(Usage::HttpSocket).bytes.get() + self.tally(Usage::InputSocket).bytes.get()
    }

    fn socket_count(&self) -> u64 {
        self.tally(Usage::HttpSocket).charges.get() + self.tally(Usage::InputSocket).charges.get()
    }

    fn wake_waiters(&self) {
        if self.0.waiter_count.get() > 0 {
            self.0.tallies.iter().for_each(|tally| tally.waiters.borrow().wake_first());
        }
    }
}

/// A place in a usage's queue, given up on drop.
struct Waiter<'a> {
    budget: &'a Budget,
    usage: Usage,
    ticket: Ticket,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.budget.tally(self.usage).waiters.borrow_mut().leave(self.ticket);
        self.budget.0.waiter_count.update(|count| count - 1);
        self.budget.wake_waiters();
    }
}

/// Counts one reservation as a [`Usage`] of a [`Budget`], even if there is no room.
pub struct ConnectionAccount {
    budget: Budget,
    usage: Usage,
}

impl ConnectionAccount {
    pub fn budget(&self) -> &Budget {
        &self.budget
    }

    pub(crate) fn usage(&self) -> Usage {
        self.usage
    }

    /// Returns whether this usage has no room for others.
    pub fn is_contended(&self) -> bool {
        !self.budget.has_room(self.usage)
    }
}

impl Account for ConnectionAccount {
    type Error = Infallible;

    #[inline]
    fn grow(&self, _: u64, more: u64) -> Result<(), Infallible> {
        self.budget.0.used.update(|used| used + more);
        self.budget.tally(self.usage).bytes.update(|used| used + more);
        Ok(())
    }

    #[inline]
    fn shrink(&self, _: u64, less: u64) {
        self.budget.0.used.update(|used| used - less);
        self.budget.tally(self.usage).bytes.update(|used| used - less);
        self.budget.wake_waiters();
    }
}

impl Drop for ConnectionAccount {
    fn drop(&mut self) {
        self.budget.tally(self.usage).charges.update(|count| count - 1);
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::{block_on, poll_once};

    use super::*;

    #[test]
    fn each_usage_keeps_its_share_and_waits_in_order() {
        block_on(async {
            let budget = Budget::new(800, 8);
            let others = budget.charge(Usage::Refusable, 900);
            let held = poll_once(budget.acquire(Usage::Request, 100)).await;
            assert!(held.is_some() && !budget.has_room(Usage::Refusable));
            let [mut first, mut second] = [1, 2].map(|bytes| Box::pin(budget.acquire(Usage::Request, bytes)));
            assert!(poll_once(&mut first).await.is_none() && poll_once(&mut second).await.is_none());
            drop(held);
            assert!(poll_once(&mut second).await.is_none(), "a waiter overtook an earlier one");
            drop(first);
            assert!(poll_once(&mut second).await.is_some());
            drop(others);
            assert_eq!(budget.used(), 0);
        });
    }
}
