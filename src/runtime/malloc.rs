//! The server's global allocator.
//!
//! Buffers are often freed on another core than the one that allocated them, which mimalloc makes cheap. Its
//! functions for aligned memory are slower and may pad the block, so only layouts that need them use them.

use std::alloc::{GlobalAlloc, Layout};

use libmimalloc_sys as mi;

/// Every block has this alignment, because a free block stores a pointer.
const BLOCK_ALIGN: usize = align_of::<usize>();

pub struct Malloc;

// SAFETY: each method calls the mimalloc function with the same contract, and passes any alignment above
// `BLOCK_ALIGN`. `mi_free` accepts the blocks of both kinds.
unsafe impl GlobalAlloc for Malloc {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: a layout's alignment is a power of two.
        unsafe {
            match layout.align() {
                ..=BLOCK_ALIGN => mi::mi_malloc(layout.size()).cast(),
                align => mi::mi_malloc_aligned(layout.size(), align).cast(),
            }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: a layout's alignment is a power of two.
        unsafe {
            match layout.align() {
                ..=BLOCK_ALIGN => mi::mi_zalloc(layout.size()).cast(),
                align => mi::mi_zalloc_aligned(layout.size(), align).cast(),
            }
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, _: Layout) {
        // SAFETY: the caller passes a live block of this allocator.
        unsafe { mi::mi_free(block.cast()) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller passes a live block of this allocator, with its layout.
        unsafe { mi::mi_realloc_aligned(block.cast(), size, layout.align()).cast() }
    }
}
