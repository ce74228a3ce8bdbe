//! Implements `-import`, which loads an `influx_inspect` export or any other line protocol file.
//!
//! 1. [`input`] opens the file or pipe, [`source`] decodes it, and [`lines`] splits it into lines.
//! 2. With `-database` or `-newdb`, [`destination`] first checks that the file leads nowhere else.
//! 3. Statements before `# DML` are executed. Later lines are batched by database and retention policy.
//! 4. [`delivery`] writes each batch, and [`report`] finds the lines that the server has rejected. They are
//!    printed, or saved by [`rejects`].
//! 5. With `-resume`, [`resume`] saves the acknowledged position after every batch.
//!
//! Lines are sent in the order of the file, and never again once the server has acknowledged them. A request
//! that cannot be repeated is in doubt from before it is sent until its outcome is known, and a resumed
//! import reports such lines instead of sending them.

mod batch;
mod delivery;
mod destination;
mod heading;
mod input;
mod lines;
mod rejects;
mod report;
mod resume;
mod source;
mod statements;

use std::io::{self, IsTerminal, Write};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use tidemark_cli::shell::Flags;
use tidemark_line_protocol::Precision;

use super::connection::{Connection, WriteTarget};
use super::error::{Error, Result};
use super::interrupt::Interrupt;
use super::session::Session;
use super::{progress, text};
use batch::{Batch, Place};
use delivery::Delivery;
use destination::Destination;
use heading::{Content, Heading, Section};
use input::Input;
use lines::{LineKind, Lines};
use rejects::{Rejects, UNCONFIRMED_PREFIX};
use resume::Position;
use source::Source;
use statements::{Outcome, StatementRunner};

/// Number of lines between status messages, as in `influx`.
const STATUS_LINES: u64 = 100_000;

/// The state of a running import.
struct Import<'a> {
    connection: &'a Connection,
    /// Set by the first Ctrl-C, which lets the current request finish.
    interrupt: Interrupt,
    destination: Destination,
    target: WriteTarget,
    /// Why the server accepts no writes to `target`. Lines fail without a request until the next heading.
    target_error: Option<String>,
    points_per_second: u64,
    rejects: Option<Rejects>,
    /// The import's offset and counters, which are saved to the resume file.
    position: Position,
    resume_path: Option<std::path::PathBuf>,
    /// True if the position is saved with every batch (`-resume`), and not only when the import stops.
    is_resumable: bool,
    batch: Batch,
    statements: StatementRunner,
    /// True until the first point with `-newdb`. Its database is created then, unless the file has done so.
    may_lack_database: bool,
    section: Section,
    /// True if lines that are not valid UTF-8 are accepted (`-raw`).
    is_raw: bool,
    started: Instant,
    /// When the last batch finished, or when the import started. Used to enforce `-pps`.
    last_write: Instant,
    bar: Option<ProgressBar>,
    /// Number of points processed when the position was last saved.
    points_saved: u64,
    /// Number of points inserted before this import was resumed.
    inserted_before: u64,
}

