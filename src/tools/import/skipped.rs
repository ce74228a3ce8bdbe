//! Saves values that cannot be imported as line protocol, with the reason in a preceding comment.

use std::fs::File;
use std::io::{self, BufWriter, ErrorKind, Write};
use std::path::{Path, PathBuf};

use tidemark_cli::outln;
use tidemark_line_protocol::format::{put_field_key, put_value};
use tidemark_model::Value;

use super::source::SourceGroup;
use crate::common::file_owner::{Owner, give_away};
use crate::common::owned_dir::private_file;
use crate::{Result, failed_to};

/// Writes skipped values to a file, which is created on first use.
pub(crate) struct SkippedWriter {
    path: PathBuf,
    file: Option<BufWriter<File>>,
    /// The reason most recently written. It is not repeated for consecutive values.
    last_reason: String,
    line: Vec<u8>,
}

impl SkippedWriter {
    pub(crate) fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), file: None, last_reason: String::new(), line: Vec::new() }
    }

    /// Appends one value. `point` is its series key, field name and timestamp.
    pub(crate) fn add(
        &mut self,
        group: &SourceGroup,
        point: (&[u8], &[u8], i64),
        value: &Value,
        reason: &str,
    ) -> io::Result<()> {
        let (series, field, time) = point;
        if self.file.is_none() {
            let mut file = BufWriter::new(File::create(&self.path)?);
            writeln!(file, "# DML\n# CONTEXT-DATABASE:{}", group.database)?;
            writeln!(file, "# CONTEXT-RETENTION-POLICY:{}", group.policy)?;
            self.file = Some(file);
        }
        let Some(file) = &mut self.file else { return Ok(()) };
        if self.last_reason != reason {
            writeln!(file, "# {}", reason.replace(['\n', '\r'], " "))?;
            reason.clone_into(&mut self.last_reason);
        }
        self.line.clear();
        self.line.extend_from_slice(series);
        self.line.push(b' ');
        put_field_key(&mut self.line, field);
        self.line.push(b'=');
        match value {
            // Line protocol cannot represent NaN or infinity.
            Value::Float(value) if !value.is_finite() => write!(self.line, "{value}")?,
            value => put_value(&mut self.line, value),
        }
        writeln!(self.line, " {time}")?;
        file.write_all(&self.line)
    }

    pub(crate) fn finish(self) -> io::Result<()> {
        self.file.map_or(Ok(()), |mut file| file.flush())
    }
}

/// The file in which a run collects the values that its tasks have skipped.
pub(super) struct SkippedFile {
    path: PathBuf,
    owner: Option<Owner>,
    file: Option<File>,
}

impl SkippedFile {
    /// On first use, it creates `NAME.txt` at `path`, or the first of `NAME.1.txt`, `NAME.2.txt` and so on
    /// that does not exist. A user may have edited the file of an earlier run.
    pub(super) fn new(path: PathBuf, owner: Option<Owner>) -> Self {
        Self { path, owner, file: None }
    }

    /// Durably moves the values of a task here. Does nothing if `list` does not exist.
    pub(super) fn take(&mut self, list: &Path) -> Result<()> {
        let mut input = match File::open(list) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            result => result.map_err(failed_to("open", list))?,
        };
        let mut file = self.file.take().map_or_else(|| self.create(), Ok)?;
        io::copy(&mut input, &mut file)
            .and_then(|_| file.sync_all())
            .map_err(failed_to("write", &self.path))?;
        self.file = Some(file);
        std::fs::remove_file(list).map_err(failed_to("delete", list))
    }

    fn create(&mut self) -> Result<File> {
        let numbered = (1..).map(|number| self.path.with_extension(format!("{number}.txt")));
        let unused =
            [self.path.clone()].into_iter().chain(numbered).find(|it| it.symlink_metadata().is_err());
        self.path = unused.unwrap_or_default();
        let file =
            private_file().create_new(true).open(&self.path).map_err(failed_to("create", &self.path))?;
        outln!("skipped values and the reasons are listed in {}", self.path.display());
        give_away(self.owner, &self.path).map(|()| file)
    }
}
