//! Completes backslash commands and the arguments of shell commands.

use super::candidates::{Completion, candidate, matching, name_candidates};
use super::complete;
use crate::catalog::{Catalog, NameList};
use crate::format::FORMATS;
use crate::words::BACKSLASH_COMMANDS;

const PRECISIONS: [&str; 7] = ["rfc3339", "h", "m", "s", "ms", "u", "ns"];
const CONSISTENCIES: [&str; 4] = ["any", "one", "quorum", "all"];

/// Returns whether the cursor is in the arguments of a shell command that supports completion.
pub(super) fn is_in_command_arguments(before: &str) -> bool {
    let first = before.split_whitespace().next().unwrap_or_default().to_lowercase();
    let has_arguments = before.trim_start().contains(char::is_whitespace);
    has_arguments
        && matches!(
            first.as_str(),
            "use" | "format" | "precision" | "consistency" | "insert" | "clear" | "chunk"
        )
}

pub(super) fn complete_command(before: &str, catalog: &Catalog) -> Completion {
    let is_separator = |char: char| char.is_whitespace() || char == '.' || char == ',';
    let last_separator = before.char_indices().rfind(|&(_, char)| is_separator(char));
    let start = last_separator.map_or(0, |(at, char)| at + char.len_utf8());
    let (head, prefix) = before.split_at(start);
    let words: Vec<&str> = head.split_whitespace().collect();
    let database = catalog.database();
    let fixed_candidates =
        |names: &[&str], kind: &str| names.iter().map(|name| candidate(*name, kind)).collect::<Vec<_>>();
    let measurements =
        || name_candidates(catalog, NameList::Measurements { database: database.clone() }, "measurement");
    let candidates = match words.first().map(|word| word.to_lowercase()).as_deref() {
        None => BACKSLASH_COMMANDS.iter().map(|word| candidate(word.name, word.help)).collect(),
        Some("use" | "\\c") => match head.trim_end().strip_suffix('.') {
            Some(head) => {
                let database =
                    head.split_whitespace().last().unwrap_or_default().trim_matches('"').to_owned();
                name_candidates(catalog, NameList::Policies { database }, "retention policy")
            }
            None => name_candidates(catalog, NameList::Databases, "database"),
        },
        Some("format" | "\\f") => fixed_candidates(&FORMATS.map(|(name, _)| name), "format"),
        Some("precision") => fixed_candidates(&PRECISIONS, "precision"),
        Some("consistency") => fixed_candidates(&CONSISTENCIES, "level"),
        Some("clear") => fixed_candidates(&["database", "retention policy"], "setting"),
        Some("chunk") => fixed_candidates(&["size"], ""),
        Some("\\d" | "\\dt") => measurements(),
        Some("\\drp") => name_candidates(catalog, NameList::Databases, "database"),
        Some("\\chart" | "\\watch" | "\\delete") => {
            // Skip the command and the optional number, then complete the rest as a query.
            let rest =
                before.trim_start().trim_start_matches(|char: char| !char.is_whitespace()).trim_start();
            let skip = before.len() - rest.len();
            let digits = before[skip..].len()
                - before[skip..].trim_start_matches(|c: char| c.is_ascii_digit() || c == '.').len();
            let begin = skip + digits;
            let inner = complete(&before[begin..], before.len() - begin, catalog);
            return Completion {
                range: inner.range.start + begin..inner.range.end + begin,
                candidates: inner.candidates,
            };
        }
        Some("insert") if words.len() == 1 && !head.contains(',') => measurements(),
        Some("insert") if words.len() == 2 && words[1].contains(',') && head.ends_with(',') => {
            let measurement = words[1].split(',').next().unwrap_or_default().to_owned();
            name_candidates(catalog, NameList::Tags { database, measurement }, "tag")
        }
        Some(_) => Vec::new(),
    };
    Completion { range: start..before.len(), candidates: matching(prefix, candidates) }
}
