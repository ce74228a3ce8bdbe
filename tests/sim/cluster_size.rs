//! Many agents write to small and large clusters, whose disks take time to sync.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::or;
use tidemark::cores::{CoreReply, CoreRequest};
use tidemark::write::Consistency::{self, All, Any, One};
use tidemark_engine::task::join::join_all;

use crate::anti_entropy::sleep;
use crate::cluster::{World, with_large_stack};
use crate::field_types::cells;
use crate::outages::node;

/// Enough to reach nearly every shard.
const SERIES: usize = 12;

/// A cluster with three replicas and one core per node.
struct Fleet {
    world: Rc<World>,
    nodes: usize,
    /// The number of writes that have begun. Each has its number as its timestamp.
    sent: Cell<u64>,
}

fn simulate<T: Send + 'static>(
    nodes: usize,
    sync_ms: u64,
    test: impl AsyncFnOnce(&Fleet) -> T + Send + 'static,
) -> T {
    let (sender, result) = flume::bounded(1);
    with_large_stack(move || {
        let world = Rc::new(World::with_node_count(1, nodes));
        world.simulation.clone().block_on(async move {
            for index in 0..nodes {
                world.start(index, 1).await.expect("failed to start the node");
            }
            cells(&node(&world, 0), "CREATE DATABASE db WITH REPLICATION 3").await;
            sleep(&world, 3).await;
            let fleet = Fleet { world, nodes, sent: Cell::new(0) };
            // Every node learns the field's type.
            fleet.run(nodes, 1, All).await;
            for index in 0..nodes {
                let runtime = fleet.world.simulation.runtime();
                fleet.world.disk(index).set_write_delay(Some(Rc::new(move || {
                    let runtime = runtime.clone();
                    Box::pin(async move { runtime.sleep(Duration::from_millis(sync_ms)).await })
                })));
            }
            let _ = sender.send(test(&fleet).await);
        });
    });
    result.recv().expect("the simulation has failed")
}

impl Fleet {
    /// Returns the timestamp of the write, once it is acknowledged.
    async fn write(&self, agent: usize, level: Consistency) -> u64 {
        let (time, runtime) = (self.sent.replace(self.sent.get() + 1), self.world.simulation.runtime());
        // The simulated network takes no time, which would keep all agents in step.
        runtime.sleep(Duration::from_micros(runtime.random() % 500)).await;
        let lines = String::from_iter((0..SERIES).map(|series| format!("m,s={series} v=1i {time}\n")));
        let node = node(&self.world, agent % self.nodes);
        node.write_with_consistency(level, 0, &lines).await.expect("write failed");
        time
    }

    /// Lets each agent write back to back. Returns the WAL syncs per write, and the writes per second.
    async fn run(&self, agents: usize, writes_each: usize, level: Consistency) -> (f64, f64) {
        let (syncs, start_ns) = (self.syncs().await, self.world.simulation.now_ns());
        let agent = async |agent| {
            for _ in 0..writes_each {
                self.write(agent, level).await;
            }
        };
        join_all((0..agents).map(agent).collect()).await;
        let (writes, ns) = ((agents * writes_each) as f64, self.world.simulation.now_ns() - start_ns);
        self.world.simulation.runtime().sleep(Duration::from_millis(100)).await;
        ((self.syncs().await - syncs) as f64 / writes, writes * 1e9 / ns as f64)
    }

    async fn syncs(&self) -> u64 {
        let mut syncs = 0;
        for index in 0..self.nodes {
            match node(&self.world, index).cores().call(0, CoreRequest::Stats).await {
                Ok(CoreReply::Stats(stats)) => syncs += stats.store.wal_writes,
                _ => panic!("node {} returned no statistics", index + 1),
            }
        }
        syncs
    }
}

#[test]
fn syncs_per_write_grow_more_slowly_than_the_cluster() {
    let [small, large] = [3, 12].map(|nodes| simulate(nodes, 1, async |fleet| fleet.run(200, 10, One).await));
    println!("syncs per write and writes per second: {small:?} on 3 nodes, {large:?} on 12");
    // Without pauses, the ratio is that of the sizes.
    assert!(large.0 < 2.5 * small.0);
    assert!(large.1 > 0.85 * small.1, "sharing must not slow the agents down");
}

#[test]
fn burst_at_any_needs_no_hints_on_slow_disks() {
    simulate(7, 10, async |fleet| {
        fleet.run(100, 5, Any).await;
        assert!((0..fleet.nodes).all(|index| node(&fleet.world, index).hints_queued() == 0));
    });
}

#[test]
fn power_loss_during_a_burst_loses_no_acknowledged_write() {
    simulate(6, 2, async |fleet| {
        let (world, (acknowledge, acknowledged)) = (&fleet.world, flume::unbounded());
        let agent = async |agent| loop {
            let _ = acknowledge.send(fleet.write(agent, One).await);
        };
        let agents = async { drop::<Vec<()>>(join_all((0..100).map(agent).collect()).await) };
        or(agents, world.simulation.runtime().sleep(Duration::from_millis(25))).await;
        (0..fleet.nodes).for_each(|index| world.kill(index, true));
        for started in join_all((0..fleet.nodes).map(|index| world.start(index, 1)).collect()).await {
            started.expect("failed to start the node");
        }
        sleep(world, 15).await;
        assert!(acknowledged.len() >= 100);
        for time in acknowledged.drain() {
            let count = cells(&node(world, 0), &format!("SELECT count(v) FROM m WHERE time = {time}")).await;
            assert_eq!(count, format!("{SERIES}i"), "write {time}");
        }
    });
}
