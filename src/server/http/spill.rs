//! Temporary files for responses that cannot be sent until they are complete.
//!
//! A file is removed before it is written, so its space is freed when it is dropped or the process ends. An
//! interruption can leave one empty file per core, which that core's next spill removes.

use tidemark_engine::Error;
use tidemark_engine::disk::system::{SystemDisk, SystemFile};
use tidemark_engine::disk::{AlignedBuffer, Disk, DiskFile, OpenMode};
use tidemark_engine::task::LocalMutex;

/// The size of one write. It is less than the smallest spill, whose charge includes a copy.
const WRITE_BYTES: usize = 512 << 10;

/// A file leaves this much of the disk to writes, or its own length if that is more. It is the room that a
/// WAL may always use.
const FREE_BYTES_MIN: u64 = 256 << 20;

/// Creates one core's files in the data directory.
pub(crate) struct SpillDirectory {
    disk: SystemDisk,
    name: String,
    /// Held while a file has the name.
    naming: LocalMutex,
}

impl SpillDirectory {
    pub(crate) fn new(disk: SystemDisk, core: usize) -> Self {
        Self { disk, name: format!("tidemark-spill-{core}"), naming: LocalMutex::new() }
    }

    pub(super) async fn create(&self) -> Result<SpillFile, Error> {
        let _naming = self.naming.lock().await;
        let file = self.disk.open(&self.name, OpenMode::Write).await?;
        self.disk.remove_file(&self.name).await?;
        Ok(SpillFile { disk: self.disk.clone(), file, length: 0 })
    }
}

pub(super) struct SpillFile {
    disk: SystemDisk,
    file: SystemFile,
    /// Includes failed and canceled writes, which may still reach the file.
    length: u64,
}

impl SpillFile {
    /// Appends `parts` without gaps, and returns the offset of the first.
    pub(super) async fn append(&mut self, parts: &[&[u8]]) -> Result<u64, Error> {
        let (start, bytes) = (self.length, parts.iter().map(|part| part.len() as u64).sum::<u64>());
        let free_bytes = self.disk.free_bytes().await?;
        if free_bytes < bytes + FREE_BYTES_MIN.max(start + bytes) {
            return Err(Error::DiskFull { free_bytes });
        }
        let mut buffer = AlignedBuffer::with_capacity(WRITE_BYTES);
        for mut part in parts.iter().copied() {
            while let Some(head) = part.split_off(..WRITE_BYTES - buffer.len()) {
                buffer.extend_from_slice(head);
                buffer = self.write(buffer).await?;
            }
            buffer.extend_from_slice(part);
        }
        if !buffer.is_empty() {
            self.write(buffer).await?;
        }
        Ok(start)
    }

    /// Appends the buffer in whole blocks, and returns it empty.
    async fn write(&mut self, mut buffer: AlignedBuffer) -> Result<AlignedBuffer, Error> {
        buffer.pad();
        let offset = self.length;
        self.length += buffer.len() as u64;
        buffer = self.file.write_at(offset, buffer).await?;
        buffer.clear();
        Ok(buffer)
    }

    pub(super) async fn read(&self, offset: u64, length: usize) -> Result<Vec<u8>, Error> {
        let bytes = self.file.read_at(offset, length).await?;
        if bytes.len() < length {
            return Err(Error::Invalid(format!("the file ends before offset {}", offset + length as u64)));
        }
        Ok(bytes)
    }
}
