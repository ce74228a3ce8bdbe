//! Writes the points of an import in batches, keeps its position, and prints its progress and summary.
//!
//! Lines are sent in the order of the file, and never again once the server has acknowledged them. A request
//! that cannot be repeated is in doubt from before it is sent until its outcome is known, and a resumed
//! import reports such lines instead of sending them. A bad CSV row is reported when the position passes it,
//! so a resumed import neither repeats nor loses it.

use std::io::{self, IsTerminal};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use tidemark_cli::shell::Flags;
use tidemark_line_protocol::Precision;

use super::batch::Batch;
use super::delivery::{self, Delivery};
use super::input::format_path_error;
use super::last_line::{self, LastLine};
use super::log::log;
use super::rejects::{Rejects, UNCONFIRMED_PREFIX};
use super::report::RejectedLines;
use super::resume::{self, Position};
use super::times::{self, TimeSpan};
use crate::connection::{Connection, WriteTarget};
use crate::error::{Error, ErrorKind, Result};
use crate::interrupt::Interrupt;
use crate::progress;
use crate::session::Session;

/// Number of lines between status messages, as in `influx`.
const STATUS_LINES: u64 = 100_000;
/// More bad CSV rows would scroll the first ones out of sight.
pub(crate) const PRINTED_ROWS_MAX: u64 = 100;

pub(crate) struct Writer<'a> {
    pub connection: &'a Connection,
    /// Set by the first Ctrl-C, which lets the current request finish.
    pub interrupt: Interrupt,
    pub target: WriteTarget,
    /// Why the server accepts no writes to `target`. Lines fail without a request until the next heading.
    pub target_error: Option<String>,
    pub rejects: Option<Rejects>,
    /// The import's offset and counters, which are saved to the resume file.
    pub position: Position,
    pub batch: Batch,
    /// Hidden unless standard error is a terminal.
    pub bar: ProgressBar,
    has_terminal: bool,
    precision: Precision,
    points_per_second: u64,
    resume_path: Option<PathBuf>,
    /// True if the position is saved with every batch (`-resume`), and not only when the import stops.
    is_resumable: bool,
    started: Instant,
    /// When the last batch finished, or when the import started. Used to enforce `-pps`.
    last_write: Instant,
    /// Number of points processed when the position was last saved.
    points_saved: u64,
    /// Number of points inserted before this import was resumed.
    inserted_before: u64,
    /// Number of CSV rows that have failed in this run without `-rejects`.
    unsaved_rows: u64,
    has_warned_of_1970: bool,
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

impl<'a> Writer<'a> {
    /// Opens the rejects file, and takes over Ctrl-C, which until here simply ends the process.
    pub(crate) fn start(
        session: &'a Session,
        flags: &Flags,
        mut position: Position,
        precision: Precision,
        file_size: Option<u64>,
    ) -> Result<Self> {
        let (path, is_stdin, is_resumed) = (Path::new(&flags.path), flags.path == "-", position.has_begun());
        let on_first =
            || log(&mut io::stderr(), "note: stopping after the current request; Ctrl-C abandons it");
        let interrupt = session.interrupt.listen_for_second(on_first).map_err(Error::other)?;
        if is_resumed {
            log(&mut io::stdout(), &format!("Resuming after {} lines", position.lines));
        }
        let input = if is_stdin { Path::new("/dev/stdin") } else { path };
        let rejects = match flags.rejects.as_str() {
            "" => None,
            name if is_same_file(Path::new(name), input) => {
                return Err(
                    format!("{name} is the file being imported: choose a different -rejects path").into()
                );
            }
            name => Some(
                Rejects::open(Path::new(name), input, is_resumed)
                    .map_err(|error| format!("{name}: {error}"))?,
            ),
        };

        let has_terminal = io::stderr().is_terminal();
        position.precision = Some(precision.token().to_owned());
        Ok(Self {
            connection: &session.connection,
            interrupt,
            target: WriteTarget {
                database: position.database.clone(),
                retention_policy: position.retention_policy.clone(),
                // Not the flag's own text, because `/write` reads `us` as nanoseconds.
                precision: precision.token().to_owned(),
                consistency: session.settings.consistency.clone(),
            },
            target_error: None,
            rejects,
            inserted_before: position.inserted,
            position,
            batch: Batch::default(),
            bar: if has_terminal { progress::import_bar(file_size) } else { ProgressBar::hidden() },
            has_terminal,
            precision,
            points_per_second: flags.pps.max(0) as u64,
            resume_path: (!is_stdin).then(|| resume::path_for(path)),
            is_resumable: flags.resume,
            started: Instant::now(),
            last_write: Instant::now(),
            points_saved: 0,
            unsaved_rows: 0,
            has_warned_of_1970: false,
        })
    }

