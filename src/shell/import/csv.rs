//! Imports CSV. The whole input is checked first, so a refused file leaves no point, database or file behind.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use indicatif::ProgressBar;
use tidemark_calendar::time_zone::load_system_zones;
use tidemark_cli::shell::Flags;
use tidemark_csv::{Converter, Options, Outcome, Plan, Schema, escape_for_rejects};
use tidemark_line_protocol::Precision;

use super::batch::{Place, Row};
use super::heading::{Content, Section};
use super::input::{Input, Rewindable, format_path_error};
use super::lines::{Lines, is_point};
use super::log::log;
use super::resume::{self, Position};
use super::source::Source;
use super::statements::{self, StatementRunner};
use super::times::TimeSpan;
use super::writer::{PRINTED_ROWS_MAX, Writer};
use super::{foreign, schema};
use crate::error::{Error, Result};
use crate::progress;
use crate::session::Session;

/// Number of points that `-dry-run` shows.
const SAMPLE_POINTS: u64 = 3;

/// Returns the given flags that are about CSV.
pub(crate) fn given_flags(flags: &Flags) -> impl Iterator<Item = &'static str> {
    let all = [
        ("-measurement", !flags.measurement.is_empty()),
        ("-tags", flags.tags.is_some()),
        ("-time", !flags.time.is_empty()),
        ("-time-format", !flags.time_format.is_empty()),
        ("-zone", !flags.zone.is_empty()),
        ("-skip", flags.skip.is_some()),
        ("-decimal-comma", flags.decimal_comma),
        ("-decimal-point", flags.decimal_point),
        ("-types", !flags.types.is_empty()),
        ("-keep-last", flags.keep_last),
        ("-dry-run", flags.dry_run),
    ];
    all.into_iter().filter_map(|(name, is_given)| is_given.then_some(name))
}

/// Returns whether to read the input as CSV. Releases up to 0.2.0 ignore `-format` in an import, so a command
/// that has it may still be meant for line protocol.
pub(crate) fn is_selected(flags: &Flags, input: &mut Input) -> io::Result<bool> {
    if !flags.format.eq_ignore_ascii_case("csv") {
        return Ok(false);
    }
    if given_flags(flags).next().is_none() && input.peek(is_line_protocol)? == Some(true) {
        log(&mut io::stderr(), "note: ignoring -format csv, because the file is line protocol");
        return Ok(false);
    }
    Ok(true)
}

fn is_line_protocol(source: Source) -> bool {
    let (mut lines, mut line) = (Lines::new(source), Vec::new());
    while let Ok(Some(_)) = lines.next(&mut line) {
        match Section::default().read(&line) {
            Content::Nothing => {}
            Content::Heading(_) | Content::Statements => return true,
            Content::Point => return is_point(&line),
            Content::Unknown => break,
        }
    }
    false
}

pub(crate) fn run(
    session: &Session,
    flags: &Flags,
    input: Input,
    mut position: Position,
    precision: Option<Precision>,
) -> Result {
    let (path, connection) = (Path::new(&flags.path), &session.connection);
    let options = parse_options(flags, precision)?;
    let database = position.database.clone();
    if database.is_empty() {
        return Err("a CSV file does not name its database: use -database or -newdb".into());
    }
    let exists = schema::check_target(connection, &database, &flags.rp, !flags.newdb.is_empty())?;
    let input =
        with_bar(None, |bar| input.into_rewindable(bar)).map_err(|error| format_path_error(path, &error))?;
    let plan = check(session, flags, &input, &options, exists.then_some(&database))?;
    if position.has_begun() && position.plan != Some(plan.digest()) {
        return Err(resume::mismatch(path, "another format or mapping: repeat its flags"));
    }
    position.plan = Some(plan.digest());
    plan.mapping().iter().for_each(|line| log(&mut io::stdout(), line));
    plan.warnings.iter().for_each(|text| log(&mut io::stderr(), &format!("warning: {text}")));
    if flags.dry_run {
        return with_bar(Some(input.length), |bar| dry_run(path, &input, &plan, bar));
    }
    let mut writer = Writer::start(session, flags, position, Precision::Nanosecond, Some(input.length))?;
    if let Some(rejects) = &mut writer.rejects {
        rejects.heading = plan.rejects_heading();
    }
    let create = || match StatementRunner::default().create_missing(connection, &database, &flags.rp)? {
        statements::Outcome::Failed(error) => {
            Err(Error::from(error).context("failed to create the database"))
        }
        _ => Ok(()),
    };
    // `exists` is also true if the user may not know, so it cannot decide this.
    let created = if flags.newdb.is_empty() { Ok(()) } else { create() };
    let result = created.and_then(|()| write(path, &input, &plan, &mut writer));
    if writer.rejects.is_some() && writer.position.failed > 0 {
        let flags = plan.flags_for_rejects(&flags.rejects, &database, &flags.rp);
        writer.warn(&format!(
            "note: correct the rejected rows, and import them with -import -format csv {flags}"
        ));
    }
    writer.finish(result)
}

