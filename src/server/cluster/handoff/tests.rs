//! Hinted handoff tests with a simulated disk and mock peers.
//!
//! Write number n has the version timestamp `BASE_TIMESTAMP + n`.

use std::collections::BTreeMap;
use std::sync::Arc;

use tidemark_engine::data::binary::BinaryCodec;
use tidemark_engine::data::{Batch, BatchBuilder, ShardGroupId, ShardId};
use tidemark_engine::disk::sim::SimDisk;
use tidemark_meta::apply::apply;
use tidemark_meta::{ClusterMeta, Command};
use tidemark_model::{FieldType, SeriesKey};
use tidemark_runtime::sim::Simulation;

use super::super::replication::remote_write::{ReplicaWrite, ReplicaWriteResult, decode_batches};
use super::super::{NodeState, ResponseStream, RpcError, RpcMethod};
use super::*;

/// Mock peers of node 1. They accept writes while they are up.
#[derive(Default)]
struct Cluster {
    up_nodes: RefCell<Vec<u64>>,
    /// A shard whose writes every node rejects.
    rejected_shard: Cell<u64>,
    /// Writes with a lower epoch are rejected, because the owners have changed.
    epoch: Cell<u64>,
    /// Whether the nodes have yet to learn that they own the shards.
    has_outdated_metadata: Cell<bool>,
    /// Any RPC with a write to this shard is rejected as too large for the node's request memory pool.
    oversized_shard: Cell<u64>,
    /// The nodes whose pools are large enough for that shard.
    large_pool_nodes: RefCell<Vec<u64>>,
    /// The numbers of the accepted writes, per node, in arrival order.
    accepted: RefCell<BTreeMap<u64, Vec<u64>>>,
    /// The reported losses: the node whose hints were dropped, and the shards.
    losses: RefCell<Vec<(NodeId, Vec<ShardId>)>>,
    /// Whether loss reports never commit.
    has_no_leader: Cell<bool>,
}

impl Cluster {
    fn handle_write(&self, node: u64, body: &[u8]) -> Vec<u8> {
        let mut response = Vec::new();
        for request in decode_batches(body).expect("malformed write") {
            if request.write.shard.0 == self.rejected_shard.get() {
                ReplicaWriteResult::Rejected("no".to_owned()).put(&mut response);
                continue;
            }
            if request.epoch < self.epoch.get() || self.has_outdated_metadata.get() {
                ReplicaWriteResult::OwnersChanged(self.epoch.get()).put(&mut response);
                continue;
            }
            self.accepted
                .borrow_mut()
                .entry(node)
                .or_default()
                .push(request.write.batch.version().timestamp - BASE_TIMESTAMP);
            ReplicaWriteResult::Stored.put(&mut response);
        }
        response
    }

    fn accepted_by(&self, node: u64) -> Vec<u64> {
        self.accepted.borrow().get(&node).cloned().unwrap_or_default()
    }
}

struct MockNodes(Rc<Cluster>);

impl Nodes for MockNodes {
    fn local_id(&self) -> NodeId {
        NodeId(1)
    }

    fn state(&self, node: NodeId) -> NodeState {
        match self.0.up_nodes.borrow().contains(&node.0) {
            true => NodeState::Up { reply_ns: 1 },
            false => NodeState::Unreachable,
        }
    }

    fn call(
        &self,
        node: NodeId,
        method: RpcMethod,
        body: Vec<u8>,
        _: Duration,
    ) -> LocalFuture<Result<Vec<u8>, RpcError>> {
        let is_oversized = |request: &ReplicaWrite| {
            request.write.shard.0 == self.0.oversized_shard.get()
                && !self.0.large_pool_nodes.borrow().contains(&node.0)
        };
        if method == RpcMethod::Write
            && decode_batches(&body).expect("malformed write").iter().any(is_oversized)
        {
            return Box::pin(async { Err(RpcError::TooLarge) });
        }
        let response = self.0.up_nodes.borrow().contains(&node.0).then(|| match method {
            RpcMethod::Write => self.0.handle_write(node.0, &body),
            method => panic!("{method:?}"),
        });
        Box::pin(async move { response.ok_or_else(|| RpcError::NotSent("gone".to_owned())) })
    }

