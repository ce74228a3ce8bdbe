//! The table of a ring's operations, which owns everything that the kernel may access.
//!
//! ```text
//! insert ──> Waiting ──complete──> Complete ──poll or abandon──> free
//!               └──abandon──> Abandoned ──complete──> free
//! ```

use std::rc::Rc;
use std::task::{Poll, Waker};

use io_uring::types::Timespec;

use crate::{AlignedBuffer, Descriptor};

/// What an operation keeps alive. All memory is on the heap, so it stays in place when this value moves.
pub(crate) enum Resources {
    Wait { _descriptor: Descriptor, _counter: Option<Vec<u8>> },
    Timer { _delay: Rc<Timespec> },
    Read { _file: Descriptor, buffer: AlignedBuffer },
    Write { _file: Descriptor, buffer: AlignedBuffer },
}

impl Resources {
    pub(crate) fn is_write(&self) -> bool {
        matches!(self, Self::Write { .. })
    }

    /// Returns whether the operation could wait forever, and has no effect until it completes.
    pub(crate) fn is_cancelable(&self) -> bool {
        matches!(self, Self::Wait { .. } | Self::Timer { .. })
    }

    pub(crate) fn into_buffer(self) -> AlignedBuffer {
        match self {
            Self::Read { buffer, .. } | Self::Write { buffer, .. } => buffer,
            Self::Wait { .. } | Self::Timer { .. } => AlignedBuffer::new(),
        }
    }
}

/// Identifies an operation. Its serial number keeps a late cancellation from hitting the slot's next one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Key {
    index: u32,
    serial: u32,
}

impl Key {
    /// The `user_data` of an entry that has no slot.
    pub(crate) const NONE: u64 = u64::MAX;

    pub(crate) fn from_user_data(user_data: u64) -> Option<Self> {
        (user_data != Self::NONE)
            .then_some(Self { index: user_data as u32, serial: (user_data >> 32) as u32 })
    }
}

impl From<Key> for u64 {
    fn from(key: Key) -> Self {
        u64::from(key.serial) << 32 | u64::from(key.index)
    }
}

enum State {
    Waiting(Option<Waker>),
    Complete(i32),
    Abandoned,
}

struct Slot {
    key: Key,
    state: State,
    resources: Resources,
}

#[derive(Default)]
pub(crate) struct Slots {
    slots: Vec<Option<Slot>>,
    free: Vec<u32>,
    next_serial: u32,
    in_flight: usize,
}

impl Slots {
    pub(crate) fn insert(&mut self, resources: Resources) -> Key {
        let index = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() as u32 - 1
        });
        let key = Key { index, serial: self.next_serial };
        self.next_serial = self.next_serial.wrapping_add(1);
        self.slots[index as usize] = Some(Slot { key, state: State::Waiting(None), resources });
        self.in_flight += 1;
        key
    }

    /// Returns the number of operations whose completion has not been received.
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight
    }

    pub(crate) fn cancelable(&self) -> impl Iterator<Item = Key> {
        let waiting = self.slots.iter().flatten().filter(|slot| matches!(slot.state, State::Waiting(_)));
        waiting.filter(|slot| slot.resources.is_cancelable()).map(|slot| slot.key)
    }

    #[inline]
    pub(crate) fn is_complete(&self, key: Key) -> bool {
        matches!(self.slots[key.index as usize], Some(Slot { state: State::Complete(_), .. }))
    }

    fn slot(&mut self, key: Key) -> &mut Slot {
        self.slots[key.index as usize].as_mut().filter(|slot| slot.key == key).expect("BUG: stale operation")
    }

    fn remove(&mut self, key: Key) -> Resources {
        self.free.push(key.index);
        self.slots[key.index as usize].take().expect("BUG: stale operation").resources
    }

    pub(crate) fn resources(&mut self, key: Key) -> &mut Resources {
        &mut self.slot(key).resources
    }

    /// Records a completion. Returns the task to wake, or the resources if the operation was abandoned.
    pub(crate) fn complete(&mut self, key: Key, result: i32) -> (Option<Waker>, Option<Resources>) {
        self.in_flight -= 1;
        match std::mem::replace(&mut self.slot(key).state, State::Complete(result)) {
            State::Waiting(waker) => (waker, None),
            State::Abandoned => (None, Some(self.remove(key))),
            State::Complete(_) => unreachable!("BUG: an operation completed twice"),
        }
    }

    pub(crate) fn poll(&mut self, key: Key, waker: &Waker) -> Poll<(i32, Resources)> {
        match &mut self.slot(key).state {
            State::Complete(result) => return Poll::Ready((*result, self.remove(key))),
            State::Waiting(Some(stored)) => stored.clone_from(waker),
            state => *state = State::Waiting(Some(waker.clone())),
        }
        Poll::Pending
    }

    /// Gives up an operation's result. Returns its resources if the kernel has finished with them.
    pub(crate) fn abandon(&mut self, key: Key) -> Option<Resources> {
        let state = std::mem::replace(&mut self.slot(key).state, State::Abandoned);
        matches!(state, State::Complete(_)).then(|| self.remove(key))
    }
}

impl Drop for Slots {
    fn drop(&mut self) {
        if self.in_flight > 0 {
            std::mem::forget(std::mem::take(&mut self.slots));
        }
    }
}
