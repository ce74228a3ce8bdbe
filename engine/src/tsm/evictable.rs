//! File metadata that can be read again, and so can be evicted.
//!
//! The owner keeps a [`Slot`], so a hit needs no lookup and the value ends with its owner. A value owns its
//! charge. While anything else refers to it, it is *pinned*: it is not evicted, and so never loaded twice.

use std::cell::{Cell, RefCell};
use std::ops::Deref;
use std::rc::{Rc, Weak};

use tidemark_memory::{Pool, Reservation};

use crate::task::Signal;

/// Eviction gives up after this many pinned values in a row.
const PINNED_PROBES_MAX: usize = 64;

/// No further load starts while the running ones read this much. It allows 32 files to be opened at once.
const LOADING_BYTES_MAX: u64 = 512 << 10;

/// A value that is charged to a pool for as long as it lives.
pub(crate) struct Charged<T> {
    value: T,
    charge: Option<RefCell<Reservation>>,
}

impl<T> Charged<T> {
    /// Wraps a value whose memory the caller accounts for.
    pub(super) fn exempt(value: T) -> Rc<Self> {
        Rc::new(Self { value, charge: None })
    }

    pub(super) fn grow(&self, more: usize) {
        if let Some(mut charge) = self.charge.as_ref().map(RefCell::borrow_mut) {
            let bytes = charge.bytes() + more as u64;
            charge.set(bytes);
        }
    }
}

impl<T> Deref for Charged<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

/// Holds a value until it is evicted.
pub(super) struct Slot<T> {
    value: RefCell<Option<Rc<Charged<T>>>>,
    /// Set by a hit. It spares the value once.
    is_used: Cell<bool>,
}

impl<T> Default for Slot<T> {
    fn default() -> Self {
        Self { value: RefCell::new(None), is_used: Cell::new(false) }
    }
}

impl<T> Slot<T> {
    pub(super) fn get(&self) -> Option<Rc<Charged<T>>> {
        self.is_used.set(true);
        self.value.borrow().clone()
    }
}

enum Probe {
    Pinned,
    Spared,
    Evicted,
}

trait Evictable {
    fn probe(&self) -> Probe;
}

impl<T> Evictable for Slot<T> {
    fn probe(&self) -> Probe {
        if self.value.borrow().as_ref().is_some_and(|value| Rc::strong_count(value) > 1) {
            return Probe::Pinned;
        }
        if self.is_used.replace(false) {
            return Probe::Spared;
        }
        self.value.take();
        Probe::Evicted
    }
}

/// Slots whose values share a limit.
///
/// Victims are chosen at random. Queries visit files in the same order every time, so evicting the oldest
/// value would give no hits at all once the values do not quite fit.
#[derive(Debug)]
pub(super) struct SlotPool {
    pool: Pool,
    /// Exactly the slots that have a value, and some that have been dropped.
    filled: RefCell<Vec<Weak<dyn Evictable>>>,
    /// The state of a linear congruential generator.
    random: Cell<u64>,
}

impl SlotPool {
    pub(super) fn new(name: &'static str, bytes_max: usize) -> Self {
        Self { pool: Pool::new(name, bytes_max as u64), filled: RefCell::default(), random: Cell::new(0) }
    }

    pub(super) fn bytes(&self) -> usize {
        self.pool.used() as usize
    }

    /// Replaces the value of `slot`. `heap_bytes` is the memory that `value` refers to.
    pub(super) fn fill<T: 'static>(&self, slot: &Rc<Slot<T>>, value: T, heap_bytes: usize) -> Rc<Charged<T>> {
        let value = Rc::new(Charged { value, charge: Some(self.pool.empty().into()) });
        value.grow(heap_bytes + size_of::<Charged<T>>() + 3 * size_of::<Weak<dyn Evictable>>());
        if slot.value.replace(Some(value.clone())).is_none() {
            let mut filled = self.filled.borrow_mut();
            if filled.len() == filled.capacity() {
                filled.retain(|slot| slot.strong_count() > 0);
                let spare = filled.len() / 2;
                filled.reserve_exact(spare);
            }
            filled.push(Rc::<Slot<T>>::downgrade(slot));
        }
        value
    }

    /// Evicts values down to the limit, and returns whether that succeeded. `ceded` bytes lower the limit by
    /// up to half. One value always stays, so that even one above the limit is not read for every use.
    pub(super) fn trim(&self, ceded: u64) -> bool {
        let (limit, mut pinned_probes) = (self.pool.limit() - ceded.min(self.pool.limit() / 2), 0);
        while self.pool.used() > limit {
            let mut filled = self.filled.borrow_mut();
            if filled.len() <= 1 || pinned_probes == PINNED_PROBES_MAX {
                return false;
            }
            self.random.update(|state| state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
            let at = (self.random.get() >> 33) as usize % filled.len();
            match filled[at].upgrade().map(|slot| slot.probe()) {
                Some(Probe::Pinned) => pinned_probes += 1,
                Some(Probe::Spared) => pinned_probes = 0,
                Some(Probe::Evicted) | None => {
                    filled.swap_remove(at);
                    pinned_probes = 0;
                }
            }
        }
        true
    }
}

/// Limits the read buffers of concurrent loads, and lets one task at a time load from a file. A task that
/// holds a permit must not ask for another.
#[derive(Debug, Default)]
pub(crate) struct LoadGate {
    /// The file ID and size of each running load.
    running: RefCell<Vec<(u64, u64)>>,
    finished: Signal,
}

pub(crate) struct LoadPermit<'a> {
    gate: &'a LoadGate,
    file: u64,
}

impl LoadGate {
    /// Waits until `bytes` may be read from a file. Another task may have loaded them by then.
    pub(crate) async fn enter(&self, file: u64, bytes: u64) -> LoadPermit<'_> {
        let is_open = || {
            let running = self.running.borrow();
            running.iter().all(|(other, _)| *other != file)
                && running.iter().map(|(_, bytes)| bytes).sum::<u64>() < LOADING_BYTES_MAX
        };
        self.finished.until(is_open).await;
        self.running.borrow_mut().push((file, bytes));
        LoadPermit { gate: self, file }
    }
}

impl Drop for LoadPermit<'_> {
    fn drop(&mut self) {
        self.gate.running.borrow_mut().retain(|(file, _)| *file != self.file);
        self.gate.finished.raise();
    }
}
