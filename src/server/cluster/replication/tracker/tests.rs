//! Tracker tests. Node 1 runs the tracker, and all nodes own one shard. Timestamps are small numbers, and a
//! replica's coverage is given as ranges of one stream.

use std::ops::Range;

use tidemark_engine::data::Version;
use tidemark_engine::data::coverage::{Span, Stream};
use tidemark_meta::apply::apply;
use tidemark_meta::{Command, DeleteTarget, RetentionPolicySpec, ShardInfo};
use tidemark_model::TimeRange;

use super::super::status::Cursor;
use super::*;

const SECOND: u64 = 1_000_000_000;
const LOCAL: NodeId = NodeId(1);

#[derive(Clone)]
struct Node {
    state: ReplicaState,
    /// `None` while the node is down.
    incarnation: Option<u64>,
    promise: u64,
    pending: Vec<(NodeId, u64)>,
    is_busy: bool,
}

struct Cluster {
    meta: ClusterMeta,
    tracker: Tracker,
    nodes: Vec<Node>,
    now_ns: u64,
}

fn holding(ranges: &[Range<u64>]) -> ReplicaState {
    let stream = Stream { issuer: 9, process: 1 };
    let coverage = ranges.iter().map(|range| Span { stream, start: range.start, end: range.end }).collect();
    ReplicaState { coverage, ..ReplicaState::default() }
}

fn up_to(end: u64) -> ReplicaState {
    holding(std::slice::from_ref(&(1..end)))
}

impl Cluster {
    /// Returns a cluster whose replicas have the same batches, and have been compared.
    fn new(count: u64) -> Self {
        let mut meta = ClusterMeta::default();
        let node = |id| {
            let (http_address, tcp_address) = Default::default();
            Command::SetNode {
                id: NodeId(id),
                http_address,
                tcp_address,
                is_meta: true,
                is_data: true,
                cores: 1,
            }
        };
        let spec = Some(RetentionPolicySpec { replica_n: Some(count as u32), ..Default::default() });
        let (database, retention_policy, unreachable) = ("db".to_owned(), String::new(), Vec::new());
        let commands = (1..=count).map(node).chain([
            Command::CreateDatabase { name: database.clone(), spec, autocreate: true },
            Command::CreateShardGroup {
                database,
                retention_policy,
                timestamp: 0,
                shards_per_node: 1,
                unreachable,
            },
        ]);
        commands.for_each(|command| drop(apply(&mut meta, &command).expect("failed to apply a command")));
        let node =
            Node { state: up_to(10), incarnation: Some(1), promise: 0, pending: Vec::new(), is_busy: false };
        let mut cluster =
            Self { meta, tracker: Tracker::new(LOCAL), nodes: vec![node; count as usize], now_ns: 0 };
        cluster.steps(2);
        cluster
    }

    fn shard(&self) -> &ShardInfo {
        self.meta.live_shards().next().expect("no shard").1
    }

    /// Polls every node a second after the last step, runs a step, and applies the advances.
    fn step(&mut self) -> Plan {
        self.step_with(&self.meta.clone())
    }

    /// Like [`step`](Self::step), on a node that has only the metadata `local`.
    fn step_with(&mut self, local: &ClusterMeta) -> Plan {
        self.now_ns += SECOND;
        for (id, node) in (1..).map(NodeId).zip(&self.nodes) {
            let status = node.incarnation.map(|incarnation| ReplicationStatus {
                index: if id == LOCAL { local.index } else { self.meta.index },
                members: self.meta.nodes.iter().map(|node| node.id).collect(),
                clock: 100,
                promise: node.promise,
                pending: node.pending.clone(),
                fenced_until: self.tracker.request_for(id).fence,
                replicas: vec![(self.shard().id, node.state.clone())],
                cursor: Cursor { incarnation, by_core: vec![1] },
                is_complete: true,
                is_busy: node.is_busy,
                ..ReplicationStatus::default()
            });
            self.tracker.record(id, status, self.now_ns, self.now_ns + 1);
        }
        let mut evaluation = self.tracker.begin_step(local, self.now_ns + 2);
        while self.tracker.evaluate(&mut evaluation, 1) {}
        let plan = self.tracker.finish_step(evaluation);
        for (.., advance) in &plan.advances {
            self.nodes[0].state.watermark = self.nodes[0].state.watermark.max(advance.watermark);
        }
        plan
    }

