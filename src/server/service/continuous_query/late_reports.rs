//! Collects the late points that the nodes have recorded, and acknowledges them.
//!
//! A late point is a point written to a window that a continuous query has already computed. A watch tells a
//! node in which source and time range to track late points for one query.
//!
//! In every round, before it runs any query, the leader sends the new watches to each node, including itself.
//! Each core responds with a report of the time ranges that received late points, and repeats that report
//! until the leader acknowledges it:
//!
//! ```text
//! round 1   leader: watches                   core: report A
//!           The leader recomputes A's windows, or persists them in the cluster metadata.
//! round 2   leader: watches, acknowledges A   core: report B, with the ranges recorded since A
//! ```
//!
//! A lost request or response therefore only delays a report, and a new leader receives the reports that its
//! predecessor did not acknowledge. A node on an older release rejects the request, so its late points are
//! not recomputed.

use std::collections::BTreeMap;
use std::time::Duration;

use tidemark_engine::data::binary::{decode_prefix, encode};
use tidemark_engine::data::{NodeId, Version};
use tidemark_engine::task::join::join_all;
use tidemark_runtime::{Priority, Runtime};

use crate::cluster::{NodeState, Nodes, RpcMethod};
use crate::cores::{Cores, LatePointRanges, LatePointsPoll, LatePointsReport, LatePointsWatch};
use crate::statement::cluster_queries::NodeRequest;
use crate::write::late_points;

/// How long a round waits for a node. A later response is used by a later round.
const ROUND_WAIT_MAX: Duration = Duration::from_secs(1);

/// How long the leader waits for a response before it sends the node another request.
const RPC_TIMEOUT: Duration = Duration::from_secs(10);

/// The leader's state of the exchange with every node.
#[derive(Default)]
pub(super) struct ReportCollector {
    local: ReportLog,
    peers: BTreeMap<NodeId, Peer>,
}

/// The ids of one node's most recent reports, at most one per core.
#[derive(Default)]
struct ReportLog {
    /// The reports in the node's last response.
    received: Vec<Version>,
    /// The reports that the node may discard. Every request lists them, in case an earlier one was lost.
    acknowledged: Vec<Version>,
}

#[derive(Default)]
struct Peer {
    log: ReportLog,
    /// Receives the response to the request in flight. It disconnects if the request fails.
    response: Option<flume::Receiver<Vec<LatePointsReport>>>,
}

impl ReportCollector {
    /// Sends `watches` to the cores of this node, and returns the newly reported ranges.
    pub(super) async fn collect_local(
        &mut self,
        cores: &Cores,
        watches: &[LatePointsWatch],
    ) -> Vec<LatePointRanges> {
        let reports = late_points::exchange_on_all_cores(cores, &self.local.request(watches)).await;
        self.local.receive(reports)
    }

    /// Sends `watches` to the other `members`, and returns the newly reported ranges.
    pub(super) async fn collect_from_peers(
        &mut self,
        nodes: &dyn Nodes,
        runtime: &Runtime,
        members: &[NodeId],
        watches: &[LatePointsWatch],
    ) -> Vec<LatePointRanges> {
        self.peers.retain(|node, _| members.contains(node));
        for node in members.iter().filter(|node| **node != nodes.local_id()) {
            self.peers.entry(*node).or_default();
        }
        let exchanges = self.peers.iter_mut().map(|(node, peer)| async move {
            let mut late_ranges = Vec::new();
            if let Some(reports) = peer.take_delayed_response() {
                late_ranges.extend(peer.log.receive(reports));
            }
            if let Some(reports) = peer.call(nodes, runtime, *node, watches).await {
                late_ranges.extend(peer.log.receive(reports));
            }
            late_ranges
        });
        join_all(exchanges.collect()).await.into_iter().flatten().collect()
    }

    /// Returns whether a report has been collected since the last call of [`Self::acknowledge`].
    pub(super) fn has_new_reports(&self) -> bool {
        let mut logs = self.peers.values().map(|peer| &peer.log).chain([&self.local]);
        logs.any(|log| log.received.iter().any(|id| !log.acknowledged.contains(id)))
    }

    /// Makes the next requests acknowledge all reports collected so far. Call this only when each of their
    /// ranges has been recomputed or persisted.
    pub(super) fn acknowledge(&mut self) {
        self.local.acknowledge();
        self.peers.values_mut().for_each(|peer| peer.log.acknowledge());
    }
}

