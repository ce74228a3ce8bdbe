//! Runs the shell's import on the files of `tests/integration/cases/import.json`. The console's browser tests
//! run the same cases, so that the two imports agree.
//!
//! | Key | Meaning |
//! |---|---|
//! | `before` | Statements to run first. The database `d` does not exist, and is the one that is selected. |
//! | `parts`, `repeat` | The file's text, and how often to repeat it. `{n}` counts the repetitions. |
//! | `encoding`, `gzip` | `utf-16le`, `utf-16be` or `latin1`, and whether each part is a gzip member |
//! | `rejected`, `refusal` | The number of rejected lines, or a part of the error that refuses the file |
//! | `expect` | Queries and their rows after the import |

use std::io::Write;

use flate2::{Compression, write::GzEncoder};
use serde_json::{Value, json};

use super::shell::import;
use crate::support::Node;

fn encode(text: &str, case: &Value) -> Vec<u8> {
    let bytes: Vec<u8> = match case["encoding"].as_str() {
        None => text.into(),
        Some("utf-16le") => text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        Some("utf-16be") => text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        Some("latin1") => text.chars().map(|char| u8::try_from(char).expect("not Latin-1")).collect(),
        Some(other) => panic!("unknown encoding {other}"),
    };
    if case["gzip"] != true {
        return bytes;
    }
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(&bytes).and_then(|()| encoder.finish()).expect("failed to compress")
}

fn file_contents(case: &Value) -> Vec<u8> {
    let mut bytes = Vec::new();
    for n in 1..=case["repeat"].as_u64().unwrap_or(1) {
        for part in case["parts"].as_array().expect("no parts") {
            bytes.extend(encode(&part.as_str().expect("not text").replace("{n}", &n.to_string()), case));
        }
    }
    bytes
}

#[test]
fn shell_imports_the_files_that_the_console_is_tested_with() {
    let cases: Vec<Value> = serde_json::from_str(include_str!("../cases/import.json")).expect("invalid JSON");
    let node = Node::start("");
    for case in &cases {
        let name = &case["name"];
        node.client().query("", &format!("DROP DATABASE d; {}", case["before"].as_str().unwrap_or_default()));
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let (path, rejects) = (dir.path().join("file"), dir.path().join("rejects"));
        std::fs::write(&path, file_contents(case)).expect("failed to write the file");
        let run = import(&node, &path, &["-database", "d", "-rejects", &rejects.to_string_lossy()]);
        let rejected = case["rejected"].as_u64().unwrap_or(0);
        let (has_failed, message) = match case["refusal"].as_str() {
            Some(refusal) => (true, refusal.to_owned()),
            None => (rejected > 0, format!("Failed {rejected} inserts")),
        };
        let output = run.out + &run.err;
        assert!(run.status == i32::from(has_failed) && output.contains(&message), "{name}: {output}");
        for (query, expected) in case["expect"].as_object().expect("no expectations") {
            let reply: Value = serde_json::from_str(&node.client().query("d", query)).expect("invalid JSON");
            let rows = reply.pointer("/results/0/series/0/values").cloned().unwrap_or(json!([]));
            assert_eq!(&rows, expected, "{name}: {query}");
        }
    }
}
