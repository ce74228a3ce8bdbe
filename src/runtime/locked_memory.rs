//! The locked memory that a core needs on io_uring.
//!
//! The kernel counts locked memory in pages, which on arm64 have 4, 16 or 64 KiB. A core must stay within its
//! share, or the cores that start later cannot create their rings.

use tidemark_ring::{COMPLETION_QUEUE_BYTES, SUBMISSION_QUEUE_BYTES};

/// glommio creates three rings per core, although it never uses them. Each has two queues of one page, and
/// registers the same buffer.
const GLOMMIO_RINGS: usize = 3;
const GLOMMIO_BUFFER_BYTES: usize = 64 << 10;

/// The share is rounded up to a figure that is easy to configure.
const ROUNDING_BYTES: usize = 128 << 10;

/// Returns the kernel's page size.
pub(crate) fn page_bytes() -> usize {
    // SAFETY: `sysconf` takes no pointers, and cannot fail for this name.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as usize }
}

/// Returns the locked memory of the smallest ring.
pub(crate) fn small_ring_bytes(page_bytes: usize) -> usize {
    2 * page_bytes
}

/// Returns the share of the limit that a core must have to start on io_uring.
pub(crate) fn share_bytes_min(page_bytes: usize) -> usize {
    aligned_bytes(page_bytes).next_multiple_of(ROUNDING_BYTES)
}

/// Returns the most that a core with glommio locks. Each of its rings counts one more page if the buffer does
/// not start at a page boundary.
pub(crate) fn bytes_with_glommio(page_bytes: usize) -> usize {
    aligned_bytes(page_bytes) + GLOMMIO_RINGS * page_bytes
}

fn aligned_bytes(page_bytes: usize) -> usize {
    let ring_bytes = SUBMISSION_QUEUE_BYTES.max(page_bytes) + COMPLETION_QUEUE_BYTES.max(page_bytes);
    let glommio_bytes = GLOMMIO_RINGS * (small_ring_bytes(page_bytes) + GLOMMIO_BUFFER_BYTES);
    ring_bytes + glommio_bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_are_those_that_the_manual_states() {
        assert_eq!([4, 16, 64].map(|page_kib| share_bytes_min(page_kib << 10) >> 10), [256, 384, 768]);
    }

    #[test]
    fn glommio_fits_in_the_smallest_share_except_with_64_kib_pages() {
        let fits = |page_bytes| bytes_with_glommio(page_bytes) <= share_bytes_min(page_bytes);
        assert_eq!([4 << 10, 16 << 10, 64 << 10].map(fits), [true, true, false]);
    }
}
