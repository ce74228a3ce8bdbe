//! The server's global allocator.
//!
//! Buffers are often freed on another core than the one that allocated them, which mimalloc makes cheap. Its
//! functions for aligned memory are slower and may pad the block, so only layouts that need them use them.

use std::alloc::{GlobalAlloc, Layout};

use libmimalloc_sys as mi;

use crate::recent_blocks::{self, SizeClass};

/// Every block has this alignment, because a free block stores a pointer.
const BLOCK_ALIGN: usize = align_of::<usize>();

pub struct Malloc;

/// Returns the class of a layout whose blocks may be [listed](recent_blocks).
#[inline]
fn class_of(size: usize, align: usize) -> Option<SizeClass> {
    SizeClass::of(size).filter(|_| align <= BLOCK_ALIGN)
}

// SAFETY: each method calls the mimalloc function with the same contract, and passes any alignment above
// `BLOCK_ALIGN`. `mi_free` accepts the blocks of both kinds. A layout that has a class always gets a block of
// the class's full size, so any other layout of the class can reuse it.
unsafe impl GlobalAlloc for Malloc {
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: a layout's alignment is a power of two.
        unsafe {
            match (class_of(layout.size(), layout.align()), layout.align()) {
                (Some(class), _) => {
                    recent_blocks::take(class).unwrap_or_else(|| mi::mi_malloc(class.bytes).cast())
                }
                (None, ..=BLOCK_ALIGN) => mi::mi_malloc(layout.size()).cast(),
                (None, align) => mi::mi_malloc_aligned(layout.size(), align).cast(),
            }
        }
    }

    #[inline(never)]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: a layout's alignment is a power of two, and a listed block has room for the layout.
        unsafe {
            match (class_of(layout.size(), layout.align()), layout.align()) {
                (Some(class), _) => match recent_blocks::take(class) {
                    Some(block) => {
                        block.write_bytes(0, layout.size());
                        block
                    }
                    None => mi::mi_zalloc(class.bytes).cast(),
                },
                (None, ..=BLOCK_ALIGN) => mi::mi_zalloc(layout.size()).cast(),
                (None, align) => mi::mi_zalloc_aligned(layout.size(), align).cast(),
            }
        }
    }

    #[inline(never)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller passes a live block of this allocator, with its layout.
        unsafe {
            if !class_of(layout.size(), layout.align()).is_some_and(|class| recent_blocks::keep(block, class))
            {
                mi::mi_free(block.cast());
            }
        }
    }

    #[inline(never)]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let Some(class) = class_of(size, layout.align()) else {
            // SAFETY: the caller passes a live block of this allocator, with its layout.
            return unsafe { mi::mi_realloc_aligned(block.cast(), size, layout.align()).cast() };
        };
        if class_of(layout.size(), layout.align()).is_some_and(|old| old.bytes == class.bytes) {
            return block;
        }
        // SAFETY: the caller guarantees that `size` is valid for the alignment. The blocks are distinct, and
        // each has room for the bytes that are copied.
        unsafe {
            let resized = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
            if !resized.is_null() {
                resized.copy_from_nonoverlapping(block, layout.size().min(size));
                self.dealloc(block, layout);
            }
            resized
        }
    }
}