    fn call_at(
        &self,
        _: String,
        _: RpcMethod,
        _: Vec<u8>,
        _: Duration,
    ) -> LocalFuture<Result<Vec<u8>, RpcError>> {
        Box::pin(async { Err(RpcError::Unsupported) })
    }

    fn update_membership(&self, _: NodeId, _: &ClusterMeta) {}

    fn stream(
        &self,
        _: NodeId,
        _: RpcMethod,
        _: Vec<u8>,
        _: Duration,
    ) -> LocalFuture<Result<Box<dyn ResponseStream>, RpcError>> {
        Box::pin(async { Err(RpcError::Unsupported) })
    }
}

/// Returns metadata with nodes 1 to `nodes` and a group of two shards that all of them own.
fn cluster_meta(nodes: u64) -> ClusterMeta {
    let mut meta = ClusterMeta::default();
    let node = |id| Command::SetNode {
        id: NodeId(id),
        http_address: String::new(),
        tcp_address: String::new(),
        is_meta: true,
        is_data: true,
        cores: 1,
    };
    let mut commands: Vec<_> = (1..=nodes).map(node).collect();
    commands.push(Command::CreateDatabase { name: "db".to_owned(), spec: None, autocreate: true });
    commands.push(Command::CreateShardGroup {
        database: "db".to_owned(),
        retention_policy: String::new(),
        timestamp: 0,
        shards_per_node: 2,
        unreachable: Vec::new(),
    });
    commands.iter().for_each(|command| drop(apply(&mut meta, command).expect("failed to apply a command")));
    meta
}

/// The version timestamp of write 0. It is close to the simulated clock, because `max-age` is measured from
/// it.
const BASE_TIMESTAMP: u64 = 1_704_067_200_000_000_000;

fn batch(number: u64, bytes: usize) -> Batch {
    let mut builder = BatchBuilder::new();
    let key = SeriesKey::build(b"m", &[]);
    let series = builder.add_series(key.hash(), &key.0);
    let layout = builder.add_layout(b"m", [(FieldType::Boolean, &b"v"[..])].into_iter());
    (0..1 + bytes / 6).for_each(|row| builder.add_row(series, layout, row as i64, &[1]));
    builder.finish(BASE_TIMESTAMP + number, 1)
}

const LIMITS: HintLimits = HintLimits {
    bytes_max: 64 << 20,
    age_max: Duration::from_secs(7 * 86_400),
    rate_bytes: 0,
    retry_interval: Duration::from_secs(1),
    retry_interval_max: Duration::from_secs(10),
    concurrency_max: 20,
    batch_bytes: 500_000,
    pending_max: 1_024,
    pending_bytes_max: 32 << 20,
    segment_bytes: 4 << 20,
    purge_interval: Duration::from_secs(60),
    write_timeout: Duration::from_secs(10),
};

struct Fixture {
    runtime: Runtime,
    cluster: Rc<Cluster>,
    view: View,
    disk: SimDisk,
}

impl Fixture {
    /// Opens the queues of one core.
    async fn queues(&self, core_index: usize, core_count: usize, limits: HintLimits) -> HintQueues<SimDisk> {
        let (local, loss_cluster) = (Rc::clone(&self.cluster), Rc::clone(&self.cluster));
        let runtime = self.runtime.clone();
        let context = HintContext {
            expiry_time: Rc::new(move || runtime.wall_ns()),
            runtime: self.runtime.clone(),
            view: self.view.clone(),
            nodes: Rc::new(MockNodes(Rc::clone(&self.cluster))),
            core: (core_index, core_count),
            write_locally: Rc::new(move |body| {
                let response = local.handle_write(1, &body);
                Box::pin(async move { Some(response) })
            }),
            record_dropped: Rc::new(|_| {}),
            report_loss: Rc::new(move |node, shards| {
                loss_cluster.losses.borrow_mut().push((node, shards));
                match loss_cluster.has_no_leader.get() {
                    true => Box::pin(std::future::pending()),
                    false => Box::pin(async {}),
                }
            }),
            stale_replicas: Rc::new(|| 0),
        };
        HintQueues::open(self.disk.clone(), context, limits).await.expect("failed to open the hint queues")
    }

