//! Tests of writes that overlap: the requests that they share, and the credit that they hold.

use tidemark_engine::task::join::join_all;

use super::*;

/// The window of a write to one peer.
const WINDOW: i64 = 16;

/// A sixteenth of the response time that the mock reports.
const WAIT_US: u64 = 6;
const SLOW_REPLY_US: u64 = 1_000 * SLOW_REPLY_MS;

/// Sends `bodies` in order, a nanosecond apart. Returns the status and the microseconds of each write.
fn write_together(
    meta: Arc<ClusterMeta>,
    conditions: &[(u64, Condition)],
    bodies: Vec<(Consistency, String)>,
) -> (Rc<Cluster>, Vec<(u16, u64)>) {
    simulate(meta, conditions, async move |cluster, writer| {
        let writes = bodies.iter().zip(0..).map(async |((level, lines), position)| {
            cluster.runtime.sleep(Duration::from_nanos(position)).await;
            let start_ns = cluster.runtime.monotonic_ns();
            let result = writer.write_lines(&request(*level), lines.as_bytes()).await;
            let status = result.map_or_else(|error| error.status(), |_| 204);
            (status, (cluster.runtime.monotonic_ns() - start_ns) / 1_000)
        });
        let outcomes = join_all(writes.collect()).await;
        cluster.runtime.sleep(3 * TIMEOUT).await;
        (cluster, outcomes)
    })
}

/// Returns one point for each of the timestamps from 0 to `count`.
fn points(count: i64, level: Consistency) -> Vec<(Consistency, String)> {
    (0..count).map(|time| (level, format!("m v=1 {time}"))).collect()
}

fn only_on_node_2() -> Arc<ClusterMeta> {
    metadata_with(&[(2, OwnerState::Serving)], 1)
}

fn request_sizes(cluster: &Cluster, node: u64) -> Vec<usize> {
    cluster.requests.borrow().iter().filter(|(to, _)| *to == node).map(|(_, batches)| *batches).collect()
}

fn failed(outcomes: &[(u16, u64)]) -> Vec<(usize, u16)> {
    outcomes.iter().map(|(status, _)| *status).enumerate().filter(|(_, status)| *status != 204).collect()
}

#[test]
fn writes_beyond_the_window_share_a_request() {
    let check = |count, expected_sizes: &[usize], expected_us| {
        let meta = metadata_with(&[1, 2, 3].map(|node| (node, OwnerState::Serving)), 1);
        let (cluster, outcomes) = write_together(meta, &[], points(count, Consistency::All));
        assert_eq!([2, 3].map(|node| request_sizes(&cluster, node)), [expected_sizes; 2]);
        assert_eq!(outcomes.iter().max(), Some(&(204, expected_us)));
        assert_eq!(cluster.stored.borrow().len(), 3 * count as usize);
    };
    check(1, &[1], 1_000);
    check(8, &[1; 8], 1_000);
    check(50, &[1, 1, 1, 1, 1, 1, 1, 1, 42], 1_000 + WAIT_US);
}

#[test]
fn large_write_and_full_request_do_not_wait() {
    let text = |bytes| (Consistency::One, format!("t s=\"{}\" 1", "x".repeat(bytes)));
    let large = (Consistency::One, [text(40_000).1, text(40_000).1].join("\n"));
    for more in [vec![large], vec![text(40_000), text(40_000)]] {
        let bodies = [points(WINDOW, Consistency::One), more].concat();
        let (_, outcomes) = write_together(only_on_node_2(), &[(2, Condition::Slow)], bodies);
        assert!(outcomes.iter().all(|outcome| *outcome == (204, SLOW_REPLY_US)), "{outcomes:?}");
    }
}

#[test]
fn slow_peer_delays_a_request_only_briefly() {
    let bodies = points(WINDOW + 2, Consistency::One);
    let (_, outcomes) = write_together(only_on_node_2(), &[(2, Condition::Slow)], bodies);
    assert_eq!(outcomes.iter().max(), Some(&(204, SLOW_REPLY_US + WAIT_US)));
}

