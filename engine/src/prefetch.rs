//! Software prefetching. With millions of series, every lookup misses the CPU caches. Prefetching several
//! entries together overlaps their latency.

/// Prefetches `slice[at]`. An out-of-bounds `at` is harmless.
#[inline(always)]
pub(crate) fn prefetch<T>(slice: &[T], at: usize) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    {
        use core::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        let address = slice.as_ptr().wrapping_add(at);
        // SAFETY: a prefetch has no observable effect and never faults. `wrapping_add` does not require the
        // address to be in bounds.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(address.cast()) }
    }
    #[cfg(not(all(target_arch = "x86_64", not(miri))))]
    let _ = (slice, at);
}
