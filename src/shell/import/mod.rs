//! Implements `-import`, which loads an `influx_inspect` export or any other line protocol file.
//!
//! 1. [`source`] decodes a plain or gzip file, and [`lines`] splits it into lines. Both track the offset.
//! 2. Statements before `# DML` are executed. Later lines are batched by database and retention policy. A
//!    file without headings (`# DDL`, `# DML`) is treated as line protocol for the `-database` flag.
//! 3. Each batch is written, with retries while the server is overloaded or unreachable.
//! 4. A rejected batch is logged. With `-rejects`, it is bisected and the bad lines are saved by [`rejects`].
//! 5. With `-resume`, [`resume`] saves the acknowledged position after every batch.
//!
//! Delivery is at least once. A batch that was abandoned at a hung node ends the import, because that node
//! could execute it after later batches.

mod heading;
mod lines;
mod rejects;
mod resume;
mod source;
mod statements;

use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use tidemark_cli::shell::Flags;
use tidemark_influxql::{Parameters, parse_query};

use super::connection::{Connection, RequestError, WriteTarget};
use super::interrupt::Interrupt;
use super::session::Session;
use super::{progress, statement, text};
use heading::Heading;
use lines::{LineKind, Lines};
use rejects::Rejects;
use resume::Position;
use source::Source;
use statements::{Outcome, StatementRunner};

/// Maximum number of lines in a batch, as in `influx`.
const BATCH_LINES: usize = 5_000;
/// A batch is sent early once it reaches this size, because servers limit request bodies.
const BATCH_BYTES: usize = 8 << 20;
/// Number of lines between status messages, as in `influx`.
const STATUS_LINES: u64 = 100_000;
/// Maximum number of attempts per batch while the server is overloaded or unreachable.
const ATTEMPTS_MAX: u32 = 12;
const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(10);

type Result<T = ()> = std::result::Result<T, String>;

/// The state of a running import.
struct Import<'a> {
    connection: &'a Connection,
    interrupt: &'a Interrupt,
    target: WriteTarget,
    points_per_second: u64,
    rejects: Option<Rejects>,
    /// The import's offset and counters, which are saved to the resume file.
    position: Position,
    resume_path: Option<std::path::PathBuf>,
    batch: Batch,
    statements: StatementRunner,
    /// True once a `# DDL` heading or a statement has been read.
    has_statements: bool,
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

/// Newline-terminated lines for one write request.
#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    /// The end offset of each line. Newlines do not suffice, because string fields can contain them.
    ends: Vec<usize>,
}

impl Batch {
    fn add(&mut self, line: &[u8]) {
        // Strip carriage returns, which InfluxDB treats as part of the line.
        let end = line.iter().rposition(|byte| !matches!(byte, b'\r' | b'\n')).map_or(0, |last| last + 1);
        self.bytes.extend_from_slice(&line[..end]);
        self.bytes.push(b'\n');
        self.ends.push(self.bytes.len());
    }

    fn lines(&self) -> Vec<&[u8]> {
        let starts = std::iter::once(&0).chain(&self.ends);
        starts.zip(&self.ends).map(|(start, end)| &self.bytes[*start..*end]).collect()
    }
}

