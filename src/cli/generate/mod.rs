//! Generates the man pages, shell completions and command reference from the clap definitions.
//!
//! The output is committed, so packaging needs no generator, and a test fails if it is stale. `clap_mangen`
//! and `clap_complete` are not used because they spell every long flag with two dashes.

mod completion;
mod man;
mod markdown;
mod program;

use std::fs;
use std::path::Path;

#[test]
fn generated_files_are_up_to_date() {
    let programs = [program::server(), program::shell()];
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    for (path, expected) in [
        ("docs/reference/cli.md", markdown::render(&programs)),
        ("scripts/packaging/generated/tidemarkd.1", man::render(&programs[0], "tidemark")),
        ("scripts/packaging/generated/tidemark.1", man::render(&programs[1], "tidemarkd")),
        ("scripts/packaging/generated/completion.bash", completion::bash(&programs)),
        ("scripts/packaging/generated/completion.zsh", completion::zsh(&programs)),
    ] {
        if std::env::var_os("TIDEMARK_REGENERATE").is_some() {
            fs::write(root.join(path), &expected).unwrap();
        }
        let is_current = fs::read_to_string(root.join(path)).is_ok_and(|text| text == expected);
        assert!(is_current, "{path} is stale; run `{}`", program::REGENERATE);
    }
}

#[test]
fn definitions_are_valid_and_documented() {
    for program in [program::server(), program::shell()] {
        for page in program.pages() {
            for (term, description) in page.lists.iter().flat_map(|(_, entries)| entries) {
                assert!(!description.is_empty(), "{} {term} has no help", page.title);
            }
        }
        program.definition.disable_help_subcommand(true).debug_assert();
    }
}
