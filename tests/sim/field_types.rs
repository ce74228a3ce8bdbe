//! Tests of fields with values of several types, and of when a delete allows a field to be written with a
//! different type.

use std::time::Duration;

use futures_lite::future::zip;
use tidemark::write::Consistency;
use tidemark_engine::data::{BatchBuilder, Version};
use tidemark_engine::disk::Disk;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_engine::store::ShardWrite;
use tidemark_model::point::put_value;
use tidemark_model::{SeriesKey, Value};
use tidemark_query::result::Cell;
use tidemark_runtime::sim::Simulation;

use crate::cluster::NODES;
use crate::node::Node;
use crate::outages::{node, start_stable_cluster};
use crate::repair::simulate_cluster;

const CORES: usize = 3;
const WEEK: i64 = 7 * 86_400_000_000_000;

/// Runs a statement and returns all result values except timestamps, separated by spaces.
pub async fn cells(node: &Node, statement: &str) -> String {
    let result = node.query(0, statement).await.unwrap_or_else(|error| panic!("{statement}: {error}"));
    let mut cells = Vec::new();
    for series in &result.series {
        for row in 0..series.rows() {
            cells.extend(series.values.iter().filter_map(|column| match column.get(row) {
                Cell::Time(_) => None,
                Cell::Float(value) => Some(format!("{value:?}")),
                Cell::Integer(value) => Some(format!("{value}i")),
                Cell::String(text) => Some(String::from_utf8_lossy(&text).into_owned()),
                other => Some(format!("{other:?}")),
            }));
        }
    }
    cells.join(" ")
}

/// Stores a value of `m.v` as if another node had checked its type.
async fn write_skipping_type_check(node: &Node, time: i64, value: Value) {
    let (key, mut builder, mut values) = (SeriesKey::build(b"m", &[]), BatchBuilder::new(), Vec::new());
    let series = builder.add_series(key.hash(), &key.0);
    let layout = builder.add_layout(b"m", [(value.field_type(), &b"v"[..])].into_iter());
    put_value(&mut values, &value);
    builder.add_row(series, layout, time, &values);
    let (cores, Version { timestamp, issuer }) = (node.cores(), node.cores().next_version());
    let mut batch = builder.finish(timestamp, issuer);
    batch.mark_types_checked();
    let meta = cores.view().current();
    let group = meta
        .retention_policy("db", "")
        .and_then(|policy| policy.group_at(time))
        .expect("no shard group for the timestamp");
    let shard = group.shard_for(key.hash());
    let write = ShardWrite { shard: shard.id, group: group.id, batch };
    cores
        .write(cores.core_of(shard).expect("shard owner not found"), vec![write])
        .await
        .expect("write failed");
}

/// Returns whether the node accepts a line. Panics on any error other than a type conflict.
pub async fn accepts(node: &Node, core: usize, line: &str) -> bool {
    let written = node.write_with_consistency(Consistency::All, core, line).await;
    written.inspect_err(|error| assert!(error.to_string().contains("type conflict"), "{error}")).is_ok()
}

