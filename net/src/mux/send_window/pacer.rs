//! One connection's use of a send window that it shares with connections on other cores.

use std::fmt;
use std::task::Waker;

use super::{Permit, SendWindow, SenderId};

/// Access to the window for one peer.
pub trait SharedWindow {
    /// Calls [`SendWindow::set_time`] and then `access`, while no other core uses the window.
    fn with(&self, access: &mut dyn FnMut(&mut SendWindow));
}

/// A connection's handle on a window. Dropping it releases the connection's bytes and its place in line.
pub(crate) struct Pacer {
    window: Box<dyn SharedWindow>,
    id: SenderId,
    /// Wakes the task that drives the connection.
    waker: Waker,
    /// Whether the window has refused a frame in the current burst, and whether it did in the last one.
    is_refused: bool,
    was_refused: bool,
}

/// Calls `access` with the window, and then wakes the senders for which there is room.
fn update<T: Default>(shared: &dyn SharedWindow, mut access: impl FnMut(&mut SendWindow) -> T) -> T {
    let (mut result, mut wakers) = Default::default();
    shared.with(&mut |window| (result, wakers) = (access(window), window.grant_room()));
    Vec::into_iter(wakers).for_each(Waker::wake);
    result
}

impl Pacer {
    pub(crate) fn new(window: Box<dyn SharedWindow>) -> Self {
        let mut id = SenderId(0);
        window.with(&mut |window| id = window.add_sender());
        Self { window, id, waker: Waker::noop().clone(), is_refused: false, was_refused: false }
    }

    pub(crate) fn set_waker(&mut self, waker: &Waker) {
        self.waker.clone_from(waker);
    }

    /// Asks to send a frame of `wanted` bytes. `ping` is the number of the connection's next PING.
    pub(crate) fn request(&mut self, wanted: usize, ping: u64) -> Permit {
        if self.is_refused {
            return Permit::default();
        }
        let permit = update(&*self.window, |window| window.request(self.id, wanted, ping, &self.waker));
        self.is_refused = permit.bytes == 0;
        permit
    }

    /// Ends a run of requests. A connection that wants nothing more lets the next one have its turn.
    pub(crate) fn end_burst(&mut self) {
        if self.was_refused && !self.is_refused {
            update(&*self.window, |window| window.withdraw(self.id));
        }
        self.was_refused = std::mem::take(&mut self.is_refused);
    }

    pub(crate) fn confirm(&self, ping: u64) {
        update(&*self.window, |window| window.confirm(self.id, ping));
    }

    /// Call it about once per second.
    pub(crate) fn tick(&self) {
        update(&*self.window, SendWindow::release_overdue);
    }

    /// Returns when the peer last confirmed any connection's bytes, if this one is waiting for its turn.
    pub(crate) fn line_moved_ms(&self) -> Option<u64> {
        update(&*self.window, |window| {
            (self.was_refused && !window.is_silent(self.id)).then_some(window.confirmed_ms)
        })
    }

    /// Records that a request which had `timeout_ms` was given up before all of it was sent.
    pub(crate) fn record_missed_deadline(&self, timeout_ms: u64) {
        update(&*self.window, |window| window.capacity.record_missed_deadline(timeout_ms, window.now_ms));
    }

    pub(crate) fn is_overloaded(&self) -> bool {
        update(&*self.window, |window| window.capacity.is_overloaded(window.now_ms))
    }

    /// Returns the round trip of the empty link, once it has been measured.
    pub(crate) fn round_trip_ms(&self) -> Option<u64> {
        update(&*self.window, |window| window.capacity.base_ms())
    }
}

impl Drop for Pacer {
    fn drop(&mut self) {
        update(&*self.window, |window| window.remove_sender(self.id));
    }
}

impl fmt::Debug for Pacer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pacer").field("id", &self.id).finish_non_exhaustive()
    }
}
