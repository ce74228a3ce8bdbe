//! The PID file.

use std::fs::{self, File, OpenOptions};
use std::io::{Read, Seek, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use tidemark_runtime::PlainError;

/// Longer than any process ID with its line ending.
const PID_BYTES_MAX: u64 = 16;

/// A PID file that stays locked while the server runs and is removed on drop.
pub(crate) struct Pidfile {
    path: PathBuf,
    locked_file: File,
}

impl Pidfile {
    /// Writes the PID file, replacing a stale one. Fails if a running server holds it, if it is a symbolic
    /// link, or if it contains anything but a process ID.
    pub(crate) fn write(path: &Path) -> Result<Self, PlainError> {
        let with_path = |error: std::io::Error| format!("write pid file: {}: {error}", path.display());
        if let Some(parent) = path.parent() {
            fs::create_dir_all(parent).map_err(with_path)?;
        }
        let not_pidfile_error =
            || format!("{} exists and is not a pid file; choose another path", path.display());
        if fs::symlink_metadata(path).is_ok_and(|metadata| !metadata.is_file()) {
            return Err(not_pidfile_error().into());
        }
        let mut options = OpenOptions::new();
        options.create(true).truncate(false).read(true).write(true).custom_flags(libc::O_NOFOLLOW);
        let mut file = options.open(path).map_err(with_path)?;
        // SAFETY: the descriptor is open as long as `file`.
        if unsafe { libc::flock(file.as_raw_fd(), libc::LOCK_EX | libc::LOCK_NB) } != 0 {
            return Err(format!("the pid file {} is locked by a running server", path.display()).into());
        }
        let mut content = Vec::new();
        let length = (&file).take(PID_BYTES_MAX).read_to_end(&mut content).map_err(with_path)?;
        // The file is not synced, so a power failure can leave zeros in place of the digits.
        let is_pid = content.trim_ascii().iter().all(|&byte| byte.is_ascii_digit() || byte == 0);
        if length as u64 == PID_BYTES_MAX || !is_pid {
            return Err(not_pidfile_error().into());
        }
        file.set_len(0).and_then(|()| file.rewind()).map_err(with_path)?;
        match file.write_all(std::process::id().to_string().as_bytes()) {
            // The server must start, so that the operator can drop data.
            Err(error) if error.kind() == std::io::ErrorKind::StorageFull => {
                tracing::warn!("{}", with_path(error))
            }
            written => written.map_err(with_path)?,
        }
        Ok(Self { path: path.to_owned(), locked_file: file })
    }
}

impl Drop for Pidfile {
    fn drop(&mut self) {
        // Another process may have replaced the file.
        let inode = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
        if fs::symlink_metadata(&self.path).map(inode).ok() == self.locked_file.metadata().map(inode).ok() {
            let _ = fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pid_file_of_running_server_is_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("run/pid");
        let first = Pidfile::write(&path).unwrap();
        assert!(
            Pidfile::write(&path)
                .is_err_and(|error| error.to_string().contains("is locked by a running server"))
        );
        assert_eq!(fs::read_to_string(&path).unwrap(), std::process::id().to_string());
        drop(first);
        assert!(!path.exists());
        // A stale file from a killed server is replaced.
        fs::write(&path, "123456789012").unwrap();
        let next = Pidfile::write(&path).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), std::process::id().to_string());
        drop(next);
    }

    #[test]
    fn zero_filled_pid_file_is_replaced() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), [0; 5]).unwrap();
        let _pidfile = Pidfile::write(file.path()).unwrap();
        assert_eq!(fs::read_to_string(file.path()).unwrap(), std::process::id().to_string());
    }
}
