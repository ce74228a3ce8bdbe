//! Backslash commands, modeled on those of `psql`.

use std::io::Write;

use tidemark_influxql::quote_ident;

use super::connection::QueryRequest;
use super::error::Error;
use super::format::Format;
use super::query::{self, View};
use super::response::{QueryResponse, value_to_string};
use super::session::{Result, Session};
use super::{commands, delete, script, text, watch, words};

/// Maximum nesting depth of `\i`, which stops scripts that include themselves.
const SCRIPT_DEPTH_MAX: usize = 16;

pub(crate) fn run(session: &mut Session, line: &str) -> Result {
    let line = line.trim().trim_end_matches(';').trim_end();
    let (command, argument) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
    let argument = argument.trim();
    let run_query = |session: &mut Session, text: &str| query::run(session, text, View::SessionDefault);
    match command {
        "\\q" => Err(super::session::ShellError::Quit),
        "\\?" | "\\h" => session.print_line(words::help().trim_end()),
        "\\l" => run_query(session, "SHOW DATABASES"),
        "\\c" if argument.is_empty() => session.print_line(&format!(
            "Connected to {}, using database \"{}\".",
            session.connection.target().address.url(),
            session.settings.database
        )),
        "\\c" => commands::use_database(session, &format!("use {argument}")),
        "\\d" if !argument.is_empty() => describe(session, argument),
        "\\d" | "\\dt" => {
            let with_clause = match argument {
                "" => String::new(),
                pattern if pattern.starts_with('/') => format!(" WITH MEASUREMENT =~ {pattern}"),
                name => format!(" WITH MEASUREMENT = {}", ensure_quoted(name)),
            };
            run_query(session, &format!("SHOW MEASUREMENTS{with_clause}"))
        }
        "\\drp" if argument.is_empty() && session.settings.database.is_empty() => {
            session.fail("no database selected: run \\drp <db>, or select one with \"use <db>\"")
        }
        "\\drp" => {
            let database =
                if argument.is_empty() { session.settings.database.clone() } else { argument.to_owned() };
            run_query(session, &format!("SHOW RETENTION POLICIES ON {}", ensure_quoted(&database)))
        }
        "\\dq" => run_query(session, "SHOW CONTINUOUS QUERIES"),
        "\\du" => run_query(session, "SHOW USERS"),
        "\\ps" => run_query(session, "SHOW QUERIES"),
        "\\kill" if argument.parse::<u64>().is_err() => {
            session.fail("\\kill requires a query ID; run \\ps to list queries")
        }
        "\\kill" => run_query(session, &format!("KILL QUERY {argument}")),
        "\\f" if argument.is_empty() => session.print_line(session.settings.format.name()),
        "\\f" => commands::set_format(session, argument),
        "\\x" => toggle_vertical(session),
        "\\timing" => {
            session.settings.timing = !session.settings.timing;
            session.print_line(&format!("Timing is {}.", on_or_off(session.settings.timing)))
        }
        "\\pager" => {
            session.output.pager = !session.output.pager;
            session.print_line(&format!("Pager is {}.", on_or_off(session.output.pager)))
        }
        "\\chart" if argument.is_empty() => {
            session.settings.chart = !session.settings.chart;
            session.print_line(&format!("Charts are {}.", on_or_off(session.settings.chart)))
        }
        "\\chart" => {
            session.last_query = line.to_owned();
            query::run(session, argument, View::Chart)
        }
        "\\delete" => delete::run(session, argument),
        "\\watch" => watch::run(session, argument),
        "\\refresh" => {
            session.catalog.invalidate();
            Ok(())
        }
        "\\i" => run_file(session, argument),
        "\\o" => {
            let file = (!argument.is_empty()).then_some(argument);
            match session.output.redirect(file) {
                Ok(()) => Ok(()),
                Err(error) => session.fail(&format!("failed to redirect output to {argument}: {error}")),
            }
        }
        unknown => session.fail(&format!("unknown command {unknown}; type \\? for help")),
    }
}

fn on_or_off(is_enabled: bool) -> &'static str {
    if is_enabled { "on" } else { "off" }
}

/// Quotes an identifier unless the user already did.
fn ensure_quoted(name: &str) -> String {
    if name.starts_with('"') { name.to_owned() } else { quote_ident(name) }
}

fn toggle_vertical(session: &mut Session) -> Result {
    let settings = &mut session.settings;
    match settings.previous_format.take() {
        Some(previous) => settings.format = previous,
        None => {
            settings.previous_format = Some(settings.format);
            settings.format = Format::Vertical;
        }
    }
    session.print_line(&format!("Output format is {}.", session.settings.format.name()))
}

/// Prints the tag keys and field keys of a measurement.
fn describe(session: &mut Session, name: &str) -> Result {
    let from = ensure_quoted(name);
    let text = format!("SHOW TAG KEYS FROM {from}; SHOW FIELD KEYS FROM {from}");
    let request =
        QueryRequest { text, database: session.settings.database.clone(), ..QueryRequest::default() };
    let response = match session.connection.query_buffered(&request) {
        Ok(response) => response,
        Err(error) => return session.fail(&error.to_string()),
    };
    if let Some(error) = response.first_error() {
        let error = error.to_owned();
        return session.fail(&error);
    }
    let rows = column_descriptions(&response);
    if rows.is_empty() {
        return session
            .fail(&format!("measurement {name} not found in database \"{}\"", session.settings.database));
    }
    let mut text = String::new();
    let width = rows.iter().map(|(column, _)| column.chars().count()).max().unwrap_or_default();
    for (column, kind) in rows {
        let column = super::format::escape_controls(&column).into_owned();
        text.push_str(&format!("{column:width$}  {kind}\n"));
    }
    let mut writer = session.output.begin(session.is_interactive);
    writer.write_all(text.as_bytes())?;
    Ok(writer.finish()?)
}

/// Returns the name and kind of each column. The first result must hold the tag keys, and the second the
/// field keys and types.
fn column_descriptions(response: &QueryResponse) -> Vec<(String, String)> {
    let mut rows = Vec::new();
    for (at, result) in response.results.iter().enumerate() {
        for row in result.series.iter().flat_map(|series| &series.values) {
            let kind = match at {
                0 => "tag".to_owned(),
                _ => format!("{} field", row.get(1).map(value_to_string).unwrap_or_default()),
            };
            rows.push((row.first().map(value_to_string).unwrap_or_default(), kind));
        }
    }
    rows
}

fn run_file(session: &mut Session, path: &str) -> Result {
    if path.is_empty() {
        return session.fail("\\i requires a file name");
    }
    if session.script_depth >= SCRIPT_DEPTH_MAX {
        return session.fail("scripts are nested too deeply; check for a script that includes itself");
    }
    let contents = std::fs::read(path).map_err(Error::other).and_then(text::decode);
    let text = match contents {
        Ok(text) => text,
        Err(error) => return session.fail(&format!("failed to read script {path}: {error}")),
    };
    session.script_depth += 1;
    let result = script::run(session, &text);
    session.script_depth -= 1;
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn describe_lists_tags_and_typed_fields() {
        let text = r#"{"results":[{"series":[{"name":"m","columns":["tagKey"],"values":[["host"]]}]},
            {"series":[{"name":"m","columns":["fieldKey","fieldType"],"values":[["n","integer"]]}]}]}"#;
        let rows = column_descriptions(&serde_json::from_str(text).unwrap());
        let expected = [("host", "tag"), ("n", "integer field")];
        assert_eq!(rows, expected.map(|(name, kind)| (name.to_owned(), kind.to_owned())));
    }
}
