//! Checks the manual: its examples work, and its links resolve.
//!
//! The examples of the pages in [`TESTED_PAGES`] run in page order, against a new server for each page:
//!
//! - In a `console` block, a line that starts with `$ ` is a bash command. A trailing backslash continues it
//!   on the next line. The command must succeed and print exactly the lines that follow it, where `...`
//!   matches any number of lines. `localhost:8086` and `tidemark` are redirected to the page's server.
//! - A `sql` block holds statements, either one on each line or each ended by `;`. They must succeed in the
//!   page's database.
//! - If a `csv` block directly follows a `sql` block, the shell runs the latter and must print the former.
//!   `$timeFilter` stands for [`TIME_FILTER`].
//!
//! Blocks in other languages are not run. The tutorial has [its own test](super::tutorial).

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use pulldown_cmark::{CodeBlockKind, Event, Options, Parser, Tag, TagEnd};

use crate::support::{Client, Node, encode};

/// The files and directories whose examples run, each with the database of its statements.
const TESTED_PAGES: [(&str, &str); 7] = [
    ("README.md", "mydb"),
    ("docs/concepts.md", "weather"),
    ("docs/downsampling.md", "metrics"),
    ("docs/migration-influxdb2.md", "mydb"),
    ("docs/reference", "mydb"),
    ("docs/schema-design.md", "shop"),
    ("docs/sizing.md", "metrics"),
];

/// What Grafana substitutes for `$timeFilter` in a dashboard of January 1 to 8, 2024.
const TIME_FILTER: &str = "time >= 1704067200000ms and time <= 1704758399999ms";

#[test]
fn examples_produce_the_documented_output() {
    let mut count = 0;
    for path in tracked_pages() {
        let Some((_, database)) = TESTED_PAGES.iter().find(|(tested, _)| path.starts_with(tested)) else {
            continue;
        };
        let examples = Page::read(&path).examples;
        if examples.iter().all(|example| matches!(example, Example::Listing { .. })) {
            continue;
        }
        let node = Node::start("");
        let directory = tempfile::tempdir().expect("failed to create a temporary directory");
        for example in &examples {
            if let Err(problem) = example.run(&node.client(), database, directory.path()) {
                panic!("{}: {problem}", path.display());
            }
        }
        count += examples.len();
    }
    assert!(count > 0, "found no examples in {TESTED_PAGES:?}");
}

/// Grafana takes the first column for milliseconds, and gives each of the others a single type.
#[test]
fn cookbook_results_have_the_shape_that_grafana_reads() {
    let (node, directory) = (Node::start(""), tempfile::tempdir().expect("failed to create a directory"));
    let (client, mut responses) = (node.client(), Vec::new());
    for example in Page::read(Path::new("docs/reference/cookbook.md")).examples {
        if let Example::Query { text, .. } = &example
            && text.starts_with("SELECT")
            && !text.contains("INTO")
        {
            responses.push(query_as_grafana(&client, "mydb", &text.replace("$timeFilter", TIME_FILTER)));
        }
        example.run(&client, "mydb", directory.path()).expect("an example failed");
    }
    assert!(responses.len() >= 11, "{responses:?}");
    for line in &responses {
        let response: serde_json::Value = serde_json::from_str(line).expect(line);
        for series in response["results"][0]["series"].as_array().expect(line) {
            let rows = series["values"].as_array().expect(line);
            assert_eq!(series["columns"][0], "time", "{line}");
            assert!(rows.is_sorted_by_key(|row| row[0].as_i64().expect(line)), "{line}");
            assert!(series["tags"].as_object().into_iter().flatten().all(|tag| tag.1.is_string()), "{line}");
            for column in 1..series["columns"].as_array().expect(line).len() {
                let values = rows.iter().map(|row| &row[column]).filter(|value| !value.is_null());
                assert_eq!(values.map(std::mem::discriminant).collect::<HashSet<_>>().len(), 1, "{line}");
            }
        }
    }
}

