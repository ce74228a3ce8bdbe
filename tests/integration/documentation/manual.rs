//! Checks the manual: its examples work, and its links resolve.
//!
//! The examples of the pages in [`TESTED_PAGES`] run in page order, against a new server for each page:
//!
//! - In a `console` block, a line that starts with `$ ` is a bash command. A trailing backslash continues it
//!   on the next line. The command must succeed and print exactly the lines that follow it, where `...`
//!   matches any number of lines. `localhost:8086` and `tidemark` are redirected to the page's server.
//! - A `sql` block holds statements, either one on each line or each ended by `;`. They must succeed in the
//!   database `mydb`.
//!
//! Blocks in other languages are not run.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use pulldown_cmark::{CodeBlockKind, Event, Options, Parser, Tag, TagEnd};

use crate::support::{Client, Node};

/// The files and directories whose examples run.
const TESTED_PAGES: [&str; 4] =
    ["README.md", "docs/downsampling.md", "docs/migration-influxdb2.md", "docs/reference"];

#[test]
fn examples_produce_the_documented_output() {
    let mut count = 0;
    for path in tracked_pages() {
        if !TESTED_PAGES.iter().any(|tested| path.starts_with(tested)) {
            continue;
        }
        let examples = Page::read(&path).examples;
        if examples.is_empty() {
            continue;
        }
        let node = Node::start("");
        let directory = tempfile::tempdir().expect("failed to create a temporary directory");
        for example in &examples {
            if let Err(problem) = example.run(&node.client(), directory.path()) {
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
    let examples = Page::read(Path::new("docs/reference/cookbook.md")).examples;
    let (setup, recipes) = examples.split_at(3);
    setup.iter().for_each(|it| it.run(&node.client(), directory.path()).expect("the setup failed"));
    let (script, responses) = (directory.path().join("q"), directory.path().join("responses"));
    let shell = std::fs::read_to_string(&script).expect("failed to read the script");
    let (_, query) = shell.trim().split_once("-execute ").expect("the script runs no query");
    let url = format!("{}/query?db=mydb&epoch=ms", node.client().address);
    let request = format!("[[ $1 != SELECT* || $1 = *INTO* ]] || curl -s '{url}' --data-urlencode q={query}");
    std::fs::write(&script, format!("{request} >> responses\n{shell}")).expect("failed to write the script");
    recipes.iter().for_each(|it| it.run(&node.client(), directory.path()).expect("a recipe failed"));
    let responses = std::fs::read_to_string(responses).expect("failed to read the responses");
    assert!(responses.lines().count() >= 11, "{responses}");
    for line in responses.lines() {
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

fn root() -> &'static Path {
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
struct Page {
    examples: Vec<Example>,
    /// The destinations of links and images.
    links: Vec<String>,
    anchors: HashSet<String>,
}

impl Page {
    /// Reads a file. `path` is relative to the repository root.
    fn read(path: &Path) -> Self {
        let text = std::fs::read_to_string(root().join(path));
        Self::parse(&text.unwrap_or_else(|error| panic!("failed to read {}: {error}", path.display())))
    }

    fn parse(markdown: &str) -> Self {
        let mut page = Self::default();
        let mut heading_counts = HashMap::new();
        // The language and the text of the current heading or code block.
        let (mut language, mut text) = (String::new(), String::new());
        for event in Parser::new_ext(markdown, Options::ENABLE_TABLES) {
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
                Event::End(TagEnd::CodeBlock) => match language.as_str() {
                    "console" => page.examples.extend(commands(&text)),
                    "sql" => page.examples.extend(statements(&text)),
                    _ => {}
                },
                _ => {}
            }
        }
        page
    }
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

enum Example {
    Command { script: String, expected: String },
    Statement(String),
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
    fn run(&self, client: &Client, directory: &Path) -> Result<(), String> {
        match self {
            Self::Command { script, expected } => run_command(script, expected, client, directory),
            Self::Statement(statement) => run_statement(statement, client),
        }
    }
}

fn run_command(script: &str, expected: &str, client: &Client, directory: &Path) -> Result<(), String> {
    const PRELUDE: &str = r#"
        exec 2>&1
        set -eo pipefail
        tidemark() { "$SHELL_BINARY" -host "${SERVER%:*}" -port "${SERVER##*:}" "$@"; }
    "#;
    let redirect = |text: &str| text.replace("localhost:8086", &client.address);
    let output = Command::new("bash")
        .args(["-c", &format!("{PRELUDE}{}", redirect(script))])
        // Proxy settings and credentials in the developer's environment must not affect the examples.
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap_or_default())
        .env("HOME", directory)
        .env("SHELL_BINARY", env!("CARGO_BIN_EXE_tidemark"))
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

fn run_statement(statement: &str, client: &Client) -> Result<(), String> {
    client.query("", "CREATE DATABASE mydb");
    let body = client.query("mydb", statement);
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