    async fn queues_on_disk(&self) -> Vec<(NodeId, u64)> {
        queue::list_queues(&self.disk).await.expect("failed to list hint queues")
    }
}

/// Queues one write for `node`.
async fn enqueue(queues: &HintQueues<SimDisk>, node: u64, shard: u64, version: u64, bytes: usize) {
    let batch = batch(version, bytes);
    let entry = Entry::Write { shard: ShardId(shard), group: ShardGroupId(1), batch: batch.as_bytes() };
    queues.enqueue(NodeId(node), &[entry]).await.expect("failed to queue the hint");
}

fn run<F: Future<Output = ()> + 'static>(nodes: u64, test: impl FnOnce(Fixture) -> F) {
    let simulation = Simulation::new(11);
    let view = View::new(Arc::new(cluster_meta(nodes)));
    let fixture =
        Fixture { runtime: simulation.runtime(), cluster: Rc::default(), view, disk: SimDisk::new(3) };
    simulation.block_on(test(fixture));
}

fn sum_statistic(queues: &HintQueues<SimDisk>, name: &str) -> u64 {
    let stats = queues.statistics();
    let values =
        stats.iter().filter(|stats| stats.name == HH_PROCESSOR_STATISTIC).flat_map(|stats| &stats.values);
    values.filter(|(key, _)| *key == name).map(|(_, value)| value).sum()
}

#[test]
fn hints_survive_power_loss_and_replay_when_target_recovers() {
    run(2, |mut fixture| async move {
        let queues = fixture.queues(0, 1, LIMITS).await;
        for version in 1..=5 {
            enqueue(&queues, 2, 1, version, 10).await;
        }
        fixture.runtime.sleep(Duration::from_secs(60)).await;
        assert!(fixture.cluster.accepted_by(2).is_empty());
        assert_eq!(
            (sum_statistic(&queues, "queueDepth"), sum_statistic(&queues, "writeShardReqPoints")),
            (5, 10)
        );

        fixture.disk = fixture.disk.crash();
        let queues = fixture.queues(0, 1, LIMITS).await;
        fixture.runtime.sleep(Duration::from_secs(1)).await;
        enqueue(&queues, 2, 1, 6, 10).await;
        fixture.cluster.up_nodes.borrow_mut().push(2);
        fixture.runtime.sleep(Duration::from_secs(1)).await;
        assert_eq!(fixture.cluster.accepted_by(2), [1, 2, 3, 4, 5, 6]);
        assert_eq!((sum_statistic(&queues, "queueDepth"), sum_statistic(&queues, "queueBytes")), (0, 0));
        enqueue(&queues, 2, 1, 7, 10).await;
        fixture.runtime.sleep(Duration::from_secs(1)).await;
        assert_eq!(fixture.cluster.accepted_by(2).last(), Some(&7));
    });
}

#[test]
fn appends_are_group_committed_and_apply_backpressure() {
    run(2, |fixture| async move {
        let queues = fixture.queues(0, 1, HintLimits { pending_max: 50, ..LIMITS }).await;
        enqueue(&queues, 2, 1, 0, 10).await;
        let writes_before = fixture.disk.writes();
        let (completion_sender, completions) = flume::unbounded();
        fixture.disk.pause();
        for version in 1..=100 {
            let (queues, completion_sender) = (queues.clone(), completion_sender.clone());
            fixture.runtime.spawn(Priority::Ingest, async move {
                enqueue(&queues, 2, 1, version, 10).await;
                let _ = completion_sender.send(());
            });
        }
        fixture.runtime.sleep(Duration::from_millis(1)).await;
        fixture.disk.resume();
        for _ in 1..=100 {
            completions.recv_async().await.expect("failed to queue the hint");
        }
        assert!(fixture.disk.writes() - writes_before < 10, "appends were not grouped");
        fixture.cluster.up_nodes.borrow_mut().push(2);
        fixture.runtime.sleep(Duration::from_secs(1)).await;
        assert_eq!(fixture.cluster.accepted_by(2).len(), 101);

        let pending: Vec<_> = (0..50).map(|_| PendingAppend::new(&queues.0, 1)).collect();
        assert!(futures_lite::future::poll_once(queues.wait_for_capacity()).await.is_none());
        drop(pending);
        queues.wait_for_capacity().await;
    });
}