    /// Runs several steps. Returns the local staleness after the last one, and all repairs.
    fn steps(&mut self, count: usize) -> (u64, Vec<Repair>) {
        let plans: Vec<Plan> = (0..count).map(|_| self.step()).collect();
        let repairs = plans.iter().flat_map(|plan| &plan.repairs).map(|(_, repair)| *repair).collect();
        (plans.last().map_or(0, |plan| plan.progress.replica_staleness(LOCAL, self.shard())), repairs)
    }

    fn promise(&mut self, promise: u64) {
        self.nodes.iter_mut().for_each(|node| node.promise = promise);
    }

    fn watermark_after(&mut self, steps: usize) -> u64 {
        self.steps(steps);
        self.nodes[0].state.watermark
    }
}

#[test]
fn watermark_stops_after_the_newest_batch_and_the_shard_becomes_idle() {
    let mut cluster = Cluster::new(3);
    cluster.promise(7);
    assert_eq!(cluster.watermark_after(3), 7);
    cluster.promise(50);
    assert_eq!(cluster.watermark_after(3), 10);
    assert!(cluster.tracker.active.is_empty());
}

#[test]
fn only_a_node_that_is_busy_itself_polls_more_often() {
    for (busy_node, is_urgent) in [(0, true), (1, false)] {
        let mut cluster = Cluster::new(3);
        cluster.nodes[busy_node].is_busy = true;
        assert_eq!(cluster.step().is_urgent, is_urgent);
    }
}

#[test]
fn watermark_waits_for_every_owner() {
    type Change = fn(&mut Node);
    let changes: [Change; 5] = [
        |node| node.incarnation = None,
        |node| node.promise = 0,
        |node| node.state = up_to(5),
        |node| node.state.is_repairing = true,
        |node| node.state.imports.add(1),
    ];
    for (case, change) in changes.into_iter().enumerate() {
        let mut cluster = Cluster::new(3);
        cluster.promise(50);
        change(&mut cluster.nodes[2]);
        assert_eq!(cluster.watermark_after(10), 0, "case {case}");
    }
}

#[test]
fn hole_that_no_owner_can_fill_does_not_hold_the_watermark() {
    let mut cluster = Cluster::new(2);
    cluster.nodes.iter_mut().for_each(|node| node.state = holding(&[1..10, 20..30]));
    cluster.promise(50);
    assert_eq!(cluster.watermark_after(3), 30);
}

#[test]
fn replica_that_trails_continuous_writes_is_current() {
    let mut cluster = Cluster::new(2);
    cluster.promise(1_000);
    for end in (20..200).step_by(10) {
        (cluster.nodes[0].state.coverage, cluster.nodes[1].state) = (up_to(end - 10).coverage, up_to(end));
        assert_eq!(cluster.steps(1), (0, vec![]));
    }
}

#[test]
fn missing_batch_is_fetched_and_makes_the_replica_stale_within_five_seconds() {
    let mut cluster = Cluster::new(3);
    cluster.nodes[2].state = up_to(20);
    assert_eq!(cluster.steps(3), (1, vec![Repair::CatchUp(NodeId(3))]));
    cluster.nodes[0].state = up_to(20);
    cluster.tracker.finish_repair(cluster.shard().id, true, cluster.now_ns);
    assert_eq!(cluster.steps(1), (0, vec![]));
}

#[test]
fn restarted_peer_stays_absent_only_briefly_while_its_writes_arrive() {
    let mut cluster = Cluster::new(2);
    (cluster.nodes[1].incarnation, cluster.nodes[1].state) = (Some(2), up_to(20));
    let progress = cluster.step().progress;
    assert_eq!(progress.replica_staleness(LOCAL, cluster.shard()), 0);
    assert_eq!(progress.staleness_for_reader(LOCAL, cluster.shard(), &[NodeId(2)]), 1);
    assert_eq!(cluster.steps(3).0, ClusterProgress::MAX_STALENESS);
}

#[test]
fn restarted_owner_is_cut_off_once_its_first_poll_has_failed() {
    let cluster = Cluster::new(2);
    let are_cut_off = |absent, awaited| {
        let health = [
            (NodeId(1), ReplicaHealth { absent: vec![NodeId(2)], ..Default::default() }),
            (NodeId(2), ReplicaHealth { absent, awaited, ..Default::default() }),
        ];
        let progress =
            ClusterProgress { health: health.into(), returning: vec![NodeId(2)], ..Default::default() };
        progress.are_owners_cut_off(cluster.shard())
    };
    assert!(!are_cut_off(vec![], vec![NodeId(1)]));
    assert!(are_cut_off(vec![NodeId(1)], vec![]));
}

