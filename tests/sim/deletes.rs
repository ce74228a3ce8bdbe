//! Tests of deletes on a single node.

use tidemark_engine::disk::sim::SimDisk;
use tidemark_runtime::sim::Simulation;

use crate::node::Node;

const CORES: usize = 3;

/// Simulated time does not advance here, so the delete has the same timestamp as the startup. It must not be
/// mistaken for a delete from before the restart.
#[test]
fn delete_immediately_after_restart_is_applied() {
    for seed in 0..60 {
        let simulation = Simulation::new(seed);
        let sim = simulation.clone();
        simulation.block_on(async move {
            let disk = SimDisk::new(seed);
            let previous = Node::start(&sim, &disk, CORES).await.expect("starts");
            previous.query(0, "CREATE DATABASE db").await.expect("created");
            previous.write(0, "m v=1i 1").await.expect("written");
            previous.close().await.expect("closed");

            let node = Node::start(&sim, &disk, CORES).await.expect("starts again");
            let core = seed as usize % CORES;
            node.query(core, "DELETE FROM m").await.expect("deleted");
            let remaining = node.query(core, "SELECT v FROM m").await.expect("query succeeds");
            assert_eq!(remaining.series.len(), 0, "seed {seed}: the delete was acknowledged");
        });
    }
}