#[test]
fn rejected_hint_does_not_block_others() {
    run(2, |fixture| async move {
        fixture.cluster.rejected_shard.set(1);
        fixture.cluster.up_nodes.borrow_mut().push(2);
        let queues = fixture.queues(0, 1, HintLimits { batch_bytes: 1, ..LIMITS }).await;
        for version in 1..=9 {
            enqueue(&queues, 2, 1 + version % 2, version, 10).await;
        }
        fixture.runtime.sleep(Duration::from_secs(1)).await;
        let accepted = |fixture: &Fixture| {
            let mut accepted = fixture.cluster.accepted_by(2);
            accepted.sort_unstable();
            accepted
        };
        assert_eq!(accepted(&fixture), [1, 3, 5, 7, 9]);
        fixture.cluster.rejected_shard.set(0);
        fixture.runtime.sleep(Duration::from_secs(20)).await;
        assert_eq!(accepted(&fixture), [1, 2, 3, 4, 5, 6, 7, 8, 9]);
    });
}

#[test]
fn oversized_hint_goes_to_another_replica_without_blocking_others() {
    run(2, |fixture| async move {
        fixture.cluster.oversized_shard.set(1);
        let queues = fixture.queues(0, 1, LIMITS).await;
        for (shard, version) in [(2, 1), (1, 2), (2, 3)] {
            enqueue(&queues, 2, shard, version, 10).await;
        }
        fixture.cluster.up_nodes.borrow_mut().push(2);
        fixture.runtime.sleep(Duration::from_secs(1)).await;
        assert_eq!(fixture.cluster.accepted_by(2), [1, 3]);
        assert_eq!(
            fixture.cluster.accepted_by(1),
            [2],
            "node 1 must store the write before the hint is dropped"
        );
        assert_eq!((sum_statistic(&queues, "writeDropped"), sum_statistic(&queues, "queueDepth")), (1, 0));
        assert!(fixture.cluster.losses.borrow().is_empty());
    });
}

/// Queues write 1, which is too large for node 2 and which node 1 rejects, and write 2, which fits.
async fn enqueue_undeliverable(fixture: &Fixture, queues: &HintQueues<SimDisk>) {
    fixture.cluster.oversized_shard.set(1);
    fixture.cluster.rejected_shard.set(1);
    fixture.cluster.up_nodes.borrow_mut().push(2);
    enqueue(queues, 2, 1, 1, 10).await;
    enqueue(queues, 2, 2, 2, 10).await;
    fixture.runtime.sleep(Duration::from_secs(1)).await;
    assert_eq!(fixture.cluster.accepted_by(2), [2]);
}

#[test]
fn oversized_hint_is_kept_until_a_replica_stores_it() {
    for replica in [1, 2] {
        run(2, |mut fixture| async move {
            let queues = fixture.queues(2, 3, LIMITS).await;
            enqueue_undeliverable(&fixture, &queues).await;
            let writes = fixture.disk.writes();
            fixture.runtime.sleep(Duration::from_secs(3_600)).await;
            assert_eq!(fixture.disk.writes(), writes, "the hint was rewritten");
            // The backoff allows about 20 retries in an hour, of four RPCs each.
            assert!(sum_statistic(&queues, "writeNodeReq") < 120, "the hint was retried too often");
            queues.close().await.expect("failed to close the hint queues");

            fixture.disk = fixture.disk.crash();
            let queues = fixture.queues(0, 1, LIMITS).await;
            fixture.runtime.sleep(Duration::from_secs(1)).await;
            assert_eq!(queues.oldest(), Some(vec![(NodeId(2), BASE_TIMESTAMP + 1)]));
            fixture.cluster.rejected_shard.set(0);
            fixture.cluster.large_pool_nodes.borrow_mut().push(replica);
            fixture.runtime.sleep(Duration::from_secs(10)).await;
            assert_eq!(fixture.cluster.accepted_by(replica).last(), Some(&1));
            assert!(fixture.cluster.losses.borrow().is_empty());
            assert_eq!(queues.oldest(), Some(vec![]));
        });
    }
}

