//! Schedules a core's streaming writes. The oldest body with input available is parsed first.
//!
//! If concurrent bodies were interleaved, they would all finish late and then wait for the disk together. In
//! FIFO order, one body's disk write overlaps with parsing the next.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;

use tidemark_engine::task::notify::Signal;

/// Limit on concurrent streaming writes per core. Each holds a parser until its client finishes sending.
pub const TURNS_MAX: usize = super::SPARE_MAX;

/// A body has priority over later ones for this many bytes. After that, they are interleaved.
const PRECEDING_BYTES_MAX: usize = 4 << 20;

/// One core's queue of streaming writes. Cheap to clone.
#[derive(Clone, Default)]
pub struct Turns(Rc<State>);

#[derive(Default)]
struct State {
    /// Active bodies, oldest first.
    open: RefCell<Vec<Rc<Body>>>,
    /// Raised when a body stops blocking later ones.
    passed: Signal,
}

#[derive(Default)]
struct Body {
    /// Whether the body has input to parse.
    is_busy: Cell<bool>,
    bytes: Cell<usize>,
}

/// A body's position in the queue.
pub struct Turn {
    turns: Turns,
    body: Rc<Body>,
}

impl Turns {
    /// Joins the back of the queue. Returns `None` if [`STREAMS_MAX`] bodies are active.
    pub fn enter(&self) -> Option<Turn> {
        let mut open = self.0.open.borrow_mut();
        if open.len() == TURNS_MAX {
            return None;
        }
        let body = Rc::new(Body::default());
        open.push(Rc::clone(&body));
        Some(Turn { turns: self.clone(), body })
    }
}

impl Turn {
    /// Waits until no earlier body has priority, then awaits `chunk`.
    pub async fn take<T>(&self, piece: impl Future<Output = T>) -> T {
        self.turns.0.passed.until(|| !self.is_behind()).await;
        let mut piece = pin!(piece);
        poll_fn(|context| {
            let polled = piece.as_mut().poll(context);
            match polled.is_ready() {
                true => self.body.is_busy.set(true),
                false if self.body.is_busy.get() => self.pass(),
                false => {}
            }
            polled
        })
        .await
    }

    /// Marks this body as having no input, which lets later bodies proceed.
    pub fn pass(&self) {
        self.body.is_busy.set(false);
        self.turns.0.passed.raise();
    }

    /// Records that `bytes` more bytes were read.
    pub fn note(&self, bytes: usize) {
        let before = self.body.bytes.get();
        self.body.bytes.set(before + bytes);
        if before < PRECEDING_BYTES_MAX && before + bytes >= PRECEDING_BYTES_MAX {
            self.turns.0.passed.raise();
        }
    }

    fn is_behind(&self) -> bool {
        let open = self.turns.0.open.borrow();
        let mut before = open.iter().take_while(|body| !Rc::ptr_eq(body, &self.body));
        before.any(|body| body.is_busy.get() && body.bytes.get() < PRECEDING_BYTES_MAX)
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.turns.0.open.borrow_mut().retain(|body| !Rc::ptr_eq(body, &self.body));
        self.turns.0.passed.raise();
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures_lite::future::{block_on, poll_once};

    use super::*;

    /// Returns whether this body may read now.
    fn may_read(turn: &Turn) -> bool {
        block_on(poll_once(turn.take(ready(())))).is_some()
    }

    fn starve(turn: &Turn) {
        assert!(block_on(poll_once(turn.take(pending::<()>()))).is_none());
    }

    #[test]
    fn a_body_waits_while_one_that_began_before_has_something_to_read() {
        let turns = Turns::default();
        let [first, second, third] = [(); 3].map(|()| turns.enter().expect("a free slot"));
        assert!(may_read(&second), "the first body has no input yet");
        assert!(may_read(&first));
        assert!(!may_read(&second) && !may_read(&third));
        starve(&first);
        assert!(!may_read(&third), "the second body has input");
        assert!(may_read(&second));
        second.pass();
        assert!(may_read(&third));
        assert!(may_read(&second) && !may_read(&third));
        drop(second);
        assert!(may_read(&third));
    }

    #[test]
    fn who_waits_is_woken_when_the_one_before_has_nothing_to_read_or_is_done() {
        let turns = Turns::default();
        let [first, second, third] = [(); 3].map(|()| turns.enter().expect("a free slot"));
        assert!(may_read(&first));
        let reading = async {
            second.take(ready(())).await;
            drop(second);
            third.take(ready(())).await;
        };
        let passing = async {
            futures_lite::future::yield_now().await;
            poll_once(first.take(pending::<()>())).await;
        };
        block_on(futures_lite::future::zip(reading, passing));
    }

    #[test]
    fn a_long_body_goes_before_others_for_a_while_only() {
        let turns = Turns::default();
        let [long, other] = [(); 2].map(|()| turns.enter().expect("a free slot"));
        assert!(may_read(&long));
        long.note(PRECEDING_BYTES_MAX - 1);
        let mut waiting = pin!(other.take(ready(())));
        assert!(block_on(poll_once(waiting.as_mut())).is_none());
        let passing = async {
            futures_lite::future::yield_now().await;
            long.note(1);
        };
        block_on(futures_lite::future::zip(waiting, passing));
    }
}
