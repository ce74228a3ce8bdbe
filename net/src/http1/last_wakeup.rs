//! Saves the poll that hyper causes at the end of a request's body.
//!
//! Taking a chunk of the body wakes the connection's task, so that hyper reads the next one. hyper does that
//! after the last chunk too, which would poll every small write three times instead of twice.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use bytes::Bytes;
use hyper::body::{Body as _, Frame, Incoming};

thread_local! {
    /// Set during [`poll_frame`], to the wakeup that it has held back, if any.
    static HELD: Cell<Option<Option<Waker>>> = const { Cell::new(None) };
}

/// The waker that hyper must be polled with.
#[derive(Default)]
pub(super) struct HyperWaker(Option<(Arc<Relay>, Waker)>);

struct Relay(Waker);

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        match HELD.try_with(Cell::take).ok().flatten() {
            Some(None) => HELD.set(Some(Some(self.0.clone()))),
            held => {
                let _ = HELD.try_with(|slot| slot.set(held));
                self.0.wake_by_ref();
            }
        }
    }
}

impl HyperWaker {
    /// Returns a context whose wakeups go to `task`.
    pub(super) fn context(&mut self, task: &Waker) -> Context<'_> {
        self.0.take_if(|(relay, _)| !relay.0.will_wake(task));
        let (_, waker) = self.0.get_or_insert_with(|| {
            let relay = Arc::new(Relay(task.clone()));
            (Arc::clone(&relay), relay.into())
        });
        Context::from_waker(waker)
    }
}

/// Polls for the next frame of `body`, and wakes hyper only if more is to come.
pub(super) fn poll_frame(
    body: &mut Incoming,
    cx: &mut Context<'_>,
) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
    HELD.set(Some(None));
    let frame = Pin::new(&mut *body).poll_frame(cx);
    if let Some(waker) = HELD.take().flatten().filter(|_| !body.is_end_stream()) {
        waker.wake();
    }
    frame
}
