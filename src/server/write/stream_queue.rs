//! Schedules a core's streaming writes, whose request bodies are parsed while they are still arriving. The
//! oldest body with input available is parsed first.
//!
//! If concurrent bodies were interleaved, they would all finish late and then wait for the disk together. In
//! FIFO order, one body's disk write overlaps with parsing the next.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;

use tidemark_engine::task::notify::Signal;

/// Limit on concurrent streaming writes per core. Each holds a parser until its client finishes sending.
pub(crate) const STREAMS_MAX: usize = super::buffers::POOLED_BUFFERS_MAX;

/// A body has priority over later ones for this many bytes. After that, they are interleaved.
const PRIORITY_BYTES_MAX: usize = 4 << 20;

/// One core's queue of streaming writes. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct StreamQueue(Rc<State>);

#[derive(Default)]
struct State {
    /// Active bodies, oldest first.
    active_bodies: RefCell<Vec<Rc<BodyProgress>>>,
    /// Raised when a body stops blocking later ones.
    unblocked: Signal,
}

#[derive(Default)]
struct BodyProgress {
    /// Whether the body has input to parse.
    has_input: Cell<bool>,
    /// Bytes read so far.
    bytes: Cell<usize>,
}

/// A body's position in the queue.
pub(crate) struct StreamTicket {
    queue: StreamQueue,
    body: Rc<BodyProgress>,
}

impl StreamQueue {
    /// Joins the back of the queue. Returns `None` if [`STREAMS_MAX`] bodies are active.
    pub(crate) fn enter(&self) -> Option<StreamTicket> {
        let mut active_bodies = self.0.active_bodies.borrow_mut();
        if active_bodies.len() == STREAMS_MAX {
            return None;
        }
        let body = Rc::new(BodyProgress::default());
        active_bodies.push(Rc::clone(&body));
        Some(StreamTicket { queue: self.clone(), body })
    }
}

impl StreamTicket {
    /// Waits until no earlier body has priority, then awaits `chunk`.
    pub(crate) async fn await_in_turn<T>(&self, chunk: impl Future<Output = T>) -> T {
        self.queue.0.unblocked.until(|| !self.is_blocked()).await;
        let mut chunk = pin!(chunk);
        poll_fn(|context| {
            let polled = chunk.as_mut().poll(context);
            match polled.is_ready() {
                true => self.body.has_input.set(true),
                false if self.body.has_input.get() => self.set_idle(),
                false => {}
            }
            polled
        })
        .await
    }

    /// Marks this body as having no input, which lets later bodies proceed.
    pub(crate) fn set_idle(&self) {
        self.body.has_input.set(false);
        self.queue.0.unblocked.raise();
    }

    /// Records that `bytes` more bytes were read.
    pub(crate) fn record_bytes(&self, bytes: usize) {
        let before = self.body.bytes.get();
        self.body.bytes.set(before + bytes);
        if before < PRIORITY_BYTES_MAX && before + bytes >= PRIORITY_BYTES_MAX {
            self.queue.0.unblocked.raise();
        }
    }

    fn is_blocked(&self) -> bool {
        let active_bodies = self.queue.0.active_bodies.borrow();
        let mut earlier = active_bodies.iter().take_while(|body| !Rc::ptr_eq(body, &self.body));
        earlier.any(|body| body.has_input.get() && body.bytes.get() < PRIORITY_BYTES_MAX)
    }
}

impl Drop for StreamTicket {
    fn drop(&mut self) {
        self.queue.0.active_bodies.borrow_mut().retain(|body| !Rc::ptr_eq(body, &self.body));
        self.queue.0.unblocked.raise();
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures_lite::future::{block_on, poll_once};

    use super::*;

    /// Returns whether this body may read now.
    fn may_read(ticket: &StreamTicket) -> bool {
        block_on(poll_once(ticket.await_in_turn(ready(())))).is_some()
    }

    fn poll_without_input(ticket: &StreamTicket) {
        assert!(block_on(poll_once(ticket.await_in_turn(pending::<()>()))).is_none());
    }

    #[test]
    fn body_waits_while_an_earlier_one_has_input() {
        let queue = StreamQueue::default();
        let [first, second, third] =
            [(); 3].map(|()| queue.enter().expect("failed to start a streaming write"));
        assert!(may_read(&second), "the first body has no input yet");
        assert!(may_read(&first));
        assert!(!may_read(&second) && !may_read(&third));
        poll_without_input(&first);
        assert!(!may_read(&third), "the second body has input");
        assert!(may_read(&second));
        second.set_idle();
        assert!(may_read(&third));
        assert!(may_read(&second) && !may_read(&third));
        drop(second);
        assert!(may_read(&third));
    }

    #[test]
    fn waiter_wakes_when_earlier_body_idles_or_finishes() {
        let queue = StreamQueue::default();
        let [first, second, third] =
            [(); 3].map(|()| queue.enter().expect("failed to start a streaming write"));
        assert!(may_read(&first));
        let reading = async {
            second.await_in_turn(ready(())).await;
            drop(second);
            third.await_in_turn(ready(())).await;
        };
        let unblock = async {
            futures_lite::future::yield_now().await;
            poll_once(first.await_in_turn(pending::<()>())).await;
        };
        block_on(futures_lite::future::zip(reading, unblock));
    }

    #[test]
    fn long_body_loses_priority_after_the_byte_limit() {
        let queue = StreamQueue::default();
        let [large_body, later_body] =
            [(); 2].map(|()| queue.enter().expect("failed to start a streaming write"));
        assert!(may_read(&large_body));
        large_body.record_bytes(PRIORITY_BYTES_MAX - 1);
        let mut waiting = pin!(later_body.await_in_turn(ready(())));
        assert!(block_on(poll_once(waiting.as_mut())).is_none());
        let unblock = async {
            futures_lite::future::yield_now().await;
            large_body.record_bytes(1);
        };
        block_on(futures_lite::future::zip(waiting, unblock));
    }
}
