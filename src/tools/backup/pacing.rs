//! Keeps a backup from delaying a server on the same machine. The `unsafe` calls pass only integers.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Leaves a backup about a tenth of a CPU that the server also wants.
const NICENESS: i32 = 10;

/// Lowers the CPU priority of the calling thread.
pub(super) fn lower_priority() {
    // SAFETY: `nice` accesses no memory. A failure only leaves the priority unchanged.
    unsafe { libc::nice(NICENESS) };
}

/// Writes `bytes`, waits until the disk has received the previous writes, and starts to send this one.
/// Otherwise the sync at the end would send the whole file at once, and the server's WAL writes would queue
/// behind it. Call [`wait_for_writes`] before closing the file.
pub(super) fn write_behind(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    file.write_all_at(bytes, offset)?;
    sync_whole_file(file, libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE)
}

/// Waits until the disk has received all writes that were started. They are not yet durable.
pub(super) fn wait_for_writes(file: &File) -> io::Result<()> {
    sync_whole_file(file, libc::SYNC_FILE_RANGE_WAIT_BEFORE)
}

/// Removes a synced file from the page cache, so that the next file reuses its memory.
pub(super) fn evict_from_page_cache(path: &Path) {
    if let Ok(file) = File::open(path) {
        // SAFETY: the call accesses no memory of this process. A failure only leaves the pages cached.
        unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
    }
}

fn sync_whole_file(file: &File, flags: libc::c_uint) -> io::Result<()> {
    // SAFETY: the call accesses no memory of this process, and `file` keeps the descriptor open.
    let result = unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) };
    // The kernel reports a write error only once, so the final sync would not see it.
    let error = (result != 0).then(io::Error::last_os_error);
    error.filter(|error| error.kind() != io::ErrorKind::Unsupported).map_or(Ok(()), Err)
}