impl ReportLog {
    fn request(&self, watches: &[LatePointsWatch]) -> LatePointsPoll {
        LatePointsPoll { watches: watches.to_vec(), acknowledged: self.acknowledged.clone() }
    }

    /// Records a response, and returns the ranges of the reports that are not repeats.
    fn receive(&mut self, reports: Vec<LatePointsReport>) -> Vec<LatePointRanges> {
        let previous =
            std::mem::replace(&mut self.received, reports.iter().map(|report| report.id).collect());
        let new_reports = reports.into_iter().filter(|report| !previous.contains(&report.id));
        new_reports.flat_map(|report| report.by_watch).collect()
    }

    fn acknowledge(&mut self) {
        self.acknowledged.clone_from(&self.received);
    }
}

impl Peer {
    /// Returns the response to an earlier round's request, if it has arrived since.
    fn take_delayed_response(&mut self) -> Option<Vec<LatePointsReport>> {
        let completed = self.response.take_if(|response| !response.is_empty() || response.is_disconnected());
        completed?.try_recv().ok()
    }

    /// Sends `watches` to the node and returns its reports. Returns `None` if the node is unreachable, an
    /// earlier request is still in flight, or no response arrives in time.
    async fn call(
        &mut self,
        nodes: &dyn Nodes,
        runtime: &Runtime,
        node: NodeId,
        watches: &[LatePointsWatch],
    ) -> Option<Vec<LatePointsReport>> {
        if self.response.is_some() || nodes.state(node) == NodeState::Unreachable {
            return None;
        }
        let request = encode(&NodeRequest::ExchangeLate(self.log.request(watches)));
        let call = nodes.call(node, RpcMethod::Core, request, RPC_TIMEOUT);
        let (sender, response) = flume::bounded(1);
        runtime.spawn(Priority::Control, async move {
            if let Some(reports) = call.await.ok().and_then(|bytes| decode_prefix(&bytes).ok()) {
                let _ = sender.try_send(reports);
            }
        });
        let response = self.response.insert(response);
        let received = runtime.timeout(ROUND_WAIT_MAX, response.recv_async()).await?;
        self.response = None;
        received.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::write::LateTracker;
    use crate::write::late_points::tests::{watch, write};

    /// A leader and one core of a node.
    #[derive(Default)]
    struct Case {
        leader: ReportLog,
        core: LateTracker,
        clock: u64,
    }

    impl Case {
        /// Returns a case in which the core has recorded a late point in the window that starts at 10.
        fn with_late_point() -> Self {
            let mut case = Self::default();
            case.round();
            write(&case.core, "m v=1 10\n", 0);
            case
        }

        /// Delivers a request to the core, and returns the response without passing it to the leader.
        fn send_request(&mut self) -> Vec<LatePointsReport> {
            self.clock += 1;
            self.core
                .exchange(self.leader.request(&[watch(100)]), Version::new(self.clock, 1))
                .into_iter()
                .collect()
        }

        /// Performs an exchange, and returns the start of each range that is new to the leader.
        fn round(&mut self) -> Vec<i64> {
            let reports = self.send_request();
            self.leader
                .receive(reports)
                .iter()
                .flat_map(|late| &late.ranges)
                .map(|range| range.start)
                .collect()
        }
    }

    #[test]
    fn ranges_survive_a_lost_response() {
        let mut case = Case::with_late_point();
        case.send_request();
        case.leader.acknowledge();
        write(&case.core, "m v=1 30\n", 0);
        assert_eq!(case.round(), [10]);
        case.leader.acknowledge();
        assert_eq!(case.round(), [30]);
        case.leader.acknowledge();
        assert_eq!(case.send_request(), []);
    }

    #[test]
    fn new_leader_receives_unacknowledged_ranges() {
        let mut case = Case::with_late_point();
        assert_eq!(case.round(), [10]);
        assert!(case.round().is_empty(), "a repeated report must not be recomputed twice");
        case.leader = ReportLog::default();
        assert_eq!(case.round(), [10]);
    }

    #[test]
    fn acknowledgment_from_before_a_restart_discards_nothing() {
        let mut case = Case::with_late_point();
        case.round();
        case.leader.acknowledge();
        case.core = LateTracker::default();
        case.send_request();
        write(&case.core, "m v=1 30\n", 0);
        case.send_request();
        assert_eq!(case.round(), [30]);
    }
}
