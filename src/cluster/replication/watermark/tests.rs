//! Tests of the watermark tracker with status reports from three nodes.

use tidemark_meta::NodeInfo;

use super::*;
use crate::cores::GapTimestamps;

const SECOND: u64 = 1_000_000_000;

fn cluster_meta(index: u64) -> ClusterMeta {
    let node = |id| NodeInfo {
        id: NodeId(id),
        http_address: String::new(),
        tcp_address: String::new(),
        is_meta: true,
        is_data: true,
        cores: 1,
    };
    ClusterMeta { index, nodes: (1..=3).map(node).collect(), ..ClusterMeta::default() }
}

/// Builds a status at the given second. `pending` lists each target node and the second of its oldest pending
/// write.
fn status(second: u64, pending: &[(u64, u64)]) -> ReplicationStatus {
    let pending = pending.iter().map(|(node, since)| (NodeId(*node), since * SECOND)).collect();
    let timestamp = second * SECOND;
    ReplicationStatus {
        incarnation: 50 * SECOND,
        index: 5,
        clock: timestamp,
        ceiling: timestamp + 30 * SECOND,
        replicated_until: timestamp,
        others_replicated_until: timestamp,
        pending,
        lagging: Vec::new(),
        gaps: GapTimestamps::default(),
        received_until: timestamp,
        is_busy: false,
    }
}

struct Case(WatermarkTracker);

impl Case {
    /// Creates the tracker of node 1, which started at second 100 on all clocks and last wrote at second 90.
    fn new() -> Self {
        let startup = Startup {
            timestamp: 100 * SECOND,
            last_write_timestamp: 90 * SECOND,
            monotonic_ns: 100 * SECOND,
        };
        let (local_node, members) = (NodeId(1), BTreeMap::new());
        Self(WatermarkTracker {
            local_node,
            startup,
            members,
            watermark: 0,
            has_received_hints: false,
            has_caught_up: false,
            is_in_minority: false,
            is_behind: false,
        })
    }

    /// Records one status per entry at `second`. An entry is the reporting node and its `pending` list.
    fn receive(&mut self, second: u64, statuses: &[(u64, &[(u64, u64)])]) {
        statuses.iter().for_each(|(from, pending)| {
            self.0.record_status(NodeId(*from), status(second, pending), second * SECOND)
        });
    }

    /// Returns the watermark in seconds and the nodes that are behind.
    fn progress_at(&mut self, second: u64, unreachable: &[u64]) -> (u64, Vec<u64>) {
        let progress =
            self.0.update_progress(&cluster_meta(5), second * SECOND, |node| !unreachable.contains(&node.0));
        (progress.watermark / SECOND, progress.behind.into_iter().map(|node| node.0).collect())
    }

    /// Returns the nodes whose writes are due for re-replication, each with the second to start from.
    fn re_replications(&mut self, second: u64, unreachable: &[u64]) -> Vec<(u64, u64)> {
        let nodes = self.0.nodes_to_re_replicate(second * SECOND, |node| !unreachable.contains(&node.0));
        nodes.into_iter().map(|(node, since)| (node.0, since / SECOND)).collect()
    }
}

#[test]
fn starting_node_is_behind_until_all_peers_report_no_backlog() {
    let mut case = Case::new();
    case.receive(101, &[(1, &[]), (2, &[(1, 99)])]);
    assert_eq!(case.progress_at(101, &[]), (0, vec![1]), "node 3 has not reported");
    case.receive(102, &[(1, &[]), (2, &[(1, 99)]), (3, &[])]);
    assert_eq!(case.progress_at(102, &[]), (99, vec![1]), "node 2 has hints for this node");
    case.receive(103, &[(1, &[]), (2, &[(1, 103)]), (3, &[])]);
    assert_eq!(case.progress_at(103, &[]), (103, vec![]), "a write that was just sent is not lag");
    let mut without_third = Case::new();
    without_third.receive(101, &[(1, &[]), (2, &[])]);
    assert_eq!(without_third.progress_at(101, &[3]).1, [1], "node 3 may still respond");
    assert_eq!(without_third.progress_at(104, &[3]), (0, vec![]), "node 3 is down and may hold hints");
}

