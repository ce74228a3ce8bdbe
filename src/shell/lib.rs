//! The `tidemark` command-line client. It has the flags, commands and output of InfluxDB's `influx`, plus
//! features from `psql`, `pgcli` and `clickhouse-client`.
//!
//! [`run`] parses the flags, connects a [`session`], and starts an import, an export, a script or the prompt.
//! Input goes to [`commands`] (`influx` commands), [`backslash`] (`psql`-style commands) or [`query`]
//! (InfluxQL). Results pass through [`format`] to [`output`]. The shell uses blocking I/O and does not depend
//! on server internals.

// `println!` and `eprintln!` panic on a closed pipe; see `tidemark_cli::print`.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod address_list;
mod backslash;
mod catalog;
mod chart;
mod commands;
mod completion;
pub mod connection;
mod delete;
mod editor;
pub mod error;
pub mod export;
pub mod export_file;
mod failover;
mod format;
mod highlight;
mod history;
mod import;
mod interrupt;
mod names;
mod output;
mod output_file;
mod progress;
mod query;
mod resend;
pub mod response;
mod result_schema;
mod script;
mod session;
pub mod socket;
mod spool;
mod statement;
mod text;
mod unique_names;
mod watch;
mod words;

use std::io::{self, IsTerminal, Read};
use std::process::ExitCode;

use reedline::Signal;
use tidemark_cli::errln;
use tidemark_cli::shell::{self as command_line, Flags};

use editor::Editor;
use session::{Session, ShellError};

/// Runs the shell. `arguments` excludes the program name.
pub fn run(arguments: &[String]) -> ExitCode {
    let flags = match command_line::parse(arguments) {
        Ok(flags) => flags,
        Err(command_line::Error::Help) => {
            print(&command_line::help());
            return ExitCode::SUCCESS;
        }
        Err(command_line::Error::Flag(text)) => {
            errln!("{text}");
            print(&command_line::help());
            return ExitCode::from(2);
        }
        Err(command_line::Error::Arguments(text)) => {
            errln!("unknown arguments: {text}");
            print(&command_line::help());
            return ExitCode::FAILURE;
        }
    };
    if flags.version {
        print(&format!("{}\n", version()));
        return ExitCode::SUCCESS;
    }
    match run_with_flags(flags) {
        Ok(()) | Err(ShellError::Quit) => ExitCode::SUCCESS,
        Err(ShellError::Output(error)) if output::is_closed_pipe(&error) => ExitCode::SUCCESS,
        Err(ShellError::Output(error)) => {
            errln!("{error}");
            ExitCode::FAILURE
        }
        Err(ShellError::Statement(error)) => {
            errln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Returns the output of `-version`. Scripts expect the InfluxDB version as the fourth word.
fn version() -> String {
    format!(
        "InfluxDB shell version: {} (Tidemark {})",
        tidemark_influxql::INFLUXDB_VERSION,
        env!("CARGO_PKG_VERSION")
    )
}

fn print(text: &str) {
    use io::Write;
    // Ignore errors such as a closed pipe.
    let _ = io::stdout().write_all(text.as_bytes());
}

fn run_with_flags(mut flags: Flags) -> session::Result {
    let fail = |text: String| Err(ShellError::Statement(text.into()));
    if !flags.newdb.is_empty() && (!flags.import || !flags.execute.is_empty()) {
        return fail("-newdb applies only to -import".to_owned());
    }
    import::check_flags(&flags).map_err(ShellError::Statement)?;
    let export = export::Options::from_flags(&flags).map_err(ShellError::Statement)?;
    let has_terminal = io::stdin().is_terminal();
    if flags.prompts_for_password() && !has_terminal {
        return fail("unable to prompt for a password with no TTY".to_owned());
    }
    let from_environment = |name| std::env::var(name).unwrap_or_default();
    if flags.username.is_empty() {
        flags.username = from_environment("INFLUX_USERNAME");
    }
    if flags.prompts_for_password() {
        match editor::read_password("password: ")? {
            Some(password) => flags.password = Some(password),
            None => return fail("Unable to parse password".to_owned()),
        }
    } else if flags.password.is_none() {
        flags.password = Some(from_environment("INFLUX_PASSWORD"));
    }
    let is_interactive = has_terminal && flags.execute.is_empty() && !flags.import && !flags.export;
    let mut session = Session::start(&flags, is_interactive).map_err(ShellError::Statement)?;
    // An import has more precisions than the prompt, and stops at an unknown one.
    if !flags.precision.is_empty() && (!flags.import || !flags.execute.is_empty()) {
        commands::set_precision(&mut session, &flags.precision.to_lowercase())?;
    }
    match format::Format::from_name(&flags.format.to_lowercase()) {
        Some(format) => session.settings.format = format,
        None if flags.format.is_empty() || export.as_ref().is_some_and(export::Options::is_parquet) => {}
        None => return fail(format!("Unknown output format {:?}.", flags.format)),
    }
    let has_epoch = !flags.precision.is_empty() && !flags.precision.eq_ignore_ascii_case("rfc3339");
    if has_epoch && session.settings.format == format::Format::FlatCsv && !flags.import && !flags.export {
        errln!("warning: -format flatcsv ignores -precision and writes RFC 3339; remove the flag");
    }
    if !flags.execute.is_empty() {
        return script::run_lines(&mut session, &flags.execute);
    }
    if flags.import {
        return import::run(&session, &flags).map_err(|error| ShellError::Statement(error.context("ERROR")));
    }
    if let Some(options) = export {
        return export::run(&session.connection, &options)
            .map_err(|error| ShellError::Statement(error.context("ERROR")));
    }
    if !has_terminal {
        let mut bytes = Vec::new();
        io::stdin().read_to_end(&mut bytes)?;
        return script::run(&mut session, &text::decode(bytes).map_err(ShellError::Statement)?);
    }
    run_interactive(&mut session)
}

fn run_interactive(session: &mut Session) -> session::Result {
    let url = session.connection.target().address.url();
    match &session.server_version {
        Some(version) => session.print_line(&format!("Connected to {url} version {version}"))?,
        None => {
            session.print_line(&format!("WARN: Connected to {url}, but found no server version."))?;
            session.print_line("Are you sure a server is listening at the given address?")?;
        }
    }
    session.print_line(&version())?;
    session.print_line("Type \\? for help.")?;
    session.interrupt.listen()?;
    let mut editor = Editor::new(session.catalog.clone(), history::path().as_deref());
    loop {
        let line = match editor.read(&session.prompt())? {
            Signal::Success(line) => line,
            Signal::CtrlD => return Ok(()),
            // Ctrl-C discards the line.
            _ => continue,
        };
        session.history = editor.history();
        for part in statement::script_parts(&line, words::is_command) {
            match commands::run(session, &part) {
                // The error has already been printed.
                Ok(()) | Err(ShellError::Statement(_)) => {}
                stop => return stop,
            }
        }
    }
}
