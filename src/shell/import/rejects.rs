//! The `-rejects` file. Each rejected line follows a comment with the reason, so the file can be fixed and
//! imported again.

use std::io::{self, BufWriter, Write};
use std::path::Path;

use crate::connection::WriteTarget;
use crate::export::write_context;
use crate::output_file::{OutputFile, OutputKind};

pub(crate) struct Rejects {
    file: BufWriter<OutputFile>,
    /// The database and retention policy of the last line written.
    context: Option<(String, String)>,
}

impl Rejects {
    /// Opens the file. Appends if the import is being resumed, and replaces it otherwise. `input` is the file
    /// being imported. If that is a pipe, its writer may be reading the old rejects, so they are kept.
    pub(crate) fn open(path: &Path, input: &Path, is_resumed: bool) -> io::Result<Self> {
        let file = match is_resumed {
            true => OutputKind::Rejects.append(path)?,
            false => OutputKind::Rejects.replace(path, !input.is_file())?,
        };
        Ok(Self { file: BufWriter::new(file), context: None })
    }

    pub(crate) fn add(&mut self, target: &WriteTarget, line: &[u8], reason: &str) -> io::Result<()> {
        let context = (target.database.clone(), target.retention_policy.clone());
        if self.context.as_ref() != Some(&context) {
            writeln!(self.file, "# DML")?;
            write_context(&mut self.file, &context.0, &context.1)?;
            self.context = Some(context);
        }
        for reason in reason.lines() {
            writeln!(self.file, "# {reason}")?;
        }
        self.file.write_all(line)?;
        if !line.ends_with(b"\n") {
            self.file.write_all(b"\n")?;
        }
        // Flush every line, because rejects are rare and must not be lost.
        self.file.flush()
    }

    pub(crate) fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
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
        drop(rejects);
        assert_eq!(
            std::fs::read_to_string(path).unwrap(),
            "# DML\n# CONTEXT-DATABASE:d\n# CONTEXT-RETENTION-POLICY:\n# bad\n# very\nm v=\n# bad\nm v=,\n"
        );
    }
}
