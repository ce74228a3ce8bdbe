//! Counts the allocations of each test thread.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

/// An allocator that tracks the bytes allocated by each thread.
struct CountingAllocator;

thread_local! {
    static ALLOCATED: Cell<i64> = const { Cell::new(0) };
    pub static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
    static PEAK: Cell<i64> = const { Cell::new(0) };
}

fn record_allocation(bytes: i64) {
    ALLOCATIONS.set(ALLOCATIONS.get() + u64::from(bytes > 0));
    let allocated = ALLOCATED.get() + bytes;
    ALLOCATED.set(allocated);
    PEAK.set(PEAK.get().max(allocated));
}

// SAFETY: every method delegates to the system allocator.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        record_allocation(layout.size() as i64);
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        record_allocation(layout.size() as i64);
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        record_allocation(-(layout.size() as i64));
        // SAFETY: the caller upholds the `GlobalAlloc` contract.
        unsafe { System.dealloc(memory, layout) }
    }
}

#[global_allocator]
static COUNTING: CountingAllocator = CountingAllocator;

/// Runs `work` and returns its result and the peak number of additional bytes that it allocated.
pub fn measure_peak<T>(work: impl FnOnce() -> T) -> (T, u64) {
    let before = ALLOCATED.get();
    PEAK.set(before);
    let result = work();
    (result, (PEAK.get() - before) as u64)
}

/// Drops `value` and returns the number of bytes that this freed.
pub fn measure_freed<T>(value: T) -> u64 {
    let before = ALLOCATED.get();
    drop(value);
    (before - ALLOCATED.get()) as u64
}
