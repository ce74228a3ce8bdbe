//! The evidence that nothing is lost with a draining node.
//!
//! A core refuses new writes and deletes once its metadata says that the node is draining, and metadata is
//! durable before a core sees it. A core that has that metadata and no work therefore stays without work,
//! even across a restart, unless the decommission is canceled.

use std::time::Duration;

use tidemark_engine::data::NodeId;
use tidemark_engine::data::binary::{BinaryCodec, Malformed, decode_prefix, encode};
use tidemark_meta::{ClusterMeta, SubscriptionId};

use crate::cluster::{Nodes, RpcMethod};
use crate::cores::outbox::{DestinationStatus, QueueId};
use crate::cores::{Cores, ReportRequest};

/// The report needs no I/O, so this only has to cover a busy core.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The response to [`RpcMethod::DrainReport`].
#[derive(Debug, Default, PartialEq)]
struct DrainReport {
    /// The lowest metadata index of the node's cores.
    index: u64,
    is_coordinating: bool,
    /// The nodes for which it has hints, or remote writes that may become hints.
    undelivered: Vec<NodeId>,
    has_late_points: bool,
    /// The durable subscriptions whose queues are not known to be empty.
    backlogs: Vec<SubscriptionId>,
}

impl BinaryCodec for DrainReport {
    fn put(&self, out: &mut Vec<u8>) {
        (self.index, self.is_coordinating).put(out);
        self.undelivered.put(out);
        self.has_late_points.put(out);
        self.backlogs.put(out);
    }

    /// Earlier releases have no durable subscriptions. They omit `backlogs`, and ignore it.
    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let (index, is_coordinating) = BinaryCodec::take(bytes)?;
        let (undelivered, has_late_points) = BinaryCodec::take(bytes)?;
        let backlogs = if bytes.is_empty() { Vec::new() } else { BinaryCodec::take(bytes)? };
        Ok(Self { index, is_coordinating, undelivered, has_late_points, backlogs })
    }
}

/// A reason not to remove a draining node yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Obstacle {
    NoReport(NodeId),
    Writes,
    Deletes,
    Hints { from: NodeId, to: NodeId },
    LatePoints,
    Subscription(SubscriptionId),
}

/// Returns what keeps `node`, which has been draining since `drain_index`, from being removed.
pub(super) async fn obstacles(
    cores: &Cores,
    nodes: &dyn Nodes,
    meta: &ClusterMeta,
    node: NodeId,
    drain_index: u64,
) -> Vec<Obstacle> {
    let mut obstacles = Vec::from_iter(meta.has_delete_awaiting(node).then_some(Obstacle::Deletes));
    let has_queries = meta.databases.iter().any(|database| !database.continuous_queries.is_empty());
    // Other nodes redirect their hints after the removal too. But a single node stores no versions, so its
    // hints would overwrite later writes.
    let survivor = meta.staying_nodes().next().filter(|_| meta.staying_nodes().count() == 1);
    for from in [node].into_iter().chain(survivor.map(|it| it.id)) {
        let Some(report) = fetch(cores, nodes, from).await.filter(|it| it.index >= drain_index) else {
            obstacles.push(Obstacle::NoReport(from));
            continue;
        };
        obstacles.extend(report.undelivered.iter().map(|to| Obstacle::Hints { from, to: *to }));
        if from == node {
            obstacles.extend(report.is_coordinating.then_some(Obstacle::Writes));
            obstacles.extend((report.has_late_points && has_queries).then_some(Obstacle::LatePoints));
            obstacles.extend(report.backlogs.into_iter().map(Obstacle::Subscription));
        }
    }
    obstacles
}

/// Handles [`RpcMethod::DrainReport`].
pub(crate) async fn serve(cores: &Cores) -> Vec<u8> {
    encode(&local_report(cores).await)
}