#[test]
fn oversized_hint_expires_at_max_age() {
    run(2, |fixture| async move {
        let age_max = Duration::from_secs(600);
        let queues = fixture.queues(0, 1, HintLimits { age_max, ..LIMITS }).await;
        enqueue_undeliverable(&fixture, &queues).await;
        assert_eq!((sum_statistic(&queues, "writeDropped"), sum_statistic(&queues, "queueDepth")), (0, 1));
        fixture.runtime.sleep(2 * age_max).await;
        assert_eq!((sum_statistic(&queues, "writeDropped"), sum_statistic(&queues, "queueDepth")), (1, 0));
        assert_eq!(*fixture.cluster.losses.borrow(), [(NodeId(2), vec![ShardId(1)])]);
    });
}

#[test]
fn hints_for_removed_node_go_to_current_owners() {
    run(3, |fixture| async move {
        let queues = fixture.queues(0, 1, LIMITS).await;
        enqueue(&queues, 9, 1, 1, 10).await;
        assert_eq!(fixture.queues_on_disk().await, [(NodeId(9), 0)]);
        fixture.cluster.up_nodes.borrow_mut().extend([2, 3]);
        fixture.runtime.sleep(Duration::from_secs(60)).await;
        let meta = fixture.view.current();
        let (_, shard) = meta.live_shards().next().expect("the metadata has no shard");
        for owner in &shard.owners {
            assert_eq!(fixture.cluster.accepted_by(owner.node.0), [1], "node {}", owner.node);
        }
        assert!(fixture.queues_on_disk().await.iter().all(|(node, _)| *node != NodeId(9)));
        assert!(fixture.disk.list("hints/9").await.expect("failed to list hint queues").is_empty());
    });
}

#[test]
fn hints_over_size_or_age_limit_are_dropped() {
    run(2, |fixture| async move {
        let age_max = Duration::from_secs(600);
        let queues = fixture.queues(0, 1, HintLimits { bytes_max: 12 << 20, age_max, ..LIMITS }).await;
        for version in 1..=20 {
            enqueue(&queues, 2, 1, version, 1 << 20).await;
        }
        let (dropped, queued) =
            (sum_statistic(&queues, "writeDropped"), sum_statistic(&queues, "queueDepth"));
        assert!(dropped > 0 && dropped + queued == 20, "{dropped} dropped, {queued} queued");
        assert!(sum_statistic(&queues, "queueBytes") <= 12 << 20);
        fixture.runtime.sleep(2 * age_max).await;
        assert_eq!((sum_statistic(&queues, "writeDropped"), sum_statistic(&queues, "queueDepth")), (20, 0));
        assert!(fixture.cluster.losses.borrow().is_empty(), "node 1 has stored the writes");
    });
}

#[test]
fn only_hints_for_dropped_shards_are_discarded() {
    run(2, |fixture| async move {
        let queues = fixture.queues(0, 1, LIMITS).await;
        enqueue(&queues, 2, 1, 1, 10).await;
        let queue = queues.0.queues.borrow().values().next().cloned().expect("no queue");
        let mut dropped = cluster_meta(2);
        dropped.databases.clear();
        for (meta, depth) in [(ClusterMeta::default(), 1), (cluster_meta(2), 1), (dropped, 0)] {
            queue.discard_dropped(&meta).await.expect("failed to discard hints");
            assert_eq!(sum_statistic(&queues, "queueDepth"), depth);
        }
        assert_eq!(fixture.disk.used_bytes(), 0);
    });
}