fn parse_options(flags: &Flags, precision: Option<Precision>) -> Result<Options> {
    if flags.raw {
        return Err("-raw does not apply to CSV".into());
    }
    load_system_zones(std::env::var_os("ZONEINFO").map(PathBuf::from));
    let parsed = Options::parse(&tidemark_csv::Flags {
        measurement: &flags.measurement,
        tags: flags.tags.as_deref(),
        time: &flags.time,
        time_format: &flags.time_format,
        precision,
        zone: &flags.zone,
        skip: flags.skip,
        decimal_comma: flags.decimal_comma,
        decimal_point: flags.decimal_point,
        types: &flags.types,
        keep_last: flags.keep_last,
    });
    parsed.map_err(|error| explain(Path::new(&flags.path), error))
}

/// Makes the plan. `database` is `None` if it does not exist yet.
fn check(
    session: &Session,
    flags: &Flags,
    input: &Rewindable,
    options: &Options,
    mut database: Option<&String>,
) -> Result<Plan> {
    let checked = with_bar(Some(input.length), |bar| {
        bar.set_message("checking the file");
        if let Some(advice) = foreign::describe(input.open(bar)?.fill_buf()?) {
            return Err(tidemark_csv::Error::Refused(vec![advice.to_owned()]));
        }
        let mut catalog = |measurement: &str| {
            let Some(name) = database else { return Ok(Schema::default()) };
            let schema =
                schema::read(&session.connection, name, &flags.rp, measurement).map_err(io::Error::other)?;
            if schema.is_none() {
                let note = "note: without READ, the existing tags and field types are not taken into account";
                bar.suspend(|| log(&mut io::stderr(), note));
                database = None;
            }
            Ok(schema.unwrap_or_default())
        };
        tidemark_csv::check(&mut || input.open(bar), options, &mut catalog)
    });
    checked.map_err(|error| explain(Path::new(&flags.path), error).context("nothing was imported"))
}

fn write(path: &Path, input: &Rewindable, plan: &Plan, writer: &mut Writer<'_>) -> Result {
    let text = input.open(&writer.bar).map_err(|error| format_path_error(path, &error))?;
    let (mut converter, resume_offset, mut empty_rows) =
        (Converter::new(plan, text), writer.position.offset, 0);
    while let Some(row) = converter.next().map_err(|error| explain(path, error))? {
        if writer.interrupt.is_set() {
            return Err("interrupted".into());
        }
        if row.end_offset <= resume_offset {
            continue;
        }
        let place =
            Place { first_line: row.first_line, last_line: row.last_line, end_offset: row.end_offset };
        let original = || Row { preamble: Rc::clone(row.preamble), text: escape_for_rejects(row.raw) };
        match &row.outcome {
            Outcome::Point { line, .. } => {
                writer.batch.add(line, place);
                if writer.rejects.is_some() {
                    writer.batch.add_row(original());
                }
            }
            Outcome::Bad(bad) => writer.batch.add_bad_row(place, original(), bad.to_string()),
            Outcome::Empty => empty_rows += 1,
        }
        writer.position.lines = place.last_line;
        writer.advance(place.end_offset, true)?;
    }
    writer.write_batch()?;
    writer.bar.suspend(|| log_empty_rows(empty_rows));
    Ok(())
}

fn dry_run(path: &Path, input: &Rewindable, plan: &Plan, bar: &ProgressBar) -> Result {
    let mut converter =
        Converter::new(plan, input.open(bar).map_err(|error| format_path_error(path, &error))?);
    let (mut points, mut bad_rows, mut empty_rows, mut span) = (0, 0, 0, None);
    while let Some(row) = converter.next().map_err(|error| explain(path, error))? {
        match row.outcome {
            Outcome::Point { line, time } => {
                (points, span) = (points + 1, TimeSpan::with(span, time));
                if points <= SAMPLE_POINTS {
                    bar.suspend(|| {
                        log(&mut io::stdout(), &format!("Point: {}", String::from_utf8_lossy(line)))
                    });
                }
            }
            Outcome::Bad(bad) => {
                bad_rows += 1;
                if bad_rows <= PRINTED_ROWS_MAX {
                    bar.suspend(|| log(&mut io::stderr(), &format!("error: {bad}")));
                }
            }
            Outcome::Empty => empty_rows += 1,
        }
    }
    bar.finish_and_clear();
    log_empty_rows(empty_rows);
    log(&mut io::stdout(), &format!("Would import {points} points; nothing was written"));
    span.iter().for_each(|span| log(&mut io::stdout(), &span.to_string()));
    match bad_rows {
        0 => Ok(()),
        1 => Err("1 row would not be imported".into()),
        _ => Err(format!("{bad_rows} rows would not be imported").into()),
    }
}

fn log_empty_rows(count: u64) {
    if count > 0 {
        log(&mut io::stdout(), &format!("Skipped {count} rows without values"));
    }
}

fn with_bar<T>(total: Option<u64>, run: impl FnOnce(&ProgressBar) -> T) -> T {
    let bar = if io::stderr().is_terminal() { progress::import_bar(total) } else { ProgressBar::hidden() };
    let result = run(&bar);
    bar.finish_and_clear();
    result
}

fn explain(path: &Path, error: tidemark_csv::Error) -> Error {
    match error {
        tidemark_csv::Error::Refused(causes) if causes.len() == 1 => causes.concat().into(),
        tidemark_csv::Error::Refused(causes) => {
            format!("the file has {} problems\n- {}", causes.len(), causes.join("\n- ")).into()
        }
        tidemark_csv::Error::Io(error) => format_path_error(path, &error).into(),
        tidemark_csv::Error::Catalog(error) => {
            Error::other(error).context("failed to list the existing fields")
        }
    }
}
