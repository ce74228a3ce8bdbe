//! Reloads a listener's `auth-file` when it changes, as collectd does.

use std::cell::{Cell, RefCell};
use std::time::{Duration, SystemTime};

use tidemark_runtime::Runtime;

use super::protection::Users;

/// The minimum interval between checks of the file.
const LOOKS_NS: u64 = 1_000_000_000;

/// How long datagrams wait for a check. The offload thread may be busy verifying passwords; after a timeout,
/// the next check picks up the change.
const WAIT: Duration = Duration::from_millis(100);

/// A file's modification time and length, or `None` if its metadata is unavailable.
type Stamp = Option<(SystemTime, u64)>;

/// Watches the auth file for one listener on one core. Checks happen only when datagrams arrive.
pub struct AuthFile {
    path: String,
    /// The stamp at the last read. `None` before the first check, which always reads the file.
    seen: RefCell<Option<Stamp>>,
    next_look_ns: Cell<u64>,
}

impl AuthFile {
    pub fn new(path: &str) -> Self {
        Self { path: path.to_owned(), seen: RefCell::default(), next_look_ns: Cell::default() }
    }

    /// Returns the new set of users if the file has changed.
    ///
    /// If the file is unreadable or invalid, logs a warning and returns an empty set. Checks at most once per
    /// second, on the offload thread.
    pub async fn changed(&self, runtime: &Runtime) -> Option<Users> {
        let now = runtime.monotonic_ns();
        if now < self.next_look_ns.get() {
            return None;
        }
        self.next_look_ns.set(now + LOOKS_NS);
        let (path, seen) = (self.path.clone(), *self.seen.borrow());
        let looking = runtime.offload(move || look(&path, seen));
        let waiting = async {
            runtime.sleep(WAIT).await;
            None
        };
        let (stamp, users) = futures_lite::future::or(looking, waiting).await??;
        *self.seen.borrow_mut() = Some(stamp);
        Some(users.unwrap_or_else(|error| {
            // Do not warn if the file has never existed, because it is optional.
            if stamp.is_some() || seen.is_some() {
                tracing::warn!(
                    file = self.path,
                    error,
                    "failed to load the collectd auth file; signed and encrypted data will be rejected"
                );
            }
            Users::default()
        }))
    }
}

/// Reads and parses the file, unless its stamp equals `last_stamp`.
fn look(path: &str, seen: Option<Stamp>) -> Option<(Stamp, Result<Users, String>)> {
    let stamp_of = |meta: std::fs::Metadata| Some((meta.modified().ok()?, meta.len()));
    let stamp = std::fs::metadata(path).ok().and_then(stamp_of);
    if seen == Some(stamp) {
        return None;
    }
    let text = std::fs::read(path).map_err(|error| error.to_string());
    Some((stamp, text.and_then(|text| Users::parse(&text))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_when_it_is_another_one_than_was_seen() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("users").display().to_string();
        let (missing, users) = look(&path, None).unwrap();
        assert!(missing.is_none() && users.is_err());
        assert!(look(&path, Some(missing)).is_none(), "the file is still missing");
        std::fs::write(&path, "alice: w0nderl4nd\n").unwrap();
        let (first, users) = look(&path, Some(missing)).unwrap();
        assert!(users.is_ok() && look(&path, Some(first)).is_none());
        std::fs::write(&path, "alice: w0nderl4nd\nbob\n").unwrap();
        let (second, users) = look(&path, Some(first)).unwrap();
        assert_eq!(users.err().as_deref(), Some("line 2 is not `user: password`"));
        std::fs::remove_file(&path).unwrap();
        assert!(look(&path, Some(second)).is_some_and(|(stamp, users)| stamp.is_none() && users.is_err()));
    }
}
