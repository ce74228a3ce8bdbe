//! A series limit stops the measurement that explodes, and nothing else.

use std::ops::Range;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use crate::clustering::cluster::{all_nodes_up, three_nodes, wait_for_three_voters};
use crate::support::clock::Clock;
use crate::support::points::execute;
use crate::support::{Client, Node, Reply, wait_until};

const TWO_CORES: &str = "[engine]\ncores = 2";
const STOP: &str = r#"100,"http","request_id","#;
const KNOWN: &str = "http,host=a,request_id=7 v=1";
const NEW: &str = "http,host=a,request_id=new v=1";

fn requests(ids: Range<u64>, time: &str) -> String {
    ids.map(|id| format!("http,host=a,request_id={id} v=1{time}\n")).collect()
}

/// Writes like a client that retries a 503.
fn write_to(client: &Client, database: &str, lines: &str) -> Reply {
    let mut reply = None;
    wait_until("the write gets a final response", || {
        reply.insert(client.write(&format!("db={database}"), lines)).status != 503
    });
    reply.expect("no write was sent")
}

#[track_caller]
fn check(node: &Node, lines: &str, status: u16) {
    let reply = write_to(&node.client(), "d", lines);
    assert_eq!(reply.status, status, "{}", reply.body);
}

fn wait_for_stop(node: &Node) {
    node.client().query_until("", "SHOW SERIES LIMITS", STOP);
}

fn has_problem(node: &Node) -> bool {
    node.client().query("", "SHOW PROBLEMS").contains("series_limit")
}

/// Gives `d` a limit of 100, and waits until 300 series of `http` have tripped it.
fn trip(node: Node) -> Node {
    execute(&node, "CREATE DATABASE d WITH SHARD DURATION 1h; ALTER DATABASE d SERIES LIMIT 100");
    check(&node, &format!("cpu,host=a v=1\n{}", requests(0..300, "")), 204);
    wait_for_stop(&node);
    node
}

#[test]
fn stop_drops_only_new_series_of_the_exploding_measurement() {
    let node = trip(Node::start(TWO_CORES));
    let client = node.client();
    let reply = write_to(&client, "d", &format!("{NEW}\n{KNOWN}\ncpu,host=b v=1"));
    let error =
        r#"partial write: series limit of database \"d\" exceeded (limit 100): measurement \"http\" "#;
    let advice = r#"accepts no new series; tag \"request_id\" has the most values dropped=1"#;
    assert!(reply.status == 400 && reply.body.contains(&format!("{error}{advice}")), "{}", reply.body);
    assert!(execute(&node, "SHOW SERIES CARDINALITY").contains("[[302]]"));
    assert!(execute(&node, "SELECT count(v) FROM http WHERE request_id = '7'").contains(",2]]"));

    check(&node, &requests(0..300, ""), 204);
    check(&node, "http,host=a v=1,request_id=\"a fixed sender\"", 204);
    execute(&node, "CREATE DATABASE other");
    assert_eq!(client.write("db=other", NEW).status, 204);
    execute(&node, "SELECT v INTO d..http FROM other..http GROUP BY *");
    assert!(execute(&node, "SHOW SERIES FROM http WHERE request_id = 'new'").contains("values"));
}

#[test]
fn stop_is_reported() {
    let node = trip(Node::start(TWO_CORES));
    let client = node.client();
    check(&node, NEW, 400);
    assert!(has_problem(&node));
    assert_eq!(client.request("GET", "/ready", &[], b"").status / 100, 2);
    assert!(client.query_until("d", "SHOW REJECTS", "request_id=new").contains("series limit"));
    client.query_until("", "SHOW SERIES LIMITS", &format!("{STOP}300]"));
    for metric in ["kind=\"series_limit\"", "tidemark_series_limit_dropped_points_total{"] {
        wait_until(metric, || {
            let metrics = client.request("GET", "/metrics", &[], b"").body;
            metrics.lines().any(|line| line.contains(metric) && line.ends_with(" 1"))
        });
    }
}

