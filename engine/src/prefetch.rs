//! Software prefetching. With millions of series, every lookup misses the CPU caches. Prefetching several
//! entries together overlaps their latency.

/// Prefetches `slice[at]`. An out-of-bounds `at` is harmless.
#[inline(always)]
pub(crate) fn prefetch<T>(slice: &[T], at: usize) {
    // `wrapping_add` does not require the address to be in bounds.
    let address = slice.as_ptr().wrapping_add(at);
    cfg_select! {
        all(target_arch = "x86_64", not(miri)) => {
            use core::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
            // SAFETY: a prefetch has no observable effect and never faults.
            unsafe { _mm_prefetch::<_MM_HINT_T0>(address.cast()) }
        }
        all(target_arch = "aarch64", not(miri)) => {
            use core::arch::asm;
            // SAFETY: a prefetch has no observable effect and never faults.
            unsafe { asm!("prfm pldl1keep, [{}]", in(reg) address, options(nostack, readonly)) }
        }
        _ => {
            let _ = address;
        }
    }
}
