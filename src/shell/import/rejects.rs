//! The `-rejects` file. Each rejected line follows a comment with the reason, so the file can be fixed and
//! imported again. Lines that may have been stored are commented out, so that they are not written twice.
//! The rejects of a CSV file are CSV, in which each row also follows the header of its table.

use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::rc::Rc;

use super::batch::Row;
use crate::connection::WriteTarget;
use crate::export::write_context;
use crate::output_file::{OutputFile, OutputKind};

/// Starts each physical line of a point that may have been stored.
pub(crate) const UNCONFIRMED_PREFIX: &str = "#? ";

pub(crate) struct Rejects {
    file: BufWriter<OutputFile>,
    /// The database and retention policy of the last line written.
    context: Option<(String, String)>,
    /// What precedes the first CSV row, until it is written.
    pub heading: String,
    /// The preamble of the last CSV row written.
    preamble: Rc<str>,
}

impl Rejects {
    /// Opens the file. Appends if the import is being resumed, and replaces it otherwise. `input` is the file
    /// being imported. If that is a pipe, its writer may be reading the old rejects, so they are kept.
    pub(crate) fn open(path: &Path, input: &Path, is_resumed: bool) -> io::Result<Self> {
        let file = match is_resumed {
            true => OutputKind::Rejects.append(path)?,
            false => OutputKind::Rejects.replace(path, !input.is_file())?,
        };
        Ok(Self {
            file: BufWriter::new(file),
            context: None,
            heading: String::new(),
            preamble: Rc::default(),
        })
    }

    pub(crate) fn add(&mut self, target: &WriteTarget, line: &[u8], reason: &str) -> io::Result<()> {
        let context = (target.database.clone(), target.retention_policy.clone());
        if self.context.as_ref() != Some(&context) {
            writeln!(self.file, "# DML")?;
            write_context(&mut self.file, &context.0, &context.1)?;
            self.context = Some(context);
        }
        self.write(line, reason)
    }

    pub(crate) fn add_row(&mut self, row: &Row, reason: &str) -> io::Result<()> {
        self.start_table(row)?;
        self.write(row.text.as_bytes(), reason)
    }

    /// Like [`add_unconfirmed`](Self::add_unconfirmed), for CSV.
    pub(crate) fn add_unconfirmed_rows(&mut self, rows: &[Row], reason: &str) -> io::Result<()> {
        rows.chunk_by(|one, next| one.preamble == next.preamble).try_for_each(|rows| {
            self.start_table(&rows[0])?;
            let text = String::from_iter(rows.iter().map(|row| row.text.as_str()));
            self.write(&comment_out(text.as_bytes()), reason)
        })
    }

    fn start_table(&mut self, row: &Row) -> io::Result<()> {
        if self.preamble != row.preamble {
            write!(self.file, "{}{}", std::mem::take(&mut self.heading), row.preamble)?;
            self.preamble = Rc::clone(&row.preamble);
        }
        Ok(())
    }

    fn write(&mut self, line: &[u8], reason: &str) -> io::Result<()> {
        for reason in reason.split(['\n', '\r']) {
            writeln!(self.file, "# error: {reason}")?;
        }
        self.file.write_all(line)?;
        if !line.ends_with(b"\n") {
            self.file.write_all(b"\n")?;
        }
        // Flush every line, because rejects are rare and must not be lost.
        self.file.flush()
    }

    /// Adds a batch of which the server has rejected an unknown part.
    pub(crate) fn add_unconfirmed(
        &mut self,
        target: &WriteTarget,
        lines: &[u8],
        reason: &str,
    ) -> io::Result<()> {
        self.add(target, &comment_out(lines), reason)
    }

    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

fn comment_out(lines: &[u8]) -> Vec<u8> {
    let lines = lines.split_inclusive(|byte| *byte == b'\n');
    Vec::from_iter(lines.flat_map(|line| [UNCONFIRMED_PREFIX.as_bytes(), line])).concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_can_be_imported_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("rejects");
        let mut rejects = Rejects::open(&path, Path::new("input"), false).unwrap();
        let target = WriteTarget { database: "d".into(), ..WriteTarget::default() };
        rejects.add(&target, b"m v=\n", "bad\nvery").unwrap();
        rejects.add(&target, b"m v=,", "bad").unwrap();
        rejects.add_unconfirmed(&target, b"m s=\"\nDDL\"\n", "some").unwrap();
        drop(rejects);
        assert_eq!(
            std::fs::read_to_string(path).unwrap(),
            "# DML\n# CONTEXT-DATABASE:d\n# CONTEXT-RETENTION-POLICY:\n# error: bad\n# error: very\nm v=\n\
             # error: bad\nm v=,\n# error: some\n#? m s=\"\n#? DDL\"\n"
        );
    }
}
