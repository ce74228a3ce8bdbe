//! Divides a core's share of the locked memory limit between its io_uring rings and their read buffers.
//!
//! The kernel counts locked memory in pages, which on arm64 have 4, 16 or 64 KiB. A core must stay within its
//! share, or the cores that start later cannot create their rings.

/// glommio creates three rings per core. It registers the same read buffers with each, so they count thrice.
const RINGS: usize = 3;

/// The size of a ring's submission queue and of its completion queue, at glommio's depth of 128.
const QUEUE_BYTES: usize = 8 << 10;

/// Limits on the size of a core's registered read buffers. Reads that do not fit use ordinary memory.
pub(crate) const IO_MEMORY_BYTES: usize = 4 << 20;
pub(crate) const IO_MEMORY_BYTES_MIN: usize = 64 << 10;

/// Returns the kernel's page size.
pub(crate) fn page_bytes() -> usize {
    // SAFETY: `sysconf` takes no pointers, and cannot fail for this name.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as usize }
}

/// Returns the locked memory that a core needs in addition to its read buffers, rounded up. Each ring has two
/// queues, and locks one more page if the buffers do not start at a page boundary.
fn overhead_bytes(page_bytes: usize) -> usize {
    (RINGS * (2 * QUEUE_BYTES.max(page_bytes) + page_bytes)).next_multiple_of(64 << 10)
}

/// Returns the smallest share with which a core can start.
pub(crate) fn share_bytes_min(page_bytes: usize) -> usize {
    overhead_bytes(page_bytes) + RINGS * IO_MEMORY_BYTES_MIN
}

/// Returns the size of the read buffers that fit in a core's share.
pub(crate) fn io_memory_bytes(share_bytes: usize, page_bytes: usize) -> usize {
    let pages = share_bytes.saturating_sub(overhead_bytes(page_bytes)) / RINGS / page_bytes;
    (pages * page_bytes).clamp(IO_MEMORY_BYTES_MIN, IO_MEMORY_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn core_stays_within_its_share_at_every_page_size() {
        for (page, ring_pages, share_min) in
            [(4 << 10, 4, 256 << 10), (16 << 10, 2, 384 << 10), (64 << 10, 2, 768 << 10)]
        {
            assert_eq!(share_bytes_min(page), share_min);
            for share in (share_min..16 << 20).step_by(10_007) {
                let buffer_pages = io_memory_bytes(share, page).div_ceil(page) + 1;
                assert!(RINGS * (ring_pages + buffer_pages) <= share / page, "{share} in pages of {page}");
            }
            assert_eq!(io_memory_bytes(usize::MAX, page), IO_MEMORY_BYTES);
        }
    }
}