async fn fetch(cores: &Cores, nodes: &dyn Nodes, node: NodeId) -> Option<DrainReport> {
    let request = async {
        if node.0 == cores.node() {
            return local_report(cores).await;
        }
        let response = nodes.call(node, RpcMethod::DrainReport, Vec::new(), REPORT_TIMEOUT).await.ok()?;
        decode_prefix::<Option<DrainReport>>(&response).ok()?
    };
    cores.runtime().timeout(REPORT_TIMEOUT, request).await?
}

/// Returns `None` until the hints are loaded, and if the process is fenced, because another one may have
/// taken over the node.
async fn local_report(cores: &Cores) -> Option<DrainReport> {
    let (local, meta) = (NodeId(cores.node()), cores.view().current());
    let request = ReportRequest { caller: local, fence: 0, promise_wanted: 0, cursor: None, spans_max: 0 };
    let mut total = DrainReport { index: u64::MAX, ..DrainReport::default() };
    for core in 0..cores.count() {
        let report = cores.replication_report(core, request).await.ok()??;
        total.index = total.index.min(report.index);
        total.is_coordinating |= report.backlog.is_coordinating;
        total.has_late_points |= report.backlog.has_late_points;
        let peers = report.pending.into_keys().filter(|to| *to != local && meta.node(*to).is_some());
        total.undelivered.extend(peers.chain(report.backlog.hint_targets));
    }
    total.undelivered.sort_unstable();
    total.undelivered.dedup();
    // This comes last, because a write that a core no longer reports has reached its queues.
    total.backlogs = backlogs(&cores.view().current(), &cores.subscription_backlogs().await.ok()?);
    cores.fence_reason().is_none().then_some(total)
}

/// Returns the subscriptions with a queue that `statuses` does not show to be empty.
fn backlogs(meta: &ClusterMeta, statuses: &[DestinationStatus]) -> Vec<SubscriptionId> {
    let is_drained = |queue: &QueueId| statuses.iter().any(|it| it.queue() == *queue && it.is_drained());
    let queues = QueueId::all_in(meta).into_iter().filter(|queue| !is_drained(queue));
    let mut subscriptions = Vec::from_iter(queues.map(|queue| queue.subscription));
    subscriptions.dedup();
    subscriptions
}

#[cfg(test)]
mod tests {
    use tidemark_meta::Command;
    use tidemark_meta::apply::apply;

    use super::*;
    use crate::cores::outbox::DeliveryState::{Failed, Idle, Opening, Paused};

    #[test]
    fn subscription_has_a_backlog_unless_every_queue_is_known_to_be_empty() {
        let (mut meta, destinations) = (ClusterMeta::default(), vec!["http://h".to_owned(); 2]);
        let [database, retention_policy, name] = ["d", "autogen", "up"].map(str::to_owned);
        for command in [
            Command::CreateDatabase { name: database.clone(), spec: None, autocreate: true },
            Command::CreateDurableSubscription { database, retention_policy, name, destinations },
        ] {
            apply(&mut meta, &command).expect("failed to apply the command");
        }
        for (queues, expected) in [
            (&[(Idle, 0), (Paused, 0)][..], 0),
            (&[(Idle, 0), (Paused, 1)], 1),
            (&[(Idle, 0), (Opening, 0)], 1),
            (&[(Failed, 0), (Failed, 0)], 1),
            (&[(Idle, 0)], 1),
        ] {
            let statuses = QueueId::all_in(&meta).into_iter().zip(queues).map(|(queue, &(state, points))| {
                DestinationStatus { state, points, ..DestinationStatus::opening(queue) }
            });
            assert_eq!(backlogs(&meta, &Vec::from_iter(statuses)).len(), expected, "{queues:?}");
        }
    }

    #[test]
    fn report_of_an_earlier_release_has_no_backlogs() {
        let report =
            |backlogs| DrainReport { index: 7, has_late_points: true, backlogs, ..Default::default() };
        let (released, current) = ([7, 0, 0, 1], [7, 0, 0, 1, 1, 9]);
        assert_eq!(encode(&report(vec![SubscriptionId(9)])), current);
        assert_eq!(decode_prefix(&current), Ok(report(vec![SubscriptionId(9)])));
        assert_eq!(decode_prefix(&released), Ok(report(Vec::new())));
    }
}
