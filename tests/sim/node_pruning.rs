//! Tests that a query skips the nodes without matching series, and never one that has just received some.

use std::time::Duration;

use futures_lite::future::zip;
use tidemark::write::Consistency::One;

use crate::cluster::{NODES, World};
use crate::outages::node;
use crate::repair::simulate_cluster;

/// Enough series to reach every shard.
const HOSTS: usize = 24;

/// The node that runs the queries and holds the leases.
const READER: usize = 0;

async fn sleep_ms(world: &World, milliseconds: u64) {
    world.simulation.runtime().sleep(Duration::from_millis(milliseconds)).await;
}

/// Writes through another node than the reader. Returns how many milliseconds that took.
async fn write(world: &World, lines: &str) -> Option<u64> {
    let start_ns = world.simulation.now_ns();
    node(world, 1).write_with_consistency(One, 1, lines).await.ok()?;
    Some((world.simulation.now_ns() - start_ns) / 1_000_000)
}

/// Returns the number of cells, or `None` if there is no prompt response without a warning.
async fn read(world: &World, condition: &str) -> Option<usize> {
    let (node, statement) = (node(world, READER), format!("SELECT *::field FROM m WHERE {condition}"));
    let result =
        world.simulation.runtime().timeout(Duration::from_millis(50), node.query(1, &statement)).await;
    let result = result?.ok().filter(|result| result.messages.is_empty())?;
    Some(result.series.iter().map(|series| series.rows() * (series.values.len() - 1)).sum())
}

async fn obtain_leases(world: &World) {
    for _ in 0..30 {
        sleep_ms(world, 200).await;
        read(world, "host = 'none'").await;
    }
}

async fn start(world: &World) {
    for node_index in 0..NODES {
        world.start(node_index, 2).await.expect("failed to start the node");
    }
    let create = "CREATE DATABASE db WITH REPLICATION 1";
    node(world, 0).query(0, create).await.expect("failed to create the database");
    let lines: String = (0..HOSTS).map(|host| format!("m,host=h{host} v=1 1\n")).collect();
    write(world, &(lines + "m v=1 1")).await.expect("write failed");
    obtain_leases(world).await;
}

/// Runs `test` while the reader cannot reach the other nodes.
async fn while_isolated<T>(world: &World, milliseconds: u64, test: impl Future<Output = T>) -> T {
    zip(world.isolate(READER, Duration::from_millis(milliseconds)), test).await.1
}

/// Returns the hosts that the reader can query without other nodes.
async fn local_hosts(world: &World) -> Vec<usize> {
    let mut hosts = Vec::new();
    for host in 0..HOSTS {
        obtain_leases(world).await;
        let cells = while_isolated(world, 60, read(world, &format!("host = 'h{host}'"))).await;
        assert_ne!(cells, Some(0), "the node with host {host} was skipped");
        hosts.extend(cells.map(|_| host));
    }
    hosts
}

#[test]
fn query_needs_only_the_node_that_has_its_series() {
    simulate_cluster(async |world| {
        start(&world).await;
        for (condition, cells) in [
            ("host = ''", 1),
            ("_name = 'm'", HOSTS + 1),
            ("host = 'h1' GROUP BY _name SLIMIT 1", 1),
            ("host != 'h1'", HOSTS),
            ("host = 'none' OR v = 1", HOSTS + 1),
            ("host = 'none' OR host =~ /h2/", 5),
            ("host =~ /^(h1|h2|h3|none)$/", 3),
        ] {
            // The first runs fill the caches.
            for _ in 0..5 {
                assert_eq!(read(&world, condition).await, Some(cells), "{condition}");
                sleep_ms(&world, 200).await;
            }
        }
        assert!((1..HOSTS).contains(&local_hosts(&world).await.len()));
    });
}

#[test]
fn new_series_and_fields_are_visible_at_once() {
    simulate_cluster(async |world| {
        start(&world).await;
        for host in 0..8 {
            obtain_leases(&world).await;
            let milliseconds = write(&world, &format!("m,host=n{host} v=1,f{host}=1 1")).await;
            assert!(milliseconds.is_some_and(|time| time < 100), "the write took {milliseconds:?} ms");
            assert_eq!(read(&world, &format!("host = 'n{host}'")).await, Some(host + 2));
        }
    });
}

/// Writes new series while the reader is isolated, optionally after a restart of the series' owner.
fn check_unreachable_holder(restarts_owner: bool) {
    simulate_cluster(async move |world| {
        start(&world).await;
        let mut prompt_writes = 0;
        for host in 0..8 {
            obtain_leases(&world).await;
            let (line, condition) = (format!("m,host=n{host} v=1 1"), format!("host = 'n{host}'"));
            let test = async {
                assert_eq!(read(&world, &condition).await, Some(0), "the reader has no leases");
                if restarts_owner {
                    world.kill(1, false);
                    world.start(1, 2).await.expect("failed to start the node");
                }
                // The write fails or waits if the series belongs to the reader.
                if let Some(milliseconds) = write(&world, &line).await {
                    assert_ne!(read(&world, &condition).await, Some(0), "host {host} is missing");
                    prompt_writes += usize::from(milliseconds < 600);
                }
            };
            while_isolated(&world, 1_000, test).await;
            sleep_ms(&world, 5_000).await;
        }
        assert!(prompt_writes > 0, "no write completed within the duration of a lease");
    });
}

#[test]
fn write_outlasts_the_lease_of_an_unreachable_node() {
    check_unreachable_holder(false);
}

#[test]
fn restarted_node_honors_the_leases_of_its_previous_process() {
    check_unreachable_holder(true);
}
