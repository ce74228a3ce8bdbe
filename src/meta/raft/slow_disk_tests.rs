//! Elections and leases on slow disks.

use std::ops::RangeInclusive;

use tidemark_engine::disk::sim::Delay;

use super::*;

fn set_write_latency(world: &World, nodes: RangeInclusive<u64>, latency_ms: u64) {
    let runtime = world.runtime().clone();
    let delay: Delay = Rc::new(move || {
        let runtime = runtime.clone();
        Box::pin(async move { runtime.sleep(Duration::from_millis(latency_ms)).await })
    });
    nodes.for_each(|node| world.disks.borrow()[&NodeId(node)].set_write_delay(Some(Rc::clone(&delay))));
}

fn simulate<T: Future<Output = ()> + 'static>(
    nodes: u64,
    test: impl Fn(Rc<World>, u64) -> T + Copy + 'static,
) {
    for seed in 0..10 {
        let simulation = Simulation::new(seed);
        let handle = simulation.clone();
        simulation.block_on(async move {
            let world = stable_cluster(&handle, nodes).await;
            test(Rc::clone(&world), seed).await;
            assert_eq!(world.history.borrow().violation, None);
            world.net.nodes.borrow_mut().clear();
        });
    }
}

/// Waits for a leader other than `former`. Returns it with the time that this took.
async fn wait_for_leader(world: &World, former: Option<NodeId>) -> (NodeId, Duration) {
    let started_ms = world.runtime().monotonic_ms();
    loop {
        let elapsed = Duration::from_millis(world.runtime().monotonic_ms() - started_ms);
        assert!(elapsed < Duration::from_secs(40), "no leader was elected");
        let leads = |node: &NodeId| world.node(*node).is_some_and(|store| store.leader() == Leader::Local);
        if let Some(leader) = (1..=5).map(NodeId).filter(|node| Some(*node) != former).find(leads) {
            return (leader, elapsed);
        }
        world.runtime().sleep(Duration::from_millis(20)).await;
    }
}

#[test]
fn leader_is_elected_and_stays_on_slow_disks() {
    for (nodes, slow, latency_ms) in
        [(3, 2..=3, 1_200), (3, 3..=3, 1_200), (5, 2..=5, 1_200), (3, 2..=3, 700)]
    {
        let (first_slow, last_slow) = slow.into_inner();
        simulate(nodes, move |world, seed| async move {
            set_write_latency(&world, first_slow..=last_slow, latency_ms);
            world.stop(NodeId(1), true);
            let (leader, elapsed) = wait_for_leader(&world, None).await;
            let case = format!("seed {seed}, nodes {first_slow} to {last_slow} of {nodes}, {latency_ms} ms");
            println!("{case}: elected after {elapsed:?}");
            let store = world.node(leader).expect("the node is down");
            for round in 0..12 {
                let proposer = world.node(NodeId(2 + round % 2)).expect("the node is down");
                assert!(proposer.propose(marked_command("slow")).await.outcome.is_ok(), "{case}");
                assert_eq!(store.leader(), Leader::Local, "{case}");
                world.runtime().sleep(Duration::from_secs(round % 3 * 4)).await;
            }
        });
    }
}

#[test]
fn stall_of_all_disks_does_not_slow_the_next_failover() {
    for is_killed in [true, false] {
        simulate(5, move |world, seed| async move {
            set_write_latency(&world, 1..=5, 4_000);
            let first = world.node(NodeId(1)).expect("the node is down");
            world.runtime().timeout(Duration::from_secs(5), first.propose(marked_command("stalled"))).await;
            set_write_latency(&world, 1..=5, 0);
            world.runtime().sleep(Duration::from_secs(8)).await;
            let (leader, _) = wait_for_leader(&world, None).await;
            let store = world.node(leader).expect("the node is down");
            if is_killed {
                world.stop(leader, true);
            } else {
                world.disks.borrow()[&leader].pause();
                world
                    .runtime()
                    .timeout(Duration::from_millis(1), store.propose(marked_command("hung")))
                    .await;
            }
            let (_, elapsed) = wait_for_leader(&world, Some(leader)).await;
            assert!(elapsed < Duration::from_millis(2_500), "seed {seed}: the failover took {elapsed:?}");
        });
    }
}

#[test]
fn idle_leader_that_was_elected_during_a_stall_is_replaced_quickly() {
    simulate(3, |world, seed| async move {
        set_write_latency(&world, 2..=3, 1_200);
        world.stop(NodeId(1), true);
        wait_for_leader(&world, None).await;
        world.runtime().sleep(Duration::from_secs(5)).await;
        set_write_latency(&world, 2..=3, 0);
        world.runtime().sleep(Duration::from_secs(15)).await;
        let (leader, _) = wait_for_leader(&world, None).await;
        // A fast election needs a majority of the voters besides this leader.
        world.start(NodeId(1)).await;
        world.runtime().sleep(Duration::from_secs(2)).await;
        let store = world.node(leader).expect("the node is down");
        world.disks.borrow()[&leader].pause();
        world.runtime().timeout(Duration::from_millis(1), store.propose(marked_command("hung"))).await;
        let (_, elapsed) = wait_for_leader(&world, Some(leader)).await;
        assert!(elapsed < Duration::from_millis(2_500), "seed {seed}: the failover took {elapsed:?}");
    });
}

#[test]
fn keepalives_confirm_no_leader() {
    simulate(3, |world, seed| async move {
        let leader = world.node(NodeId(1)).expect("the node is down");
        [2, 3].into_iter().for_each(|node| world.disks.borrow()[&NodeId(node)].pause());
        world.runtime().timeout(Duration::from_millis(100), leader.propose(marked_command("stalled"))).await;
        assert_eq!(leader.read_index(Duration::from_secs(5)).await, None, "seed {seed}");
        assert_eq!(leader.leader(), Leader::Local, "seed {seed}");
        world.runtime().sleep(Duration::from_secs(7)).await;
        assert_eq!(leader.leader(), Leader::Unknown, "seed {seed}");
    });
}
