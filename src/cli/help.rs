//! Renders help from clap definitions. clap's own renderer cannot show a long flag with a single dash.

use clap::builder::StyledStr;
use clap::{Arg, Command};

const WIDTH: usize = 80;

/// A term and its description, such as a flag or an environment variable.
pub(crate) type Entry = (String, String);

/// The documentation of a program or command, independent of the output format.
pub(crate) struct Page {
    /// The command as it is typed, such as `tidemarkd backup`.
    pub(crate) title: String,
    pub(crate) paragraphs: Vec<String>,
    pub(crate) usage: String,
    /// Lists of commands, arguments and flags, with their headings. Empty lists are omitted.
    pub(crate) lists: Vec<(&'static str, Vec<Entry>)>,
    /// Shell commands with comments, shown verbatim.
    pub(crate) examples: Option<String>,
}

impl Page {
    pub(crate) fn new(title: &str, command: &Command) -> Self {
        let about = description(command.get_long_about().or(command.get_about()));
        let commands = command.get_subcommands().map(|subcommand| {
            (
                format!("{}{}", subcommand.get_name(), positionals(subcommand)),
                description(subcommand.get_about()),
            )
        });
        let arguments = command.get_positionals().map(entry);
        let mut lists = vec![
            ("Commands", commands.collect::<Vec<_>>()),
            ("Arguments", arguments.collect()),
            ("Flags", flags(command).map(entry).collect()),
        ];
        lists.retain(|(_, entries)| !entries.is_empty());
        let has_flags = command.has_subcommands() || flags(command).next().is_some();
        let flags = if has_flags { " [flags]" } else { "" };
        let usage = match command.has_subcommands() {
            true => format!("{title} [command]{flags} [arguments]"),
            false => format!("{title}{flags}{}", positionals(command)),
        };
        let paragraphs = about.split("\n\n").map(str::to_owned).collect();
        let examples = command.get_after_help().map(ToString::to_string);
        Self { title: title.to_owned(), paragraphs, usage, lists, examples }
    }

    /// Renders the page for a terminal.
    pub(crate) fn to_text(&self) -> String {
        let mut text = format!("Usage: {}\n", self.usage);
        for paragraph in &self.paragraphs {
            text += &format!("\n{}", wrap(paragraph, 0, WIDTH));
        }
        for (heading, entries) in &self.lists {
            text += &format!("\n{heading}:\n");
            for (term, description) in entries {
                text += &format!("  {term}\n{}", wrap(description, 8, WIDTH));
            }
        }
        if let Some(examples) = &self.examples {
            text += "\nExamples:\n";
            text.extend(examples.lines().map(|line| format!("  {line}\n")));
        }
        text + &format!("\nRun `man {}` for environment variables and exit codes.\n", self.program())
    }

    fn program(&self) -> &str {
        self.title.split(' ').next().unwrap_or_default()
    }
}

/// Returns the documented flags of a command.
pub(crate) fn flags(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|flag| !flag.is_positional() && !flag.is_hide_set())
}

/// Returns the placeholder of an argument's value, or `None` for a switch. A placeholder of the form `a|b`
/// lists the choices.
pub(crate) fn value_name(argument: &Arg) -> Option<&str> {
    let name = argument.get_value_names()?.first()?;
    argument.get_action().takes_values().then_some(name.as_str())
}

/// Returns the positional arguments for a usage line, each preceded by a space.
fn positionals(command: &Command) -> String {
    let placeholder =
        |argument: &Arg| match (value_name(argument).unwrap_or_default(), argument.is_required_set()) {
            (name, true) => format!(" {name}"),
            (name, false) => format!(" [{name}]"),
        };
    command.get_positionals().map(placeholder).collect()
}

fn entry(argument: &Arg) -> Entry {
    let name = argument.get_long().map(|long| format!("-{long}"));
    let term: Vec<&str> = name.as_deref().into_iter().chain(value_name(argument)).collect();
    let mut text = description(argument.get_help());
    if let Some(default) = argument.get_default_values().first().filter(|default| !default.is_empty()) {
        text += &format!(" Default: `{}`.", default.to_string_lossy());
    }
    (term.join(" "), text)
}

/// Restores the final period, which clap removes from doc comments.
fn description(text: Option<&StyledStr>) -> String {
    text.map(|text| format!("{}.", text.to_string().trim_end_matches('.'))).unwrap_or_default()
}

/// Breaks a paragraph into indented lines of at most `width` columns.
pub(crate) fn wrap(paragraph: &str, indent: usize, width: usize) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in paragraph.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + 1 + word.len() <= width => *line += &format!(" {word}"),
            _ => lines.push(" ".repeat(indent) + word),
        }
    }
    lines.join("\n") + "\n"
}