#[test]
fn id_that_moves_to_another_tag_is_stopped_again() {
    let node = trip(Node::start(TWO_CORES));
    check(&node, &requests(0..300, "").replace("request_id", "session"), 204);
    node.client().query_until("", "SHOW SERIES LIMITS", r#""http","session""#);
    check(&node, "http,host=a,session=new v=1", 400);
    check(&node, &format!("{KNOWN}\nhttp,host=a,session=7 v=1\nhttp,host=b v=1"), 204);
}

#[test]
fn raising_the_limit_ends_the_stop_at_once() {
    let node = trip(Node::start(TWO_CORES));
    execute(&node, "ALTER DATABASE d SERIES LIMIT 1000");
    check(&node, NEW, 204);
    assert!(!has_problem(&node));
}

#[test]
fn id_in_a_tag_of_many_measurements_is_stopped() {
    let node = Node::start(TWO_CORES);
    execute(&node, "CREATE DATABASE d; ALTER DATABASE d SERIES LIMIT 1000");
    let mut pod = 0;
    wait_until("the tag is stopped", || {
        pod += 1;
        let lines = String::from_iter((0..100).map(|at| format!("m{at},pod={pod} v=1\n")));
        write_to(&node.client(), "d", &lines).body.contains(r#"no new series with tag \"pod\""#)
    });
    check(&node, "m99,pod=new v=1", 400);
    check(&node, "m99,pod=1 v=1\nm99,host=new v=1", 204);
}

#[test]
fn late_or_raised_limit_stops_the_leak_and_not_the_largest_measurement() {
    let node = Node::start(TWO_CORES);
    execute(&node, "CREATE DATABASE d");
    let fleet = String::from_iter((0..800).map(|host| format!("cpu,host={host} v=1\n")));
    check(&node, &(fleet + &requests(0..300, "")), 204);
    execute(&node, "ALTER DATABASE d SERIES LIMIT 1000");
    wait_until("the node has counted", || has_problem(&node));
    check(&node, &requests(300..350, ""), 204);
    for max in [1_000, 1_100] {
        execute(&node, &format!("ALTER DATABASE d SERIES LIMIT {max}"));
        let stops = node.client().query_until("", "SHOW SERIES LIMITS", &format!(r#"{max},"http""#));
        assert!(!stops.contains("cpu"), "{stops}");
        check(&node, &format!("cpu,host=new{max} v=1"), 204);
        check(&node, NEW, 400);
    }
}

#[test]
fn dropping_the_series_ends_the_stop_until_they_return() {
    let node = trip(Node::start(TWO_CORES));
    execute(&node, "DROP SERIES FROM http WHERE request_id != ''");
    wait_until("the problem has ended", || !has_problem(&node));
    check(&node, &requests(0..300, ""), 204);
    wait_for_stop(&node);
}

#[test]
fn stop_survives_a_new_shard_group_a_restart_and_a_rename() {
    let clock = Clock::new();
    let mut node = trip(Node::start_prepared(TWO_CORES, clock.preload()));
    let check_all = |node: &Node, database: &str, host: &str| {
        let neighbor = format!("cpu,host={host} v=1");
        let statuses = [KNOWN, NEW, &neighbor].map(|line| write_to(&node.client(), database, line).status);
        assert_eq!(statuses, [204, 400, 204], "{host}");
    };
    clock.set_ahead(2 * 3_600);
    check_all(&node, "d", "new-group");
    node.stop();
    node.restart();
    check_all(&node, "d", "restarted");
    execute(&node, "ALTER DATABASE d RENAME TO e");
    check_all(&node, "e", "renamed");
}

#[test]
fn backfill_counts_and_stays_stopped_after_a_restart() {
    let mut node = Node::start(TWO_CORES);
    execute(&node, "CREATE DATABASE d; ALTER DATABASE d SERIES LIMIT 100");
    let mut next_id = 0;
    wait_until("the backfill is stopped", || {
        next_id += 10;
        write_to(&node.client(), "d", &requests(next_id - 10..next_id, " 1")).status == 400
    });
    node.stop();
    node.restart();
    check(&node, KNOWN, 204);
    check(&node, NEW, 400);
}

#[test]
fn replicas_stay_equal_because_hints_pass_a_stop() {
    let mut nodes = three_nodes();
    wait_for_three_voters(&nodes);
    execute(&nodes[0], "CREATE DATABASE d WITH REPLICATION 3; ALTER DATABASE d SERIES LIMIT 100");
    // With timestamps, a retry adds no points.
    let [first, second] = [0, 1].map(|at| format!(" {}00000000{at}", chrono::Utc::now().timestamp()));
    check(&nodes[0], &requests(0..1, &first), 204);
    nodes[2].kill();
    check(&nodes[0], &requests(0..300, &first), 204);
    nodes[..2].iter().for_each(wait_for_stop);
    check(&nodes[1], &requests(290..310, &second), 400);
    nodes[2].restart();
    wait_until("all nodes have caught up", || all_nodes_up(&nodes));
    check(&nodes[2], NEW, 400);
    for node in &nodes {
        node.client().query_until("d", "SELECT count(v) FROM http", ",310]]");
        assert!(execute(node, "SHOW SERIES CARDINALITY").contains("[[300]]"));
    }
}

#[test]
fn explosion_fails_no_write_to_another_database() {
    let node = Node::start(&format!("{TWO_CORES}\nmemory = \"256m\""));
    execute(&node, "CREATE DATABASE quiet; CREATE DATABASE d; ALTER DATABASE d SERIES LIMIT 10000");
    let (client, is_done) = (&node.client(), &AtomicBool::new(false));
    std::thread::scope(|scope| {
        let quiet = scope.spawn(|| {
            wait_until("the explosion has ended", || {
                let reply = client.write("db=quiet", "m v=1");
                assert_eq!(reply.status, 204, "{}", reply.body);
                is_done.load(Relaxed)
            })
        });
        let explode = |sender: u64| {
            let (mut id, mut refusals) = (sender << 32, 0);
            wait_until("the explosion is stopped", || {
                id += 2_000;
                refusals += u32::from(client.write("db=d", &requests(id - 2_000..id, "")).status == 400);
                refusals == 10
            })
        };
        let senders = [0, 1, 2].map(|sender| scope.spawn(move || explode(sender)));
        let results = senders.map(|sender| sender.join());
        is_done.store(true, Relaxed);
        assert!(quiet.join().is_ok() && results.iter().all(Result::is_ok));
    });
}
