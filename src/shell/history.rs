//! Persistent command history. Passwords are redacted before a line is stored.

use std::fs::Permissions;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use reedline::{
    FileBackedHistory, History, HistoryItem, HistoryItemId, HistorySessionId, Result, SearchDirection,
    SearchQuery,
};
use tidemark_influxql::redact_passwords;

/// Maximum number of history entries.
const ENTRIES_MAX: usize = 10_000;

/// Returns `TIDEMARK_HISTORY` or `~/.tidemark_history`, or `None` if history should not be saved.
pub(crate) fn path() -> Option<PathBuf> {
    if let Some(env_path) = std::env::var_os("TIDEMARK_HISTORY") {
        return (!env_path.is_empty()).then(|| PathBuf::from(env_path));
    }
    std::env::var_os("HOME")
        .filter(|home| !home.is_empty())
        .map(|home| Path::new(&home).join(".tidemark_history"))
}

/// Opens the history file. Falls back to in-memory history if there is no path or it cannot be opened.
pub(crate) fn open(path: Option<&Path>) -> Box<dyn History> {
    let inner = path.and_then(|path| {
        let file = std::fs::OpenOptions::new().create(true).append(true).mode(0o600).open(path).ok()?;
        // The path may be a device such as /dev/null, whose mode must not change.
        if file.metadata().is_ok_and(|metadata| metadata.is_file()) {
            let _ = file.set_permissions(Permissions::from_mode(0o600));
        }
        FileBackedHistory::with_file(ENTRIES_MAX, path.to_owned()).ok()
    });
    Box::new(RedactingHistory(inner.unwrap_or_default()))
}

/// Returns all entries, oldest first.
pub(crate) fn lines(history: &dyn History) -> Vec<String> {
    let entries = history.search(SearchQuery::everything(SearchDirection::Forward, None)).unwrap_or_default();
    entries.into_iter().map(|item| item.command_line).collect()
}

/// Returns the line with passwords redacted, or `None` if it must not be stored at all.
fn sanitize(line: &str) -> Option<String> {
    let first = line.split_whitespace().next().unwrap_or_default();
    let is_secret = first.eq_ignore_ascii_case("auth");
    (!is_secret && !first.is_empty()).then(|| redact_passwords(line))
}

struct RedactingHistory(FileBackedHistory);

impl History for RedactingHistory {
    fn save(&mut self, mut item: HistoryItem) -> Result<HistoryItem> {
        match sanitize(&item.command_line) {
            Some(line) => {
                item.command_line = line;
                let saved = self.0.save(item)?;
                // Sync now, so that the history survives if the shell is killed.
                let _ = self.0.sync();
                Ok(saved)
            }
            None => Ok(item),
        }
    }

    fn load(&self, id: HistoryItemId) -> Result<HistoryItem> {
        self.0.load(id)
    }

    fn count(&self, query: SearchQuery) -> Result<i64> {
        self.0.count(query)
    }

    fn search(&self, query: SearchQuery) -> Result<Vec<HistoryItem>> {
        self.0.search(query)
    }

    fn update(&mut self, id: HistoryItemId, updater: &dyn Fn(HistoryItem) -> HistoryItem) -> Result<()> {
        self.0.update(id, updater)
    }

    fn clear(&mut self) -> Result<()> {
        self.0.clear()
    }

    fn delete(&mut self, id: HistoryItemId) -> Result<()> {
        self.0.delete(id)
    }

    fn sync(&mut self) -> std::io::Result<()> {
        self.0.sync()
    }

    fn session(&self) -> Option<HistorySessionId> {
        self.0.session()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_existing_history_becomes_private() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_permissions(Permissions::from_mode(0o644)).unwrap();
        open(Some(file.path()));
        assert_eq!(file.as_file().metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn passwords_are_not_stored() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("history");
        let mut history = open(Some(&file));
        for line in [
            "SHOW DATABASES",
            "auth me secret",
            "CREATE USER a WITH PASSWORD 'secret'",
            "set password for a = 'secret'",
        ] {
            history.save(HistoryItem::from_command_line(line)).unwrap();
        }
        let expected =
            ["SHOW DATABASES", "CREATE USER a WITH PASSWORD [REDACTED]", "set password for a = [REDACTED]"];
        assert_eq!(lines(history.as_ref()), expected);
        drop(history);
        let text = std::fs::read_to_string(&file).unwrap();
        assert!(text.contains("SHOW DATABASES") && !text.contains("secret"), "{text}");
        assert_eq!(lines(open(Some(&file)).as_ref()), expected);
    }
}