#[test]
fn staleness_decreases_as_starting_node_catches_up() {
    let mut case = Case::new();
    case.receive(101, &[(1, &[]), (2, &[])]);
    for (pending, others_replicated_until, expected) in [(&[(1, 99)][..], 99, 2), (&[], 99, 1), (&[], 101, 0)]
    {
        let report = ReplicationStatus {
            others_replicated_until: others_replicated_until * SECOND,
            ..status(101, pending)
        };
        case.0.record_status(NodeId(3), report, 101 * SECOND);
        assert_eq!(
            case.0.update_progress(&cluster_meta(5), 101 * SECOND, |_| true).staleness_of(NodeId(1)),
            expected
        );
    }
}

#[test]
fn node_is_behind_when_backlog_exceeds_threshold() {
    let mut case = Case::new();
    case.receive(110, &[(1, &[]), (2, &[(3, 109)]), (3, &[])]);
    assert_eq!(case.progress_at(110, &[]), (109, vec![]), "this node may have to supply the write");
    case.receive(112, &[(1, &[]), (2, &[(3, 109), (1, 108)]), (3, &[])]);
    assert_eq!(case.progress_at(112, &[]), (109, vec![3, 1]), "the watermark never decreases");
    // A node that cannot reach node 2 learns from node 3 that it is lagging.
    let mut partitioned = Case::new();
    partitioned.receive(110, &[(1, &[]), (2, &[]), (3, &[])]);
    partitioned.0.record_status(
        NodeId(3),
        ReplicationStatus { lagging: vec![NodeId(1)], ..status(112, &[]) },
        112 * SECOND,
    );
    assert_eq!(partitioned.progress_at(112, &[2]).1, [1]);
}

#[test]
fn unreachable_node_holds_watermark_until_removed() {
    let mut case = Case::new();
    case.receive(110, &[(1, &[]), (2, &[]), (3, &[])]);
    case.receive(130, &[(1, &[]), (2, &[])]);
    assert_eq!(case.progress_at(130, &[3]), (110, vec![]));
    let mut without_third = cluster_meta(5);
    without_third.nodes.pop();
    assert_eq!(case.0.update_progress(&without_third, 130 * SECOND, |_| true).watermark, 130 * SECOND);
}

#[test]
fn gap_holds_back_watermark() {
    let mut case = Case::new();
    case.receive(110, &[(1, &[]), (2, &[]), (3, &[])]);
    case.progress_at(110, &[]);
    let (since, retain_versions_since) = (vec![(NodeId(3), 112 * SECOND)], Some(112 * SECOND));
    let gaps = GapTimestamps { since, retain_versions_since };
    case.receive(120, &[(1, &[]), (3, &[])]);
    case.0.record_status(NodeId(2), ReplicationStatus { gaps, ..status(120, &[]) }, 120 * SECOND);
    let progress = case.0.update_progress(&cluster_meta(5), 120 * SECOND, |_| true);
    assert_eq!(
        (progress.watermark, progress.arrived_until, progress.behind),
        (112 * SECOND, 120 * SECOND, vec![NodeId(3)])
    );
}

#[test]
fn watermark_never_passes_a_clock_ceiling() {
    let mut case = Case::new();
    case.receive(110, &[(1, &[]), (2, &[])]);
    case.0.record_status(
        NodeId(3),
        ReplicationStatus { ceiling: 105 * SECOND, ..status(110, &[]) },
        110 * SECOND,
    );
    assert_eq!(case.progress_at(110, &[]), (105, vec![]));
}

