//! Lists and reads the files of the repository.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

pub fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// Returns the relative paths of all files that Git tracks or would track.
pub fn paths() -> Vec<String> {
    let arguments = ["--git-dir=.git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"];
    let output = Command::new("git").args(arguments).current_dir(root()).output().ok();
    let Some(output) = output.filter(|output| output.status.success()) else { return paths_without_git() };
    let list = String::from_utf8_lossy(&output.stdout);
    list.split('\0').filter(|path| root().join(path).is_file()).map(str::to_owned).collect()
}

/// Lists a source archive. It understands the patterns `name`, `/directory/` and `*suffix` in `.gitignore`.
fn paths_without_git() -> Vec<String> {
    let is_ignored = |path: &str, name: &str| {
        include_str!("../../.gitignore").lines().chain([".git"]).any(|pattern| {
            match pattern.split_at_checked(1) {
                Some(("/", directory)) => directory.trim_end_matches('/') == path,
                Some(("*", suffix)) => name.ends_with(suffix),
                _ => pattern == name,
            }
        })
    };
    let (mut files, mut directories) = (Vec::new(), vec![String::new()]);
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(root().join(&directory)).expect("failed to list a directory") {
            let entry = entry.expect("failed to list a directory");
            let name = entry.file_name().to_string_lossy().into_owned();
            let path = format!("{directory}{name}");
            // Tools such as Cargo and mypy mark their caches, wherever they are.
            if is_ignored(&path, &name) || entry.path().join("CACHEDIR.TAG").exists() {
                continue;
            }
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                directories.push(path + "/");
            } else if entry.path().is_file() {
                files.push(path);
            }
        }
    }
    files.sort();
    files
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
fn listing_without_git_has_every_file() {
    let listed = paths_without_git();
    let missing = Vec::from_iter(paths().into_iter().filter(|path| listed.binary_search(path).is_err()));
    assert_none(&missing, "these files would not be checked in a source archive");
    assert!(!listed.iter().any(|path| path.starts_with("target/") || path.starts_with(".git/")));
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
