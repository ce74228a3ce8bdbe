//! A core's most recently freed blocks of memory, which its next allocations take first.
//!
//! mimalloc hands out all other free blocks of a page before it returns to one that was just freed, so most
//! allocations of a short request miss the CPU's cache. These lists return the block that is still in it.
//!
//! Invariant: a listed block belongs to its list alone, and has at least the size of its [`SizeClass`]. Its
//! first bytes point to the next block.

use std::cell::Cell;
use std::ptr::null_mut;

use libmimalloc_sys as mi;

/// Larger blocks are not listed.
const BLOCK_BYTES_MAX: usize = 16 << 10;

/// The limits of one list. All lists together hold less than 1 MiB.
const LIST_BYTES_MAX: usize = 32 << 10;
const LIST_BLOCKS_MAX: usize = 64;

/// Up to this size, classes are one pointer apart. Above it, there are four to each power of two.
const LINEAR_BYTES_MAX: usize = 64;
const LINEAR_CLASSES: usize = LINEAR_BYTES_MAX / size_of::<usize>();
const CLASSES: usize = LINEAR_CLASSES + 4 * (BLOCK_BYTES_MAX / LINEAR_BYTES_MAX).ilog2() as usize;

/// A range of sizes whose blocks are interchangeable. mimalloc rounds up at least as much.
#[derive(Clone, Copy)]
pub(crate) struct SizeClass {
    index: usize,
    /// The largest size in the class, with which all its blocks must be allocated.
    pub bytes: usize,
}

impl SizeClass {
    #[inline]
    pub(crate) fn of(size: usize) -> Option<Self> {
        let last = size.wrapping_sub(1);
        if last < LINEAR_BYTES_MAX {
            let index = last / size_of::<usize>();
            return Some(Self { index, bytes: (index + 1) * size_of::<usize>() });
        }
        (last < BLOCK_BYTES_MAX).then(|| {
            let (doublings, step_bits) = ((last / LINEAR_BYTES_MAX).ilog2() as usize, last.ilog2() - 2);
            let steps = last >> step_bits;
            Self { index: LINEAR_CLASSES + 4 * doublings + steps % 4, bytes: (steps + 1) << step_bits }
        })
    }

    fn all() -> impl Iterator<Item = Self> {
        std::iter::successors(Self::of(1), |class| Self::of(class.bytes + 1))
    }
}

struct List {
    first: Cell<*mut u8>,
    /// How many more blocks the list accepts. On other threads than cores, it is always zero.
    room: Cell<usize>,
}

thread_local! {
    static LISTS: [List; CLASSES] =
        const { [const { List { first: Cell::new(null_mut()), room: Cell::new(0) } }; CLASSES] };
}

/// Removes and returns the latest block of `class`, if there is one.
#[inline]
pub(crate) fn take(class: SizeClass) -> Option<*mut u8> {
    LISTS.with(|lists| {
        let List { first, room } = &lists[class.index];
        let block = Some(first.get()).filter(|block| !block.is_null())?;
        // SAFETY: `keep` wrote a pointer here, and nothing else has used the block since.
        first.set(unsafe { block.cast::<*mut u8>().read() });
        room.update(|room| room + 1);
        Some(block)
    })
}

/// Lists `block` if there is room, and returns whether there was.
///
/// # Safety
///
/// `block` must be a block of mimalloc with at least the size of `class`, which nothing else will use.
#[inline]
pub(crate) unsafe fn keep(block: *mut u8, class: SizeClass) -> bool {
    LISTS.with(|lists| {
        let List { first, room } = &lists[class.index];
        let Some(room_left) = room.get().checked_sub(1) else { return false };
        // SAFETY: every block is large enough and aligned for a pointer.
        unsafe { block.cast::<*mut u8>().write(first.replace(block)) };
        room.set(room_left);
        true
    })
}

/// Frees this thread's listed blocks. Each keeps its whole page from being reused for other sizes, so a core
/// calls this regularly.
pub(crate) fn release() {
    for class in SizeClass::all() {
        while let Some(block) = take(class) {
            // SAFETY: the block came from mimalloc, and belonged to the list alone.
            unsafe { mi::mi_free(block.cast()) };
        }
    }
}

/// Lets the calling thread list blocks during `work`.
pub(crate) fn with_lists<T>(work: impl FnOnce() -> T) -> T {
    let set_room = |room: fn(SizeClass) -> usize| {
        release();
        LISTS.with(|lists| SizeClass::all().for_each(|class| lists[class.index].room.set(room(class))));
    };
    set_room(|class| LIST_BLOCKS_MAX.min(LIST_BYTES_MAX / class.bytes));
    let output = work();
    set_room(|_| 0);
    output
}

#[cfg(test)]
mod tests {
    use std::alloc::{GlobalAlloc, Layout};

    use super::*;
    use crate::malloc::Malloc;

    #[test]
    fn classes_cover_all_sizes_and_waste_no_more_than_mimalloc() {
        let classes: Vec<_> = SizeClass::all().collect();
        assert!(classes.iter().map(|class| class.index).eq(0..CLASSES));
        for size in 1..=BLOCK_BYTES_MAX {
            let class = SizeClass::of(size).unwrap();
            assert!(size <= class.bytes && class.bytes == classes[class.index].bytes, "{size}");
            // SAFETY: the call takes no pointers.
            assert!(class.bytes <= unsafe { mi::mi_good_size(size) }, "{size}");
        }
        assert!(SizeClass::of(0).is_none() && SizeClass::of(BLOCK_BYTES_MAX + 1).is_none());
        let list_bytes = |class: &SizeClass| LIST_BYTES_MAX.min(LIST_BLOCKS_MAX * class.bytes);
        assert!(classes.iter().map(list_bytes).sum::<usize>() < 1 << 20);
    }

    #[test]
    fn freed_block_is_reused_first_and_fits_its_whole_class() {
        let layout = |size| Layout::from_size_align(size, 1).unwrap();
        // SAFETY: each block is freed once, with the layout that it has then.
        with_lists(|| unsafe {
            let resized = Malloc.realloc(Malloc.alloc(layout(1)), layout(1), 130);
            for block in [Malloc.alloc(layout(130)), Malloc.alloc_zeroed(layout(130)), resized] {
                block.write_bytes(0xff, 130);
                Malloc.dealloc(block, layout(130));
                assert_eq!(Malloc.alloc_zeroed(layout(160)), block);
                assert!(mi::mi_usable_size(block.cast()) >= 160);
                assert_eq!(std::slice::from_raw_parts(block, 160), [0; 160]);
                Malloc.dealloc(block, layout(160));
            }
        });
        assert!(SizeClass::all().all(|class| take(class).is_none()));
    }
}
