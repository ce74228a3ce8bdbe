//! Imports line protocol, which may have the headings and statements of an export.
//!
//! With `-database`, `-newdb` or `-rp`, [`Destination`] first checks that the file leads nowhere else.
//! Statements before `# DML` are then executed, and later lines are batched by database and retention policy.

use std::io::{self, IsTerminal};
use std::path::Path;

use indicatif::ProgressBar;
use tidemark_cli::shell::Flags;
use tidemark_line_protocol::Precision;

use super::batch::Place;
use super::destination::Destination;
use super::heading::{Content, Heading, Section};
use super::input::{Input, format_path_error};
use super::lines::{self, LineKind, Lines};
use super::resume::{self, Position};
use super::source::Source;
use super::statements::{Outcome, StatementRunner};
use super::writer::Writer;
use super::{foreign, last_line, times};
use crate::error::{Error, Result};
use crate::session::Session;
use crate::{progress, text};

struct Import<'a> {
    writer: Writer<'a>,
    destination: Destination,
    statements: StatementRunner,
    /// True until the first point with `-newdb`. Its database is created then, unless the file has done so.
    may_lack_database: bool,
    section: Section,
    /// True if lines that are not valid UTF-8 are accepted (`-raw`).
    is_raw: bool,
}

pub(crate) fn run(
    session: &Session,
    flags: &Flags,
    input: Input,
    position: Position,
    precision: Option<Precision>,
) -> Result {
    let path = Path::new(&flags.path);
    if position.plan.is_some() {
        return Err(resume::mismatch(path, "-format csv: repeat its flags"));
    }
    let saved = position.precision.as_deref().and_then(Precision::from_token);
    if saved.zip(precision).is_some_and(|(saved, given)| saved != given) {
        return Err(resume::mismatch(path, "another -precision: omit the flag"));
    }
    let precision = saved.or(precision).unwrap_or_default();
    if precision == Precision::Auto {
        times::check_auto_is_supported(&session.connection)?;
    }
    let mut destination = Destination::new(flags);
    let mut source = open_checked(path, input, &mut destination)?;
    if position.has_begun() {
        source.skip_to(position.offset).map_err(|error| format_path_error(path, &error))?;
    }
    let mut import = Import {
        section: Section { is_dml: position.is_dml, has_statements: position.commands > 0 },
        writer: Writer::start(session, flags, position, precision, source.file_size)?,
        destination,
        statements: StatementRunner::default(),
        may_lack_database: !flags.newdb.is_empty(),
        is_raw: flags.raw,
    };
    let result = import.process_lines(&mut Lines::new(source));
    import.writer.finish(result)
}

/// Starts to read the input. Fails if it contradicts the destination that the user has named.
fn open_checked(path: &Path, mut input: Input, destination: &mut Destination) -> Result<Source> {
    let read_error = |error: io::Error| format_path_error(path, &error);
    if destination.is_restricted() {
        let check = |source: Source| {
            let bar = io::stderr().is_terminal().then(|| progress::import_bar(source.file_size));
            let bar = bar.unwrap_or_else(ProgressBar::hidden).with_message("checking the file");
            let checked = destination.check(Lines::new(source), |bytes| bar.set_position(bytes));
            bar.finish_and_clear();
            checked
        };
        if let Some(Err(error)) = input.preview(check).map_err(read_error)? {
            return Err(error.reword(|reason| format!("nothing was imported, because {reason}")));
        }
    }
    Ok(input.into_source().map_err(read_error)?)
}