#[test]
fn mixed_type_field_is_read_by_type_precedence() {
    let simulation = Simulation::new(1);
    let sim = simulation.clone();
    simulation.block_on(async move {
        let disk = SimDisk::new(1);
        let mut node = Node::start(&sim, &disk, CORES).await.expect("failed to start the node");
        node.query(0, "CREATE DATABASE db").await.expect("failed to create the database");
        node.write(0, "m v=1i 1\nm v=2i 2\nm v=9i 3\nm v=5i 5").await.expect("write failed");
        write_skipping_type_check(&node, 3, Value::String(b"three".to_vec())).await;
        write_skipping_type_check(&node, 4, Value::Float(4.5)).await;
        write_skipping_type_check(&node, 6, Value::Boolean(true)).await;
        for source in ["cache", "file"] {
            for (statement, expected) in [
                ("SHOW FIELD KEYS", "v boolean v float v integer v string"),
                ("SELECT v FROM m", "1.0 2.0 4.5 5.0"),
                ("SELECT * FROM m ORDER BY time DESC LIMIT 2", "5.0 4.5"),
                ("SELECT v::integer FROM m", "1i 2i 4i 5i"),
                ("SELECT v::string FROM m", "three"),
                ("SELECT v::boolean FROM m", "Boolean(true)"),
                ("SELECT v FROM m WHERE v > 1.5", "2.0 4.5 5.0"),
                ("SELECT v::string FROM m WHERE v::string = 'three'", "three"),
                ("SELECT count(v), sum(v), min(v), max(v) FROM m", "4i 12.5 1.0 5.0"),
                ("SELECT first(v), last(v) FROM m", "1.0 5.0"),
                ("SELECT last(v::string) FROM m", "three"),
            ] {
                assert_eq!(cells(&node, statement).await, expected, "{statement}, from the {source}");
            }
            node.close().await.expect("failed to close the node");
            node = Node::start(&sim, &disk, CORES).await.expect("failed to restart the node");
        }
    });
}

#[test]
fn query_warns_only_if_it_skips_a_second_type_within_a_shard_group() {
    let simulation = Simulation::new(1);
    let sim = simulation.clone();
    simulation.block_on(async move {
        let node = Node::start(&sim, &SimDisk::new(1), CORES).await.expect("failed to start the node");
        node.query(0, "CREATE DATABASE db").await.expect("failed to create the database");
        let line = |week: i64| format!("m w=1,v={} {}\n", if week < 2 { "true" } else { "1i" }, week * WEEK);
        node.write(0, &String::from_iter((0..7).map(line))).await.expect("write failed");
        let warning = async |statement: &str| {
            let result = node.query(0, statement).await.expect("query failed");
            String::from_iter(result.messages.into_iter().map(|(_, text)| text))
        };
        write_skipping_type_check(&node, 3 * WEEK + 1, Value::Float(0.5)).await;
        assert_eq!(warning("SELECT v FROM m").await, "", "numbers are cast, and other groups are ordinary");
        write_skipping_type_check(&node, 4 * WEEK + 1, Value::String(b"hidden".to_vec())).await;
        for (statement, warns) in [
            ("SELECT v FROM m", true),
            ("SELECT * FROM /m/", true),
            ("SELECT count(v) INTO n FROM m", true),
            ("SELECT max(v) FROM (SELECT v FROM m WHERE time > 4w - 1h)", true),
            ("SELECT v FROM m WHERE time < 3w", false),
            ("SELECT v::float, v::string FROM m", false),
            ("SELECT w FROM m WHERE v = 'hidden'", false),
        ] {
            let text = warning(statement).await;
            assert!(
                if warns { text.contains("select v::string") } else { text.is_empty() },
                "{statement}: {text}"
            );
        }
    });
}

#[test]
fn node_without_the_lease_brings_no_freed_type_back() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        // Each node is the authority of one of the groups.
        let lines = |value| String::from_iter((0..3).map(|week| format!("k v={value} {}\n", week * WEEK)));
        let first = node(&world, 0);
        assert!(accepts(&first, 0, &lines("1i")).await);
        world.partition(&world.links_of(2), cells(&first, "DROP MEASUREMENT k")).await;
        // It can still respond, but gets no lease.
        let one_sided = async {
            first.write(0, &lines("1.5")).await.expect("write failed");
            let _ = node(&world, 2).write(0, &lines("2.5")).await;
        };
        world.refuse_calls_to(0, &[2], world.refuse_calls_to(1, &[2], one_sided)).await;
        world.simulation.runtime().sleep(Duration::from_secs(15)).await;
        for index in 0..NODES {
            assert!(accepts(&node(&world, index), 0, &lines("3.5")).await, "node {index}");
            assert!(!accepts(&node(&world, index), 0, &lines("4i")).await, "node {index}");
        }
    });
}

