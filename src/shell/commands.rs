//! The commands of InfluxDB's `influx` shell. Their output matches `influx`.

use std::io::{self, Write};

use tidemark_influxql::quote_ident;

use super::connection::{QueryRequest, RequestError, WriteTarget};
use super::format::{FORMATS, Format, Tabwriter};
use super::names::{insert, parse_database_and_policy};
use super::query::{self, View};
use super::response::value_to_string;
use super::session::{PRECISIONS, Result, Session, ShellError};
use super::{backslash, editor, words};

const SETTING_FAILED: &str = "failed to change a setting";
const INSERT_FAILED: &str = "failed to insert a point";

/// Runs one input line, which is either a shell command or InfluxQL.
pub(crate) fn run(session: &mut Session, line: &str) -> Result {
    let lower = line.trim().to_lowercase();
    let Some(first) = lower.split_whitespace().next() else {
        return Err(ShellError::Statement("empty input".into()));
    };
    if first.starts_with('\\') {
        return backslash::run(session, line.trim());
    }
    match first.trim_end_matches(';') {
        "exit" | "quit" => Err(ShellError::Quit),
        "gopher" => session.print_line(GOPHER),
        "connect" => session.connect(lower.replacen("connect", "", 1).trim()),
        "auth" => auth(session, line),
        "help" => session.print_line(words::help().trim_end()),
        "history" => session.history.iter().try_for_each(|line| session.print_line(line)),
        "format" => set_format(session, &argument(&lower, "format")),
        "precision" => set_precision(session, &argument(&lower, "precision")),
        "consistency" => set_consistency(session, &argument(&lower, "consistency")),
        "settings" => print_settings(session),
        "chunked" => {
            session.settings.chunked = !session.settings.chunked;
            let state = if session.settings.chunked { "enabled" } else { "disabled" };
            session.print_line(&format!("chunked responses {state}"))
        }
        "chunk" => set_chunk_size(session, &lower),
        "pretty" => {
            session.settings.pretty = !session.settings.pretty;
            let state = if session.settings.pretty { "enabled" } else { "disabled" };
            session.print_line(&format!("Pretty print {state}"))
        }
        "use" => use_database(session, line),
        "node" => set_node(session, line),
        "insert" => run_insert(session, line),
        "clear" => clear(session, line),
        _ => {
            session.last_query = line.to_owned();
            query::run(session, line, View::SessionDefault)
        }
    }
}

/// Extracts the argument from a lowercased input line. Like `influx`, removes every occurrence of `command`,
/// not only the first.
fn argument(lower: &str, command: &str) -> String {
    lower.replace(command, "").trim().trim_end_matches(';').trim().to_owned()
}

pub(crate) fn set_format(session: &mut Session, name: &str) -> Result {
    match Format::from_name(name) {
        Some(format) => {
            session.settings.format = format;
            session.settings.previous_format = None;
            Ok(())
        }
        None => {
            let format_names = FORMATS.map(|(name, _)| name).join(", ");
            session.print_line(&format!("Unknown format {name:?}. Please use one of {format_names}."))
        }
    }
}

pub(crate) fn set_precision(session: &mut Session, name: &str) -> Result {
    if !PRECISIONS.contains(&name) {
        return reject_setting(
            session,
            &format!("Unknown precision {name:?}. Please use rfc3339, h, m, s, ms, u or ns."),
        );
    }
    session.settings.precision = if name == "rfc3339" { String::new() } else { name.to_owned() };
    Ok(())
}

fn set_consistency(session: &mut Session, name: &str) -> Result {
    if !["any", "one", "quorum", "all"].contains(&name) {
        return reject_setting(
            session,
            &format!("Unknown consistency level {name:?}. Please use any, one, quorum, or all."),
        );
    }
    session.settings.consistency = name.to_owned();
    Ok(())
}

fn set_chunk_size(session: &mut Session, lower: &str) -> Result {
    let words = lower.split_whitespace().collect::<Vec<_>>().join(" ");
    let size = words.strip_prefix("chunk size ").unwrap_or(&words);
    let size = size.strip_prefix("chunk ").unwrap_or(size);
    match size.parse::<i64>() {
        Ok(size) => {
            session.settings.chunk_size = size.max(0) as u64;
            session.print_line(&format!("chunk size set to {}", session.settings.chunk_size))
        }
        Err(_) => session.print_line(&format!("unable to parse chunk size from {size:?}")),
    }
}