#[test]
fn each_write_to_a_hung_peer_is_hinted_once() {
    for (level, status) in [(Consistency::Any, 204), (Consistency::One, 503)] {
        let (cluster, outcomes) =
            write_together(only_on_node_2(), &[(2, Condition::Hung)], points(50, level));
        assert!(outcomes.iter().all(|outcome| outcome.0 == status), "{outcomes:?}");
        assert_eq!(*cluster.hinted.borrow(), [2; 50]);
    }
}

#[test]
fn write_that_spoils_a_shared_request_fails_alone() {
    for (condition, status) in [(Condition::RejectsRows(&[30]), 413), (Condition::FailsOnRow(30), 503)] {
        let (cluster, outcomes) =
            write_together(only_on_node_2(), &[(2, condition)], points(50, Consistency::One));
        assert!(request_sizes(&cluster, 2).contains(&34));
        assert_eq!((failed(&outcomes), cluster.stored.borrow().len()), (vec![(30, status)], 49));
    }
}

#[test]
fn each_write_in_a_shared_request_gets_its_own_result() {
    let conditions = [(2, Condition::RefusesRow(30))];
    let (cluster, outcomes) = write_together(only_on_node_2(), &conditions, points(50, Consistency::One));
    assert_eq!((failed(&outcomes), request_sizes(&cluster, 2).len()), (vec![(30, 503)], WINDOW as usize + 1));
}

#[test]
fn peer_that_rejects_writes_gets_each_only_once() {
    simulate(only_on_node_2(), &[(2, Condition::Full)], async |cluster, writer| {
        let request = request(Consistency::One);
        let write = async |count| {
            join_all((0..count).map(|_| writer.write_lines(&request, b"m v=1 1")).collect()).await;
            cluster.requests.take().len()
        };
        assert_eq!((write(1).await, write(50).await), (1, 50));
        cluster.conditions.take();
        assert_eq!((write(1).await, write(50).await), (1, WINDOW as usize + 1));
    });
}

#[test]
fn write_that_waits_for_its_hint_does_not_delay_the_others() {
    let mut bodies = points(WINDOW + 2, Consistency::All);
    bodies[WINDOW as usize].0 = Consistency::Any;
    let conditions = [(1, Condition::HintsHang), (2, Condition::Slow)];
    let (_, outcomes) = write_together(only_on_node_2(), &conditions, bodies);
    assert_eq!(outcomes.last(), Some(&(204, SLOW_REPLY_US + WAIT_US)));
}

/// Returns a cluster of `nodes` nodes that each own one shard.
fn one_shard_per_node(nodes: u64) -> Arc<ClusterMeta> {
    let mut meta = ClusterMeta::clone(&only_on_node_2());
    meta.nodes = (1..=nodes).map(|id| NodeInfo { id: NodeId(id), ..meta.nodes[0].clone() }).collect();
    let shard = |id| ShardInfo {
        id: ShardId(id),
        epoch: 1,
        owners: vec![ShardOwner { node: NodeId(id), slot: 0, state: OwnerState::Serving }],
    };
    let policy = Arc::make_mut(&mut Arc::make_mut(&mut meta.databases[0]).retention_policies[0]);
    policy.shard_groups.get_mut(ShardGroupId(1)).expect("no shard group").shards =
        (1..=nodes).map(shard).collect();
    Arc::new(meta)
}

#[test]
fn as_many_large_writes_fit_in_flight_on_thirty_nodes_as_on_three() {
    let lines = String::from_iter((0..2_000).map(|series| format!("m,s={series} v=\"{series:0500}\" 1\n")));
    for nodes in [3, 30] {
        let conditions = Vec::from_iter((2..=nodes).map(|node| (node, Condition::Slow)));
        let bodies = vec![(Consistency::One, lines.clone()); 20];
        let (_, outcomes) = write_together(one_shard_per_node(nodes), &conditions, bodies);
        // A write that had to wait for credit would take two responses.
        assert!(
            outcomes.iter().all(|(status, us)| *status == 204 && *us < 2 * SLOW_REPLY_US),
            "{outcomes:?}"
        );
    }
}