#[test]
fn relative_links_and_anchors_resolve() {
    let (mut count, mut broken) = (0, Vec::new());
    for path in tracked_pages() {
        for link in Page::read(&path).links.iter().filter(|link| is_relative(link)) {
            count += 1;
            if let Err(problem) = check_link(&path, link) {
                broken.push(format!("{}: {link}: {problem}", path.display()));
            }
        }
    }
    assert!(count > 0, "found no relative links");
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn ellipsis_matches_any_number_of_lines() {
    let check = |expected: &[&str], actual: &[&str], result: bool| {
        assert_eq!(lines_match(expected, actual), result, "{expected:?} against {actual:?}");
    };
    check(&["a", "...", "d"], &["a", "b", "c", "d"], true);
    check(&["a", "...", "d"], &["a", "d"], true);
    check(&["...", "a"], &["a", "b"], false);
    check(&["a"], &["a", "b"], false);
    check(&[], &["a"], false);
}

#[test]
fn anchors_follow_githubs_rules() {
    let page = Page::parse("# SHOW `ON *.*`\n## /api/v2/write\n## Dry-run_2\n## Limits\n## Limits\n");
    let expected = ["show-on-", "apiv2write", "dry-run_2", "limits", "limits-1"];
    assert_eq!(page.anchors, expected.map(String::from).into());
}

#[test]
fn csv_block_is_a_result_only_directly_after_a_sql_block() {
    let check = |between: &str, is_result: bool| {
        let page = Page::parse(&format!("```sql\nSHOW DATABASES\n```\n{between}\n```csv\nname\n```\n"));
        assert_eq!(matches!(page.examples[..], [Example::Query { .. }]), is_result, "{between:?}");
    };
    check("", true);
    check("\nA file to import:\n", false);
}

/// Sends a query with the method and parameters that Grafana uses, and returns the response's body.
pub(super) fn query_as_grafana(client: &Client, database: &str, query: &str) -> String {
    let (path, form) = (format!("/query?db={database}&epoch=ms"), format!("q={}", encode(query)));
    let headers = [("Content-Type", "application/x-www-form-urlencoded")];
    client.request("POST", &path, &headers, form.as_bytes()).body
}

pub(super) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Returns the Markdown files that Git tracks, relative to the repository root.
fn tracked_pages() -> Vec<PathBuf> {
    let output = Command::new("git").args(["ls-files", "-z", "*.md"]).current_dir(root()).output();
    let output = output.expect("failed to run git");
    assert!(output.status.success(), "git ls-files failed: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).split_terminator('\0').map(PathBuf::from).collect()
}

/// The parts of a Markdown file that the tests check.
#[derive(Default)]
pub(super) struct Page {
    pub examples: Vec<Example>,
    /// The destinations of links and images.
    links: Vec<String>,
    anchors: HashSet<String>,
}

impl Page {
    /// Reads a file. `path` is relative to the repository root.
    pub fn read(path: &Path) -> Self {
        let text = std::fs::read_to_string(root().join(path));
        Self::parse(&text.unwrap_or_else(|error| panic!("failed to read {}: {error}", path.display())))
    }

    fn parse(markdown: &str) -> Self {
        let mut page = Self::default();
        let mut heading_counts = HashMap::new();
        // The language and the text of the current heading or code block.
        let (mut language, mut text) = (String::new(), String::new());
        let mut events = Parser::new_ext(markdown, Options::ENABLE_TABLES).peekable();
        // The `sql` block whose result is the current block.
        let mut query = None;
        while let Some(event) = events.next() {
            match event {
                Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                    page.links.push(dest_url.into_string());
                }
                Event::Start(Tag::Heading { .. }) => text.clear(),
                Event::Start(Tag::CodeBlock(kind)) => {
                    text.clear();
                    language = match kind {
                        CodeBlockKind::Fenced(language) => language.into_string(),
                        CodeBlockKind::Indented => String::new(),
                    };
                }
                Event::Text(part) | Event::Code(part) => text.push_str(&part),
                Event::End(TagEnd::Heading(_)) => {
                    let anchor = anchor(&text);
                    let repeats = heading_counts.entry(anchor.clone()).or_insert(0);
                    page.anchors.insert(if *repeats == 0 { anchor } else { format!("{anchor}-{repeats}") });
                    *repeats += 1;
                }
                Event::End(TagEnd::CodeBlock) => match (language.as_str(), query.take()) {
                    (_, Some(query)) => page.examples.push(Example::Query { text: query, csv: text.clone() }),
                    ("console", _) => page.examples.extend(commands(&text)),
                    ("sql", _) if events.peek().is_some_and(starts_csv) => query = Some(text.clone()),
                    ("sql", _) => page.examples.extend(statements(&text)),
                    _ => page
                        .examples
                        .push(Example::Listing { language: language.clone(), text: text.clone() }),
                },
                _ => {}
            }
        }
        page
    }
}

fn starts_csv(event: &Event) -> bool {
    matches!(event, Event::Start(Tag::CodeBlock(CodeBlockKind::Fenced(language))) if &**language == "csv")
}

/// Returns the anchor that GitHub generates for a heading.
fn anchor(heading: &str) -> String {
    let is_allowed = |c: &char| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_');
    heading.to_lowercase().chars().filter(is_allowed).collect::<String>().replace(' ', "-")
}

/// Returns false for a URL with a scheme, such as `https:` or `mailto:`.
fn is_relative(link: &str) -> bool {
    !link.split(['/', '#']).next().unwrap_or_default().contains(':')
}

fn check_link(page: &Path, link: &str) -> Result<(), &'static str> {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
    if !root().join(&target).exists() {
        return Err("no such file");
    }
    // Anchors in other files, such as line numbers in source code, are not checked.
    let is_markdown = target.extension().is_some_and(|extension| extension == "md");
    if is_markdown && !anchor.is_empty() && !Page::read(&target).anchors.contains(anchor) {
        return Err("no such heading");
    }
    Ok(())
}