fn auth(session: &mut Session, line: &str) -> Result {
    let words: Vec<&str> = line.split_whitespace().collect();
    let (username, password) = match words.as_slice() {
        [_, username, password] => ((*username).to_owned(), (*password).to_owned()),
        // At a terminal, any other word leads to the prompts, where the username may stay empty.
        [_, token] if !session.is_interactive || tidemark_influxql::is_token_secret(token) => {
            (String::new(), (*token).to_owned())
        }
        _ if !session.is_interactive => return session.fail("auth needs a username and a password"),
        _ => {
            let Some(username) = editor::read_line("username: ")? else { return Ok(()) };
            let Some(password) = editor::read_password("password: ")? else { return Ok(()) };
            (username.trim().to_owned(), password)
        }
    };
    session.connection = session.connection.with_user(&username, &password);
    session.reconnect_catalog();
    Ok(())
}

pub(crate) fn use_database(session: &mut Session, line: &str) -> Result {
    let trimmed = line.trim().trim_end_matches(';');
    let Some((_, names)) = trimmed.split_once(' ') else {
        return reject_setting(session, &format!("Could not parse database name from {line:?}."));
    };
    let Some((database, policy)) = parse_database_and_policy(names) else {
        return reject_setting(
            session,
            &format!("Unable to parse database or retention policy from {names}"),
        );
    };
    let hint = format!(
        "ERR: Database {database} doesn't exist. Run SHOW DATABASES for a list of existing databases."
    );
    if !check_exists(session, "SHOW DATABASES", &database, &hint)? {
        return reject_setting(session, "DB does not exist!");
    }
    session.settings.database.clone_from(&database);
    session.catalog.set_database(&database);
    session.print_line(&format!("Using database {database}"))?;
    if policy.is_empty() {
        return Ok(());
    }
    let statement = format!("SHOW RETENTION POLICIES ON {}", quote_ident(&database));
    let hint = format!(
        "ERR: RETENTION POLICY {policy} doesn't exist. Run SHOW RETENTION POLICIES ON {database:?} for a \
         list of existing retention polices."
    );
    if !check_exists(session, &statement, &policy, &hint)? {
        return stop_if_strict(SETTING_FAILED);
    }
    session.settings.retention_policy.clone_from(&policy);
    session.print_line(&format!("Using retention policy {policy}"))
}

/// Reports a failure to change a setting that later writes depend on.
fn reject_setting(session: &Session, message: &str) -> Result {
    session.print_line(message)?;
    stop_if_strict(SETTING_FAILED)
}

/// Fails if `TIDEMARK_SHELL_STRICT` is 1. Otherwise a script continues, as in `influx`.
fn stop_if_strict(message: &str) -> Result {
    if std::env::var_os("TIDEMARK_SHELL_STRICT").is_some_and(|value| value == "1") {
        return Err(ShellError::Statement(message.into()));
    }
    Ok(())
}

/// Returns whether `name` is in the first column of the statement's result, and prints `hint` if it is not.
/// If the server rejects the statement and there are credentials, assumes that the name exists, because the
/// user may not have the privilege to list names.
fn check_exists(session: &Session, statement: &str, name: &str, hint: &str) -> Result<bool> {
    let request = QueryRequest { text: statement.to_owned(), ..QueryRequest::default() };
    let response = match session.connection.query_buffered(&request) {
        Ok(response) => response,
        Err(failure) => {
            session.print_line(&format!("ERR: {failure}"))?;
            return Ok(false);
        }
    };
    if let Some(error) = response.first_error() {
        let has_credentials = session.connection.target().has_credentials();
        session.print_line(&format!("{}: {error}", if has_credentials { "WARN" } else { "ERR" }))?;
        return Ok(has_credentials);
    }
    let found = response.rows().any(|row| row.first().map(value_to_string).as_deref() == Some(name));
    if !found {
        session.print_line(hint)?;
    }
    Ok(found)
}

