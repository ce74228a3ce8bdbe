//! The shell's `\delete` removes exactly the rows of a query, or nothing.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use super::shell::{ShellOutput, shell};
use crate::support::Node;
use crate::support::terminal::Terminal;

fn node_with(lines: &str) -> Node {
    let node = Node::start("");
    node.client().query("", "CREATE DATABASE d");
    write(&node, "db=d", lines);
    node
}

fn write(node: &Node, target: &str, lines: &str) {
    assert_eq!(node.client().write(target, lines).status, 204, "{lines}");
}

fn execute(node: &Node, text: &str) -> ShellOutput {
    shell(node, &["-database", "d", "-format", "csv", "-precision", "s", "-execute", text])
}

/// Returns the sorted values of the field `v`.
fn values(node: &Node, source: &str) -> Vec<i64> {
    let csv = execute(node, &format!("SELECT v FROM {source} ORDER BY v")).out;
    csv.lines().filter_map(|line| line.rsplit(',').next()?.parse().ok()).collect()
}

#[test]
fn only_the_selected_points_are_deleted() {
    let node = node_with(
        r#"m,host=a v=900,other=1 1700000000000000001
m,host=a v=1 1700000000000000000
m,host=a v=2 1700000000000000002
m,host=a,disk=b v=3,disk="field" 1700000000000000001
m v=901 1700000000000000001
m,host=it's\ "é"\,\=\n;--,a"\ b.c=x\\y v=902 1700000000000000001
m,host=2020-01-01,value=x,from=y v=903 -9223372036854775806
m,host=a v=904 9223372036854775806"#,
    );
    let query = "SELECT v FROM m WHERE CAST(v AS integer) >= 900 AND other IS NULL OR v = 900 \
                 tz('Europe/Amsterdam')";
    let review = execute(&node, &format!("\\delete {query}"));
    let line = "DELETE FROM autogen.m WHERE \"a\\\" b.c\"::tag = '' AND disk::tag = '' \
                AND \"from\"::tag = '' AND host::tag = 'a' AND value::tag = '' \
                AND time = 1700000000000000001; -- 2023-11-14T22:13:20.000000001Z v=900\n";
    assert!(review.out.contains(line), "{}{}", review.out, review.err);
    assert!(review.status == 1 && review.err.contains("\\delete 5 SELECT"), "{}", review.err);
    assert_eq!(values(&node, "m").len(), 8);

    let narrow = "SELECT v FROM m WHERE host = 'a' AND disk::tag = '' AND time = 1700000000000000001";
    for (argument, left) in [
        (format!("1 {narrow}"), &[1, 2, 3, 901, 902, 903, 904][..]),
        (format!("4 {query}"), &[1, 2, 3]),
        ("1 SELECT * FROM m GROUP BY * ORDER BY v DESC LIMIT 1 SLIMIT 1".to_owned(), &[1, 2]),
    ] {
        let output = execute(&node, &format!("\\delete {argument}"));
        assert_eq!((output.status, &values(&node, "m")[..]), (0, left), "{}{}", output.out, output.err);
    }
}

#[test]
fn other_databases_and_policies_keep_their_points() {
    let node = node_with("m,host=a v=1 1");
    node.client().query("", "CREATE DATABASE e WITH NAME x");
    node.client().query("", "CREATE RETENTION POLICY p ON d DURATION INF REPLICATION 1");
    for (script, left) in [
        ("\\delete 1 SELECT v FROM m", [0, 1, 1]),
        ("\\delete 1 SELECT v FROM p.m", [1, 0, 1]),
        ("use d.p\n\\delete 1 SELECT v FROM m", [1, 0, 1]),
        ("\\delete 1 SELECT v FROM e..m", [1, 1, 0]),
    ] {
        write(&node, "db=d", "m,host=a v=1 1");
        write(&node, "db=d&rp=p", "m host=\"a\",v=1 1");
        write(&node, "db=e", "m,host=a v=1 1");
        let error = execute(&node, script).err;
        assert_eq!(["m", "p.m", "e..m"].map(|source| values(&node, source).len()), left, "{script}: {error}");
    }
}