#[test]
fn racing_clients_get_one_type_although_a_node_has_just_failed() {
    for failed in 0..NODES {
        simulate_cluster(async move |world| {
            start_stable_cluster(&world, 3).await;
            let [first, second] = [1, 2].map(|offset| node(&world, (failed + offset) % NODES));
            let race = zip(first.write(0, "k v=1i 1"), second.write(0, "k v=true 2"));
            let results = world.partition(&world.links_of(failed), race).await;
            let ((Ok(()), Err(error)) | (Err(error), Ok(()))) = &results else { panic!("{results:?}") };
            assert!(error.to_string().contains("type conflict"), "{error}");
        });
    }
}

#[test]
fn write_racing_a_drop_leaves_no_orphaned_field_type() {
    simulate_cluster(async |world| {
        for node_index in 0..NODES {
            world.start(node_index, 1).await.expect("failed to start the node");
        }
        let (first, last, runtime) = (node(&world, 0), node(&world, NODES - 1), world.simulation.runtime());
        first.query(0, "CREATE DATABASE db WITH REPLICATION 3").await.expect("failed to create the database");
        for round in 0..30 {
            let (old_type_line, drop_statement) =
                (format!("m{round} v=1i 1"), format!("DROP MEASUREMENT m{round}"));
            assert!(accepts(&last, 0, &old_type_line).await);
            let overlapping = async {
                runtime.sleep(Duration::from_micros(10 * round * round)).await;
                accepts(&last, 0, &old_type_line).await
            };
            zip(first.query(0, &drop_statement), overlapping).await.0.expect("DROP failed");
            let is_accepted = accepts(&first, 0, &format!("m{round} v=3.5 2")).await;
            let stored = cells(&last, &format!("SELECT v FROM m{round}")).await;
            // The new type may be rejected only if a value of the old type still exists.
            assert!(stored.ends_with(if is_accepted { "3.5" } else { "1i" }), "round {round}: {stored}");
        }
    });
}

/// Delete statements, each with two flags: whether `m.v` then accepts a new type in the first week's shard
/// group, and in the second week's.
const DELETES: [(&str, [bool; 2]); 9] = [
    ("DELETE FROM m", [true, true]),
    ("DROP SERIES FROM /m/", [true, true]),
    ("DROP SERIES WHERE host =~ /a|b/", [true, true]),
    ("DROP SERIES FROM m WHERE host = 'a'", [false, true]),
    ("DROP SERIES FROM m WHERE host = 'b'", [false, false]),
    ("DROP SERIES FROM m WHERE host = 'a'; DROP SERIES FROM m WHERE host = 'b'", [true, true]),
    ("DELETE WHERE time < 10", [true, false]),
    ("DELETE FROM m WHERE time < 2", [false, false]),
    ("DELETE FROM m WHERE time < 2; DELETE FROM m WHERE time > 2", [true, true]),
];

/// Returns float points in two shard groups. If the float type stayed in the schema after a delete, it would
/// take precedence and hide the strings that are written afterward.
fn float_points() -> String {
    format!("m,host=a v=1 1\nm,host=a v=2 3\nm,host=b v=3 4\nm,host=a v=4 {WEEK}")
}

/// Checks for each of the two weeks that `m.v` accepts a string exactly if `is_reset_by_week` says so.
async fn check_type_reset(node: &Node, core: usize, statement: &str, is_reset_by_week: [bool; 2]) {
    for (time, is_reset) in [5, WEEK + 5].into_iter().zip(is_reset_by_week) {
        let line = format!("m,host=a v=\"text\" {time}");
        assert_eq!(accepts(node, core, &line).await, is_reset, "{statement}, at {time}");
    }
    if is_reset_by_week == [true, true] {
        assert_eq!(cells(node, "SELECT v FROM m").await, "text text", "{statement}");
    }
}

