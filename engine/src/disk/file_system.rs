//! Blocking file system calls that the disk implementations and the tools share. A core may make them only on
//! its pool of blocking threads, or before it starts serving.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use super::DirEntry;
use super::Operation;
use crate::error::Error;

/// The free space assumed on a file system that reports no size, such as ramfs or some FUSE mounts. It is
/// enough for any operation, and small enough that sums do not overflow.
const UNKNOWN_FREE_BYTES: u64 = 1 << 50;

/// Converts an errno to an engine error. ENOSPC and EDQUOT become [`Error::DiskFull`].
pub(super) fn disk_error(operation: Operation, path: &Path, errno: i32) -> Error {
    match errno {
        libc::ENOSPC | libc::EDQUOT => {
            // The path does not exist if it could not be created.
            let stats = path.ancestors().find_map(|path| statistics(path).ok()).flatten();
            stats.as_ref().map_or(Error::DiskFull { free_bytes: 0 }, disk_full_error)
        }
        errno => Error::Io { operation, path: path.display().to_string(), errno },
    }
}

/// Names what a full file system lacks.
fn disk_full_error(stats: &libc::statvfs) -> Error {
    match reports_no_inodes(stats) {
        true => Error::NO_INODES,
        false => Error::DiskFull { free_bytes: reported_free_bytes(stats) },
    }
}

pub(super) fn with_context<T>(operation: Operation, path: &Path, result: io::Result<T>) -> Result<T, Error> {
    result.map_err(|error| disk_error(operation, path, error.raw_os_error().unwrap_or(libc::EIO)))
}

pub(super) fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Makes a directory's entries durable.
pub fn sync_dir(path: &Path) -> io::Result<()> {
    std::fs::File::open(path)?.sync_all()
}

/// Creates the missing directories between `root` and `path`, from the top down. Syncs each directory's
/// parent before creating the next level.
pub(super) fn create_and_sync_dirs(path: &Path, root: &Path) -> io::Result<()> {
    if path == root {
        return Ok(());
    }
    let parent = path.parent().ok_or(io::ErrorKind::NotFound)?;
    create_and_sync_dirs(parent, root)?;
    match std::fs::create_dir(path) {
        // Sync even if the directory exists, because another core may have just created it.
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists || !path.is_dir() => Err(error),
        _ => sync_dir(parent),
    }
}

/// Creates a root directory and its parents during startup. Syncs the parent directory even if `path` already
/// exists.
pub fn create_root(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let existed = path.is_dir();
    if !existed {
        if let Some(parent) = path.parent() {
            create_root(parent)?;
        }
        match std::fs::create_dir(&path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }
    match path.parent().map_or(Ok(()), sync_dir) {
        // A more privileged user created the directory, and this user cannot open its parent.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        // The parent of a mount point may be on a file system without syncs, such as SquashFS.
        Err(error) if existed && error.raw_os_error() == Some(libc::EINVAL) => Ok(()),
        synced => synced,
    }
}

/// Returns a directory's entries sorted by name, and syncs the directory. See [`Disk::list`].
pub(super) fn list_dir(path: &Path) -> io::Result<Vec<DirEntry>> {
    let mut entries = Vec::new();
    let dir = match std::fs::read_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(entries),
        dir => dir?,
    };
    for entry in dir {
        let entry = entry?;
        // Skip files that were removed concurrently, and non-UTF-8 names, which the engine never creates.
        let Ok(metadata) = entry.metadata() else { continue };
        let Ok(name) = entry.file_name().into_string() else { continue };
        let is_dir = metadata.is_dir();
        entries.push(DirEntry { name, is_dir, length: if is_dir { 0 } else { metadata.len() } });
    }
    entries.sort_unstable();
    ignore_not_found(sync_dir(path))?;
    Ok(entries)
}

/// Returns the space available to an unprivileged user on the file system of `path`.
pub(super) fn free_bytes(path: &Path) -> io::Result<u64> {
    Ok(statistics(path)?.as_ref().map_or(UNKNOWN_FREE_BYTES, reported_free_bytes))
}

