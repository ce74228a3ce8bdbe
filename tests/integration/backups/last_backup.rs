//! Every node reports when the last complete backup of the cluster ended.

use std::time::{SystemTime, UNIX_EPOCH};

use crate::backups::backup::{stdout_of_success, tidemarkd};
use crate::clustering::cluster::three_nodes;
use crate::support::{Node, wait_until};

fn last_backup(node: &Node) -> f64 {
    let metrics = node.client().request("GET", "/metrics", &[], b"").body;
    let value = metrics.lines().find_map(|line| line.strip_prefix("tidemark_last_backup_timestamp_seconds "));
    value.expect("the metric is missing").parse().expect("the value is not a number")
}

fn now() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is before 1970").as_secs_f64()
}

#[test]
fn backup_time_is_on_every_node_and_survives_restarts() {
    let mut nodes = three_nodes();
    assert_eq!(nodes.each_ref().map(last_backup), [0.0; 3]);
    let started = now();
    stdout_of_success(&tidemarkd(&nodes[1], &["backup", "-host", &nodes[1].client().address, "backup"]));
    wait_until("every node reports the backup", || nodes.iter().all(|node| last_backup(node) > 0.0));
    let recorded = last_backup(&nodes[0]);
    assert!((started..now()).contains(&recorded), "{recorded} is not between {started} and now");

    nodes.iter_mut().for_each(Node::kill);
    nodes.iter_mut().for_each(Node::spawn);
    wait_until("every node reports the same time again", || {
        let is_up = |node: &Node| {
            node.client().try_request("GET", "/ready", &[], b"").is_some_and(|reply| reply.status == 200)
        };
        nodes.iter().all(|node| is_up(node) && last_backup(node) == recorded)
    });
}
