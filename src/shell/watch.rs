//! Implements `\watch`, which repeats a query until Ctrl-C.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use super::query::{self, View};
use super::session::{Result, Session, ShellError};

/// The interval between runs if the user does not give one.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(2);
const INTERVAL_MIN: Duration = Duration::from_millis(100);

pub(crate) fn run(session: &mut Session, argument: &str) -> Result {
    let (interval, text) = parse_arguments(argument);
    if !text.is_empty() {
        session.last_query = text.to_owned();
    }
    if session.last_query.is_empty() {
        return session.fail("\\watch has no previous query to repeat");
    }
    let (text, view) = match session.last_query.strip_prefix("\\chart ").map(str::trim) {
        Some(query) => (query.to_owned(), View::Chart),
        None => (session.last_query.clone(), View::SessionDefault),
    };
    let pager = std::mem::replace(&mut session.output.pager, false);
    let result = repeat(session, interval, &text, view);
    session.output.pager = pager;
    session.interrupt.clear();
    result
}

fn repeat(session: &mut Session, interval: Duration, text: &str, view: View) -> Result {
    loop {
        let started = Instant::now();
        if session.output.writes_to_terminal() {
            let mut stdout = io::stdout().lock();
            // Move the cursor home and clear the screen.
            write!(stdout, "\x1b[H\x1b[2J")?;
            stdout.flush()?;
        }
        let now = chrono::Local::now().format("%Y-%m-%d %H:%M:%S");
        session.print_line(&format!("{now}  every {} s  (Ctrl-C to stop)\n", interval.as_secs_f64()))?;
        match query::run(session, text, view) {
            // Continue after an error, because the server may recover before the next run.
            Ok(()) | Err(ShellError::Statement(_)) => {}
            other => return other,
        }
        while started.elapsed() < interval {
            if session.interrupt.is_set() {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(50).min(interval));
        }
        if session.interrupt.is_set() {
            return Ok(());
        }
    }
}

/// Splits the argument into the optional interval in seconds and the query.
fn parse_arguments(argument: &str) -> (Duration, &str) {
    let (first, rest) = argument.split_once(char::is_whitespace).unwrap_or((argument, ""));
    match first.parse::<f64>() {
        Ok(seconds) if seconds.is_finite() && (0.0..1e6).contains(&seconds) => {
            (Duration::from_secs_f64(seconds).max(INTERVAL_MIN), rest.trim())
        }
        _ => (DEFAULT_INTERVAL, argument.trim()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_is_an_optional_first_argument() {
        assert_eq!(parse_arguments(""), (DEFAULT_INTERVAL, ""));
        assert_eq!(parse_arguments("5"), (Duration::from_secs(5), ""));
        assert_eq!(parse_arguments("0.5 SHOW STATS"), (Duration::from_millis(500), "SHOW STATS"));
        assert_eq!(parse_arguments("0"), (INTERVAL_MIN, ""));
        assert_eq!(parse_arguments("SHOW STATS"), (DEFAULT_INTERVAL, "SHOW STATS"));
    }
}
