//! Saves values that cannot be imported as line protocol, with the reason in a preceding comment.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use tidemark_engine::model::Value;
use tidemark_line_protocol::format::{put_field_key, put_value};

use super::source::SourceGroup;

/// Writes skipped values to a file, which is created on first use.
pub(crate) struct SkippedWriter {
    /// `None` discards the values.
    path: Option<PathBuf>,
    file: Option<BufWriter<File>>,
    /// The reason most recently written. It is not repeated for consecutive values.
    last_reason: String,
    line: Vec<u8>,
}

impl SkippedWriter {
    pub(crate) fn new(path: Option<&Path>) -> Self {
        Self { path: path.map(Path::to_owned), file: None, last_reason: String::new(), line: Vec::new() }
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
        if let (None, Some(path)) = (&self.file, &self.path) {
            let mut file = BufWriter::new(File::create(path)?);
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
        match self.file {
            Some(file) => file.into_inner().map_err(io::IntoInnerError::into_error)?.sync_all(),
            None => Ok(()),
        }
    }
}
