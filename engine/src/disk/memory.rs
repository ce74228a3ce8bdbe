//! A disk that keeps one sequentially written file in memory, so that a TSM file can be built without disk
//! space. Paths are ignored. Every byte is reserved from a pool for as long as the file exists.

use std::cell::RefCell;
use std::rc::Rc;

use tidemark_memory::Reservation;

use super::{AlignedBuffer, DirEntry, Disk, DiskFile, OpenMode};
use crate::error::Result;

/// The contents of a file, as one chunk per write.
#[derive(Default)]
pub(crate) struct MemoryFile {
    chunks: Vec<(Vec<u8>, Reservation)>,
}

impl MemoryFile {
    fn length(&self) -> u64 {
        self.chunks.iter().map(|(chunk, _)| chunk.len() as u64).sum()
    }

    /// Returns `length` bytes at `offset`, or fewer at the end of the file.
    pub(crate) fn read(&self, mut offset: u64, length: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (chunk, _) in &self.chunks {
            let start = offset.min(chunk.len() as u64) as usize;
            let count = (chunk.len() - start).min(length - bytes.len());
            bytes.extend_from_slice(&chunk[start..start + count]);
            offset -= start as u64;
        }
        bytes
    }
}

/// The disk, and also the handle to its file.
#[derive(Clone)]
pub(crate) struct MemoryDisk {
    file: Rc<RefCell<MemoryFile>>,
    reserve: Rc<dyn Fn(u64) -> Result<Reservation>>,
}

impl MemoryDisk {
    /// Creates a disk whose writes fail if `reserve` fails for their size.
    pub(crate) fn new(reserve: impl Fn(u64) -> Result<Reservation> + 'static) -> Self {
        Self { file: Rc::default(), reserve: Rc::new(reserve) }
    }

    pub(crate) fn into_file(self) -> MemoryFile {
        self.file.take()
    }
}

impl Disk for MemoryDisk {
    type File = Self;

    async fn open(&self, _path: &str, _mode: OpenMode) -> Result<Self> {
        Ok(self.clone())
    }

    async fn rename(&self, _from: &str, _to: &str) -> Result<()> {
        Ok(())
    }

    async fn remove_file(&self, _path: &str) -> Result<()> {
        self.file.take();
        Ok(())
    }

    async fn remove_dir(&self, _path: &str) -> Result<()> {
        Ok(())
    }

    async fn create_dir_all(&self, _path: &str) -> Result<()> {
        Ok(())
    }

    async fn sync_dir(&self, _path: &str) -> Result<()> {
        Ok(())
    }

    async fn list(&self, _path: &str) -> Result<Vec<DirEntry>> {
        Ok(Vec::new())
    }

    async fn free_bytes(&self) -> Result<u64> {
        Ok(u64::MAX)
    }
}

impl DiskFile for MemoryDisk {
    async fn read_at(&self, offset: u64, length: usize) -> Result<Vec<u8>> {
        Ok(self.file.borrow().read(offset, length))
    }

    async fn write_at(&self, offset: u64, buffer: AlignedBuffer) -> Result<AlignedBuffer> {
        assert_eq!(offset, self.file.borrow().length(), "BUG: a file in memory can only be appended to");
        let reservation = (self.reserve)(buffer.len() as u64)?;
        self.file.borrow_mut().chunks.push((buffer.as_slice().to_vec(), reservation));
        Ok(buffer)
    }

    async fn sync(&self) -> Result<()> {
        Ok(())
    }

    async fn length(&self) -> Result<u64> {
        Ok(self.file.borrow().length())
    }

    async fn truncate(&self, length: u64) -> Result<()> {
        assert_eq!(length, 0, "BUG: a file in memory can only be emptied");
        self.remove_file("").await
    }

    async fn close(self) -> Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tidemark_memory::Pool;

    use super::MemoryFile;

    #[test]
    fn reads_cross_chunks_and_stop_at_the_end() {
        let pool = Pool::new("pool", 0);
        let chunk = |text: &str| (text.as_bytes().to_vec(), pool.empty());
        let file = MemoryFile { chunks: ["abc", "def", "g"].map(chunk).into() };
        for (offset, length, expected) in [(0, 2, "ab"), (2, 5, "cdefg"), (3, 9, "defg"), (u64::MAX, 1, "")] {
            assert_eq!(file.read(offset, length), expected.as_bytes());
        }
    }
}