#[test]
fn dropping_the_hints_for_all_owners_reports_a_loss() {
    run(2, |fixture| async move {
        fixture.cluster.rejected_shard.set(1);
        let age_max = Duration::from_secs(600);
        let queues = fixture.queues(0, 1, HintLimits { age_max, ..LIMITS }).await;
        for node in [1, 2] {
            enqueue(&queues, node, 1, 1, 10).await;
        }
        fixture.runtime.sleep(2 * age_max).await;
        assert_eq!(
            fixture.cluster.losses.borrow().first().map(|(_, shards)| &shards[..]),
            Some(&[ShardId(1)][..])
        );
    });
}

#[test]
fn corrupt_hint_queue_reports_a_loss() {
    run(2, |mut fixture| async move {
        let queues = fixture.queues(0, 1, LIMITS).await;
        for version in 1..=3 {
            enqueue(&queues, 2, 1, version, 10).await;
        }
        queues.close().await.expect("failed to close the hint queues");
        fixture.disk = fixture.disk.crash();
        fixture.disk.files().iter().for_each(|(path, _)| fixture.disk.flip_bits(path, 50, 1));
        let _queues = fixture.queues(0, 1, LIMITS).await;
        fixture.runtime.sleep(Duration::from_secs(1)).await;
        assert_eq!(*fixture.cluster.losses.borrow(), [(NodeId(2), vec![ShardId(1), ShardId(2)])]);
    });
}

#[test]
fn corrupt_hints_stay_until_their_report_has_committed() {
    run(2, |mut fixture| async move {
        let queues = fixture.queues(0, 1, LIMITS).await;
        for version in 1..=3 {
            enqueue(&queues, 2, 1, version, 10).await;
        }
        queues.close().await.expect("failed to close the hint queues");
        fixture.disk.files().iter().for_each(|(path, _)| fixture.disk.flip_bits(path, 50, 1));
        fixture.cluster.has_no_leader.set(true);
        fixture.cluster.up_nodes.replace(vec![2]);
        for _ in 0..2 {
            fixture.disk = fixture.disk.kill();
            enqueue(&fixture.queues(0, 1, LIMITS).await, 2, 1, 4, 10).await;
            fixture.runtime.sleep(Duration::from_secs(5)).await;
            assert_eq!(fixture.cluster.losses.take().len(), 1);
        }
    });
}

#[test]
fn hint_with_an_old_epoch_is_retried_as_soon_as_the_metadata_arrives() {
    run(2, |fixture| async move {
        let (queues, mut meta) = (fixture.queues(0, 1, LIMITS).await, cluster_meta(2));
        meta.index += 100;
        fixture.cluster.epoch.set(meta.index);
        fixture.cluster.up_nodes.borrow_mut().push(2);
        enqueue(&queues, 2, 1, 1, 10).await;
        fixture.runtime.sleep(Duration::from_secs(16)).await;
        assert!(fixture.cluster.accepted_by(2).is_empty());
        fixture.cluster.epoch.set(0);
        fixture.view.install(Arc::new(meta));
        fixture.runtime.sleep(Duration::from_secs(1)).await;
        assert_eq!(fixture.cluster.accepted_by(2), [1]);
    });
}

#[test]
fn replay_does_not_back_off_while_the_target_has_outdated_metadata() {
    run(2, async |test| {
        test.cluster.up_nodes.replace(vec![2]);
        test.cluster.has_outdated_metadata.set(true);
        enqueue(&test.queues(0, 1, LIMITS).await, 2, 1, 7, 10).await;
        test.runtime.sleep(Duration::from_secs(30)).await;
        assert!(test.cluster.accepted_by(2).is_empty());
        test.cluster.has_outdated_metadata.set(false);
        test.runtime.sleep(2 * LIMITS.retry_interval).await;
        assert_eq!(test.cluster.accepted_by(2), [7]);
    });
}
