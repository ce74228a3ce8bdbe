//! Error handling for the output of the `inspect` subcommands.

use std::io;

use tidemark_cli::errln;

use crate::Result;

/// Converts an output error to a message. Ignores a broken pipe, because the reader may exit early.
pub(crate) fn ignore_broken_pipe(written: io::Result<()>) -> Result<()> {
    match written {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(format!("failed to write output: {error}"))
        }
        _ => Ok(()),
    }
}

/// Prints and counts corruption as it is found.
#[derive(Debug, Default)]
pub(crate) struct CorruptionLog(pub u64);

impl CorruptionLog {
    pub(crate) fn report(&mut self, corruption: impl std::fmt::Display) {
        self.0 += 1;
        errln!("corrupt: {corruption}");
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0 == 0
    }
}