#[test]
fn local_writes_count_as_shared_only_once_every_owner_has_them() {
    let mut cluster = Cluster::new(2);
    let before_ns = cluster.now_ns;
    cluster.nodes[0].state = up_to(20);
    cluster.steps(3);
    assert_eq!(cluster.step().progress.shared_ns, Some(before_ns));
    cluster.nodes[1].state = up_to(20);
    assert_eq!(cluster.step().progress.shared_ns, Some(cluster.now_ns));
    (cluster.nodes[1].incarnation, cluster.nodes[1].state) = (Some(2), up_to(10));
    assert_eq!(cluster.step().progress.shared_ns, None);
    cluster.nodes[1].incarnation = None;
    cluster.steps(3);
    assert_eq!(cluster.step().progress.shared_ns, None);
}

#[test]
fn fetch_waits_for_hints_but_not_forever() {
    let mut cluster = Cluster::new(2);
    (cluster.nodes[1].state, cluster.nodes[1].pending) = (up_to(20), vec![(LOCAL, 15)]);
    assert_eq!(cluster.steps(9).1, []);
    assert_eq!(cluster.steps(2).1, [Repair::CatchUp(NodeId(2))]);
}

#[test]
fn fetch_waits_while_hints_arrive_but_not_forever() {
    // Returns the second in which the replica is fetched.
    let fetched_after = |hint_seconds: u64, is_queued: bool| {
        let mut cluster = Cluster::new(2);
        cluster.nodes[1].state = up_to(20);
        cluster.nodes[1].pending.extend(is_queued.then_some((LOCAL, 15)));
        (1..400).find(|second| {
            if *second <= hint_seconds {
                cluster.tracker.record_hints(Some(cluster.now_ns));
            }
            !cluster.step().repairs.is_empty()
        })
    };
    assert_eq!(fetched_after(0, true), Some(11));
    assert_eq!(fetched_after(60, true), Some(89));
    assert_eq!(fetched_after(400, true), Some(301));
    assert_eq!(fetched_after(400, false), Some(2));
}

#[test]
fn status_shrinks_after_a_timeout_and_grows_while_it_is_quick() {
    let mut tracker = Tracker::new(LOCAL);
    let mut poll = |has_response: bool, milliseconds: u64| {
        let status = has_response.then(|| ReplicationStatus { is_complete: false, ..Default::default() });
        tracker.record(NodeId(2), status, 0, milliseconds * 1_000_000);
        tracker.request_for(NodeId(2)).spans_max.0
    };
    assert_eq!([poll(true, 1_000), poll(false, 1)], [None; 2]);
    assert_eq!([(); 4].map(|()| poll(false, 1_500)), [4_096, 512, 128, 128].map(Some));
    assert_eq!([500, 250, 1, 1, 1].map(|time| poll(true, time)), [128, 384, 3_072, 24_576, 32_768].map(Some));
}

#[test]
fn failed_repair_is_retried_from_another_source() {
    let mut cluster = Cluster::new(3);
    (cluster.nodes[1].state, cluster.nodes[2].state) = (up_to(20), up_to(20));
    let first = cluster.steps(3).1;
    cluster.tracker.finish_repair(cluster.shard().id, false, cluster.now_ns);
    let second = cluster.steps(1).1;
    assert!(first.len() == 1 && second.len() == 1 && first != second, "{first:?}, then {second:?}");
}

#[test]
fn replica_is_stale_only_if_absent_owners_could_form_a_quorum() {
    for (owners, down, expected) in [(2, 1, 0), (3, 1, 0), (3, 2, 1), (4, 2, 0), (5, 2, 0), (5, 3, 1)] {
        let mut cluster = Cluster::new(owners);
        cluster.nodes[1..=down].iter_mut().for_each(|node| node.incarnation = None);
        assert_eq!(cluster.steps(4).0, expected, "{down} of {owners} owners are down");
    }
}

#[test]
fn replica_is_not_current_after_a_pause_until_it_has_been_compared() {
    let mut cluster = Cluster::new(2);
    let valid_until_ns = cluster.step().progress.valid_until_ns;
    assert!(valid_until_ns.is_some_and(|until_ns| until_ns <= cluster.now_ns + VISIBLE_AFTER_NS));
    let requested_ns = cluster.now_ns;
    cluster.now_ns += 60 * SECOND;
    // The request that was outstanding times out at once, although the peer is up.
    cluster.tracker.record(NodeId(2), None, requested_ns, cluster.now_ns);
    let evaluation = cluster.tracker.begin_step(&cluster.meta, cluster.now_ns);
    let progress = cluster.tracker.finish_step(evaluation).progress;
    assert_eq!(progress.replica_staleness(LOCAL, cluster.shard()), ClusterProgress::MAX_STALENESS);
}

