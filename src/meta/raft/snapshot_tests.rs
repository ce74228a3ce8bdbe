//! Snapshots that exceed the size of a request.

use super::*;

/// Lets the first node reach a second once it has metadata of at least `bytes`, and returns both.
async fn join_large_cluster(world: &World, bytes: usize) -> [MetaStore; 2] {
    world.net.blocked_links.borrow_mut().push((NodeId(1), NodeId(2)));
    world.start(NodeId(1)).await;
    world.start(NodeId(2)).await;
    let [first, second] = [1, 2].map(|id| world.node(NodeId(id)).expect("the node is down"));
    let register = |token, member| {
        let (http_address, tcp_address, version, predecessors) = Default::default();
        let node =
            NodeInfo { id: NodeId(0), http_address, tcp_address, is_meta: true, is_data: true, cores: 1 };
        let (incarnation, feature_level, data) = (1, crate::FEATURE_LEVEL, crate::DataDirectory::Present);
        let registration = crate::Registration {
            node,
            token,
            member,
            version,
            incarnation,
            feature_level,
            data,
            predecessors,
        };
        Command::Register { registration, replaces: (0, 0), now: 0 }
    };
    let raise = Command::RaiseFeatureLevel { level: crate::FEATURE_LEVEL };
    let setup = [register(1, first.member()), raise, register(2, second.member())];
    let filler = std::iter::repeat_n(marked_command(&"x".repeat(50_000)), bytes.div_ceil(50_000));
    for command in setup.into_iter().chain(filler) {
        assert!(first.propose(command).await.outcome.is_ok());
    }
    world.net.blocked_links.borrow_mut().clear();
    world.runtime().sleep(Duration::from_secs(30)).await;
    world.net.nodes.borrow_mut().clear();
    [first, second]
}

#[test]
fn node_joins_with_metadata_that_exceeds_a_request() {
    for seed in 0..5 {
        let simulation = Simulation::new(seed);
        let world = World::new(&simulation);
        world.net.loss_percent.set(5);
        let [first, second] =
            simulation.block_on(async move { join_large_cluster(&world, 2 * REQUEST_BYTES_MAX).await });
        assert!(first.current() == second.current(), "seed {seed}");
    }
}

#[test]
fn node_without_memory_for_the_metadata_fails_to_join() {
    let simulation = Simulation::new(1);
    let world = World::new(&simulation);
    let [_, second] =
        simulation.block_on(async move { join_large_cluster(&world, SNAPSHOT_BYTES_MAX).await });
    assert!(second.fatal_error().is_some_and(|error| error.to_string().contains("[engine] memory")));
}