/// Imports the file given by `-path`.
pub(crate) fn run(session: &Session, flags: &Flags) -> Result {
    if flags.path.is_empty() {
        return Err("file argument required".to_owned());
    }
    session.interrupt.listen().map_err(|error| error.to_string())?;
    let path = Path::new(&flags.path);
    let is_stdin = flags.path == "-";
    if flags.resume && is_stdin {
        return Err("cannot use -resume when importing from standard input".to_owned());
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
    let mut source = Source::open(path, flags.compressed).map_err(|error| format_path_error(path, &error))?;
    if position.offset > 0 {
        source.skip_to(position.offset).map_err(|error| format_path_error(path, &error))?;
        log(&mut io::stdout(), &format!("Resuming after {} lines", position.lines));
    }
    let input = if is_stdin { Path::new("/dev/stdin") } else { path };
    let rejects = match flags.rejects.as_str() {
        "" => None,
        name if is_same_file(Path::new(name), input) => {
            return Err(format!("{name} is the file being imported: choose a different -rejects path"));
        }
        name => Some(
            Rejects::open(Path::new(name), input, position.offset > 0)
                .map_err(|error| format!("{name}: {error}"))?,
        ),
    };
    let show_progress = io::stderr().is_terminal();
    let mut import = Import {
        connection: &session.connection,
        interrupt: &session.interrupt,
        target: WriteTarget {
            database: match position.database.as_str() {
                "" => session.settings.database.clone(),
                database => database.to_owned(),
            },
            retention_policy: position.retention_policy.clone(),
            precision: session.settings.precision.clone(),
            consistency: session.settings.consistency.clone(),
        },
        points_per_second: flags.pps.max(0) as u64,
        rejects,
        inserted_before: position.inserted,
        has_statements: position.commands > 0,
        position,
        resume_path,
        batch: Batch::default(),
        statements: StatementRunner::default(),
        is_raw: flags.raw,
        started: Instant::now(),
        last_write: Instant::now(),
        bar: show_progress.then(|| progress::import_bar(source.file_size)),
        points_saved: 0,
    };
    let result = import.process_lines(&mut Lines::new(source), flags.resume);
    import.finish(result, flags.resume)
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
    fn process_lines(&mut self, lines: &mut Lines, is_resumable: bool) -> Result {
        let read_error = |error: io::Error| format!("failed to read the import file: {error}");
        let mut line = Vec::new();
        loop {
            let Some(kind) = lines.next(&mut line).map_err(read_error)? else { return self.write_batch() };
            if self.interrupt.is_set() {
                return Err("interrupted".to_owned());
            }
            if let Some(error) = self.encoding_error(&line) {
                self.write_batch()?;
                return Err(error);
            }
            if let Some(heading) = Heading::parse(&line) {
                // Flush first, because the buffered lines belong to the previous heading.
                self.write_batch()?;
                self.apply_heading(heading);
            } else if !matches!(line.trim_ascii_start().first(), None | Some(b'#')) {
                match self.position.is_dml || self.detect_line_protocol(&line)? {
                    true => self.add_to_batch(&line, kind)?,
                    false => self.run_statements(&line)?,
                }
            }
            let newlines = line.strip_suffix(b"\n").unwrap_or(&line).iter().filter(|byte| **byte == b'\n');
            self.position.lines += 1 + newlines.count() as u64;
            if self.batch.ends.len() >= BATCH_LINES || self.batch.bytes.len() >= BATCH_BYTES {
                self.write_batch()?;
                self.log_status();
            }
            if self.batch.ends.is_empty() {
                self.checkpoint(lines, is_resumable)?;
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
            !self.position.is_dml && line.trim_ascii().contains(&b'\r') && !lines::is_point(line);
        has_bare_cr.then(|| "the file uses CR line endings; convert it with `tr '\\r' '\\n'`".to_owned())
    }

    fn apply_heading(&mut self, heading: Heading) {
        self.position.is_dml = !matches!(heading, Heading::Ddl);
        match heading {
            Heading::Ddl => self.has_statements = true,
            Heading::Dml => {}
            Heading::Database(name) => self.target.database = name,
            Heading::Policy(name) => self.target.retention_policy = name,
        }
    }

    /// Checks a line that was read where a statement is expected. If it is line protocol, as in a file
    /// without headings, switches to the DML section and returns `true`.
    fn detect_line_protocol(&mut self, line: &[u8]) -> Result<bool> {
        if parse_query(&String::from_utf8_lossy(line), &Parameters::new()).is_ok() || !lines::is_point(line) {
            return Ok(false);
        }
        if self.target.database.is_empty() {
            return Err(format!(
                "line {} is line protocol, but no database is selected: use -database, or add `# \
                 DML` and `# CONTEXT-DATABASE: name` above it",
                self.position.lines + 1
            ));
        }
        self.position.is_dml = true;
        Ok(true)
    }

    fn add_to_batch(&mut self, line: &[u8], kind: LineKind) -> Result {
        if kind == LineKind::Terminated {
            self.batch.add(line);
            return Ok(());
        }
        // Send an unterminated line alone, so that it cannot consume other lines.
        self.write_batch()?;
        self.batch.add(line);
        self.write_batch()
    }

    /// Records that the server has acknowledged every line read so far, and updates the progress bar. With
    /// `-resume`, also saves the position.
    fn checkpoint(&mut self, lines: &Lines, is_resumable: bool) -> Result {
        self.position.offset = lines.offset();
        self.position.acknowledged_lines = self.position.lines;
        self.position.database.clone_from(&self.target.database);
        self.position.retention_policy.clone_from(&self.target.retention_policy);
        if let Some(bar) = &self.bar {
            bar.set_position(lines.source().bytes_read());
            let inserted = self.position.inserted - self.inserted_before;
            bar.set_message(progress::import_message(inserted, self.started.elapsed()));
        }
        // Save only after a batch, not after every comment line.
        let points = self.position.inserted + self.position.failed;
        if is_resumable && points > self.points_saved {
            self.points_saved = points;
            self.save_position()?;
        }
        Ok(())
    }

    fn save_position(&self) -> Result {
        match &self.resume_path {
            Some(path) => resume::save(path, &self.position).map_err(|error| format_path_error(path, &error)),
            None => Ok(()),
        }
    }

    /// Runs a line of statements. Fails if the file's first line of content is not valid InfluxQL, because
    /// the file is then in an unsupported format.
    fn run_statements(&mut self, line: &[u8]) -> Result {
        let (number, text) = (self.position.lines + 1, String::from_utf8_lossy(line));
        if !self.has_statements && parse_query(&text, &Parameters::new()).is_err() {
            return Err(format!("line {number} {}", lines::explain_unknown_format(line)));
        }
        self.has_statements = true;
        self.position.commands += 1;
        for part in statement::split(&text) {
            let outcome = self.statements.run(self.connection, part.trim());
            self.record_outcome(number, outcome.map_err(|failure| failure.to_string())?);
        }
        Ok(())
    }

    fn record_outcome(&mut self, line: u64, outcome: Outcome) {
        match outcome {
            Outcome::Succeeded => {}
            Outcome::Skipped(note) => self.warn(&format!("note: line {line}: {note}")),
            Outcome::Failed(error) => {
                self.position.failed_commands += 1;
                self.warn(&format!("error: line {line}: {error}"));
            }
        }
    }

    fn write_batch(&mut self) -> Result {
        if self.batch.ends.is_empty() {
            return Ok(());
        }
        self.throttle()?;
        let batch = std::mem::take(&mut self.batch);
        let lines = batch.ends.len() as u64;
        let written = self.write(&batch.bytes);
        self.last_write = Instant::now();
        match written? {
            None => self.position.inserted += lines,
            Some(reason) if self.rejects.is_some() => self.bisect_rejected_batch(&batch, reason)?,
            Some(reason) => {
                self.warn(&format!("error writing batch:  {reason}"));
                self.warn(String::from_utf8_lossy(&batch.bytes).trim_end());
                self.position.failed += lines;
            }
        }
        Ok(())
    }

    /// Writes lines, retrying while the server is overloaded or unreachable. Returns the server's error
    /// message if it rejects them.
    fn write(&self, lines: &[u8]) -> Result<Option<String>> {
        let mut backoff = BACKOFF_MIN;
        let mut attempts = 0;
        loop {
            let failure = match self.connection.write(&self.target, lines) {
                Ok(()) => return Ok(None),
                Err(failure) => failure,
            };
            attempts += 1;
            let wait = match &failure {
                RequestError::Interrupted => return Err(failure.to_string()),
                RequestError::Unreachable(_) | RequestError::Hung(_) | RequestError::NoNode(_) => backoff,
                RequestError::Rejected { status: 429 | 502.., retry_after, .. } => {
                    retry_after.unwrap_or(backoff)
                }
                RequestError::Rejected { message, .. } => return Ok(Some(message.clone())),
            };
            if !self.connection.may_retry_write(lines, &failure) {
                return Err(format!("failed to write a batch: {failure}"));
            }
            if attempts >= ATTEMPTS_MAX {
                return Err(format!("write failed after {attempts} attempts: {failure}"));
            }
            if attempts == 1 {
                self.warn(&format!(
                    "note: write failed: {failure}; retrying up to {} times",
                    ATTEMPTS_MAX - 1
                ));
            }
            self.wait(wait.min(BACKOFF_MAX))?;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// Bisects a rejected batch to find the bad lines, writing the valid ones in the process.
    fn bisect_rejected_batch(&mut self, batch: &Batch, reason: String) -> Result {
        let lines = batch.lines();
        let mut pending = vec![(lines.as_slice(), reason)];
        while let Some((lines, reason)) = pending.pop() {
            if let [line] = lines {
                self.position.failed += 1;
                if let Some(rejects) = &mut self.rejects {
                    rejects
                        .add(&self.target, line, &reason)
                        .map_err(|error| format!("failed to write the rejects file: {error}"))?;
                }
                continue;
            }
            let (first, second) = lines.split_at(lines.len() / 2);
            // Write the first half first, so that points with equal timestamps stay in order.
            let mut rejected = Vec::new();
            for half in [first, second] {
                match self.write(&half.concat())? {
                    None => self.position.inserted += half.len() as u64,
                    Some(reason) => rejected.push((half, reason)),
                }
            }
            pending.extend(rejected.into_iter().rev());
        }
        Ok(())
    }

    /// Sleeps as long as needed to respect `-pps`.
    fn throttle(&mut self) -> Result {
        if self.points_per_second == 0 {
            return Ok(());
        }
        let batch_interval =
            Duration::from_secs_f64(self.batch.ends.len() as f64 / self.points_per_second as f64);
        self.wait(batch_interval.saturating_sub(self.last_write.elapsed()))
    }

    /// Sleeps for `duration`. Fails early if the user presses Ctrl-C.
    fn wait(&self, duration: Duration) -> Result {
        let started = Instant::now();
        while started.elapsed() < duration {
            if self.interrupt.is_set() {
                return Err("interrupted".to_owned());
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
    fn finish(mut self, result: Result, is_resumable: bool) -> Result {
        if let Some(bar) = self.bar.take() {
            bar.finish_and_clear();
        }
        if let Some(rejects) = &mut self.rejects {
            rejects.flush().map_err(|error| format!("failed to write the rejects file: {error}"))?;
        }
        let position = &self.position;
        let mut stdout = io::stdout();
        if result.is_ok() || position.inserted > 0 || position.failed > 0 || position.commands > 0 {
            log(&mut stdout, &format!("Processed {} commands", position.commands));
            log(&mut stdout, &format!("Processed {} inserts", position.inserted));
            log(&mut stdout, &format!("Failed {} inserts", position.failed));
        }
        match result {
            Ok(()) => {
                if let Some(path) = self.resume_path.as_ref().filter(|_| is_resumable) {
                    let _ = std::fs::remove_file(path);
                }
                let failures = [
                    (position.failed_commands, "statement failed", "statements failed"),
                    (position.failed, "point was not inserted", "points were not inserted"),
                ];
                let failures: Vec<String> = failures
                    .into_iter()
                    .filter(|(count, ..)| *count > 0)
                    .map(|(count, one, many)| format!("{count} {}", if count == 1 { one } else { many }))
                    .collect();
                if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
            }
            Err(error) => {
                if self.resume_path.is_none() || position.offset == 0 {
                    return Err(error);
                }
                self.save_position().map_err(|save_error| {
                    format!("{error}; failed to save the resume position: {save_error}")
                })?;
                Err(format!(
                    "{error}; rerun the command with -resume to continue after line {}",
                    position.acknowledged_lines
                ))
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
