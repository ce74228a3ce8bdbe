//! Lists and reads the files of the repository.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

pub fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// Returns the relative paths of all files that Git tracks or would track.
pub fn paths() -> Vec<String> {
    let arguments = ["ls-files", "--cached", "--others", "--exclude-standard"];
    let output = Command::new("git").args(arguments).current_dir(root()).output().expect("failed to run git");
    assert!(output.status.success(), "git ls-files: {}", String::from_utf8_lossy(&output.stderr));
    let list = String::from_utf8_lossy(&output.stdout);
    list.lines().filter(|path| root().join(path).is_file()).map(str::to_owned).collect()
}

/// Returns the path and content of each selected text file.
pub fn files(select: impl Fn(&str) -> bool) -> Vec<(String, String)> {
    let read = |path: String| {
        let text = fs::read_to_string(root().join(&path))
            .unwrap_or_else(|error| panic!("failed to read {path}: {error}"));
        (path, text)
    };
    let files: Vec<_> = paths().into_iter().filter(|path| select(path)).map(read).collect();
    assert!(!files.is_empty(), "no file was selected");
    files
}

/// Returns the path and [`product_code`] of each Rust file below `dirs`, except for test files.
pub fn product_files(dirs: &[&str]) -> Vec<(String, String)> {
    let is_test = |path: &str| path.ends_with("tests.rs") || path.contains("/tests/");
    files(|path| path.ends_with(".rs") && !is_test(path) && dirs.iter().any(|dir| path.starts_with(dir)))
        .into_iter()
        .map(|(path, text)| (path, product_code(&text)))
        .collect()
}

/// Fails with `rule` and one line per violation, unless there is none.
#[track_caller]
pub fn assert_none(violations: &[String], rule: &str) {
    assert!(violations.is_empty(), "{rule}:\n{}", violations.join("\n"));
}

/// Returns the source without blank lines, comment lines and test-only items, which may use anything.
///
/// Finding the end of a test-only item relies on rustfmt's layout. The item ends at the first line that has
/// the same indentation as its attribute and ends with `;`, `}` or `,`. It also ends at a more deeply
/// indented line that ends with `;`, unless the next line is also indented or is the item's closing bracket.
pub fn product_code(text: &str) -> String {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let mut code = String::new();
    let is_code = |line: &&str| !line.trim().is_empty() && !line.trim_start().starts_with("//");
    let mut lines = text.lines().filter(is_code).peekable();
    while let Some(line) = lines.next() {
        if ["#[cfg(test)]", "#[cfg(all(test,"].iter().any(|start| line.trim_start().starts_with(start)) {
            let depth = indent(line);
            let continues = |next: &&str| {
                indent(next) > depth
                    || (indent(next) == depth && next.trim_start().starts_with(['}', ')', ']']))
            };
            while let Some(next) = lines.next() {
                let next = next.split(" //").next().unwrap_or_default();
                let is_last = match indent(next) == depth {
                    true => next.ends_with([';', '}', ',']),
                    false => next.ends_with(';') && !lines.peek().is_some_and(continues),
                };
                if is_last {
                    break;
                }
            }
        } else {
            code.extend([line, "\n"]);
        }
    }
    code
}

#[test]
fn code_after_a_test_only_item_is_checked() {
    let check = |text: &str, expected: &str| assert_eq!(product_code(text), expected);
    check("#[cfg(test)]\nmod tests; // why\nfn a() {}", "fn a() {}\n");
    check("#[cfg(test)]\n#[allow(x)]\nmod tests {\n    fn t() {\n    }\n}\nfn a() {}", "fn a() {}\n");
    check(
        "impl A {\n    #[cfg(test)]\n    fn t(\n        a: u8,\n    ) {\n    }\n    fn a() {}\n}",
        "impl A {\n    fn a() {}\n}\n",
    );
    check("#[cfg(all(test, feature = \"sim\"))]\nmod tests;\nfn a() {}", "fn a() {}\n");
    check("#[cfg(test)]\nconst A: u8 =\n    1;\n\nfn a() {\n    b();\n}", "fn a() {\n    b();\n}\n");
    check("{\n    #[cfg(test)]\n    a\n        .b();\n}\nfn a() {}", "{\n}\nfn a() {}\n");
    check("#[cfg(any(test, unix))]\nfn a() {}", "#[cfg(any(test, unix))]\nfn a() {}\n");
}
