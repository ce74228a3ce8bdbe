//! Tests of which write wins when a point is overwritten in a cluster.

use tidemark::write::Consistency;
use tidemark_query::result::Cell;

use crate::cluster::NODES;
use crate::outages::node;
use crate::repair::simulate_cluster;

const CORES: usize = 3;

/// Simulated time does not advance between these writes, so they all read the same clock value, as they can
/// with a coarse real clock.
#[test]
fn later_write_through_a_node_wins_on_any_core() {
    simulate_cluster(async |world| {
        for node_index in 0..NODES {
            world.start(node_index, CORES).await.expect("failed to start the node");
        }
        let first = node(&world, 0);
        first.query(0, "CREATE DATABASE db WITH REPLICATION 3").await.expect("failed to create the database");
        for value in 0..30 {
            // Write through the cores in descending order. If two writes get the same version timestamp, the
            // write from the higher-numbered core wins, which here would be the earlier write.
            let core = CORES - 1 - value as usize % CORES;
            first
                .write_with_consistency(Consistency::All, core, &format!("m v={value}i 1"))
                .await
                .expect("write failed");
            for node_index in 0..NODES {
                let result =
                    node(&world, node_index).query(0, "SELECT v FROM m").await.expect("query failed");
                assert_eq!(
                    result.series[0].values[1].get(0),
                    Cell::Integer(value),
                    "node {}",
                    node_index + 1
                );
            }
        }
    });
}