#[test]
fn progress_depends_on_its_metadata_until_the_node_has_held_the_lease() {
    let mut cluster = Cluster::new(2);
    assert_eq!(cluster.step().progress.unconfirmed_index, Some(cluster.meta.index));
    cluster.tracker.record_lease();
    assert_eq!(cluster.step().progress.unconfirmed_index, None);
}

#[test]
fn replica_of_a_shard_that_the_node_learns_of_late_is_not_current_without_its_writes() {
    for (seconds_behind, is_late) in [(1, false), (10, true)] {
        let mut cluster = Cluster::new(2);
        let before =
            ClusterMeta { index: cluster.meta.index - 1, databases: Vec::new(), ..cluster.meta.clone() };
        cluster.tracker = Tracker::new(LOCAL);
        cluster.tracker.record_lease();
        cluster.meta.index -= 1;
        cluster.step_with(&before);
        cluster.meta.index += 1;
        cluster.nodes[0].state = ReplicaState::default();
        let plans = Vec::from_iter((0..seconds_behind).map(|_| cluster.step_with(&before)));
        assert_eq!(plans[seconds_behind - 1].progress.unconfirmed_index, is_late.then_some(before.index));
        assert_eq!(cluster.steps(1).0, u64::from(is_late));
    }
}

#[test]
fn rollback_is_noticed_even_if_the_peer_has_dropped_its_spans() {
    for peer in [
        ReplicaState { watermark: 20, ..up_to(20) },
        ReplicaState { watermark: 20, base: 20, ..holding(&[]) },
    ] {
        let mut cluster = Cluster::new(2);
        cluster.promise(50);
        cluster.nodes[1].state = peer;
        assert_eq!(cluster.steps(1), (2, vec![Repair::CatchUp(NodeId(2))]));
        assert_eq!(cluster.watermark_after(5), 0);
    }
}

#[test]
fn divergent_replica_is_rebuilt_from_an_owner_that_need_not_be_rebuilt() {
    let mut cluster = Cluster::new(3);
    cluster.nodes[1].state = ReplicaState { watermark: 20, ..up_to(5) };
    cluster.nodes[2].state = ReplicaState { watermark: 15, ..up_to(7) };
    assert_eq!(cluster.steps(1), (2, vec![Repair::Rebuild(NodeId(2), RebuildCause::Diverged)]));
}

#[test]
fn corrupt_replica_is_rebuilt_only_from_a_sound_one() {
    let mut cluster = Cluster::new(2);
    cluster.nodes.iter_mut().for_each(|node| node.state.is_corrupt = true);
    assert_eq!(cluster.steps(2), (0, vec![Repair::Merge(NodeId(2))]));
    cluster.tracker.exhaust_source(cluster.shard().id, NodeId(2));
    cluster.tracker.finish_repair(cluster.shard().id, true, cluster.now_ns);
    assert_eq!(cluster.steps(1), (0, vec![Repair::ReportLoss]));
    cluster.tracker.finish_repair(cluster.shard().id, true, cluster.now_ns);
    assert_eq!(cluster.steps(2), (0, vec![]));
    cluster.nodes[1].state.is_corrupt = false;
    assert_eq!(cluster.steps(1), (2, vec![Repair::Rebuild(NodeId(2), RebuildCause::Corrupt)]));
}

#[test]
fn unreadable_rows_are_given_up_only_after_the_report_and_the_last_hint() {
    let mut cluster = Cluster::new(2);
    cluster.nodes[0].state = ReplicaState { is_corrupt: true, ..up_to(20) };
    assert_eq!(cluster.steps(3).1, [], "a hint may still bring the other replica up to date");
    cluster.promise(20);
    for expected in [Repair::Merge(NodeId(2)), Repair::ReportLoss, Repair::Salvage(NodeId(2))] {
        assert_eq!(cluster.steps(2).1, [expected]);
        cluster.tracker.exhaust_source(cluster.shard().id, NodeId(2));
        cluster.tracker.finish_repair(cluster.shard().id, true, cluster.now_ns);
    }
}

#[test]
fn corrupt_copy_is_salvaged_if_its_source_was_rolled_back() {
    let mut cluster = Cluster::new(2);
    let shard = cluster.shard().id;
    let replica = cluster.tracker.replicas.get_mut(&shard).expect("the replica is not tracked");
    replica
        .info
        .owners
        .iter_mut()
        .filter(|it| it.node == LOCAL)
        .for_each(|it| it.state = OwnerState::Joining);
    cluster.nodes[0].state = ReplicaState { is_corrupt: true, watermark: 20, ..up_to(20) };
    cluster.promise(20);
    for expected in [Repair::ReportLoss, Repair::Salvage(NodeId(2))] {
        assert_eq!(cluster.steps(2).1, [expected]);
        cluster.tracker.finish_repair(shard, true, cluster.now_ns);
    }
}

