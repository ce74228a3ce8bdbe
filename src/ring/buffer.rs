//! Buffers that the kernel can use for direct I/O without another copy.

use std::mem::MaybeUninit;

/// The alignment of buffers, offsets and lengths for direct I/O.
pub const BLOCK_BYTES: usize = 4096;

#[repr(C, align(4096))]
struct Block([u8; BLOCK_BYTES]);

const _: () = assert!(align_of::<Block>() == BLOCK_BYTES);

/// Bytes aligned for direct I/O. Its length is a multiple of [`BLOCK_BYTES`] whenever it is written.
#[derive(Default)]
pub struct AlignedBuffer {
    /// Invariant: the first `len` bytes are initialized. Not a `Box`, because moving one would invalidate the
    /// pointers that the kernel holds.
    blocks: Vec<MaybeUninit<Block>>,
    len: usize,
}

impl AlignedBuffer {
    #[inline]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty buffer that can hold `bytes` without reallocating.
    pub fn with_capacity(bytes: usize) -> Self {
        let mut buffer = Self::new();
        buffer.grow_to(bytes);
        buffer
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    #[inline]
    fn capacity(&self) -> usize {
        self.blocks.len() * BLOCK_BYTES
    }

    #[inline]
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        self.grow_to(self.len + bytes.len());
        // SAFETY: the capacity covers `len + bytes.len()`, and `bytes` cannot overlap this buffer.
        unsafe { self.as_mut_ptr().add(self.len).copy_from_nonoverlapping(bytes.as_ptr(), bytes.len()) };
        self.len += bytes.len();
    }

    /// Extends the buffer with zeros, or truncates it.
    pub fn resize(&mut self, len: usize) {
        if len > self.len {
            self.grow_to(len);
            // SAFETY: the capacity is at least `len`.
            unsafe { self.as_mut_ptr().add(self.len).write_bytes(0, len - self.len) };
        }
        self.len = len;
    }

    /// Fills with zeros up to the next multiple of [`BLOCK_BYTES`].
    pub fn pad(&mut self) {
        self.resize(self.len.next_multiple_of(BLOCK_BYTES));
    }

    #[inline]
    pub fn clear(&mut self) {
        self.len = 0;
    }

    #[inline]
    pub fn as_slice(&self) -> &[u8] {
        // SAFETY: the first `len` bytes are initialized.
        unsafe { std::slice::from_raw_parts(self.blocks.as_ptr().cast(), self.len) }
    }

    #[inline]
    pub fn as_mut_slice(&mut self) -> &mut [u8] {
        // SAFETY: the first `len` bytes are initialized, and `self` is borrowed mutably.
        unsafe { std::slice::from_raw_parts_mut(self.as_mut_ptr(), self.len) }
    }

    #[inline]
    pub(crate) fn as_mut_ptr(&mut self) -> *mut u8 {
        self.blocks.as_mut_ptr().cast()
    }

    /// # Safety
    ///
    /// The first `len` bytes must be initialized.
    pub(crate) unsafe fn set_len(&mut self, len: usize) {
        assert!(len <= self.capacity(), "BUG: the length exceeds the buffer");
        self.len = len;
    }

    #[inline]
    fn grow_to(&mut self, bytes: usize) {
        if bytes > self.capacity() {
            self.reallocate(bytes.max(2 * self.capacity()));
        }
    }

    fn reallocate(&mut self, bytes: usize) {
        let blocks = Box::new_uninit_slice(bytes.div_ceil(BLOCK_BYTES)).into_vec();
        let old = std::mem::replace(self, Self { blocks, len: 0 });
        self.extend_from_slice(old.as_slice());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contents_survive_growth_and_truncation() {
        let mut buffer = AlignedBuffer::new();
        let mut expected = Vec::new();
        assert!(buffer.is_empty() && buffer.as_slice().is_empty() && buffer.as_mut_slice().is_empty());
        for round in 0..40usize {
            let bytes: Vec<u8> = (0..round * 331).map(|at| (at + round) as u8).collect();
            buffer.extend_from_slice(&bytes);
            expected.extend_from_slice(&bytes);
            match round % 4 {
                1 => {
                    buffer.resize(expected.len() / 2);
                    expected.truncate(expected.len() / 2);
                }
                2 => {
                    buffer.pad();
                    expected.resize(expected.len().next_multiple_of(BLOCK_BYTES), 0);
                }
                _ => {}
            }
            assert!(buffer.as_slice() == expected, "round {round}");
            assert!(buffer.is_empty() || buffer.as_slice().as_ptr().align_offset(BLOCK_BYTES) == 0);
        }
        buffer.clear();
        buffer.resize(10);
        assert_eq!(buffer.as_slice(), [0; 10]);
    }
}
