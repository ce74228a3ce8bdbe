//! Tests `tidemarkd cluster decommission`.

use std::os::unix::fs::FileExt;

use crate::clustering::cluster::{three_nodes, wait_for_three_voters};
use crate::clustering::cluster_commands::{cluster, wait_for_answer, write_series};
use crate::support::points::{execute, points, write};
use crate::support::repository::find_files;
use crate::support::{Node, wait_until};

fn status_of(node: &Node, method: &str, path: &str) -> u16 {
    node.client().request(method, path, &[], b"").status
}

#[test]
fn only_voter_hands_everything_to_a_survivor_that_can_grow_again() {
    let mut first = Node::start_member("");
    cluster(&first, "decommission 1").fails_with("last data node");
    let mut second = Node::start_member(&first.bind_address);
    execute(&first, "CREATE DATABASE d WITH REPLICATION 1; CREATE DATABASE two WITH REPLICATION 2");
    let query = "SELECT sum(v) INTO sums FROM late GROUP BY time(1h)";
    execute(&first, &format!("CREATE CONTINUOUS QUERY q ON d BEGIN {query} END"));
    ["d", "two"].iter().for_each(|database| write_series(&first, database));
    cluster(&second, "remove 1").fails_with(&format!("cluster decommission {}", first.bind_address));
    cluster(&second, "decommission -no-wait 1").succeeds().prints("two.autogen keeps only 1 of 2 replicas");
    cluster(&first, &format!("decommission {}", second.bind_address)).fails_with("last data node");

    for via in [&first, &second] {
        cluster(via, &format!("decommission {}", first.bind_address))
            .succeeds()
            .prints("decommissioned node 1");
    }
    cluster(&second, "decommission -cancel 1").fails_with("already been removed");
    assert!(first.client().write("db=d", "m v=1").body.contains("decommission"));
    first.stop();
    first.spawn();
    wait_until("the node refuses to start", || first.log().contains("To add it again"));

    execute(&second, "DELETE FROM m WHERE h = '0'");
    second.kill();
    second.restart();
    write(&second, "two", &["m,h=1 v=2 0", "m,h=new v=2 0"]);
    let third = Node::start_member(&second.bind_address);
    wait_for_answer(&third, "status", 0, "healthy: 2 nodes");
    assert_eq!([points(&third, "d").len(), points(&third, "two").len()], [59, 61]);
    assert_eq!(points(&second, "two"), points(&third, "two"));
    assert!(!execute(&second, "SHOW LOSS").contains("values"));
}

#[test]
fn node_stays_until_it_has_delivered_its_hints() {
    let first = Node::start_member("");
    let mut second = Node::start_member(&first.bind_address);
    execute(&first, "CREATE DATABASE d WITH REPLICATION 1");
    write(&first, "d", &["m,h=0 v=1 0"]);
    wait_for_answer(&first, "rebalance pause", 0, "");
    let mut third = Node::start_member(&first.bind_address);
    wait_for_three_voters([&first, &second, &third]);
    second.kill();
    let lines = String::from_iter((0..60).map(|host| format!("m,h={host} v=1 0\n")));
    assert_eq!(third.client().write("db=d&consistency=any", &lines).status, 204);
    let command = format!("decommission {}", third.bind_address);
    let drain = || wait_for_answer(&first, &format!("{command} -no-wait"), 0, "to deliver its hints");

    drain();
    cluster(&first, "status").prints("draining");
    assert_eq!(status_of(&third, "GET", "/ready"), 503);
    assert_eq!(status_of(&third, "POST", "/query?db=d&q=DELETE+FROM+m"), 503);
    cluster(&third, &format!("{command} -cancel")).succeeds();
    assert_eq!(third.client().write("db=d&consistency=any", "m,h=new v=1 0").status, 204);

    drain();
    third.kill();
    third.spawn();
    wait_until("the node responds", || third.client().try_query("", "SHOW DATABASES").is_some());
    assert_eq!(third.client().write("db=d&consistency=any", "m,h=refused v=1 0").status, 503);
    second.restart();
    cluster(&first, &format!("{command} -json")).succeeds().prints("\"decommissioned\"");
    assert_eq!(points(&first, "d").len(), 61);
    assert!(!execute(&first, "SHOW LOSS").contains("values"));
}

#[test]
fn node_that_dies_midway_can_be_removed() {
    let [first, second, mut third] = three_nodes();
    wait_for_three_voters([&first, &second, &third]);
    execute(&first, "CREATE DATABASE d WITH REPLICATION 2");
    let lines = String::from_iter((0..60).map(|host| format!("m,h={host} v=1 0\n")));
    assert_eq!(first.client().write("db=d&consistency=all", &lines).status, 204);
    let command = format!("decommission -no-wait {}", third.bind_address);
    cluster(&first, &command).succeeds();
    third.kill();
    // The advice comes only once no peer is in contact with the node.
    wait_for_answer(&first, &command, 0, "cluster remove");
    wait_for_answer(&first, &format!("remove -force {}", third.bind_address), 0, "removed node");
    cluster(&first, &command).fails_with("has no node");
    assert_eq!(points(&second, "d").len(), 60);
}

/// Returns two nodes, the second of which has corruption that no reader has found.
fn pair_with_corrupt_file(replicas: usize) -> (Node, Node) {
    let first = Node::start_member("");
    let mut second = Node::start_member(&first.bind_address);
    execute(&first, &format!("CREATE DATABASE d WITH REPLICATION {replicas}"));
    write_series(&first, "d");
    cluster(&first, "repair").succeeds();
    second.stop();
    second.restart();
    cluster(&first, "repair").succeeds();
    let path = &find_files(second.data_root(), "tsm")[0];
    let file = std::fs::File::options().write(true).open(path).expect("failed to open a file");
    file.write_all_at(b"garbage", 16).expect("failed to overwrite a block");
    (first, second)
}

#[test]
fn corrupt_survivor_is_repaired_before_the_other_replica_goes() {
    let (_first, second) = pair_with_corrupt_file(2);
    cluster(&second, "decommission 1").succeeds();
    cluster(&second, "repair").succeeds();
    assert_eq!(points(&second, "d").len(), 60);
}

#[test]
fn rows_lost_with_a_corrupt_only_replica_are_reported() {
    let (first, _second) = pair_with_corrupt_file(1);
    assert_eq!(cluster(&first, "decommission 2").prints("quarantine/").code, Some(2));
    assert_eq!(cluster(&first, "repair").prints("SHOW LOSS").code, Some(2));
    execute(&first, "DROP LOSS 1");
    cluster(&first, "repair").succeeds();
}
