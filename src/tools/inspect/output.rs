//! Error handling for the output of the `inspect` subcommands.

use std::cell::Cell;
use std::io;
use std::path::{Path, PathBuf};

use tidemark_cli::errln;
use tidemark_engine::Error;
use tidemark_engine::journal::Corruption;

use crate::Result;

/// Converts an output error to a message. Ignores a broken pipe, because the reader may exit early.
pub(crate) fn ignore_broken_pipe(written: io::Result<()>) -> Result<()> {
    match written {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(format!("failed to write output: {error}").into())
        }
        _ => Ok(()),
    }
}

/// Prints and counts corruption as it is found.
pub(crate) struct CorruptionLog {
    /// The directory to which the paths in errors are relative.
    root: PathBuf,
    pub count: Cell<u64>,
}

impl CorruptionLog {
    pub(crate) fn new(root: &Path) -> Self {
        Self { root: root.to_owned(), count: Cell::new(0) }
    }

    pub(crate) fn report(&self, corruption: impl std::fmt::Display) {
        self.count.update(|count| count + 1);
        errln!("corrupt: {corruption}");
    }

    /// Reports the corrupt records of a journal or WAL under `dir`.
    pub(crate) fn report_records(&self, dir: &Path, corruptions: &[Corruption]) {
        for Corruption { file, offset, reason, .. } in corruptions {
            self.report(format!("{} at byte {offset}: {reason}", dir.join(file).display()));
        }
    }

    /// Returns the value of a read, or reports its error.
    pub(crate) fn check<T>(&self, result: Result<T, Error>) -> Option<T> {
        result.map_err(|error| self.report(self.describe(error))).ok()
    }

    /// Formats an error, with the full path of its file.
    pub(crate) fn describe(&self, error: Error) -> String {
        match error {
            Error::Corrupted { file, offset, what } => {
                format!("{} at byte {offset}: {what}", self.path(&file))
            }
            Error::Io { operation, path, errno } => {
                Error::Io { operation, path: self.path(&path), errno }.to_string()
            }
            error => error.to_string(),
        }
    }

    /// Returns the path of a file for messages. The files of a snapshot are links into its repository.
    pub(crate) fn path(&self, file: &str) -> String {
        let path = if Path::new(file).starts_with(&self.root) { file.into() } else { self.root.join(file) };
        path.read_link().unwrap_or(path).display().to_string()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count.get() == 0
    }
}
