//! The messages of an import.

use std::io::Write;

/// Writes a line in the format of Go's standard logger.
pub(crate) fn log(out: &mut dyn Write, text: &str) {
    let now = chrono::Local::now().format("%Y/%m/%d %H:%M:%S");
    // A closed output stream must not stop the import.
    let _ = writeln!(out, "{now} {text}");
}
