//! Tests of deletes on a single node.

use tidemark_engine::disk::sim::SimDisk;
use tidemark_runtime::sim::Simulation;

use crate::node::Node;

const CORES: usize = 3;

/// Simulated time does not advance in this test, so the delete's timestamp equals the node's startup time.
/// The node must still apply it, and not mistake it for a delete from before the restart.
#[test]
fn delete_immediately_after_restart_is_applied() {
    for seed in 0..60 {
        let simulation = Simulation::new(seed);
        let sim = simulation.clone();
        simulation.block_on(async move {
            let disk = SimDisk::new(seed);
            let previous = Node::start(&sim, &disk, CORES).await.expect("failed to start the node");
            previous.query(0, "CREATE DATABASE db").await.expect("failed to create the database");
            previous.write(0, "m v=1i 1").await.expect("write failed");
            previous.close().await.expect("failed to close the node");

            let node = Node::start(&sim, &disk, CORES).await.expect("failed to restart the node");
            let core = seed as usize % CORES;
            node.query(core, "DELETE FROM m").await.expect("delete failed");
            let remaining = node.query(core, "SELECT v FROM m").await.expect("query failed");
            assert_eq!(remaining.series.len(), 0, "seed {seed}: rows remain after an acknowledged delete");
        });
    }
}
