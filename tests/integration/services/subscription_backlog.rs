//! Tests how durable subscriptions are managed: their statements, backups, and the removal of nodes.

use serde_json::{Value, json};

use crate::clustering::cluster::{three_nodes, wait_for_three_voters};
use crate::clustering::cluster_commands::{cluster, wait_for_answer};
use crate::support::points::{assert_points, execute, node_with, write};
use crate::support::repository::{Repository, Run};
use crate::support::{Node, wait_until};

const BACKLOG: &str = "SHOW SUBSCRIPTION BACKLOG";

/// Returns a statement that forwards the database `d` to the database `copy` of `center`.
fn subscription(verb: &str, center: &Node) -> String {
    let url = format!("http://hunter2@{}?db=copy&api_key=hunter3", center.client().address);
    format!("{verb} SUBSCRIPTION up ON d.autogen DESTINATIONS ALL '{url}' DURABLE")
}

/// Returns one column of [`BACKLOG`].
fn backlog(node: &Node, column: &str) -> Vec<Value> {
    let response: Value = serde_json::from_str(&node.client().query("", BACKLOG)).expect("invalid JSON");
    let series = &response["results"][0]["series"][0];
    let at = series["columns"].as_array().expect("no columns").iter().position(|name| name == column);
    let rows = series["values"].as_array().into_iter().flatten();
    rows.map(|row| row[at.expect("no such column")].clone()).collect()
}

#[test]
fn backlog_shows_its_size_age_and_error_but_no_secret() {
    let (edge, center) = (Node::start("log-enabled = true"), Node::start(""));
    execute(&edge, "CREATE DATABASE d");
    write(&edge, "d", &["before v=1 0"]);
    assert!(backlog(&edge, "points").is_empty());
    execute(&edge, &subscription("CREATE", &center));
    write(&edge, "d", &["m v=1 1", "m v=2 2"]);
    let mut output = edge.client().query_until("", BACKLOG, "database not found");
    assert_eq!(backlog(&edge, "points"), [2]);
    wait_until("the backlog is a second old", || backlog(&edge, "age_seconds")[0].as_i64() >= Some(1));

    let alter = subscription("ALTER", &center);
    for statement in [
        &alter,
        &alter.replace("hunter2", "hunter2/hunter4"),
        &alter.replace("' DURABLE", " DURABLE"),
        "SHOW SUBSCRIPTIONS",
        "SHOW STATS FOR 'subscriber'",
        "SHOW PROBLEMS",
    ] {
        output += &edge.client().query("", statement);
    }
    output += &edge.log();
    assert!(output.contains("ALTER SUBSCRIPTION") && !output.contains("hunter"), "{output}");

    execute(&center, "CREATE DATABASE copy");
    wait_until("the backlog is delivered", || backlog(&edge, "sent") == [2]);
    let columns = ["points", "age_seconds", "dropped", "rejected"];
    assert_eq!(columns.map(|column| backlog(&edge, column)).concat(), [0; 4]);
    assert_points(&center, "copy", &["m v=1 1", "m v=2 2"]);
}

#[test]
fn restore_creates_the_subscription_with_an_empty_queue() {
    let (mut source, center, repository) = (node_with(&["m v=1 1"]), Node::start(""), Repository::new());
    execute(&source, &subscription("CREATE", &center));
    write(&source, "d", &["m v=2 2"]);
    repository.snapshot(&source, "");
    let listed = execute(&source, "SHOW SUBSCRIPTIONS");
    source.stop();
    execute(&center, "CREATE DATABASE copy");

    let export = Run::of(repository.command("export-influxdb -backup").arg(repository.sibling("out")));
    export.succeeds().prints("durable subscription up of d.autogen, which InfluxDB's format cannot hold");
    repository.restore(&center, "-subscriptions create").prints("that destination is this server");
    let target = Node::start("");
    let restored = repository.restore(&target, "-subscriptions create").succeeds();
    assert!(!restored.prints("create: subscription up of d.autogen").text.contains("hunter"));
    assert_eq!(execute(&target, "SHOW SUBSCRIPTIONS"), listed);
    write(&target, "d", &["m v=3 3"]);
    wait_until("the new point is delivered", || backlog(&target, "sent") == [1]);
    assert_points(&center, "copy", &["m v=3 3"]);
}

#[test]
fn restore_creates_no_subscription_while_a_node_is_down() {
    let ([first, second, mut third], center) = (three_nodes(), Node::start(""));
    wait_for_three_voters([&first, &second, &third]);
    let (source, repository) = (Node::start(""), Repository::new());
    execute(&source, "CREATE DATABASE d");
    execute(&source, &subscription("CREATE", &center));
    repository.snapshot(&source, "");
    third.stop();
    // The statement fails in any case, because the database is missing.
    let refusal = "every node must learn of a durable subscription";
    first.client().query_until("", &subscription("CREATE", &center), refusal);

    repository.restore(&first, "-subscriptions create").prints(refusal);
    assert!(!execute(&first, "SHOW SUBSCRIPTIONS").contains("DURABLE"));
}

#[test]
fn decommission_waits_for_the_backlog() {
    let (first, center) = (Node::start_member(""), Node::start(""));
    let mut second = Node::start_member(&first.bind_address);
    wait_for_answer(&first, "status", 0, "healthy: 2 nodes");
    execute(&first, "CREATE DATABASE d");
    // The only warning is about the URL's unknown parameter.
    let created = execute(&first, &subscription("CREATE", &center));
    assert!(created.matches("warning").count() == 1 && created.contains("parameter 2"), "{created}");
    write(&second, "d", &["m v=1 1"]);
    assert_eq!(backlog(&first, "points"), [json!(0), json!(1)]);

    let command = format!("decommission {}", second.bind_address);
    let reason = "subscription up of d.autogen to deliver its backlog";
    wait_for_answer(&first, &format!("{command} -no-wait"), 0, reason);
    wait_for_answer(&first, &format!("{command} -no-wait"), 0, "give up this node's backlog: stop the node");
    second.kill();
    second.spawn();
    wait_for_answer(&first, &format!("{command} -no-wait"), 0, reason);
    execute(&center, "CREATE DATABASE copy");
    cluster(&first, &command).succeeds().prints("decommissioned node");
    assert_points(&center, "copy", &["m v=1 1"]);
}

#[test]
fn dead_node_prevents_a_new_subscription_and_is_removed_only_by_force() {
    let ([first, second, mut third], center) = (three_nodes(), Node::start(""));
    wait_for_three_voters([&first, &second, &third]);
    execute(&first, "CREATE DATABASE d");
    let create = subscription("CREATE", &center);
    execute(&first, &create);
    let id = backlog(&first, "node").pop().expect("no queue");
    third.stop();

    let remove = format!("remove {}", third.bind_address);
    wait_for_answer(&first, &remove, 2, "subscription up of d.autogen loses the points");
    for (statement, expected) in [
        (create.replace(" up ", " other "), "every node must learn of a durable subscription"),
        (BACKLOG.to_owned(), "its backlog is not listed"),
        (format!("DROP SERVER {id}"), "give them up with `tidemarkd cluster remove`"),
    ] {
        first.client().query_until("", &statement, expected);
    }
    wait_for_answer(&first, &format!("{remove} -force"), 0, "removed node");
    execute(&first, &create.replace(" up ", " other "));
}
