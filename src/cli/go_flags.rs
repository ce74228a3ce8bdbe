//! Translates a command line in the style of Go's `flag` package, which InfluxDB uses, into one for clap.
//!
//! ```text
//! -db x DIR --rate=5m -portable=true -unsafeSsl=false   →   --db=x --rate=5m --portable -- DIR
//! ```
//! A flag has one dash or two, and its value may begin with a dash. A switch (a boolean flag) takes a value
//! only after `=`. The last occurrence of a flag wins, unless it selects the data of a tool. Error messages
//! are Go's, because scripts match on them, but they never quote an argument that may be a password.

use clap::error::{ContextKind, ErrorKind};
use clap::{Arg, ArgMatches, Command};

/// Replaces text that may contain a password.
const REDACTED: &str = "[REDACTED]";

/// The flags that select data. Repeating one looks as if it selected more, so two values are refused.
const SELECTORS: [&[&str]; 5] =
    [&["database", "db"], &["retention", "rp"], &["measurement"], &["shard"], &["snapshot"]];

/// The reason that a command line does not run a command.
#[derive(Debug, PartialEq)]
pub enum Error {
    /// `-h` or `-help` was given.
    Help,
    /// A flag or its value is invalid, or an argument is missing. Holds the message.
    Flag(String),
    /// The command line has surplus positional arguments. Holds those arguments, with possible passwords
    /// redacted.
    Arguments(String),
}

/// A command line, sorted into flags in clap's syntax and positional arguments.
#[derive(Default)]
struct Translation {
    flags: Vec<String>,
    positionals: Vec<String>,
}

/// Parses `arguments`, which exclude the names of `program` and `command`. `command` is the selected command,
/// such as `backup`, or `None` if the program has no commands.
///
/// If the command has subcommands, the first positional argument may name one. Otherwise the first subcommand
/// in the definition is used. `extra_false_values` lists values that turn a switch off, in addition to Go's.
pub(crate) fn parse(
    program: &Command,
    command: Option<&Command>,
    arguments: &[String],
    extra_false_values: &[&str],
) -> Result<ArgMatches, Error> {
    let mut words = Vec::from_iter(command.map(|command| command.get_name().to_owned()));
    let (is_tool, command) = (command.is_some(), command.unwrap_or(program));
    let mut translation = Translation::default();
    let scanned = translation.scan(command, arguments, extra_false_values);
    let scanned = scanned.and_then(|()| if is_tool { translation.check_selectors() } else { Ok(()) });
    let Translation { flags, mut positionals } = translation;
    words.extend(flags);
    let named_subcommand = positionals.first().and_then(|name| command.find_subcommand(name));
    if named_subcommand.is_some() {
        positionals.remove(0);
    }
    let subcommand = named_subcommand.or_else(|| command.get_subcommands().next());
    words.extend(subcommand.map(|subcommand| subcommand.get_name().to_owned()));
    let expected_count = subcommand.unwrap_or(command).get_positionals().count();
    let extra_arguments = positionals.split_off(expected_count.min(positionals.len()));
    words.push("--".to_owned());
    words.extend(positionals);

    let parser = program.clone().no_binary_name(true).args_override_self(true);
    match parser.disable_help_flag(true).disable_help_subcommand(true).try_get_matches_from(words) {
        // Go reports the first error on the command line. clap sees only the flags that precede an error from
        // `scan`, so an invalid value found by clap comes first.
        Err(error) if error.kind() == ErrorKind::ValueValidation => Err(describe(&error)),
        matches => {
            scanned?;
            if !extra_arguments.is_empty() {
                return Err(unexpected(&extra_arguments, arguments));
            }
            matches.map_err(|error| describe(&error))
        }
    }
}

impl Translation {
    fn check_selectors(&self) -> Result<(), Error> {
        for names in SELECTORS {
            let flags = self.flags.iter().filter_map(|flag| flag.strip_prefix("--")?.split_once('='));
            let mut flags = flags.filter(|(name, _)| names.contains(name));
            if let Some((name, _)) = flags.next().and_then(|first| flags.find(|other| other.1 != first.1)) {
                let message = format!("flag -{name} takes one value; run the command once for each");
                return Err(Error::Flag(message));
            }
        }
        Ok(())
    }

