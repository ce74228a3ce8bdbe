//! Runs non-interactive input from `-execute`, standard input and `\i`.

use super::query::{self, View};
use super::session::{Result, Session, ShellError};
use super::statement::{Completeness, completeness, end_of_line, script_parts};
use super::{commands, words};

/// Runs the `-execute` argument line by line, as `influx` does. An incomplete statement continues on the next
/// line.
pub(crate) fn run_lines(session: &mut Session, text: &str) -> Result {
    let mut pending = String::new();
    let mut is_empty = true;
    let mut rest = Some(text);
    while let Some(text) = rest {
        let end = if pending.is_empty() {
            end_of_line(text)
        } else {
            text.find('\n').map_or(text.len(), |at| at + 1)
        };
        let line = text[..end].strip_suffix('\n');
        rest = line.map(|_| &text[end..]);
        if !pending.is_empty() {
            pending.push('\n');
        }
        pending.push_str(line.unwrap_or(text));
        let needs_more = match completeness(&pending) {
            Completeness::Empty => true,
            Completeness::Unfinished => !words::is_command(&pending),
            Completeness::Complete | Completeness::Invalid => false,
        };
        if !needs_more {
            is_empty = false;
            commands::run(session, &std::mem::take(&mut pending))?;
        }
    }
    if completeness(&pending) != Completeness::Empty || is_empty {
        return commands::run(session, &pending);
    }
    Ok(())
}

/// Runs a script from standard input or a file. As in `influx`, it is sent as one query, unless it contains
/// shell commands.
pub(crate) fn run(session: &mut Session, text: &str) -> Result {
    let parts = script_parts(text, words::is_command);
    for part in parts {
        let result = match words::is_command(&part) {
            true => commands::run(session, &part),
            false => query::run(session, &part, View::SessionDefault),
        };
        match result {
            // In an interactive session, a script continues after an error.
            Err(ShellError::Statement(_)) if session.is_interactive => {}
            result => result?,
        }
    }
    Ok(())
}