#[test]
fn replica_is_stale_for_a_reader_that_reaches_an_owner_that_it_does_not() {
    let mut cluster = Cluster::new(2);
    cluster.steps(3);
    assert_eq!(cluster.step().progress.steady, [LOCAL, NodeId(2)]);
    cluster.nodes[1].incarnation = None;
    cluster.steps(3);
    let progress = cluster.step().progress;
    assert_eq!(progress.replica_staleness(LOCAL, cluster.shard()), 0);
    assert_eq!(progress.staleness_for_reader(LOCAL, cluster.shard(), &[NodeId(2)]), 1);
    cluster.nodes[1].incarnation = Some(1);
    assert_eq!(cluster.step().progress.steady, [LOCAL], "other nodes may not have reached it yet");
}

#[test]
fn missing_import_is_copied_after_the_restore_has_had_time() {
    let mut cluster = Cluster::new(2);
    cluster.nodes[1].state.imports.add(1);
    assert_eq!(cluster.steps(29), (1, vec![]));
    assert_eq!(cluster.steps(2).1, [Repair::Rebuild(NodeId(2), RebuildCause::MissingImport)]);
}

#[test]
fn replicas_that_lack_an_import_each_are_stale_until_they_merge() {
    let mut cluster = Cluster::new(2);
    cluster.nodes[0].state.imports.add(2);
    cluster.nodes[1].state.imports.add(1);
    assert_eq!(cluster.steps(29), (1, vec![]));
    assert_eq!(cluster.steps(2).1, [Repair::Merge(NodeId(2))]);
}

#[test]
fn replica_that_lacks_a_complete_import_is_rebuilt_at_once() {
    for (complete, repairs) in
        [(1, vec![Repair::Rebuild(NodeId(2), RebuildCause::MissingImport)]), (0, vec![])]
    {
        let mut cluster = Cluster::new(2);
        (0..2).for_each(|at| cluster.nodes[at].state.imports.add(at as u64 + 1));
        cluster.nodes[complete].state.imports.complete(complete as u64 + 1);
        assert_eq!(cluster.steps(2).1, repairs);
        assert_eq!(cluster.steps(40).1, []);
    }
}

/// Starts a delete with this timestamp, and returns its ID.
fn start_delete(cluster: &mut Cluster, timestamp: u64) -> u64 {
    let target = DeleteTarget {
        database: cluster.meta.databases[0].id,
        retention_policy: None,
        measurements: None,
        series: None,
        time: TimeRange::ALL,
        drops_measurements: false,
        pattern: None,
        fields: None,
    };
    let command =
        Command::StartDelete { version: Version::new(timestamp, 2), coordinator: NodeId(2), target };
    apply(&mut cluster.meta, &command).expect("failed to start the delete").id
}

#[test]
fn later_delete_does_not_hide_a_missed_one() {
    let mut cluster = Cluster::new(2);
    cluster.nodes[1].incarnation = None;
    for timestamp in [20, 30] {
        let (id, applied_by) = (start_delete(&mut cluster, timestamp), vec![NodeId(1), NodeId(2)]);
        apply(&mut cluster.meta, &Command::AcknowledgeDelete { id, applied_by })
            .expect("failed to acknowledge");
        if timestamp == 30 {
            cluster.nodes[0].state.coverage.add(Span::standalone(Version::new(30, 2), b""));
        }
        assert_eq!(cluster.steps(5).0, ClusterProgress::MAX_STALENESS);
    }
    cluster.nodes[1].incarnation = Some(2);
    assert_eq!(cluster.steps(1).0, ClusterProgress::MAX_STALENESS, "the other replica lacks it too");
    cluster.nodes[0].state.coverage.add(Span::standalone(Version::new(20, 2), b""));
    assert_eq!(cluster.steps(1).0, 0);
}

#[test]
fn discarded_delete_does_not_make_replicas_stale() {
    let mut cluster = Cluster::new(3);
    cluster.nodes[2].incarnation = None;
    let id = start_delete(&mut cluster, 20);
    apply(&mut cluster.meta, &Command::FinishDelete { id }).expect("failed to discard the delete");
    assert_eq!(cluster.steps(5).0, 0);
}