fn reported_free_bytes(stats: &libc::statvfs) -> u64 {
    stats.f_bavail.saturating_mul(stats.f_frsize)
}

/// Returns whether `dir` has free space, but no inode for another file.
pub(super) fn lacks_inodes(dir: &Path) -> io::Result<bool> {
    // Some network file systems always report 0, so an attempt to create a nameless file must confirm it.
    let create = || std::fs::File::options().write(true).custom_flags(libc::O_TMPFILE).open(dir);
    Ok(statistics(dir)?.as_ref().is_some_and(reports_no_inodes)
        && create().is_err_and(|error| error.raw_os_error() == Some(libc::ENOSPC)))
}

/// Btrfs counts no inodes at all, and XFS reports none when it has no space to make them from.
fn reports_no_inodes(stats: &libc::statvfs) -> bool {
    stats.f_files > 0 && stats.f_favail == 0 && stats.f_bavail > 0
}

/// Returns the size of the file system of `path`.
pub fn total_bytes(path: &Path) -> io::Result<u64> {
    Ok(statistics(path)?.map_or(UNKNOWN_FREE_BYTES, |stats| stats.f_blocks.saturating_mul(stats.f_frsize)))
}

/// Returns whether `path` is on an ext4 file system whose reserved blocks this process cannot use.
pub(super) fn has_blocks_for_root(path: &Path) -> bool {
    let Ok(path) = std::ffi::CString::new(path.as_os_str().as_bytes()) else { return false };
    // SAFETY: `statfs` is plain old data, for which all zeros is a valid value.
    let mut stats: libc::statfs = unsafe { std::mem::zeroed() };
    // SAFETY: the path is NUL-terminated, and `stats` outlives the call.
    let is_known = unsafe { libc::statfs(path.as_ptr(), &mut stats) } == 0;
    // SAFETY: `geteuid` has no preconditions.
    let is_root = unsafe { libc::geteuid() } == 0;
    // The integer types differ between C libraries.
    is_known && !is_root && i128::from(stats.f_type) == i128::from(libc::EXT4_SUPER_MAGIC)
}

/// Returns `None` if the file system reports no size.
fn statistics(path: &Path) -> io::Result<Option<libc::statvfs>> {
    let path = std::ffi::CString::new(path.as_os_str().as_bytes())?;
    // SAFETY: `statvfs` is plain old data, for which all zeros is a valid value.
    let mut stats: libc::statvfs = unsafe { std::mem::zeroed() };
    // SAFETY: the path is NUL-terminated, and `stats` outlives the call.
    if unsafe { libc::statvfs(path.as_ptr(), &mut stats) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok((stats.f_blocks > 0).then_some(stats))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_system_without_a_size_is_not_full() {
        assert_eq!(free_bytes(Path::new("/proc")).unwrap(), UNKNOWN_FREE_BYTES);
    }

    #[test]
    fn full_disk_names_what_it_lacks() {
        let check = |free_blocks, inodes, free_inodes, expected: &str| {
            // SAFETY: `statvfs` is plain old data, for which all zeros is a valid value.
            let mut stats: libc::statvfs = unsafe { std::mem::zeroed() };
            (stats.f_frsize, stats.f_bavail) = (512, free_blocks);
            (stats.f_files, stats.f_favail) = (inodes, free_inodes);
            assert_eq!(disk_full_error(&stats).to_string(), expected);
        };
        check(2, 9, 0, "disk full: no free inodes");
        check(2, 9, 1, "disk full: 1024 bytes free");
        check(2, 0, 0, "disk full: 1024 bytes free");
        check(0, 9, 0, "disk full: 0 bytes free");
    }

    #[test]
    fn failed_creation_reports_the_space_of_its_directory() {
        let dir = tempfile::tempdir().unwrap();
        let error = disk_error(Operation::Open, &dir.path().join("group/file"), libc::ENOSPC);
        assert!(matches!(error, Error::DiskFull { free_bytes: 1.. }), "{error}");
    }
}