    /// Translates arguments until one is invalid or requests help.
    fn scan(
        &mut self,
        command: &Command,
        arguments: &[String],
        extra_false_values: &[&str],
    ) -> Result<(), Error> {
        let takes_positionals = command.has_subcommands() || command.get_positionals().next().is_some();
        let mut rest = arguments.iter().enumerate();
        let mut last_flag = "";
        while let Some((index, argument)) = rest.next() {
            if argument == "--" {
                self.positionals.extend_from_slice(&arguments[index + 1..]);
                break;
            }
            let Some(flag) = strip_dashes(argument) else {
                if !takes_positionals || argument == "-" {
                    return Err(unexpected(&arguments[index..], arguments));
                }
                self.positionals.push(argument.clone());
                continue;
            };
            // This may be the second word of an unquoted password, as in `-password two -words`.
            let follows_password = last_flag == "password";
            let quote = |text| if follows_password { REDACTED } else { redact(text) };
            if flag.starts_with(['-', '=']) {
                return Err(Error::Flag(format!("bad flag syntax: {}", quote(argument))));
            }
            let (name, value) =
                flag.split_once('=').map_or((flag, None), |(name, value)| (name, Some(value)));
            let Some(definition) = find_flag(command, name) else {
                let flag = format!("-{name}");
                let flag = if follows_password { REDACTED } else { redact(&flag) };
                return Err(match name {
                    "h" | "help" => Error::Help,
                    _ => Error::Flag(format!("flag provided but not defined: {flag}")),
                });
            };
            last_flag = name;
            let long = format!("--{}", definition.get_long().unwrap_or(name));
            if definition.get_action().takes_values() {
                // In `-db -password=secret`, treat the value of `-db` as missing. Otherwise the password
                // would become the database name and appear in later messages.
                let is_value = |next: &&str| name == "password" || !is_password_flag(next);
                let value = value.or_else(|| rest.next().map(|(_, next)| next.as_str()).filter(is_value));
                let value = value.ok_or_else(|| Error::Flag(format!("flag needs an argument: -{name}")))?;
                self.flags.push(format!("{long}={value}"));
                continue;
            }
            match value.unwrap_or("true") {
                "1" | "t" | "T" | "true" | "TRUE" | "True" => self.flags.push(long),
                off if ["0", "f", "F", "false", "FALSE", "False"].contains(&off)
                    || extra_false_values.contains(&off) =>
                {
                    self.flags.retain(|earlier| *earlier != long);
                }
                other => {
                    let message =
                        format!("invalid boolean value \"{}\" for -{name}: parse error", quote(other));
                    return Err(Error::Flag(message));
                }
            }
        }
        Ok(())
    }
}

/// Returns a flag without its dashes, or `None` if the argument is not a flag.
fn strip_dashes(argument: &str) -> Option<&str> {
    argument.strip_prefix("--").or_else(|| argument.strip_prefix('-')).filter(|flag| !flag.is_empty())
}

fn find_flag<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|flag| {
        flag.get_long() == Some(name) || flag.get_all_aliases().is_some_and(|aliases| aliases.contains(&name))
    })
}

/// Converts an error from clap to Go's wording. clap's own message would show flags with two dashes, and
/// could quote a password.
fn describe(error: &clap::Error) -> Error {
    let context = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    let argument = context(ContextKind::InvalidArg);
    Error::Flag(match error.kind() {
        ErrorKind::ValueValidation | ErrorKind::InvalidValue => {
            let name = argument.trim_start_matches('-').split(' ').next().unwrap_or_default();
            let value = context(ContextKind::InvalidValue);
            format!("invalid value \"{}\" for flag -{name}: parse error", redact(&value))
        }
        ErrorKind::MissingRequiredArgument => {
            format!("missing argument {}", argument.replace(['<', '>'], ""))
        }
        other => other.to_string(),
    })
}

/// Builds the error for surplus arguments. They are redacted if the command line has a password flag, because
/// they may be the rest of an unquoted password, as in `-password two words`.
fn unexpected(extra_arguments: &[String], arguments: &[String]) -> Error {
    let has_password_flag = arguments.iter().any(|argument| after_password_flag(argument).is_some());
    if has_password_flag || may_set_password(&extra_arguments.join(" ")) {
        return Error::Arguments(REDACTED.to_owned());
    }
    Error::Arguments(extra_arguments.iter().map(|argument| redact(argument)).collect::<Vec<_>>().join(" "))
}

/// Returns the text after `-password` if the argument begins with it, ignoring case and the number of dashes.
fn after_password_flag(argument: &str) -> Option<&str> {
    let (name, rest) =
        argument.strip_prefix('-')?.trim_start_matches('-').split_at_checked("password".len())?;
    name.eq_ignore_ascii_case("password").then_some(rest)
}

/// Returns whether the argument is `-password` or `-password=value`.
fn is_password_flag(argument: &str) -> bool {
    after_password_flag(argument).is_some_and(|rest| rest.is_empty() || rest.starts_with('='))
}

/// Returns whether the text may be a statement or a shell command with a password, even a mistyped one.
fn may_set_password(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    let is_hint = |word: &str| matches!(word, "user" | "auth" | "set") || word.starts_with("pas");
    text.contains(char::is_whitespace) && (text.contains('\'') || text.split_whitespace().any(is_hint))
}

/// Returns `text`, or a placeholder if it looks like `-password=secret`, `-psecret`, `user:secret@host` or a
/// statement with a password.
pub(crate) fn redact(text: &str) -> &str {
    let has_credentials = text.rsplit_once('@').is_some_and(|(login, _)| login.contains(':'));
    let has_password = match after_password_flag(text) {
        Some(rest) => !matches!(rest, "" | "="),
        None => strip_dashes(text).is_some_and(|flag| flag.starts_with('p') && flag != "p"),
    };
    if has_credentials || has_password || may_set_password(text) { REDACTED } else { text }
}

/// Splits a test's command line at spaces.
#[cfg(test)]
pub(crate) fn split(line: &str) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}