impl Import<'_> {
    fn process_lines(&mut self, lines: &mut Lines) -> Result {
        let mut line = Vec::new();
        loop {
            let next = lines.next(&mut line);
            // Ctrl-C also ends the writer of a pipe, which must not pass for the end of the input.
            if self.writer.interrupt.is_set() {
                return Err("interrupted".into());
            }
            let Ok(Some(kind)) = next else {
                // The batch has only whole lines, also if a read error has cut the next one.
                self.writer.write_batch()?;
                return next
                    .map(drop)
                    .map_err(|error| Error::other(error).context("failed to read the import file"));
            };
            if let Some(error) = self.encoding_error(&line) {
                self.writer.write_batch()?;
                return Err(error.into());
            }
            let place = Place {
                first_line: self.writer.position.lines + 1,
                last_line: self.writer.position.lines + lines::physical_lines(&line),
                end_offset: lines.offset(),
            };
            let at_line = |error: Error| error.reword(|rest| format!("line {} {rest}", place.first_line));
            let content = self.section.read(&line);
            if !matches!(content, Content::Point) {
                self.note_export(&line, place.first_line);
            }
            self.destination.observe(&content, &line);
            match content {
                Content::Heading(heading) => {
                    // Flush first, because the buffered lines belong to the previous heading.
                    self.writer.write_batch()?;
                    self.apply_heading(heading).map_err(at_line)?;
                }
                Content::Nothing => {}
                Content::Point => self.add_to_batch(&line, kind, place)?,
                Content::Statements => {
                    let statements = self.destination.statements(&String::from_utf8_lossy(&line));
                    self.run_statements(&statements.map_err(at_line)?, place.first_line)?;
                }
                Content::Unknown => return Err(at_line(lines::explain_unknown_format(&line).into())),
            }
            self.writer.position.lines = place.last_line;
            if self.writer.advance(lines.offset(), self.section.is_dml)? {
                self.writer.bar.set_position(lines.source().bytes_read());
            }
        }
    }

    /// Recognizes an export by a line that is not a point, and warns if it ends within such a line.
    fn note_export(&mut self, line: &[u8], number: u64) {
        if line.ends_with(b"\n") {
            self.writer.position.is_export |= last_line::marks_export(line);
        } else if self.writer.position.is_export {
            self.writer.warn_of_cut(number, last_line::EXPORT_ENDING);
        }
    }

    /// Returns an error message if the line has an unsupported format, encoding or line terminator.
    fn encoding_error(&self, line: &[u8]) -> Option<String> {
        if let Some(advice) = (self.writer.position.lines == 0).then(|| foreign::describe(line)).flatten() {
            return Some(advice.to_owned());
        }
        if !self.is_raw && std::str::from_utf8(line).is_err() {
            let message = text::invalid_utf8_message(self.writer.position.lines + 1, line);
            return Some(format!("{message}, or use -raw to import the bytes unchanged"));
        }
        let has_bare_cr =
            !self.section.is_dml && line.trim_ascii().contains(&b'\r') && !lines::is_point(line);
        has_bare_cr.then(|| "the file uses CR line endings; convert it with `tr '\\r' '\\n'`".to_owned())
    }

    fn apply_heading(&mut self, heading: Heading) -> Result {
        self.writer.target_error = None;
        match heading {
            Heading::Ddl | Heading::Dml => {}
            Heading::Database(name) => self.writer.target.database = self.destination.database(&name)?,
            Heading::Policy(name) => self.writer.target.retention_policy = self.destination.policy(&name)?,
        }
        Ok(())
    }

    fn add_to_batch(&mut self, line: &[u8], kind: LineKind, place: Place) -> Result {
        if self.writer.target.database.is_empty() {
            return Err(format!(
                "line {} is line protocol, but no database is selected: use -database, or add `# \
                 DML` and `# CONTEXT-DATABASE: name` above it",
                place.first_line
            )
            .into());
        }
        if std::mem::take(&mut self.may_lack_database) {
            let outcome = self.statements.create_missing(
                self.writer.connection,
                &self.writer.target.database,
                self.destination.rp(),
            );
            self.record_outcome(place.first_line, outcome?);
        }
        if !line.ends_with(b"\n") && !self.writer.check_last_line(line, place.first_line)? {
            return Ok(());
        }
        if kind == LineKind::Terminated {
            self.writer.batch.add(line, place);
            return Ok(());
        }
        // Send an unterminated line alone, so that it cannot consume other lines.
        self.writer.write_batch()?;
        self.writer.batch.add(line, place);
        self.writer.write_batch()
    }

    fn run_statements(&mut self, statements: &[String], line: u64) -> Result {
        self.writer.position.commands += 1;
        for statement in statements {
            let outcome = self.statements.run(self.writer.connection, statement);
            self.record_outcome(line, outcome?);
        }
        Ok(())
    }

    fn record_outcome(&mut self, line: u64, outcome: Outcome) {
        match outcome {
            Outcome::Succeeded => {}
            Outcome::Skipped(note) | Outcome::Dropped(note) => {
                self.writer.warn(&format!("note: line {line}: {note}"))
            }
            Outcome::Failed(error) => {
                self.writer.position.failed_commands += 1;
                self.writer.warn(&format!("error: line {line}: {error}"));
            }
        }
    }
}
