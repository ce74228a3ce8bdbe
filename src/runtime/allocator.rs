//! Configures how long the allocator retains freed memory.
//!
//! Every snapshot frees the memory of a write cache, and the next writes allocate as much again. By default,
//! mimalloc returns memory to the kernel once it has been free for a second, which is often just before it is
//! needed again. Releasing a page and faulting it back in costs more than filling it.

use std::ffi::{c_int, c_long};
use std::time::Duration;

/// Memory that stays free for this long, such as after a burst or a large query, is returned to the kernel.
const RETENTION: Duration = Duration::from_secs(300);

/// `mi_option_purge_delay` in mimalloc 3. The Rust binding has no constant for it.
const PURGE_DELAY: c_int = 15;

/// Makes the allocator retain freed memory for [`RETENTION`]. The `MIMALLOC_PURGE_DELAY` environment variable
/// takes precedence.
pub fn retain_freed_memory() {
    // SAFETY: mimalloc accepts any option and value, and ignores unknown options.
    unsafe { libmimalloc_sys::mi_option_set_default(PURGE_DELAY, RETENTION.as_millis() as c_long) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn option_number_refers_to_the_purge_delay() {
        // SAFETY: mimalloc accepts any option number.
        let delay = || unsafe { libmimalloc_sys::mi_option_get(PURGE_DELAY) };
        // The documented default is 1,000 ms. The adjacent options are flags and counts, so they would not
        // match.
        assert_eq!(delay(), 1_000);
        retain_freed_memory();
        assert_eq!(delay(), 300_000);
    }
}