/// Imports the file given by `-path`.
pub(crate) fn run(session: &Session, flags: &Flags) -> Result {
    if flags.path.is_empty() {
        return Err("file argument required".into());
    }
    let path = Path::new(&flags.path);
    let is_stdin = flags.path == "-";
    if flags.resume && is_stdin {
        return Err("cannot use -resume when importing from standard input".into());
    }
    let identity = if is_stdin {
        None
    } else {
        Some(resume::identity(path).map_err(|error| format_path_error(path, &error))?)
    };
    let resume_path = identity.as_ref().map(|_| resume::path_for(path));
    let mut position = match (&resume_path, &identity) {
        (Some(resume_path), Some(identity)) if flags.resume => resume::load(resume_path, identity)?,
        _ => Position::default(),
    };
    position.identity = identity.unwrap_or_default();
    let mut destination = Destination::new(flags);
    let is_resumed = position.has_begun();
    if is_resumed && !destination.continues(&position) {
        return Err(format!(
            "the interrupted import had another -database or -newdb: repeat its flags, or delete {} to start \
             over",
            resume::path_for(path).display()
        )
        .into());
    }
    let precision = match position.precision.take() {
        Some(saved) if flags.precision.is_empty() => saved,
        Some(saved)
            if Precision::from_token(&saved) != Precision::from_token(&session.settings.precision) =>
        {
            return Err(format!(
                "the interrupted import had another -precision: omit the flag, or delete {} to start over",
                resume::path_for(path).display()
            )
            .into());
        }
        _ => session.settings.precision.clone(),
    };
    position.precision = Some(precision.clone());
    position.newdb.clone_from(&flags.newdb);
    if position.database.is_empty() {
        destination.name().clone_into(&mut position.database);
    }
    let mut source = open_checked(path, flags.compressed, &mut destination)?;
    // Until here, Ctrl-C simply ends the process.
    let on_first = || log(&mut io::stderr(), "note: stopping after the current request; Ctrl-C abandons it");
    let interrupt = session.interrupt.listen_for_second(on_first).map_err(Error::other)?;
    if is_resumed {
        source.skip_to(position.offset).map_err(|error| format_path_error(path, &error))?;
        log(&mut io::stdout(), &format!("Resuming after {} lines", position.lines));
    }
    let input = if is_stdin { Path::new("/dev/stdin") } else { path };
    let rejects = match flags.rejects.as_str() {
        "" => None,
        name if is_same_file(Path::new(name), input) => {
            return Err(format!("{name} is the file being imported: choose a different -rejects path").into());
        }
        name => Some(
            Rejects::open(Path::new(name), input, is_resumed).map_err(|error| format!("{name}: {error}"))?,
        ),
    };
    let show_progress = io::stderr().is_terminal();
    let mut import = Import {
        connection: &session.connection,
        interrupt,
        target: WriteTarget {
            database: position.database.clone(),
            retention_policy: position.retention_policy.clone(),
            precision,
            consistency: session.settings.consistency.clone(),
        },
        destination,
        target_error: None,
        points_per_second: flags.pps.max(0) as u64,
        rejects,
        inserted_before: position.inserted,
        section: Section { is_dml: position.is_dml, has_statements: position.commands > 0 },
        position,
        resume_path,
        is_resumable: flags.resume,
        batch: Batch::default(),
        statements: StatementRunner::default(),
        may_lack_database: !flags.newdb.is_empty(),
        is_raw: flags.raw,
        started: Instant::now(),
        last_write: Instant::now(),
        bar: show_progress.then(|| progress::import_bar(source.file_size)),
        points_saved: 0,
    };
    let result = import.process_lines(&mut Lines::new(source));
    import.finish(result)
}

