//! Runs InfluxQL: sends the query, prints results as they arrive, reports errors and handles Ctrl-C.

use std::time::Instant;

use super::chart::Chart;
use super::connection::{QueryRequest, RequestError, ResponseStream};
use super::format::{ColumnsChanged, Format, FormatContext, Formatter, escape_controls, formatter};
use super::output::{ResultWriter, is_closed_pipe};
use super::progress::QueryProgress;
use super::result_schema;
use super::session::{Result, Session, ShellError};
use super::statement::{caret, qualify_sources};

/// How to display a result.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum View {
    /// Use the session's format and chart settings.
    SessionDefault,
    Chart,
}

/// Runs one or more statements.
pub(crate) fn run(session: &mut Session, text: &str, view: View) -> Result {
    let settings = &session.settings;
    let is_chart = view == View::Chart || settings.chart && session.output.writes_to_terminal();
    let view = if is_chart { View::Chart } else { View::SessionDefault };
    let query_text = match settings.retention_policy.as_str() {
        "" => Ok(text.to_owned()),
        policy => qualify_sources(text, &settings.database, policy),
    };
    let query_text = match query_text {
        Ok(query_text) => query_text,
        Err(error) => {
            session.print_line(&format!("ERR: {error}"))?;
            return Err(ShellError::Statement(error));
        }
    };
    let request = QueryRequest {
        text: query_text,
        database: settings.database.clone(),
        retention_policy: settings.retention_policy.clone(),
        epoch: match settings.format {
            // Line protocol and charts both need numeric nanosecond timestamps.
            _ if is_chart => "ns".to_owned(),
            Format::Line => "ns".to_owned(),
            Format::FlatCsv => String::new(),
            _ => settings.precision.clone(),
        },
        chunked: settings.chunked,
        chunk_size: settings.chunk_size,
        node: settings.node,
        timeout: None,
        wants_advice: session.is_interactive && session.output.is_terminal,
        wants_types: !is_chart && settings.format.is_typed(),
        wants_stored_types: false,
    };
    session.interrupt.clear();
    let started = Instant::now();
    let progress = start_progress(session);
    let mut advice = Vec::new();
    let result = execute_and_print(session, &request, view, progress.as_ref(), &mut advice);
    session.connection.wait_hooks.set_poll_callback(None);
    if let Some(progress) = &progress {
        progress.clear();
    }
    let elapsed = started.elapsed();
    invalidate_completions(session, text);
    for hint in advice {
        session.print_line(&format!("Hint: {}", escape_controls(&hint)))?;
    }
    report_outcome(session, text, result?)?;
    if session.settings.timing {
        session.print_line(&format!("Time: {:.3} ms", elapsed.as_secs_f64() * 1e3))?;
    }
    Ok(())
}

/// Starts a progress indicator if the session is interactive and prints to a terminal.
fn start_progress(session: &Session) -> Option<QueryProgress> {
    if !session.is_interactive || !session.output.is_terminal {
        return None;
    }
    let progress = QueryProgress::new();
    let spinner = progress.clone();
    session.connection.wait_hooks.set_poll_callback(Some(Box::new(move || spinner.tick())));
    Some(progress)
}

/// The outcome of a query.
enum Outcome {
    Success,
    /// The request failed or was interrupted, or the response was not a query result.
    RequestFailed(String),
    /// The server's response contained an error.
    QueryFailed(String),
}

fn execute_and_print(
    session: &mut Session,
    request: &QueryRequest,
    view: View,
    progress: Option<&QueryProgress>,
    advice: &mut Vec<String>,
) -> Result<Outcome> {
    let chunks = match session.connection.query(request) {
        Ok(chunks) => chunks,
        Err(failure) => return Ok(Outcome::RequestFailed(failure.to_string())),
    };
    let (size, format) = (session.output.size(), session.settings.format);
    let mut formatter: Box<dyn Formatter> = match view {
        View::Chart => Box::new(Chart::new(size)),
        View::SessionDefault => formatter(format, format_context(session, format, request)),
    };
    let may_page = view != View::Chart && format.is_human_readable() && session.is_interactive;
    let mut writer = session.output.begin(may_page);
    let written = write_response(chunks, formatter.as_mut(), &mut writer, progress, advice);
    let finished = writer.finish();
    match written.and_then(|outcome| finished.map(|()| outcome)) {
        Ok(outcome) => Ok(outcome),
        // The user quit the pager, which is not an error.
        Err(error) if is_closed_pipe(&error) && session.is_interactive => Ok(Outcome::Success),
        Err(error) => match error.downcast::<ColumnsChanged>() {
            Ok(error) => Ok(Outcome::RequestFailed(error.to_string())),
            Err(error) => Err(ShellError::Output(error)),
        },
    }
}

