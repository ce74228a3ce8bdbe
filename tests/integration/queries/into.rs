//! `SELECT … INTO` writes in batches, and a point that is refused does not stop the others.

use crate::support::{Client, Node};

fn node_with(configuration: &str, lines: impl Iterator<Item = String>) -> Node {
    let node = Node::start(configuration);
    node.client()
        .query("", "CREATE DATABASE d; CREATE RETENTION POLICY long ON d DURATION INF REPLICATION 1");
    for chunk in Vec::from_iter(lines).chunks(2_000) {
        assert_eq!(node.client().write("db=d", &chunk.join("\n")).status, 204);
    }
    node
}

#[track_caller]
fn check(client: &Client, statement: &str, expected: &str) {
    let response = client.query("d", statement);
    assert!(response.contains(expected), "{statement}: {response}");
}

fn wal_writes(client: &Client) -> u64 {
    let metrics = client.request("GET", "/metrics", &[], b"").body;
    let lines = metrics.lines().filter(|line| line.starts_with("tidemark_wal_writes_total"));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
}

#[test]
fn series_and_measurements_share_their_writes() {
    let node = node_with("", (0..500).map(|at| format!("m{},host=h{at} v=1 1", at % 100)));
    let client = node.client();
    for fields in ["mean(v)", "mean(*) AS *"] {
        let before = wal_writes(&client);
        check(&client, &format!("SELECT {fields} INTO long.:MEASUREMENT FROM /.*/ GROUP BY *"), "[[0,500]]");
        let writes = wal_writes(&client) - before;
        assert!((1..30).contains(&writes), "{fields}: {writes} writes");
    }
    check(&client, "SELECT count(mean), count(v) FROM long.m99", "[[0,5,5]]");
}

#[test]
fn refused_points_of_all_batches_are_counted_at_the_end() {
    let lines = (0..6_000).map(|at| format!("{},host=h{at:0200} v=1 1", ["a", "b", "c"][at % 3]));
    let node = node_with("[engine]\ncores = 1\nmemory = \"64m\"\n", lines);
    let client = node.client();
    assert_eq!(client.write("db=d&rp=long", "a v=true 5\nb v=true 5").status, 204);
    let response = client.query("d", "SELECT v INTO long.:MEASUREMENT FROM /.*/ GROUP BY *");
    assert!(response.contains("partial write: field type conflict"), "{response}");
    assert!(response.contains("dropped=4000"), "{response}");
    check(&client, "SELECT count(v) FROM long.c", "[[0,2000]]");
}

#[test]
fn point_beyond_retention_does_not_stop_later_series() {
    let node = node_with("", ["m,host=a v=1 1", "m,host=b v=2"].into_iter().map(str::to_owned));
    let client = node.client();
    client.query("", "CREATE RETENTION POLICY short ON d DURATION 1d REPLICATION 1");
    check(&client, "SELECT v INTO short.m FROM m GROUP BY *", "points beyond retention policy dropped=1");
    check(&client, "SELECT sum(v) FROM short.m", "[[0,2]]");
}

#[test]
fn later_point_of_a_batch_overwrites_an_earlier_one() {
    let node = node_with("", (0..10).map(|at| format!("m{at} v={at} 1")));
    check(&node.client(), "SELECT v INTO long.k FROM /.*/", "[[0,10]]");
    check(&node.client(), "SELECT v FROM long.k", "[[1,9]]");
}