/// Opens the input. Fails if it contradicts the database that the user has named.
fn open_checked(path: &Path, is_compressed: bool, destination: &mut Destination) -> Result<Source> {
    let read_error = |error: io::Error| format_path_error(path, &error);
    let mut input = Input::open(path, is_compressed).map_err(read_error)?;
    if !destination.name().is_empty() {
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

fn rejects_error(error: io::Error) -> Error {
    Error::other(error).context("failed to write the rejects file")
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    let inode = |path| {
        let metadata = std::fs::metadata(path).ok().filter(|metadata| metadata.is_file())?;
        Some((metadata.dev(), metadata.ino()))
    };
    inode(one).is_some_and(|one| Some(one) == inode(other))
}

fn format_path_error(path: &Path, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => format!("open {}: no such file or directory", path.display()),
        _ => format!("failed to read {}: {error}", path.display()),
    }
}

impl Import<'_> {
    fn process_lines(&mut self, lines: &mut Lines) -> Result {
        let mut line = Vec::new();
        loop {
            let next = lines.next(&mut line);
            // Ctrl-C also ends the writer of a pipe, which must not pass for the end of the input.
            if self.interrupt.is_set() {
                return Err("interrupted".into());
            }
            let Ok(Some(kind)) = next else {
                // The batch has only whole lines, also if a read error has cut the next one.
                self.write_batch()?;
                return next
                    .map(drop)
                    .map_err(|error| Error::other(error).context("failed to read the import file"));
            };
            if let Some(error) = self.encoding_error(&line) {
                self.write_batch()?;
                return Err(error.into());
            }
            let place = Place {
                first_line: self.position.lines + 1,
                last_line: self.position.lines + lines::physical_lines(&line),
                end_offset: lines.offset(),
            };
            let at_line = |error: Error| error.reword(|rest| format!("line {} {rest}", place.first_line));
            match self.section.read(&line) {
                Content::Heading(heading) => {
                    // Flush first, because the buffered lines belong to the previous heading.
                    self.write_batch()?;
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
            self.position.lines = place.last_line;
            if self.batch.is_full() {
                self.write_batch()?;
                self.log_status();
            }
            if self.batch.is_empty() {
                self.checkpoint(lines)?;
            }
        }
    }

    /// Returns an error message if the line has an unsupported encoding or line terminator.
    fn encoding_error(&self, line: &[u8]) -> Option<String> {
        if !self.is_raw && std::str::from_utf8(line).is_err() {
            let message = text::invalid_utf8_message(self.position.lines + 1, line);
            return Some(format!("{message}, or use -raw to import the bytes unchanged"));
        }
        let has_bare_cr =
            !self.section.is_dml && line.trim_ascii().contains(&b'\r') && !lines::is_point(line);
        has_bare_cr.then(|| "the file uses CR line endings; convert it with `tr '\\r' '\\n'`".to_owned())
    }

    fn apply_heading(&mut self, heading: Heading) -> Result {
        self.target_error = None;
        match heading {
            Heading::Ddl | Heading::Dml => {}
            Heading::Database(name) => self.target.database = self.destination.database(&name)?,
            Heading::Policy(name) => self.target.retention_policy = name,
        }
        Ok(())
    }

    fn add_to_batch(&mut self, line: &[u8], kind: LineKind, place: Place) -> Result {
        if self.target.database.is_empty() {
            return Err(format!(
                "line {} is line protocol, but no database is selected: use -database, or add `# \
                 DML` and `# CONTEXT-DATABASE: name` above it",
                place.first_line
            )
            .into());
        }
        if std::mem::take(&mut self.may_lack_database) {
            let outcome = self.statements.create_missing(self.connection, &self.target.database);
            self.record_outcome(place.first_line, outcome?);
        }
        if kind == LineKind::Terminated {
            self.batch.add(line, place);
            return Ok(());
        }
        // Send an unterminated line alone, so that it cannot consume other lines.
        self.write_batch()?;
        self.batch.add(line, place);
        self.write_batch()
    }

    /// Records that the server has acknowledged everything up to `offset`, which is the end of line `line`.
    fn acknowledge(&mut self, offset: u64, line: u64, is_dml: bool) {
        (self.position.offset, self.position.acknowledged_lines) = (offset, line);
        self.position.is_dml = is_dml;
        self.position.database.clone_from(&self.target.database);
        self.position.retention_policy.clone_from(&self.target.retention_policy);
    }

    /// Records that the server has acknowledged every line read so far, and updates the progress bar. With
    /// `-resume`, also saves the position.
    fn checkpoint(&mut self, lines: &Lines) -> Result {
        self.acknowledge(lines.offset(), self.position.lines, self.section.is_dml);
        if let Some(bar) = &self.bar {
            bar.set_position(lines.source().bytes_read());
            let inserted = self.position.inserted - self.inserted_before;
            bar.set_message(progress::import_message(inserted, self.started.elapsed()));
        }
        // Save only after a batch, not after every comment line.
        let points = self.position.inserted + self.position.failed;
        if self.is_resumable && points > self.points_saved {
            self.points_saved = points;
            self.save_position()?;
        }
        Ok(())
    }

    fn save_position(&self) -> Result {
        self.save(&self.position)
    }

    fn save(&self, position: &Position) -> Result {
        match &self.resume_path {
            Some(path) => Ok(resume::save(path, position).map_err(|error| format_path_error(path, &error))?),
            None => Ok(()),
        }
    }

    fn run_statements(&mut self, statements: &[String], line: u64) -> Result {
        self.position.commands += 1;
        for statement in statements {
            let outcome = self.statements.run(self.connection, statement);
            self.record_outcome(line, outcome?);
        }
        Ok(())
    }

    fn record_outcome(&mut self, line: u64, outcome: Outcome) {
        match outcome {
            Outcome::Succeeded => {}
            Outcome::Skipped(note) | Outcome::Dropped(note) => {
                self.warn(&format!("note: line {line}: {note}"))
            }
            Outcome::Failed(error) => {
                self.position.failed_commands += 1;
                self.warn(&format!("error: line {line}: {error}"));
            }
        }
    }

    fn write_batch(&mut self) -> Result {
        if self.batch.is_empty() {
            return Ok(());
        }
        self.throttle()?;
        let batch = std::mem::take(&mut self.batch);
        let in_doubt =
            batch.places.partition_point(|place| place.end_offset <= self.position.in_doubt_offset);
        if in_doubt > 0 {
            let reason = "not sent again, because the interrupted import may have stored them".to_owned();
            self.record_delivery(&batch, 0..in_doubt, Delivery::Unconfirmed(reason))?;
        }
        let written = self.write_lines(&batch, in_doubt..batch.len());
        self.last_write = Instant::now();
        written
    }

    fn write_lines(&mut self, batch: &Batch, lines: Range<usize>) -> Result {
        if lines.is_empty() {
            return Ok(());
        }
        let delivery = match &self.target_error {
            Some(reason) => Delivery::BadTarget(reason.clone()),
            None => self.send(batch, lines.clone()).inspect_err(|_| self.position.in_doubt_offset = 0)?,
        };
        self.record_delivery(batch, lines, delivery)
    }

    /// Sends a range of lines, and first marks them as in doubt if they cannot be repeated. After an error,
    /// they can be sent again.
    fn send(&mut self, batch: &Batch, lines: Range<usize>) -> Result<Delivery> {
        let is_repeatable = delivery::is_repeatable(batch.text(lines.clone()));
        self.position.in_doubt_offset =
            if is_repeatable { 0 } else { batch.places[lines.end - 1].end_offset };
        // The mark is on disk only during a request, so a kill between attempts skips nothing.
        let mark_in_doubt = |is_in_doubt: bool| match (self.is_resumable && !is_repeatable, is_in_doubt) {
            (false, _) => Ok(()),
            (true, true) => self.save(&self.position),
            (true, false) => self.save(&Position { in_doubt_offset: 0, ..self.position.clone() }),
        };
        let before_retry = |wait, note: Option<String>| {
            if let Some(note) = note {
                self.warn(&note);
            }
            self.wait(wait)
        };
        delivery::deliver(
            self.connection,
            &self.target,
            batch,
            lines,
            is_repeatable,
            mark_in_doubt,
            before_retry,
        )
    }

    /// Counts and reports a range of lines, and advances the position.
    fn record_delivery(&mut self, batch: &Batch, lines: Range<usize>, delivery: Delivery) -> Result {
        let (first, last) = (batch.places[lines.start], batch.places[lines.end - 1]);
        let failed = match delivery {
            Delivery::TooLarge => {
                let middle = lines.start.midpoint(lines.end);
                self.write_lines(batch, lines.start..middle)?;
                return self.write_lines(batch, middle..lines.end);
            }
            Delivery::InDoubt(reason) => {
                return Err(format!(
                    "failed to write a batch: {reason}; lines {} to {} may be stored, and are not sent \
                     again, because those without a timestamp would be stored twice",
                    first.first_line, last.last_line
                )
                .into());
            }
            Delivery::Stored(rejected) => {
                for (index, reason) in &rejected {
                    self.reject(batch, lines.start + index, reason)?;
                }
                rejected.len()
            }
            Delivery::Unconfirmed(reason) => {
                let mut text = format!(
                    "error: lines {} to {}: {reason}, so all count as failed",
                    first.first_line, last.last_line
                );
                if let Some(rejects) = &mut self.rejects {
                    rejects
                        .add_unconfirmed(&self.target, batch.text(lines.clone()), &reason)
                        .map_err(rejects_error)?;
                    text += &format!(
                        "; to import some again, remove their {UNCONFIRMED_PREFIX:?} in the rejects file"
                    );
                }
                self.warn(&text);
                lines.len()
            }
            Delivery::BadTarget(reason) => {
                if self.target_error.replace(reason.clone()).is_none() {
                    self.warn(&format!(
                        "error: line {}: {reason}; skipping the points for it",
                        first.first_line
                    ));
                }
                if let Some(rejects) = &mut self.rejects {
                    rejects.add(&self.target, batch.text(lines.clone()), &reason).map_err(rejects_error)?;
                }
                lines.len()
            }
        };
        self.position.failed += failed as u64;
        self.position.inserted += (lines.len() - failed) as u64;
        self.acknowledge(last.end_offset, last.last_line, true);
        Ok(())
    }

    /// Saves a rejected line with `-rejects`, and prints it otherwise.
    fn reject(&mut self, batch: &Batch, index: usize, reason: &str) -> Result {
        if let Some(rejects) = &mut self.rejects {
            return rejects.add(&self.target, batch.line(index), reason).map_err(rejects_error);
        }
        let (number, text) = (batch.places[index].first_line, String::from_utf8_lossy(batch.line(index)));
        self.warn(&format!("error: line {number}: {reason}: {}", text.trim_end()));
        Ok(())
    }

    /// Sleeps as long as needed to respect `-pps`.
    fn throttle(&mut self) -> Result {
        if self.points_per_second == 0 || self.target_error.is_some() {
            return Ok(());
        }
        let batch_interval = Duration::from_secs_f64(self.batch.len() as f64 / self.points_per_second as f64);
        self.wait(batch_interval.saturating_sub(self.last_write.elapsed()))
    }

    /// Sleeps for `duration`. Fails early if the user presses Ctrl-C.
    fn wait(&self, duration: Duration) -> Result {
        let started = Instant::now();
        while started.elapsed() < duration {
            if self.interrupt.is_set() {
                return Err("interrupted".into());
            }
            std::thread::sleep((duration - started.elapsed().min(duration)).min(Duration::from_millis(50)));
        }
        Ok(())
    }

    fn log_status(&self) {
        let processed = self.position.inserted + self.position.failed;
        if processed > 0 && processed.is_multiple_of(STATUS_LINES) && self.bar.is_none() {
            let elapsed = self.started.elapsed();
            let rate = processed as f64 / elapsed.as_secs_f64().max(1e-9);
            let text = format!(
                "Processed {processed} lines.  Time elapsed: {:.3}s.  Points per second (PPS): {}",
                elapsed.as_secs_f64(),
                rate as u64
            );
            log(&mut io::stdout(), &text);
        }
    }

    fn warn(&self, text: &str) {
        match &self.bar {
            Some(bar) => bar.suspend(|| log(&mut io::stderr(), text)),
            None => log(&mut io::stderr(), text),
        }
    }

    /// Prints the summary. If the import stopped early, saves the position and explains how to resume.
    fn finish(mut self, result: Result) -> Result {
        if let Some(bar) = self.bar.take() {
            bar.finish_and_clear();
        }
        if let Some(rejects) = &mut self.rejects {
            rejects.flush().map_err(rejects_error)?;
        }
        let position = &self.position;
        let mut stdout = io::stdout();
        let has_begun = position.has_begun();
        if result.is_ok() || has_begun {
            log(&mut stdout, &format!("Processed {} commands", position.commands));
            log(&mut stdout, &format!("Processed {} inserts", position.inserted));
            log(&mut stdout, &format!("Failed {} inserts", position.failed));
        }
        let can_resume = result.is_err() && has_begun && (position.offset > 0 || position.is_in_doubt());
        if let Some(path) = self.resume_path.as_ref().filter(|_| self.is_resumable && !can_resume) {
            let _ = std::fs::remove_file(path);
        }
        match result {
            Ok(()) => {
                let failures = [
                    (position.failed_commands, "statement failed", "statements failed"),
                    (position.failed, "point was not inserted", "points were not inserted"),
                ];
                let failures: Vec<String> = failures
                    .into_iter()
                    .filter(|(count, ..)| *count > 0)
                    .map(|(count, one, many)| format!("{count} {}", if count == 1 { one } else { many }))
                    .collect();
                if failures.is_empty() { Ok(()) } else { Err(failures.join("; ").into()) }
            }
            Err(error) => {
                if self.resume_path.is_none() || !can_resume {
                    return Err(error);
                }
                if let Err(save_error) = self.save_position() {
                    return Err(error.advice(save_error.context("failed to save the resume position")));
                }
                let place = match position.is_in_doubt() {
                    true => "the lines that may be stored, and with -rejects to save those".to_owned(),
                    false => format!("line {}", position.acknowledged_lines),
                };
                Err(error.advice(format!("rerun the command with -resume to continue after {place}")))
            }
        }
    }
}

/// Writes a line in the format of Go's standard logger.
fn log(out: &mut dyn Write, text: &str) {
    let now = chrono::Local::now().format("%Y/%m/%d %H:%M:%S");
    // A closed output stream must not stop the import.
    let _ = writeln!(out, "{now} {text}");
}