#[test]
fn minority_is_detected_unless_peers_are_known_to_be_stopped() {
    let mut case = Case::new();
    case.receive(110, &[(1, &[]), (2, &[]), (3, &[])]);
    case.receive(115, &[(1, &[]), (2, &[])]);
    let is_in_minority_at = |second, stopped: &[u64]| {
        case.0.detect_minority(&cluster_meta(5), second * SECOND, |node| stopped.contains(&node.0))
    };
    assert!(!is_in_minority_at(116, &[]), "nodes 1 and 2 form a majority");
    assert!(is_in_minority_at(119, &[]));
    assert!(!is_in_minority_at(119, &[2, 3]), "no other node accepts writes");
}

#[test]
fn stale_metadata_holds_back_watermark() {
    let mut case = Case::new();
    case.receive(110, &[(1, &[]), (2, &[]), (3, &[])]);
    let progress = case.0.update_progress(&cluster_meta(4), 110 * SECOND, |_| true);
    assert_eq!((progress.watermark, progress.behind), (0, vec![NodeId(1)]));
    assert_eq!(case.progress_at(110, &[]), (110, vec![]));
}

#[test]
fn writes_of_stopped_node_are_re_replicated_once() {
    let mut case = Case::new();
    case.receive(110, &[(1, &[]), (2, &[]), (3, &[])]);
    case.progress_at(110, &[]);
    assert_eq!(case.re_replications(112, &[3]), [], "node 3 may recover shortly");
    assert_eq!(case.re_replications(113, &[3]), [(3, 110)]);
    case.0.record_re_replication(NodeId(3), 2, 113 * SECOND, 113 * SECOND, false);
    assert_eq!(case.re_replications(120, &[3]), []);
    assert_eq!(case.re_replications(128, &[3]), [(3, 113)], "the previous pass found writes");
    case.0.record_re_replication(NodeId(3), 0, 128 * SECOND, 128 * SECOND, false);
    assert_eq!(case.re_replications(200, &[3]), []);
    // Node 2 restarts before it is detected as down.
    case.0.record_status(
        NodeId(2),
        ReplicationStatus { incarnation: 201 * SECOND, ..status(202, &[]) },
        202 * SECOND,
    );
    assert_eq!(case.re_replications(202, &[3]), [(2, 110)]);
    assert_eq!(
        case.0.update_progress(&cluster_meta(5), 202 * SECOND, |_| true).replicated_until,
        110 * SECOND,
        "peers must still retain versions"
    );
    case.0.record_re_replication(NodeId(2), 1, 202 * SECOND, 202 * SECOND, true);
    assert_eq!(case.re_replications(203, &[3]), []);
    assert_eq!(
        case.0.update_progress(&cluster_meta(5), 203 * SECOND, |_| true).replicated_until,
        202 * SECOND
    );
}

#[test]
fn restarted_node_re_replicates_for_itself_and_restarted_peers() {
    let mut case = Case::new();
    case.0.record_status(
        NodeId(1),
        ReplicationStatus { incarnation: 100 * SECOND, ..status(101, &[]) },
        101 * SECOND,
    );
    case.0.record_status(
        NodeId(2),
        ReplicationStatus { incarnation: 95 * SECOND, ..status(101, &[]) },
        101 * SECOND,
    );
    case.receive(101, &[(3, &[])]);
    assert_eq!(case.re_replications(101, &[]), [(1, 75), (2, 75)], "node 3 never restarted");
    case.0.record_re_replication(NodeId(1), 5, 101 * SECOND, 101 * SECOND, true);
    assert_eq!(case.re_replications(101, &[]), [(2, 75)]);
}

#[test]
fn new_writes_from_dormant_node_are_re_replicated() {
    let mut case = Case::new();
    case.receive(110, &[(1, &[]), (2, &[]), (3, &[])]);
    case.0.record_re_replication(NodeId(3), 0, 113 * SECOND, 113 * SECOND, false);
    assert_eq!(case.re_replications(200, &[3]), []);
    case.0.wake(NodeId(3), 200 * SECOND);
    assert_eq!(case.re_replications(203, &[3]), [(3, 113)]);
}