/// Streams response chunks through the formatter to `out`. Advice is set aside, because `out` may be a file.
fn write_response(
    chunks: ResponseStream,
    formatter: &mut dyn Formatter,
    out: &mut ResultWriter<'_>,
    progress: Option<&QueryProgress>,
    advice: &mut Vec<String>,
) -> std::io::Result<Outcome> {
    let is_query_response = chunks.is_query_response();
    let mut error = None;
    for chunk in chunks {
        let mut chunk = match chunk {
            Ok(chunk) => chunk,
            Err(failure) => {
                if let Some(progress) = progress {
                    progress.clear();
                }
                // After Ctrl-C, print the rows received so far. Other errors discard buffered output.
                if matches!(failure, RequestError::Interrupted) {
                    formatter.finish(out)?;
                }
                return Ok(Outcome::RequestFailed(failure.to_string()));
            }
        };
        advice.extend(chunk.take_advice());
        error = error.or_else(|| chunk.first_error().map(str::to_owned));
        if let Some(progress) = progress {
            progress.add_rows(chunk.rows().count() as u64);
            progress.clear();
        }
        formatter.write_chunk(chunk, out)?;
        if let (Some(progress), ResultWriter::Paged(..)) = (progress, &out) {
            progress.hide();
        }
    }
    formatter.finish(out)?;
    Ok(match error {
        None => Outcome::Success,
        Some(error) if is_query_response => Outcome::QueryFailed(error),
        Some(error) => Outcome::RequestFailed(error),
    })
}

fn format_context(session: &Session, format: Format, request: &QueryRequest) -> FormatContext {
    FormatContext {
        pretty: session.settings.pretty,
        width: session.output.size().map(|(columns, _)| columns),
        is_terminal: session.output.writes_to_terminal(),
        schema: match format {
            Format::Line => Some(result_schema::for_each_measurement(&session.connection, request)),
            Format::FlatCsv => Some(result_schema::for_all_measurements(&session.connection, request)),
            _ => None,
        },
    }
}

fn report_outcome(session: &Session, text: &str, outcome: Outcome) -> Result {
    let (error, is_query_error) = match outcome {
        Outcome::Success => return Ok(()),
        Outcome::RequestFailed(error) => (error, false),
        Outcome::QueryFailed(error) => (error, true),
    };
    // A reader would take the message for a row. A script's error also goes to standard error.
    if session.settings.format == Format::FlatCsv && !session.is_interactive {
        return Err(ShellError::Statement(error.into()));
    }
    match session.output.is_terminal {
        true => session.print_line(&format!(
            "ERR: {}",
            error.lines().map(escape_controls).collect::<Vec<_>>().join("\n")
        ))?,
        false => session.print_line(&format!("ERR: {error}"))?,
    }
    if session.is_interactive
        && session.output.is_terminal
        && let Some(caret) = caret(text, &error)
    {
        session.print_line(&caret)?;
    }
    // Like `influx`, print the hint for every error in a query result, even if the statement needs no
    // database, but not for a failed request.
    if is_query_error && session.settings.database.is_empty() {
        session.print_line("Warning: It is possible this error is due to not setting a database.")?;
        session.print_line("Please set a database with the command \"use <database>\".")?;
    }
    Err(ShellError::Statement(error.into()))
}

/// Clears the completion cache after a statement that may change the schema.
fn invalidate_completions(session: &Session, text: &str) {
    let first = text.split_whitespace().next().unwrap_or_default();
    if !["select", "show", "explain"].iter().any(|word| first.eq_ignore_ascii_case(word)) {
        session.catalog.invalidate();
    }
}
