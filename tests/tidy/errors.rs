//! Errors have types, and code acts on their kinds, so that a message can be reworded safely.

use crate::source::{assert_none, product_files};

const PRODUCT: [&str; 3] = ["engine/src/", "net/src/", "src/"];

/// The files that may search a message.
const MESSAGE_READERS: [&str; 4] = [
    // These two classify what older servers and InfluxDB send.
    "src/client/error_kind.rs",
    "src/server/cluster/error_text.rs",
    // Recognizes a file of rejected lines by the messages stored in it.
    "src/shell/output_file.rs",
    // Only tests compile it. Serde's errors have no kinds.
    "src/config/reference.rs",
];

const SEARCHES: [&str; 8] = [
    ".contains(",
    ".starts_with(",
    ".ends_with(",
    ".strip_prefix(",
    ".strip_suffix(",
    ".split_once(",
    ".rsplit_once(",
    " == ",
];

/// The endings of expressions that usually hold a message.
const MESSAGES: [&str; 6] = ["error", "message", "reason", "cause", "message()", "error.to_string()"];

/// Returns whether `code` names a `Result` whose error type is `String`.
fn has_string_error(code: &str) -> bool {
    let code: String = code.split_whitespace().collect();
    let code = code.replace("->", "").replace(",>", ">");
    code.match_indices("Result<").any(|(at, name)| {
        let (arguments, mut depth) = (&code[at + name.len()..], 1);
        let end = arguments.find(|char| {
            depth += i32::from(char == '<') - i32::from(char == '>');
            depth == 0
        });
        end.is_some_and(|end| [",String", "=String"].iter().any(|it| arguments[..end].ends_with(it)))
    })
}

/// Returns whether `line` searches something that is named like a message, or looks for several words.
fn searches_message(line: &str) -> bool {
    SEARCHES.iter().flat_map(|search| line.match_indices(search)).any(|(at, search)| {
        let (subject, pattern) = (&line[..at], &line[at + search.len()..]);
        let literal = pattern.strip_prefix('"').and_then(|rest| rest.split('"').next());
        let words = literal.unwrap_or_default().split(' ').filter(|it| it.starts_with(char::is_lowercase));
        // Typed errors are compared too, and a search for one character only formats a message.
        let is_text = if search == " == " { literal.is_some() } else { !pattern.starts_with(['\'', '[']) };
        (search == ".contains(" && words.count() > 1)
            || (is_text && MESSAGES.iter().any(|name| subject.ends_with(name)))
    })
}

#[test]
fn errors_are_not_strings() {
    let files = product_files(&PRODUCT).into_iter().filter(|(path, _)| !is_test_support(path));
    let found: Vec<_> = files.filter(|(_, code)| has_string_error(code)).map(|(path, _)| path).collect();
    assert_none(&found, "use an error type instead of Result<_, String>");
}

#[test]
fn messages_are_not_searched() {
    let mut found = Vec::new();
    for (path, code) in product_files(&PRODUCT) {
        if !is_test_support(&path) && !MESSAGE_READERS.contains(&path.as_str()) {
            // A test module with an unindented string literal can end early for `product_code`.
            let lines = code.lines().filter(|line| searches_message(line) && !line.contains("assert!("));
            found.extend(lines.map(|line| format!("{path}: {}", line.trim())));
        }
    }
    assert_none(&found, "give the error a kind where it is created, instead of searching its message");
}

fn is_test_support(path: &str) -> bool {
    path.contains("_tests/")
}

#[test]
fn string_errors_are_recognized() {
    let check = |code: &str, expected: bool| assert_eq!(has_string_error(code), expected, "{code}");
    check("fn a() -> Result<(), String> {", true);
    check("Result<\n    Vec<(u8, Box<dyn Fn() -> u8>)>,\n    String,\n>", true);
    check("Result<Result<u8, String>>", true);
    check("type Result<T, E = String> = std::result::Result<T, E>;", true);
    check("Result<String>", false);
    check("Result<BTreeMap<u8, String>, Error>", false);
    check("Result<(u8, String)>", false);
}

#[test]
fn searches_are_recognized() {
    let check = |line: &str, expected: bool| assert_eq!(searches_message(line), expected, "{line}");
    check(r#"text.contains(" not found")"#, true);
    check("error.to_string().contains(STALE)", true);
    check(r#"message.ends_with("full")"#, true);
    check(r#"reason == "closed""#, true);
    check("*error == Error::QUERY_POOL_FULL", false);
    check("message.starts_with('<')", false);
    check(r#"path.starts_with("/api/")"#, false);
}