fn set_node(session: &mut Session, line: &str) -> Result {
    let trimmed = line.trim().trim_end_matches(';');
    let words: Vec<&str> = trimmed.split(' ').collect();
    match words.as_slice() {
        [_, "clear"] => session.settings.node = 0,
        [_, id] => match id.parse() {
            Ok(id) => session.settings.node = id,
            Err(_) => {
                return session.print_line(&format!(
                    "Unable to parse node id from {id}. Must be an integer or 'clear'."
                ));
            }
        },
        _ => {
            return session
                .print_line("Improper number of arguments for 'node' command, requires exactly one.");
        }
    }
    Ok(())
}

fn run_insert(session: &mut Session, line: &str) -> Result {
    let insert = match insert(line) {
        Ok(insert) => insert,
        Err(error) => {
            session.print_line(&format!("ERR: {error}"))?;
            return stop_if_strict(INSERT_FAILED);
        }
    };
    let settings = &session.settings;
    let target = WriteTarget {
        database: insert.database.unwrap_or_else(|| settings.database.clone()),
        retention_policy: insert.retention_policy.unwrap_or_else(|| settings.retention_policy.clone()),
        precision: settings.precision.clone(),
        consistency: settings.consistency.clone(),
    };
    session.interrupt.clear();
    let written = session.connection.write(&target, insert.line.as_bytes());
    session.catalog.invalidate();
    if let Err(failure) = written {
        match &failure {
            // Scripts get the raw response body, as with `influx`. Interactive users get the message. With
            // several addresses, so do scripts, because it says whether the point may have been stored.
            RequestError::Rejected { body, .. }
                if !session.is_interactive && session.connection.node_count() == 1 =>
            {
                session.print_line(&format!("ERR: {body}"))?
            }
            failure => session.print_line(&format!("ERR: {failure}"))?,
        }
        if session.settings.database.is_empty() {
            session.print_line("Note: error may be due to not setting a database or retention policy.")?;
            session.print_line("Please set a database with the command \"use <database>\" or")?;
            session.print_line("INSERT INTO <database>.<retention-policy> <point>")?;
        }
        return stop_if_strict(INSERT_FAILED);
    }
    Ok(())
}

fn clear(session: &mut Session, line: &str) -> Result {
    let trimmed = line.trim().trim_end_matches(';');
    let setting =
        trimmed.split_once(' ').map(|(_, setting)| setting.trim().to_lowercase()).unwrap_or_default();
    match setting.as_str() {
        "database" | "db" => {
            session.settings.database.clear();
            session.catalog.set_database("");
            session.print_line("database context cleared")
        }
        "retention policy" | "rp" => {
            session.settings.retention_policy.clear();
            session.print_line("retention policy context cleared")
        }
        _ => {
            if !setting.is_empty() {
                session.print_line(&format!("invalid command {setting:?}."))?;
            }
            session.print_line(CLEAR_HELP)
        }
    }
}

fn print_settings(session: &Session) -> Result {
    let target = session.connection.target();
    let settings = &session.settings;
    let endpoint = match &target.unix {
        Some(path) => path.display().to_string(),
        None => target.address.url(),
    };
    let text = format!(
        "Setting\tValue\n--------\t--------\nURL\t{endpoint}\nUsername\t{}\nDatabase\t{}\n\
         RetentionPolicy\t{}\nPretty\t{}\n\
         Format\t{}\nWrite Consistency\t{}\nChunked\t{}\nChunk Size\t{}\n\n",
        target.username,
        settings.database,
        settings.retention_policy,
        settings.pretty,
        settings.format.name(),
        settings.consistency,
        settings.chunked,
        settings.chunk_size,
    );
    let mut stdout = io::stdout().lock();
    let mut writer = Tabwriter::default();
    writer.write(&text, &mut stdout)?;
    writer.flush(&mut stdout)?;
    Ok(stdout.flush()?)
}

const CLEAR_HELP: &str = "\
Possible commands for 'clear' are:
    # Clear the database context
    clear database
    clear db

    # Clear the retention policy context
    clear retention policy
    clear rp
\t\t";

const GOPHER: &str = r"
        ,_---~~~~~----._
  _,,_,*^____      _____``*g*\'*,
 / __/ /'     ^.  /      \ ^@q   f
[  @f | @))    |  | @))   l  0 _/
 \`/   \~____ / __ \_____/    \
  |           _l__l_           I
  }          [______]           I
  ]            | | |            |
  ]             ~ ~             |
  |                            |
   |                           |";