#[test]
fn deleting_the_last_series_resets_the_field_type() {
    for (seed, (statement, is_reset_by_week)) in (0..).zip(DELETES) {
        for with_restarts in [false, true] {
            let simulation = Simulation::new(seed);
            let sim = simulation.clone();
            simulation.block_on(async move {
                let disk = SimDisk::new(seed);
                let restart = async |node: Node| match with_restarts {
                    false => node,
                    true => {
                        node.close().await.expect("failed to close the node");
                        Node::start(&sim, &disk, CORES).await.expect("failed to restart the node")
                    }
                };
                let node = Node::start(&sim, &disk, CORES).await.expect("failed to start the node");
                node.query(0, "CREATE DATABASE db").await.expect("failed to create the database");
                node.write(0, &float_points()).await.expect("write failed");
                let node = restart(node).await;
                node.query(1, statement).await.expect("delete failed");
                check_type_reset(&restart(node).await, 2, statement, is_reset_by_week).await;
            });
        }
    }
}

#[test]
fn delete_resets_the_field_type_on_every_node() {
    simulate_cluster(async |world| {
        for node_index in 0..NODES {
            world.start(node_index, 1).await.expect("failed to start the node");
        }
        for (statement, is_reset_by_week) in DELETES {
            let create = "DROP DATABASE db; CREATE DATABASE db WITH REPLICATION 1";
            node(&world, 0).query(0, create).await.expect("failed to create the database");
            for node_index in 0..NODES {
                assert!(accepts(&node(&world, node_index), 0, &float_points()).await);
            }
            // Wait out clock skew, so that the delete gets a later version than the writes.
            world.simulation.runtime().sleep(Duration::from_millis(100)).await;
            node(&world, 1).query(0, statement).await.expect("delete failed");
            for node_index in 0..NODES {
                check_type_reset(&node(&world, node_index), 0, statement, is_reset_by_week).await;
            }
        }
    });
}

#[test]
fn non_owner_resets_field_types_of_a_dropped_measurement() {
    simulate_cluster(async |world| {
        world.start(0, 1).await.expect("failed to start the node");
        let owner = node(&world, 0);
        owner.query(0, "CREATE DATABASE db WITH REPLICATION 1").await.expect("failed to create the database");
        assert!(accepts(&owner, 0, "m v=1i 1").await);
        world.start(1, 1).await.expect("failed to join the cluster");
        let other = node(&world, 1);
        assert!(accepts(&other, 0, "m v=2i 2").await);
        owner.query(0, "DROP MEASUREMENT m").await.expect("DROP failed");
        assert!(accepts(&other, 0, "m v=2.5 3").await);
        assert!(!accepts(&other, 0, "m v=7i 4").await);
    });
}

/// The hints that the node receives after the delete contain deleted rows of the old type.
#[test]
fn node_that_missed_a_delete_resets_the_type_on_restart() {
    simulate_cluster(async |world| {
        for node_index in 0..NODES {
            world.start(node_index, 1).await.expect("failed to start the node");
        }
        let first = node(&world, 0);
        first.query(0, "CREATE DATABASE db WITH REPLICATION 3").await.expect("failed to create the database");
        assert!(accepts(&first, 0, "m v=1i 1").await);
        world.kill(2, false);
        first.write_with_consistency(Consistency::Quorum, 0, "m v=2i 2").await.expect("write failed");
        first.query(0, "DELETE FROM m").await.expect("delete failed");
        first.write_with_consistency(Consistency::Quorum, 0, "m v=3.5 3").await.expect("write failed");
        world.start(2, 1).await.expect("failed to restart the node");
        // Wait, in simulated time, for the hints to be delivered.
        world.simulation.runtime().sleep(Duration::from_secs(20)).await;
        assert!(accepts(&node(&world, 2), 0, "m v=4.5 4").await);
        assert_eq!(cells(&node(&world, 2), "SELECT v FROM m").await, "3.5 4.5");
    });
}