#[test]
fn inexact_deletes_are_refused() {
    let node = node_with("m,h=a v=1 1\nm,h=b v=2 1\nname,_name=name v=1 1\nclock,Time=x v=1 1");
    write(&node, "db=d", &Vec::from_iter((0..1001).map(|time| format!("many v=1 {time}"))).join("\n"));
    let lines = b"bytes,h=\xff v=1 1\nkey v=1 1\nkey,\xff=a v=2,\xff=1 1\ncontrol,h=a\rb v=1 1";
    assert_eq!(node.client().request("POST", "/write?db=d", &[], lines).status, 204);
    let before = values(&node, "/.*/");
    for (query, reason) in [
        ("SELECT v FROM m\nWHERE v = 2", "selects 2 points, not 1"),
        ("DROP MEASUREMENT m", "one SELECT"),
        ("SELECT v FROM m; SELECT v FROM m", "one SELECT"),
        ("SELECT v FROM (SELECT v FROM m)", "one measurement"),
        ("SELECT v FROM /m/", "one measurement"),
        ("SELECT max(v) FROM m", "stored fields"),
        ("SELECT v FROM m GROUP BY v AS h", "stored fields"),
        ("SELECT v FROM m GROUP BY * SORDER BY max(v) SLIMIT 1", "stored fields"),
        ("SELECT v INTO n FROM m", "stored fields"),
        ("SELECT v FROM m LIMIT 1", "GROUP BY *"),
        ("SELECT v FROM m GROUP BY h SOFFSET 1", "GROUP BY *"),
        ("SELECT v FROM missing.m", "not found"),
        ("SELECT v FROM many", "more than 1000 rows"),
        ("SELECT v FROM \"name\"", "tag named _name"),
        ("SELECT v FROM clock", "tag named Time"),
        ("SELECT v FROM bytes", "UTF-8"),
        ("SELECT v FROM \"key\" WHERE v = 1", "UTF-8"),
        ("SELECT v FROM control", "control character"),
    ] {
        let output = execute(&node, &format!("\\delete 1 {query}"));
        assert!(output.status == 1 && output.err.contains(reason), "{query}: {}{}", output.out, output.err);
    }
    assert_eq!(values(&node, "/.*/"), before);
}

#[test]
fn the_prompt_deletes_only_confirmed_and_unchanged_points() {
    let node = node_with("m v=900 1");
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidemark"));
    command.env_clear().args(["-host", &node.client().address, "-database", "d"]);
    let mut terminal = Terminal::start(&mut command);
    terminal.read_until("d> ");
    terminal.send("SELECT v FROM m WHERE v > 100\r");
    terminal.read_until("900");
    for (meanwhile, answer, outcome, left) in [
        ("m v=1 2", "\r", "Nothing was deleted", &[1, 900][..]),
        ("m v=901 1", "yes\r", "rows changed", &[1, 901]),
        ("m,new=tag v=2 1", "yes\r", "rows changed", &[1, 2, 901]),
        ("m v=902 3", "yes\r", "Deleted 1 point.", &[1, 2, 902]),
    ] {
        terminal.read_until("d> ");
        terminal.send("\\delete\r");
        terminal.read_until("Type yes");
        write(&node, "db=d", meanwhile);
        terminal.send(answer);
        terminal.read_until(outcome);
        assert_eq!(values(&node, "m"), left);
    }
}

#[test]
fn write_that_reaches_the_replica_late_stops_the_delete() {
    let node = node_with("m,host=a v=900 1");
    node.client().query("", "ALTER RETENTION POLICY autogen ON d REPLICATION 2");
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidemark"));
    command.args(["-host", &format!("http://{}", node.client().address), "-database", "d"]);
    command.args(["-execute", "\\delete 1 SELECT v FROM m WHERE v > 100"]);
    let mut child = command.stdout(Stdio::piped()).spawn().expect("failed to start the shell");
    let mut lines = BufReader::new(child.stdout.take().expect("no output")).lines().map_while(Result::ok);
    assert!(lines.any(|line| line.starts_with("Waiting for the replicas")));
    write(&node, "db=d", "m,host=a,disk=b v=1 1");
    assert_eq!(child.wait().expect("failed to wait for the shell").code(), Some(1));
    assert_eq!(values(&node, "m"), [1, 900]);
}