pub(super) enum Example {
    Command {
        script: String,
        expected: String,
    },
    Statement(String),
    /// A `sql` block and its result.
    Query {
        text: String,
        csv: String,
    },
    /// Any other block, such as a configuration file. It is not run.
    Listing {
        language: String,
        text: String,
    },
}

/// Splits a `console` block into commands and their expected output.
fn commands(block: &str) -> Vec<Example> {
    let mut examples = Vec::new();
    for line in block.split_inclusive('\n') {
        match (examples.last_mut(), line.strip_prefix("$ ")) {
            (Some(Example::Command { script, .. }), _) if script.ends_with("\\\n") => script.push_str(line),
            (_, Some(script)) => {
                examples.push(Example::Command { script: script.to_owned(), expected: String::new() });
            }
            (Some(Example::Command { expected, .. }), None) => expected.push_str(line),
            _ => panic!("a console block must start with `$ `:\n{block}"),
        }
    }
    examples
}

/// Splits a `sql` block at semicolons that end a line, or at every line if it has none.
fn statements(block: &str) -> Vec<Example> {
    let separator = if block.contains(";\n") { ";\n" } else { "\n" };
    let statements = block.split(separator).map(str::trim).filter(|statement| !statement.is_empty());
    statements.map(|statement| Example::Statement(statement.to_owned())).collect()
}

impl Example {
    /// Runs the example against a server, with `directory` as its working and home directory.
    pub fn run(&self, client: &Client, database: &str, directory: &Path) -> Result<(), String> {
        match self {
            Self::Command { script, expected } => run_command(script, expected, client, directory),
            Self::Statement(statement) => run_statement(statement, client, database),
            Self::Query { text, csv } => {
                let text = text.trim_end().replace("$timeFilter", TIME_FILTER).replace('\'', r"'\''");
                let shell = format!("tidemark -database {database} -format csv -precision rfc3339");
                run_command(&format!("{shell} -execute '{text}'\n"), csv, client, directory)
            }
            Self::Listing { .. } => Ok(()),
        }
    }
}

fn run_command(script: &str, expected: &str, client: &Client, directory: &Path) -> Result<(), String> {
    const PRELUDE: &str = r#"
        exec 2>&1
        set -eo pipefail
        tidemark() { "$SHELL_BINARY" -host "${SERVER%:*}" -port "${SERVER##*:}" "$@"; }
        tidemarkd() { "$SERVER_BINARY" "$@"; }
    "#;
    let redirect = |text: &str| text.replace("localhost:8086", &client.address);
    let output = Command::new("bash")
        .args(["-c", &format!("{PRELUDE}{}", redirect(script))])
        // Proxy settings and credentials in the developer's environment must not affect the examples.
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap_or_default())
        .env("HOME", directory)
        .env("SHELL_BINARY", env!("CARGO_BIN_EXE_tidemark"))
        .env("SERVER_BINARY", env!("CARGO_BIN_EXE_tidemarkd"))
        .env("SERVER", &client.address)
        .current_dir(directory)
        .stdin(Stdio::null())
        .output()
        .expect("failed to run bash");
    let (expected, actual) = (redirect(expected), String::from_utf8_lossy(&output.stdout));
    if output.status.success() && lines_match(&lines(&expected), &lines(&actual)) {
        return Ok(());
    }
    Err(format!("$ {script}expected:\n{expected}\ngot ({}):\n{actual}", output.status))
}

fn run_statement(statement: &str, client: &Client, database: &str) -> Result<(), String> {
    client.query("", &format!("CREATE DATABASE {database}"));
    let body = client.query(database, statement);
    let response: serde_json::Value = serde_json::from_str(&body).unwrap_or_default();
    match response["results"].as_array() {
        Some(results) if results.iter().all(|result| result.get("error").is_none()) => Ok(()),
        _ => Err(format!("{statement}\nfailed: {body}")),
    }
}

/// Splits text into lines, without the trailing whitespace that a reader cannot see.
fn lines(text: &str) -> Vec<&str> {
    text.trim_end().lines().map(str::trim_end).collect()
}

fn lines_match(expected: &[&str], actual: &[&str]) -> bool {
    match expected {
        [] => actual.is_empty(),
        ["...", rest @ ..] => (0..=actual.len()).any(|skipped| lines_match(rest, &actual[skipped..])),
        [line, rest @ ..] => actual.first() == Some(line) && lines_match(rest, &actual[1..]),
    }
}
