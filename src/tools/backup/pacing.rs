//! Keeps a backup from delaying a server on the same machine. The `unsafe` calls pass only integers.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;

/// Leaves a backup about a tenth of a CPU that the server also wants.
const NICENESS: i32 = 10;

/// Lowers the CPU priority of the calling thread.
pub(super) fn lower_priority() {
    // SAFETY: `nice` accesses no memory. A failure only leaves the priority unchanged.
    unsafe { libc::nice(NICENESS) };
}

/// Writes `bytes` and waits until the disk has received them. Otherwise the sync at the end would send the
/// whole file at once, and the server's WAL writes would queue behind it.
pub(super) fn write_through(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    file.write_all_at(bytes, offset)?;
    let flags = libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: the call accesses no memory of this process, and `file` keeps the descriptor open.
    let result = unsafe { libc::sync_file_range(file.as_raw_fd(), offset as i64, bytes.len() as i64, flags) };
    // The kernel reports a write error only once, so the final sync would not see it.
    let error = (result != 0).then(io::Error::last_os_error);
    error.filter(|error| error.kind() != io::ErrorKind::Unsupported).map_or(Ok(()), Err)
}
