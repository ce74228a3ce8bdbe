//! Writes and checks a few points. Times are hours since the Unix epoch, so weekly shard groups begin at
//! hours -72, 96 and 264.

use serde_json::Value;

use super::Node;

const HOUR_NS: i64 = 3_600_000_000_000;

/// One shard per group, and no writes to `_internal`, so that a test knows every file.
pub const QUIET: &str = "[engine]\ncores = 1\n[monitor]\nstore-enabled = false";

/// Starts a node with these points in the database `d`.
pub fn node_with(lines: &[&str]) -> Node {
    let node = Node::start(QUIET);
    execute(&node, "CREATE DATABASE d");
    write(&node, "d", lines);
    node
}

/// Runs statements that must succeed, with `d` as the default database. Returns the response.
#[track_caller]
pub fn execute(node: &Node, statements: &str) -> String {
    let response = node.client().query("d", statements);
    assert!(!response.contains("\"error\""), "{statements}: {response}");
    response
}

#[track_caller]
pub fn write(node: &Node, database: &str, lines: &[&str]) {
    let reply = node.client().write(&format!("db={database}&precision=h&consistency=all"), &lines.join("\n"));
    assert_eq!(reply.status, 204, "{}", reply.body);
}

/// Returns the points of the database's default retention policy as sorted lines.
#[track_caller]
pub fn points(node: &Node, database: &str) -> Vec<String> {
    let response = node.client().query(database, "SELECT * FROM /.*/ GROUP BY *");
    assert!(!response.contains("\"error\"") && !response.contains("\"messages\""), "{database}: {response}");
    let response: Value = serde_json::from_str(&response).expect("invalid JSON");
    let mut lines = Vec::from_iter(items(&response["results"][0]["series"]).flat_map(to_lines));
    lines.sort();
    lines
}

#[track_caller]
pub fn assert_points(node: &Node, database: &str, expected: &[&str]) {
    let mut expected = expected.to_vec();
    expected.sort_unstable();
    assert_eq!(points(node, database), expected, "database {database}");
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().expect("not a string")
}

fn to_lines(series: &Value) -> impl Iterator<Item = String> {
    let tags = series["tags"].as_object().into_iter().flatten().filter(|(_, value)| *value != "");
    let tags: String = tags.map(|(key, value)| format!(",{key}={}", text(value))).collect();
    items(&series["values"]).map(move |row| {
        let fields = items(&series["columns"]).zip(items(row)).skip(1).filter(|(_, value)| !value.is_null());
        let fields = Vec::from_iter(fields.map(|(name, value)| format!("{}={value}", text(name))));
        let hour = row[0].as_i64().expect("not a time") / HOUR_NS;
        format!("{}{tags} {} {hour}", text(&series["name"]), fields.join(","))
    })
}
