//! Write buffers that the kernel can use for direct I/O without another copy.

use std::rc::Rc;

use glommio::allocate_dma_buffer_global;
use glommio::io::DmaBuffer;

use super::BLOCK_BYTES;

/// Bytes aligned for direct I/O. Its length is a multiple of [`BLOCK_BYTES`] whenever it is written.
#[derive(Default)]
pub struct AlignedBuffer {
    /// `None` until the first allocation. Invariant: the first `len` bytes are initialized.
    memory: Option<DmaBuffer>,
    len: usize,
}

// SAFETY: `memory` always comes from `allocate_dma_buffer_global`. It is then a uniquely owned block of the
// global allocator, with no reference to an executor.
unsafe impl Send for AlignedBuffer {}

impl AlignedBuffer {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// Creates an empty buffer that can hold `bytes` without reallocating.
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        let mut buffer = Self::new();
        buffer.grow_to(bytes);
        buffer
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    fn capacity(&self) -> usize {
        self.memory.as_ref().map_or(0, DmaBuffer::len)
    }

    pub(crate) fn extend_from_slice(&mut self, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        self.grow_to(self.len + bytes.len());
        let memory = self.memory.as_mut().expect("BUG: buffer has no memory after grow_to");
        // SAFETY: the capacity covers `len + bytes.len()`, and `bytes` cannot overlap this buffer.
        unsafe { memory.as_mut_ptr().add(self.len).copy_from_nonoverlapping(bytes.as_ptr(), bytes.len()) };
        self.len += bytes.len();
    }

    /// Extends the buffer with zeros, or truncates it.
    pub(crate) fn resize(&mut self, len: usize) {
        if len > self.len {
            self.grow_to(len);
            let memory = self.memory.as_mut().expect("BUG: buffer has no memory after grow_to");
            // SAFETY: the capacity is at least `len`.
            unsafe { memory.as_mut_ptr().add(self.len).write_bytes(0, len - self.len) };
        }
        self.len = len;
    }

    /// Fills with zeros up to the next multiple of [`BLOCK_BYTES`].
    pub(crate) fn pad(&mut self) {
        self.resize(self.len.next_multiple_of(BLOCK_BYTES));
    }

    pub(crate) fn clear(&mut self) {
        self.len = 0;
    }

    pub fn as_slice(&self) -> &[u8] {
        match &self.memory {
            // SAFETY: the first `len` bytes are initialized.
            Some(memory) => unsafe { std::slice::from_raw_parts(memory.as_ptr(), self.len) },
            None => &[],
        }
    }

    pub(crate) fn as_mut_slice(&mut self) -> &mut [u8] {
        match &mut self.memory {
            // SAFETY: the first `len` bytes are initialized, and `self` is borrowed mutably.
            Some(memory) => unsafe { std::slice::from_raw_parts_mut(memory.as_mut_ptr(), self.len) },
            None => &mut [],
        }
    }

    fn grow_to(&mut self, bytes: usize) {
        if bytes > self.capacity() {
            let capacity = bytes.max(2 * self.capacity()).next_multiple_of(BLOCK_BYTES);
            let mut memory = allocate_dma_buffer_global(capacity);
            // SAFETY: the new allocation is larger than `len` and is not aliased.
            unsafe { memory.as_mut_ptr().copy_from_nonoverlapping(self.as_slice().as_ptr(), self.len) };
            self.memory = Some(memory);
        }
    }

    /// Converts the buffer into reference-counted memory, which an in-flight write keeps alive. The memory is
    /// trimmed to the buffer's length. Returns `None` if the buffer is empty.
    pub(super) fn into_shared(self) -> Option<Rc<DmaBuffer>> {
        let mut memory = self.memory.filter(|_| self.len > 0)?;
        memory.trim_to_size(self.len);
        Some(Rc::new(memory))
    }

    /// Reverses [`Self::into_shared`] after a write. Returns an empty buffer if a canceled write still holds
    /// a reference to the memory.
    pub(super) fn from_shared(shared: Rc<DmaBuffer>) -> Self {
        let memory = Rc::into_inner(shared);
        Self { len: memory.as_ref().map_or(0, DmaBuffer::len), memory }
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

    #[test]
    fn shared_buffer_is_reclaimed_with_its_length() {
        let mut buffer = AlignedBuffer::with_capacity(10 * BLOCK_BYTES);
        buffer.extend_from_slice(b"some bytes");
        buffer.pad();
        let shared = buffer.into_shared().expect("buffer is empty");
        assert_eq!(shared.len(), BLOCK_BYTES);
        let held = Rc::clone(&shared);
        assert!(AlignedBuffer::from_shared(shared).is_empty(), "a write still holds the memory");
        let buffer = AlignedBuffer::from_shared(held);
        assert_eq!((buffer.len(), &buffer.as_slice()[..10]), (BLOCK_BYTES, &b"some bytes"[..]));
        assert!(AlignedBuffer::new().into_shared().is_none());
    }
}
