//! Checks on the text of source files and documentation.

use std::fs;

use crate::source::{assert_none, files, paths, root};

const FILE_BYTES_MAX: u64 = 512 * 1024;

/// Words that have no legitimate use in this project, with the usual replacement.
const RETIRED_WORDS: [(&str, &str); 15] = [
    ("anew", "again"),
    ("asker", "caller, client"),
    ("behaviour", "behavior"),
    ("catalogue", "metadata"),
    ("colour", "color"),
    ("folder", "directory"),
    ("mend", "repair, fix"),
    ("mended", "repaired, fixed"),
    ("neighbour", "neighbor"),
    ("normalise", "normalize"),
    ("question", "query, request"),
    ("somebody", "the name of the subject"),
    ("subfolder", "subdirectory"),
    ("told", "logged, reported"),
    ("whoever", "the name of the subject"),
];

/// Returns whether the file is written by hand, as opposed to generated or recorded.
fn is_source(path: &str) -> bool {
    let extensions = [".rs", ".md", ".toml", ".ts", ".tsx", ".mjs", ".css", ".html", ".py", ".c", ".case"];
    let is_script = path.starts_with("scripts/") || (path.starts_with("bench/") && !path.contains('.'));
    let is_text = is_script || extensions.iter().any(|extension| path.ends_with(extension));
    is_text && !path.contains("/dist/") && !path.starts_with("tests/released/")
}

/// Returns the lowercase words of a line, splitting `snake_case` and `CamelCase` identifiers.
///
/// A token in quotes or backticks that has no spaces is skipped, because it may be a released flag, route or
/// key, which cannot be renamed.
fn words(line: &str) -> Vec<String> {
    let is_literal = |index: usize, part: &str| index % 2 == 1 && !part.contains(' ');
    let mut spaced = String::new();
    for (_, part) in line.split(['"', '`']).enumerate().filter(|(index, part)| !is_literal(*index, part)) {
        let mut previous = ' ';
        for c in part.chars().chain([' ']) {
            if c.is_uppercase() && previous.is_lowercase() {
                spaced.push(' ');
            }
            spaced.push(if c.is_alphabetic() { c.to_ascii_lowercase() } else { ' ' });
            previous = c;
        }
    }
    spaced.split_whitespace().map(str::to_owned).collect()
}

#[test]
fn words_splits_identifiers_and_skips_quoted_tokens() {
    assert_eq!(words("let shard_dir = WalDirs::MAX;"), ["let", "shard", "dir", "wal", "dirs", "max"]);
    assert_eq!(words(r#"alias("old-name", "a message")"#), ["alias", "a", "message"]);
}

#[test]
fn retired_words_are_not_used() {
    let mut violations = Vec::new();
    for (path, text) in files(|path| is_source(path) && path != "tests/tidy/text.rs") {
        for (index, line) in text.lines().enumerate() {
            for word in words(line) {
                let singular = word.strip_suffix('s').unwrap_or(&word);
                if let Some((_, instead)) = RETIRED_WORDS.iter().find(|(retired, _)| *retired == singular) {
                    violations.push(format!("{path}:{}: {word} (use: {instead})", index + 1));
                }
            }
        }
    }
    assert_none(&violations, "use the terms of docs/internals/glossary.md");
}

/// Returns the line width that rustfmt is configured with. rustfmt does not apply it to comments or strings.
fn max_width() -> usize {
    let config = fs::read_to_string(root().join(".rustfmt.toml")).expect("failed to read .rustfmt.toml");
    let value = config.lines().find_map(|line| line.strip_prefix("max_width = "));
    value.and_then(|value| value.parse().ok()).expect(".rustfmt.toml does not set max_width")
}

#[test]
fn lines_fit_the_configured_width() {
    let max_width = max_width();
    let mut violations = Vec::new();
    for (path, text) in files(is_source) {
        let mut in_code_block = false;
        for (index, line) in text.lines().enumerate() {
            let start = line.trim_start();
            in_code_block ^= start.starts_with("```");
            let is_checked = match path.rsplit('.').next() {
                // Tables and recorded output cannot be wrapped.
                Some("md") => !in_code_block && !start.starts_with('|'),
                // A raw string, which holds test data, cannot be wrapped.
                Some("rs") => !line.contains("r#\"") && !line.contains("\"#"),
                _ => start.starts_with("# ") || start.starts_with("//"),
            };
            if is_checked && line.chars().count() > max_width {
                violations.push(format!("{path}:{}", index + 1));
            }
        }
    }
    assert_none(&violations, &format!("wrap these lines at {max_width} columns"));
}

#[test]
fn no_code_is_marked_unfinished() {
    let mut violations = Vec::new();
    for (path, text) in files(|path| path.ends_with(".rs") && path != "tests/tidy/text.rs") {
        for (index, line) in text.lines().enumerate() {
            if ["todo!(", "unimplemented!(", "FIXME", "XXX"].iter().any(|marker| line.contains(marker)) {
                violations.push(format!("{path}:{}", index + 1));
            }
        }
    }
    assert_none(&violations, "finish or remove this code");
}

#[test]
fn paths_named_in_docs_and_comments_exist() {
    let prefixes = ["src/", "engine/", "net/", "bench/", "scripts/", "tests/", "docs/"];
    let mut violations = Vec::new();
    for (path, text) in files(|path| path.ends_with(".md") || path.ends_with(".rs")) {
        let is_prose = |line: &&str| path.ends_with(".md") || line.trim_start().starts_with("//");
        for quoted in text.lines().filter(is_prose).flat_map(|line| line.split('`').skip(1).step_by(2)) {
            if prefixes.iter().any(|prefix| quoted.starts_with(prefix))
                && !quoted.contains(['*', ' ', '<', '{', '…'])
                && !root().join(quoted).exists()
            {
                violations.push(format!("{path}: {quoted}"));
            }
        }
    }
    assert_none(&violations, "these paths do not exist");
}

#[test]
fn no_large_file_is_tracked() {
    let is_large = |path: &String| fs::metadata(root().join(path)).is_ok_and(|m| m.len() > FILE_BYTES_MAX);
    let violations: Vec<_> = paths().into_iter().filter(is_large).collect();
    assert_none(&violations, &format!("files must not exceed {FILE_BYTES_MAX} bytes"));
}