    fn is_csv(&self) -> bool {
        self.position.plan.is_some()
    }

    /// Writes the batch if it is full. `offset` is the end of the last line read. Returns whether everything
    /// up to there is acknowledged.
    pub(crate) fn advance(&mut self, offset: u64, is_dml: bool) -> Result<bool> {
        if self.batch.is_full() {
            self.write_batch()?;
            self.log_status();
        }
        if self.batch.is_empty() {
            self.checkpoint(offset, is_dml)?;
        }
        Ok(self.batch.is_empty())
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
    fn checkpoint(&mut self, offset: u64, is_dml: bool) -> Result {
        self.acknowledge(offset, self.position.lines, is_dml);
        if self.has_terminal {
            let inserted = self.position.inserted - self.inserted_before;
            self.bar.set_message(progress::import_message(inserted, self.started.elapsed()));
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

    pub(crate) fn write_batch(&mut self) -> Result {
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
        written?;
        self.record_bad_rows(&batch, u64::MAX)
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
        // Every CSV row has a time.
        let is_repeatable = self.is_csv() || delivery::is_repeatable(batch.text(lines.clone()));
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
                self.record_times(batch, lines.clone(), &rejected);
                rejected.len()
            }
            Delivery::Unconfirmed(reason) => {
                let mut text = format!(
                    "error: lines {} to {}: {reason}, so all count as failed",
                    first.first_line, last.last_line
                );
                if let Some(rejects) = &mut self.rejects {
                    match batch.rows.get(lines.clone()) {
                        Some(rows) => rejects.add_unconfirmed_rows(rows, &reason),
                        None => rejects.add_unconfirmed(&self.target, batch.text(lines.clone()), &reason),
                    }
                    .map_err(rejects_error)?;
                    text += &format!(
                        "; to import some again, remove their {UNCONFIRMED_PREFIX:?} in the rejects file"
                    );
                }
                self.warn(&text);
                lines.len()
            }
            // All rows have the same target.
            Delivery::BadTarget(reason) if self.is_csv() => return Err(reason.into()),
            Delivery::BadTarget(reason) => {
                if self.target_error.replace(reason.clone()).is_none() {
                    let is_missing = ErrorKind::of_message(&reason) == ErrorKind::DatabaseNotFound;
                    let advice = if is_missing { " (create it, or use -newdb)" } else { "" };
                    self.warn(&format!(
                        "error: line {}: {reason}; skipping the points for it{advice}",
                        first.first_line
                    ));
                }
                if let Some(rejects) = &mut self.rejects {
                    rejects.add(&self.target, batch.text(lines.clone()), &reason).map_err(rejects_error)?;
                }
                lines.len()
            }
        };
        self.record_bad_rows(batch, last.end_offset)?;
        self.position.failed += failed as u64;
        self.position.inserted += (lines.len() - failed) as u64;
        self.acknowledge(last.end_offset, last.last_line, true);
        Ok(())
    }

    /// Adds the stored lines of a request to the time span, and warns if they seem to have another precision.
    fn record_times(&mut self, batch: &Batch, lines: Range<usize>, rejected: &RejectedLines) {
        let stored = lines.clone().filter(|index| !rejected.contains_key(&(index - lines.start)));
        let stored = stored.filter_map(|index| times::of_line(batch.line(index), self.precision));
        self.position.times = stored.fold(self.position.times, TimeSpan::with);
        if !self.has_warned_of_1970
            && !self.is_csv()
            && let Some(warning) = self.position.times.and_then(|span| span.wrong_precision(self.precision))
        {
            self.has_warned_of_1970 = true;
            self.warn(&warning);
        }
    }

    /// Checks the last point of a file, which has no line break. If it is cut off, counts it as failed and
    /// returns `false`.
    pub(crate) fn check_last_line(&mut self, line: &[u8], number: u64) -> Result<bool> {
        let pending =
            (0..self.batch.len()).filter_map(|at| times::of_line(self.batch.line(at), self.precision));
        let others = pending.fold(self.position.times, TimeSpan::with);
        let cause = match last_line::judge(line, self.precision, others, self.position.is_export) {
            LastLine::CutOff(cause) => cause,
            LastLine::Doubtful(cause) => {
                self.warn_of_cut(number, cause);
                return Ok(true);
            }
            LastLine::Complete => return Ok(true),
        };
        self.write_batch()?;
        self.position.failed += 1;
        let reason = format!("line {number} is cut off, and was not written: {cause}");
        if let Some(rejects) = &mut self.rejects {
            // As a comment, because it would look complete there.
            rejects.add_unconfirmed(&self.target, line, &reason).map_err(rejects_error)?;
        }
        self.warn(&format!(
            "error: {reason}; import a complete copy of the file, or end the line with a line break if it is \
             right: {}",
            String::from_utf8_lossy(line)
        ));
        Ok(false)
    }

    pub(crate) fn warn_of_cut(&self, line: u64, cause: &str) {
        self.warn(&format!("warning: the file may be cut off in line {line}: {cause}"));
    }

    /// Counts and reports the batch's bad rows from the position up to `offset`, and advances the position.
    fn record_bad_rows(&mut self, batch: &Batch, offset: u64) -> Result {
        let count_to = |offset| batch.bad_rows.partition_point(|(place, ..)| place.end_offset <= offset);
        for (place, row, reason) in &batch.bad_rows[count_to(self.position.offset)..count_to(offset)] {
            match &mut self.rejects {
                Some(rejects) => rejects.add_row(row, reason).map_err(rejects_error)?,
                None => self.print_row_error(reason),
            }
            self.position.failed += 1;
            self.acknowledge(place.end_offset, place.last_line, true);
        }
        Ok(())
    }

    fn print_row_error(&mut self, reason: &str) {
        self.unsaved_rows += 1;
        if self.unsaved_rows <= PRINTED_ROWS_MAX {
            self.warn(&format!("error: {reason}"));
        } else if self.unsaved_rows == PRINTED_ROWS_MAX + 1 {
            self.warn("note: further bad rows are only counted; -rejects saves all of them");
        }
    }

    /// Saves a rejected line with `-rejects`, and prints it otherwise.
    fn reject(&mut self, batch: &Batch, index: usize, reason: &str) -> Result {
        if self.is_csv() {
            let place = batch.places[index];
            self.record_bad_rows(batch, place.end_offset)?;
            let reason = format!("line {}: {reason}", place.first_line);
            match &mut self.rejects {
                Some(rejects) => rejects.add_row(&batch.rows[index], &reason).map_err(rejects_error)?,
                None => self.print_row_error(&reason),
            }
            return Ok(());
        }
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
        if processed > 0 && processed.is_multiple_of(STATUS_LINES) && !self.has_terminal {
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

    pub(crate) fn warn(&self, text: &str) {
        self.bar.suspend(|| log(&mut io::stderr(), text));
    }

    /// Prints the summary. If the import stopped early, saves the position and explains how to resume.
    pub(crate) fn finish(mut self, result: Result) -> Result {
        self.bar.finish_and_clear();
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
            // Scripts expect the summary of line protocol to have the three lines of `influx`.
            if self.is_csv() || stdout.is_terminal() {
                position.times.iter().for_each(|span| log(&mut stdout, &span.to_string()));
            }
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