/// In one of the three shard groups, the stopped node is the type authority. It is also the coordinator, and
/// the only owner of some of the measurements.
#[test]
fn field_keeps_its_type_while_the_only_node_that_stores_it_is_down() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 1).await;
        let lines = |value| (0..30).map(move |index| format!("m{index} v={value} {}", index % 3 * WEEK));
        for line in lines("1i") {
            assert!(accepts(&node(&world, 2), 0, &line).await);
        }
        world.kill(2, true);
        let first = node(&world, 0);
        for line in lines("\"text\"") {
            let written = first.write_with_consistency(Consistency::Any, 0, &line).await;
            assert!(written.is_err_and(|error| error.to_string().contains("type conflict")), "{line}");
        }
        let new_fields: String = (0..30).map(|index| format!("m{index} new=1i 1\n")).collect();
        let written = first.write_with_consistency(Consistency::Any, 0, &new_fields).await;
        written.expect("a new field was refused while a shard had no replica");
    });
}

#[test]
fn node_that_restarts_alone_checks_writes_against_the_fields_that_it_stores() {
    for (alone, has_journal) in (0..NODES).flat_map(|alone| [(alone, true), (alone, false)]) {
        simulate_cluster(async move |world| {
            start_stable_cluster(&world, 3).await;
            assert!(accepts(&node(&world, alone), 0, "m w=1i 1").await);
            let disk = || world.disk(alone);
            // Wait, in simulated time, for the cache to be written to a file.
            world.simulation.runtime().sleep(Duration::from_secs(30)).await;
            (0..NODES).for_each(|node_index| world.kill(node_index, false));
            // Earlier releases did not journal the types that a node had cached as a coordinator.
            for (path, _) in
                disk().files().iter().filter(|(path, _)| !has_journal && path.contains("/fields/"))
            {
                disk().remove_file(path).await.expect("failed to remove the journal");
            }
            world.start(alone, 1).await.expect("failed to start the node");
            let (node, start_ns) = (node(&world, alone), world.simulation.now_ns());
            let written = node.write(0, "m v=2i,w=2i 2").await;
            written.unwrap_or_else(|error| panic!("node {alone}, journal {has_journal}: {error}"));
            assert!(world.simulation.now_ns() - start_ns < 1_000_000_000, "the write waited for a peer");
            let error = node.write(0, "m w=2.5 3").await.expect_err("a second type was accepted");
            assert!(error.to_string().contains("type conflict"), "{error}");
        });
    }
}

#[test]
fn restarted_node_accepts_the_new_type_at_once() {
    simulate_cluster(async |world| {
        start_stable_cluster(&world, 3).await;
        assert!(accepts(&node(&world, 2), 0, "m f0=1,f1=1,f2=1,f3=1 1").await);
        world.kill(2, false);
        world.simulation.runtime().sleep(Duration::from_secs(5)).await;
        for field in 0..4 {
            node(&world, 0).query(0, &format!("DROP FIELD f{field} FROM m")).await.expect("DROP failed");
        }
        world.start(2, 1).await.expect("failed to restart the node");
        let written = node(&world, 2).write_with_consistency(Consistency::One, 0, "m f3=true 2").await;
        written.expect("write failed");
    });
}

#[test]
fn isolated_node_without_shards_forgets_a_dropped_type() {
    simulate_cluster(async |world| {
        world.start(0, 1).await.expect("failed to start the node");
        let (owner, runtime) = (node(&world, 0), world.simulation.runtime());
        owner.query(0, "CREATE DATABASE db WITH REPLICATION 1").await.expect("failed to create the database");
        assert!(accepts(&owner, 0, "m v=1i 1").await);
        for index in 1..NODES {
            world.start(index, 1).await.expect("failed to join the cluster");
        }
        runtime.sleep(Duration::from_secs(10)).await;
        assert!(accepts(&node(&world, 2), 0, "m v=2i 2").await);
        let drop_field = async {
            runtime.sleep(Duration::from_secs(8)).await;
            owner.query(0, "DROP FIELD v FROM m").await.expect("DROP failed");
        };
        zip(world.isolate(2, Duration::from_secs(20)), drop_field).await;
        runtime.sleep(Duration::from_secs(10)).await;
        assert!(accepts(&node(&world, 2), 0, "m v=true 3").await);
    });
}
