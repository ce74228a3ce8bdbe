//! Counts the live heap in test builds, so that tests can compare it with the memory pools.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::sync::atomic::{AtomicIsize, Ordering};

/// A thread adds to the shared count in steps of this size, so that most allocations need no atomic
/// operation. It is also the count's maximum error per thread.
const STEP_BYTES: usize = 4096;

static LIVE_BYTES: AtomicIsize = AtomicIsize::new(0);
static PEAK_BYTES: AtomicIsize = AtomicIsize::new(0);

thread_local! {
    static PENDING_BYTES: Cell<isize> = const { Cell::new(0) };
}

/// Returns the bytes that are allocated through [`Counting`] and not yet freed.
pub fn live_bytes() -> u64 {
    LIVE_BYTES.load(Ordering::Relaxed).max(0) as u64
}

/// Returns the maximum of [`live_bytes`] since the process started.
pub fn peak_bytes() -> u64 {
    PEAK_BYTES.load(Ordering::Relaxed) as u64
}

/// Runs `work`, and returns its result and the most that the heap grew meanwhile. Resets [`peak_bytes`].
pub fn measure_peak<T>(work: impl FnOnce() -> T) -> (T, u64) {
    let before = live_bytes();
    PEAK_BYTES.store(before as isize, Ordering::Relaxed);
    (work(), peak_bytes().saturating_sub(before))
}

fn count(bytes: isize) {
    let bytes = PENDING_BYTES.get().wrapping_add(bytes);
    if bytes.unsigned_abs() < STEP_BYTES {
        PENDING_BYTES.set(bytes);
        return;
    }
    PENDING_BYTES.set(0);
    let live = LIVE_BYTES.fetch_add(bytes, Ordering::Relaxed).wrapping_add(bytes);
    if live > PEAK_BYTES.load(Ordering::Relaxed) {
        PEAK_BYTES.fetch_max(live, Ordering::Relaxed);
    }
}

/// Counts `bytes` unless the allocation failed.
fn counted(memory: *mut u8, bytes: isize) -> *mut u8 {
    if !memory.is_null() {
        count(bytes);
    }
    memory
}

/// An allocator that counts the bytes requested from another.
pub struct Counting<A>(pub A);

// SAFETY: every method delegates to the inner allocator, and counting neither allocates nor panics.
unsafe impl<A: GlobalAlloc> GlobalAlloc for Counting<A> {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the same contract.
        counted(unsafe { self.0.alloc(layout) }, layout.size() as isize)
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the same contract.
        counted(unsafe { self.0.alloc_zeroed(layout) }, layout.size() as isize)
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller upholds the same contract.
        counted(unsafe { self.0.realloc(memory, layout, size) }, size as isize - layout.size() as isize)
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        count(-(layout.size() as isize));
        // SAFETY: the caller upholds the same contract.
        unsafe { self.0.dealloc(memory, layout) }
    }
}
