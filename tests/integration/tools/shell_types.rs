//! The shell's formats for other programs keep the types of a result.

use std::process::Command;

use super::shell::shell;
use crate::support::Node;

#[track_caller]
fn check(node: &Node, format: &str, query: &str, expected: &str) {
    let run = shell(node, &["-database", "d", "-format", format, "-execute", query]);
    assert_eq!((run.status, run.out.as_str()), (0, expected), "{query}: {}", run.err);
}

fn node_with_points() -> Node {
    let node = Node::start("");
    node.client().query("", "CREATE DATABASE d");
    let lines = "io,name=sda n=1i,u=1u,f=0 1\nio,name=sdb n=2i 2\nboth,a=tag a=\"field\" 1";
    assert_eq!(node.client().write("db=d&unsigned=true", lines).status, 204);
    node
}

#[test]
fn line_has_the_types_of_the_result() {
    let node = node_with_points();
    check(&node, "line", "SELECT mean(n) AS n FROM io", "io n=1.5 0\n");
    check(&node, "line", "SELECT n / 2 FROM io", "io n=0.5 1\nio n=1 2\n");
    check(&node, "line", "SELECT n AS f FROM io", "io f=1i 1\nio f=2i 2\n");
    check(&node, "line", "SELECT * FROM both", "both,a=tag a=\"field\" 1\n");
    check(&node, "line", "SELECT a::tag, a::field AS b FROM both", "both,a=tag b=\"field\" 1\n");
    check(&node, "line", "SELECT u AS n, n AS u FROM io LIMIT 1", "io n=1u,u=1i 1\n");
}

#[test]
fn ndjson_has_floats_and_unique_keys() {
    let node = node_with_points();
    check(&node, "ndjson", "SELECT f FROM io GROUP BY *", "{\"name\":\"sda\",\"time\":1,\"f\":0.0}\n");
    let run = shell(&node, &["-format", "ndjson", "-execute", "SELEC"]);
    assert!(run.status == 1 && run.err.starts_with("error parsing query"), "{}", run.err);
}

#[test]
fn flatcsv_has_one_header() {
    let node = node_with_points();
    let expected = "name,name_tag,time,f,n,u\nio,sda,1970-01-01T00:00:00.000000001Z,0.0,1,1\n\
                    io,sdb,1970-01-01T00:00:00.000000002Z,,2,\n";
    check(&node, "flatcsv", "SELECT * FROM io", expected);
    check(&node, "flatcsv", "SELECT * FROM d.autogen./^i/ GROUP BY *", expected);
    let expected = "name,time,f\nio,1970-01-01T09:00:00.000000001+09:00,0.0\n";
    check(&node, "flatcsv", "SELECT f FROM io tz('Asia/Tokyo')", expected);
    let run = shell(&node, &["-format", "flatcsv", "-execute", "SELECT f FROM d..io; SELECT n FROM d..io"]);
    assert!(run.status == 1 && run.err.contains("run one statement at a time"), "{}", run.err);
}

#[test]
fn failed_insert_ends_a_strict_script() {
    let node = node_with_points();
    for (strict, insert, status) in [("1", "io n=1i", 0), ("1", "io n=", 1), ("", "io n=", 0)] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tidemark"));
        command.args([
            "-host",
            &node.client().address,
            "-database",
            "d",
            "-execute",
            &format!("insert {insert}"),
        ]);
        let output = command.env("TIDEMARK_SHELL_STRICT", strict).output().expect("failed to run the shell");
        assert_eq!(output.status.code(), Some(status), "{insert}");
    }
}
