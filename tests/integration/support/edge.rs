//! A node that forwards its database `d` through the durable subscription `up`.

use serde_json::{Map, Value};

use super::points::execute;
use super::{Node, wait_until};

/// Starts a node on `cores` cores. `configuration` continues the section `[engine]`.
pub fn start(cores: usize, configuration: &str, urls: &[String]) -> Node {
    let node =
        Node::start(&format!("[monitor]\nstore-enabled = false\n[engine]\ncores = {cores}\n{configuration}"));
    execute(&node, "CREATE DATABASE d");
    subscribe(&node, urls);
    node
}

pub fn subscribe(node: &Node, urls: &[String]) {
    execute(
        node,
        &format!("CREATE SUBSCRIPTION up ON d.autogen DESTINATIONS ALL '{}' DURABLE", urls.join("', '")),
    );
}

pub fn url(node: &Node) -> String {
    format!("http://{}", node.client().address)
}

#[track_caller]
pub fn write(node: &Node, lines: &str) {
    let reply = node.client().write("db=d", lines);
    assert_eq!(reply.status, 204, "{}", reply.body);
}

/// Returns the rows of `SHOW SUBSCRIPTION BACKLOG`, by column name.
pub fn backlog(node: &Node) -> Vec<Map<String, Value>> {
    let response = node.client().query("", "SHOW SUBSCRIPTION BACKLOG");
    let json: Value = serde_json::from_str(&response).expect("invalid JSON");
    let series = &json["results"][0]["series"][0];
    let items = |array: &Value| array.as_array().cloned().unwrap_or_else(|| panic!("{response}"));
    let names = Vec::from_iter(items(&series["columns"]).iter().flat_map(Value::as_str).map(str::to_owned));
    items(&series["values"]).iter().map(|row| names.iter().cloned().zip(items(row)).collect()).collect()
}

/// Waits until every queue is empty, and returns the totals of sent, dropped and rejected points.
pub fn drain(node: &Node) -> [u64; 3] {
    let is_empty = |row: &Map<String, Value>| row["points"] == 0 && row["state"] != "opening";
    wait_until("the backlog is empty", || backlog(node).iter().all(is_empty));
    let rows = backlog(node);
    ["sent", "dropped", "rejected"].map(|name| rows.iter().flat_map(|row| row[name].as_u64()).sum())
}

/// Waits until the first destination is being retried because of an error that contains `text`.
pub fn wait_for_error(node: &Node, text: &str) {
    wait_until(&format!("the error is {text}"), || {
        let row = &backlog(node)[0];
        row["state"] == "retrying" && row["error"].as_str().is_some_and(|error| error.contains(text))
    });
}
