//! The number of shards in a new shard group follows the load.

use std::collections::BTreeSet;
use std::time::Duration;

use tidemark::write::Consistency::All;
use tidemark_engine::data::NodeId;

use crate::anti_entropy::sleep;
use crate::cluster::{NODES, World};
use crate::field_types::cells;
use crate::outages::node;
use crate::repair::simulate_cluster;

const WEEK: i64 = 7 * 86_400 * 1_000_000_000;

/// Writes one point per series, `week` weeks from now. Returns the slots of the group's shards on node 1.
async fn write(world: &World, week: i64, series: usize) -> Vec<u64> {
    let node = node(world, 0);
    let time = node.cores().runtime().wall_ns() + week * WEEK;
    let lines = Vec::from_iter((0..series).map(|series| format!("m,s=s{series} v=1i {time}\n")));
    for lines in lines.chunks(2_000) {
        node.write_with_consistency(All, 0, &lines.concat()).await.expect("write failed");
    }
    let meta = node.cores().view().current();
    let group = meta.retention_policy("db", "").and_then(|it| it.group_at(time)).expect("no shard group");
    group.shards.iter().filter_map(|shard| Some(shard.owner(NodeId(1))?.slot)).collect()
}

async fn start(world: &World, nodes: usize, cores: usize, replicas: usize) {
    for index in 0..nodes {
        world.start(index, cores).await.expect("failed to start the node");
    }
    cells(&node(world, 0), &format!("CREATE DATABASE db WITH REPLICATION {replicas}")).await;
    sleep(world, 5).await;
}

#[test]
fn width_follows_the_load_of_the_preceding_groups() {
    simulate_cluster(async |world| {
        start(&world, 1, 6, 1).await;
        assert_eq!(write(&world, -2_000, 1).await.len(), 6, "without history");
        assert_eq!(write(&world, -3, 10).await.len(), 6, "without recent history");
        let quiet = write(&world, -2, 10).await;
        assert_eq!(quiet.len(), 2);
        assert_eq!(write(&world, -1, 2_000).await.len(), 6, "a bulk load");
        assert_eq!(write(&world, 0, 9_000).await, quiet, "a surge stays on the same cores");
        // The simulation's tiny snapshots each hold few of the series until they are compacted.
        sleep(&world, 5).await;
        for week in 1..=3 {
            assert_eq!(write(&world, week, 1).await.len(), 4, "stray points say nothing about the load");
        }
        assert_eq!(cells(&node(&world, 0), "SELECT count(v) FROM m").await, "11024i");
    });
}

#[test]
fn quiet_policies_get_different_cores() {
    simulate_cluster(async |world| {
        start(&world, 1, 6, 1).await;
        let mut cores = BTreeSet::new();
        for old in ["a", "b", "c"] {
            write(&world, -1, 10).await;
            cores.extend(write(&world, 0, 10).await.iter().map(|slot| slot % 6));
            cells(&node(&world, 0), &format!("ALTER DATABASE db RENAME TO {old}")).await;
            cells(&node(&world, 0), "CREATE DATABASE db").await;
        }
        assert_eq!(cores.len(), 6);
    });
}

#[test]
fn narrow_group_spreads_over_the_nodes() {
    simulate_cluster(async |world| {
        start(&world, NODES, 3, 1).await;
        assert_eq!(write(&world, -1, 30).await.len(), 3);
        assert_eq!(write(&world, 0, 30).await.len(), 2);
        let meta = node(&world, 0).cores().view().current();
        assert!(meta.nodes.iter().all(|node| meta.shards_on(node.id).count() == 5));
    });
}

#[test]
fn group_avoids_a_dead_node_whichever_core_creates_it() {
    simulate_cluster(async |world| {
        start(&world, NODES, 2, 1).await;
        world.kill(2, false);
        sleep(&world, 35).await;
        node(&world, 0).write(1, "m v=1i 0").await.expect("write failed");
        assert_eq!(node(&world, 0).cores().view().current().shards_on(NodeId(3)).count(), 0);
    });
}

async fn has_warning(world: &World) -> bool {
    cells(&node(world, 0), "SHOW PROBLEMS").await.contains("narrow_shard_group")
}

/// Writes 2,400 points a second for a minute, which includes the whole time between two checks.
async fn surge(world: &World) {
    for _ in 0..12 {
        for _ in 0..12 {
            let time = node(world, 0).cores().runtime().wall_ns();
            let lines =
                String::from_iter((0..1_000).map(|it| format!("m,s=s{} v=1i {}\n", it % 20, time + it)));
            node(world, 0).write(0, &lines).await.expect("write failed");
            world.simulation.runtime().sleep(Duration::from_micros(10)).await;
        }
        sleep(world, 5).await;
    }
}

#[test]
fn surge_on_a_group_from_before_the_cluster_grew_warns_until_the_runbook_is_followed() {
    let (_, runbook) =
        include_str!("../../docs/runbooks.md").split_once("## Widen a narrow").expect("no runbook");
    let blocks = Vec::from_iter(runbook.split("```sql").skip(1).filter_map(|it| it.split("```").next()));
    let (widen, switch_back) = (blocks[0], [blocks[1], blocks[2], blocks[3]]);
    simulate_cluster(async move |world| {
        let follow = async |block: &str| {
            for statement in block.trim().lines() {
                cells(&node(&world, 0), &statement.replace("metrics", "db")).await;
            }
        };
        start(&world, 1, 3, 1).await;
        write(&world, -1, 10).await;
        assert_eq!(write(&world, 0, 10).await.len(), 2);
        for index in 1..NODES {
            world.start(index, 3).await.expect("failed to start the node");
        }
        sleep(&world, 65).await;
        assert!(!has_warning(&world).await, "a quiet group");
        surge(&world).await;
        assert!(has_warning(&world).await);
        follow(widen).await;
        assert_eq!(write(&world, 0, 100).await.len(), 3, "a new policy uses every core");
        sleep(&world, 360).await;
        assert!(!has_warning(&world).await, "the surge has moved");
        for step in switch_back {
            follow(step).await;
        }
        assert_eq!(
            cells(&node(&world, 0), "SELECT count(v) FROM m WHERE time < now() + 1d").await,
            "144120i"
        );
    });
}
