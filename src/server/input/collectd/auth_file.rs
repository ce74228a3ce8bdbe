//! Reloads a listener's `auth-file` when it changes, as collectd does.

use std::cell::{Cell, RefCell};
use std::time::{Duration, SystemTime};

use tidemark_runtime::{PlainError, Runtime};

use super::protection::Users;

/// The minimum interval between checks of the file.
const CHECK_INTERVAL_NS: u64 = 1_000_000_000;

/// How long datagrams wait for a check. Checks run on a thread for blocking work, which may be busy verifying
/// passwords. After a timeout, the next check picks up the change.
const CHECK_TIMEOUT: Duration = Duration::from_millis(100);

/// A file's modification time and length, or `None` if its metadata is unavailable.
type FileStamp = Option<(SystemTime, u64)>;

/// Watches the auth file for one listener on one core. Checks happen only when datagrams arrive.
pub(crate) struct AuthFile {
    path: String,
    /// The file's modification time and length at the last read. `None` before the first check, which always
    /// reads the file.
    last_stamp: RefCell<Option<FileStamp>>,
    next_check_ns: Cell<u64>,
}

impl AuthFile {
    pub(crate) fn new(path: &str) -> Self {
        Self { path: path.to_owned(), last_stamp: RefCell::default(), next_check_ns: Cell::default() }
    }

    /// Returns the new set of users if the file has changed.
    ///
    /// If the file is unreadable or invalid, logs a warning and returns an empty set. Checks at most once per
    /// second, on the helper thread.
    pub(crate) async fn reload_if_changed(&self, runtime: &Runtime) -> Option<Users> {
        let now = runtime.monotonic_ns();
        if now < self.next_check_ns.get() {
            return None;
        }
        self.next_check_ns.set(now + CHECK_INTERVAL_NS);
        let (path, last_stamp) = (self.path.clone(), *self.last_stamp.borrow());
        let check = runtime.offload(move || read_if_changed(&path, last_stamp));
        let (stamp, users) = runtime.timeout(CHECK_TIMEOUT, check).await.flatten()??;
        *self.last_stamp.borrow_mut() = Some(stamp);
        Some(users.unwrap_or_else(|error| {
            // Do not warn if the file has never existed, because it is optional.
            if stamp.is_some() || last_stamp.is_some() {
                tracing::warn!(
                    file = self.path,
                    error = error.to_string(),
                    "failed to load the collectd auth file; signed and encrypted data will be rejected"
                );
            }
            Users::default()
        }))
    }
}

/// Reads and parses the file, unless its stamp equals `last_stamp`.
fn read_if_changed(
    path: &str,
    last_stamp: Option<FileStamp>,
) -> Option<(FileStamp, Result<Users, PlainError>)> {
    let to_stamp = |meta: std::fs::Metadata| Some((meta.modified().ok()?, meta.len()));
    let stamp = std::fs::metadata(path).ok().and_then(to_stamp);
    if last_stamp == Some(stamp) {
        return None;
    }
    let text = std::fs::read(path).map_err(PlainError::new);
    Some((stamp, text.and_then(|text| Users::parse(&text))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_reread_only_after_it_changes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("users").display().to_string();
        let (missing_stamp, users) = read_if_changed(&path, None).unwrap();
        assert!(missing_stamp.is_none() && users.is_err());
        assert!(read_if_changed(&path, Some(missing_stamp)).is_none(), "the file is still missing");
        std::fs::write(&path, "alice: w0nderl4nd\n").unwrap();
        let (first_stamp, users) = read_if_changed(&path, Some(missing_stamp)).unwrap();
        assert!(users.is_ok() && read_if_changed(&path, Some(first_stamp)).is_none());
        std::fs::write(&path, "alice: w0nderl4nd\nbob\n").unwrap();
        let (second_stamp, users) = read_if_changed(&path, Some(first_stamp)).unwrap();
        assert_eq!(users.err(), Some("line 2 is not `user: password`".into()));
        std::fs::remove_file(&path).unwrap();
        assert!(
            read_if_changed(&path, Some(second_stamp))
                .is_some_and(|(stamp, users)| stamp.is_none() && users.is_err())
        );
    }
}
