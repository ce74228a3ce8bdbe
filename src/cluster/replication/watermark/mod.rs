//! Tracks replication progress across the cluster.
//!
//! Each node reports a [`ReplicationStatus`] that lists, for every peer, the oldest write or delete that is
//! still in flight or queued as a hint. Core 0 polls all nodes, including its own, about once a second, and
//! more often under heavy ingest. From the responses it derives:
//! - This node's watermark, a hybrid logical clock (HLC) timestamp. All older writes are on all their
//!   replicas, so data files need not keep the per-row write versions that resolve conflicts between them.
//! - The nodes that are behind. Queries use other replicas of their shards where possible.
//! - The nodes that have stopped, possibly while replicating a write. Each replica that received such a write
//!   re-replicates it by queuing hints for the other owners.
//!
//! A node is *lagging* if it is missing a write older than `LAG_THRESHOLD_NS`. A node is *behind* if it is
//! lagging, has missed a delete, is in a minority partition, or is starting. A starting node stays behind
//! until all reachable peers report that it is missing nothing.
//!
//! An unreachable node holds back all watermarks until it recovers or is removed, because it may have hints
//! or writes that no other node has. A gap also holds them back, because its repair needs row versions to
//! resolve conflicts.
//!
//! A gap is a range of writes that a replica is missing and must fetch from other replicas, because no hints
//! exist for it.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::Result;
use tidemark_engine::model::NodeId;
use tidemark_engine::model::binary::decode_exact;
use tidemark_engine::task::join::join_all;
use tidemark_meta::{ClusterMeta, Leader, MetaStore};

use super::gap::{Gap, GapRecorder};
use super::status::{REPLICATION_WINDOW_NS, ReplicationStatus, local_status_and_woken_nodes};
use crate::cluster::{NodeState, Nodes, RpcMethod};
use crate::cores::{ClusterProgress, CoreRequest, Cores};

/// A status that takes longer than this is too stale to be useful.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Polling interval while this node is behind. It is short because other nodes wait for this one.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(100);

/// Polling interval while any node is under heavy ingest.
const BUSY_INTERVAL: Duration = Duration::from_millis(200);

/// A node is lagging if it is missing a write that is older than this.
const LAG_THRESHOLD_NS: u64 = 1_000_000_000;

/// A status older than this is stale, and its node is assumed to be down.
const STATUS_TTL_NS: u64 = 3_000_000_000;

/// The computed progress expires this long after polling began, so that a process that was paused does not
/// act on outdated progress when it resumes.
const PROGRESS_TTL_NS: u64 = 4_000_000_000;

/// Polls all nodes and publishes the progress to every core. Runs on core 0 until shutdown. `record_gaps`
/// records writes that a node is missing.
pub(crate) async fn run(cores: Cores, nodes: Rc<dyn Nodes>, meta_store: MetaStore, record_gaps: GapRecorder) {
    let (runtime, local_node) = (cores.runtime().clone(), NodeId(cores.node()));
    let mut tracker = WatermarkTracker {
        local_node,
        startup: Startup {
            timestamp: cores.start_timestamp(),
            last_write_timestamp: cores.replayed_timestamp(),
            monotonic_ns: runtime.monotonic_ns(),
        },
        members: BTreeMap::new(),
        watermark: 0,
        has_received_hints: false,
        has_caught_up: false,
        is_in_minority: false,
        is_behind: false,
    };
    let is_reachable = |node| nodes.state(node) != NodeState::Unreachable;
    let mut next_warning_ns = 0;
    loop {
        let (cluster_meta, polled_ns) = (cores.view().current(), runtime.monotonic_ns());
        if cluster_meta.nodes.len() > 1 {
            let others = cluster_meta.nodes.iter().map(|node| node.id).filter(|node| *node != local_node);
            let requests = others.map(|node| {
                let response = nodes.call(node, RpcMethod::ReplicationStatus, Vec::new(), STATUS_TIMEOUT);
                async move { (node, response.await) }
            });
            for (node, response) in join_all(requests.collect()).await {
                if let Some(Some(status)) =
                    response.ok().and_then(|bytes| decode_exact::<Option<ReplicationStatus>>(&bytes).ok())
                {
                    cores.observe_timestamp(status.clock);
                    tracker.record_status(node, status, runtime.monotonic_ns());
                }
            }
            let cluster_meta = cores.view().current();
            for (node, member) in
                tracker.members.iter().filter(|(node, _)| cluster_meta.node(**node).is_none())
            {
                if let Err(error) =
                    recover_removed_node(&cores, &cluster_meta, *node, member, &record_gaps).await
                {
                    tracing::error!(
                        %node,
                        %error,
                        "failed to recover the pending writes of a removed node; some replicas may be \
                         missing them"
                    );
                }
            }
            if let Some((status, woken)) = local_status_and_woken_nodes(&cores).await {
                woken.into_iter().for_each(|node| tracker.wake(node, runtime.monotonic_ns()));
                tracker.record_status(local_node, status, runtime.monotonic_ns());
            }
            tracker.is_in_minority = tracker
                .detect_minority(&cluster_meta, runtime.monotonic_ns(), |node| nodes.has_stopped(node));
            let progress = tracker.update_progress(&cluster_meta, runtime.monotonic_ns(), is_reachable);
            let unreachable = unreachable_nodes(&cluster_meta, local_node, &*nodes, runtime.monotonic_ns());
            let (has_leader, valid_until_ns) =
                (meta_store.leader() != Leader::Unknown, Some(polled_ns + PROGRESS_TTL_NS));
            publish_progress(&cores, ClusterProgress { has_leader, unreachable, valid_until_ns, ..progress })
                .await;
            for (node, since) in tracker.nodes_to_re_replicate(runtime.monotonic_ns(), is_reachable) {
                let timestamp = cores.next_version().0;
                let is_reachable = node == local_node || is_reachable(node);
                match re_replicate(&cores, node, since).await {
                    Ok(count) => {
                        if count > 0 {
                            tracing::info!(
                                %node,
                                count,
                                "queued hints to re-replicate writes that were in flight when the node \
                                 stopped"
                            );
                        }
                        tracker.record_re_replication(
                            node,
                            count,
                            timestamp,
                            runtime.monotonic_ns(),
                            is_reachable,
                        );
                    }
                    Err(_) if polled_ns < next_warning_ns => {}
                    Err(error) => {
                        next_warning_ns = polled_ns + REPLICATION_WINDOW_NS;
                        tracing::warn!(
                            %node,
                            %error,
                            "failed to re-replicate writes that were in flight when the node stopped; will \
                             retry"
                        );
                    }
                }
            }
        } else if !tracker.members.is_empty() {
            // The last other node was removed.
            (tracker.members, tracker.is_behind) = Default::default();
            publish_progress(
                &cores,
                ClusterProgress {
                    watermark: tracker.watermark,
                    replicated_until: u64::MAX,
                    ..ClusterProgress::default()
                },
            )
            .await;
        }
        match tracker.is_behind {
            true => runtime.sleep(CATCH_UP_INTERVAL).await,
            // A node that is about to flush its cache needs an up-to-date watermark, so that it writes few
            // row versions.
            false if tracker.is_any_node_busy(runtime.monotonic_ns()) => runtime.sleep(BUSY_INTERVAL).await,
            false => runtime.housekeeping_tick().await,
        }
    }
}

/// Queues the writes that `node` coordinated from timestamp `since` as hints for their other owners. Returns
/// the number of batches.
async fn re_replicate(cores: &Cores, node: NodeId, since: u64) -> Result<u64> {
    join_all((0..cores.count()).map(|core| cores.re_replicate(core, node, since)).collect())
        .await
        .into_iter()
        .sum()
}

/// Handles the removal of a node, whose hints are lost. Re-replicates its last writes and records a gap for
/// each node that it still had writes for.
async fn recover_removed_node(
    cores: &Cores,
    meta: &ClusterMeta,
    removed: NodeId,
    member: &Member,
    record_gaps: &GapRecorder,
) -> Result<()> {
    re_replicate(cores, removed, member.replicated_until).await?;
    let Some((status, _)) = &member.status else { return Ok(()) };
    for node in meta.nodes.iter().map(|node| node.id) {
        let Some(since) = status.oldest_missing_on(node).filter(|since| *since < status.replicated_until)
        else {
            continue;
        };
        let replicated = meta.shards_on(node).filter(|(_, shard, _)| shard.owners.len() > 1);
        let gaps = replicated.map(|(group, shard, _)| Gap {
            shard: shard.id,
            group: group.id,
            since,
            until: status.clock,
        });
        record_gaps(node, gaps.collect()).await?;
    }
    Ok(())
}

async fn publish_progress(cores: &Cores, progress: ClusterProgress) {
    let requests =
        (0..cores.count()).map(|core| cores.execute(core, CoreRequest::UpdateProgress(progress.clone())));
    // Errors can be ignored, because the process exits if a core stops.
    let _ = join_all(requests.collect()).await;
}

/// Returns the unreachable peers, each with the monotonic time, in nanoseconds, at which it became
/// unreachable.
fn unreachable_nodes(
    meta: &ClusterMeta,
    local_node: NodeId,
    nodes: &dyn Nodes,
    now_ns: u64,
) -> Vec<(NodeId, u64)> {
    let others = meta.nodes.iter().map(|node| node.id).filter(|node| *node != local_node);
    let downtimes =
        others.map(|node| (node, nodes.unreachable_for(node))).filter(|(_, downtime)| !downtime.is_zero());
    downtimes.map(|(node, downtime)| (node, now_ns.saturating_sub(downtime.as_nanos() as u64))).collect()
}

/// Derives the watermark and the lagging nodes from status reports. Performs no I/O.
struct WatermarkTracker {
    local_node: NodeId,
    startup: Startup,
    members: BTreeMap<NodeId, Member>,
    watermark: u64,
    /// True if this node has received the hints queued for it before startup. It may still be missing the
    /// last writes of a coordinator that stopped.
    has_received_hints: bool,
    /// True once this node has fully caught up after startup.
    has_caught_up: bool,
    is_in_minority: bool,
    is_behind: bool,
}

/// When this node started.
struct Startup {
    /// The HLC timestamp at startup.
    timestamp: u64,
    /// The HLC timestamp of the last write before the restart, or 0 if there is none.
    last_write_timestamp: u64,
    /// The monotonic time at startup.
    monotonic_ns: u64,
}

/// The tracker's state for one node.
#[derive(Clone)]
struct Member {
    /// The latest status and the monotonic time of its arrival.
    status: Option<(ReplicationStatus, u64)>,
    /// The HLC timestamp of the first status received.
    first_timestamp: u64,
    /// The node's writes below this timestamp that reached this node are replicated or hinted. Re-replication
    /// starts here.
    replicated_until: u64,
    /// True if the node is unreachable and the last re-replication found no new writes from it.
    is_dormant: bool,
    /// True if the node has restarted since it reported `replicated_until`.
    has_restarted: bool,
    /// The monotonic time at which to re-replicate the node's writes next, if it is unreachable.
    next_check_ns: u64,
    /// The monotonic time at which the node came back after downtime or a restart. Cleared once it has caught
    /// up.
    recovered_ns: Option<u64>,
}

impl Member {
    /// Returns the node's last reported metadata index, or 0.
    fn index(&self) -> u64 {
        self.status.as_ref().map_or(0, |(status, _)| status.index)
    }

    fn fresh_status(&self, now_ns: u64) -> Option<&ReplicationStatus> {
        self.status
            .as_ref()
            .filter(|(_, received_ns)| now_ns < received_ns + STATUS_TTL_NS)
            .map(|(status, _)| status)
    }
}

impl WatermarkTracker {
    fn new_member(&self) -> Member {
        let window_start = self.startup.last_write_timestamp.saturating_sub(REPLICATION_WINDOW_NS);
        let replicated_until =
            if self.startup.last_write_timestamp > 0 { window_start } else { self.startup.timestamp };
        Member {
            status: None,
            first_timestamp: 0,
            replicated_until,
            is_dormant: false,
            has_restarted: false,
            next_check_ns: self.startup.monotonic_ns + STATUS_TTL_NS,
            recovered_ns: None,
        }
    }

    fn record_status(&mut self, from: NodeId, status: ReplicationStatus, now_ns: u64) {
        let mut member = self.members.get(&from).cloned().unwrap_or_else(|| self.new_member());
        member.has_restarted |= match &member.status {
            Some((previous, _)) => previous.incarnation != status.incarnation,
            // The node may have restarted while this node was down.
            None => status.incarnation > member.replicated_until,
        };
        let was_down = |(previous, received_ns): &(ReplicationStatus, u64)| {
            previous.incarnation != status.incarnation || now_ns > received_ns + STATUS_TTL_NS
        };
        if member.status.as_ref().is_some_and(was_down) {
            member.recovered_ns = Some(now_ns);
        }
        if member.status.is_none() {
            member.first_timestamp = status.clock;
        }
        if !member.has_restarted {
            member.replicated_until = status.replicated_until;
        }
        member.next_check_ns = now_ns + STATUS_TTL_NS;
        member.is_dormant = false;
        member.status = Some((status, now_ns));
        self.members.insert(from, member);
    }

    /// Returns the nodes whose last writes must be re-replicated, each with the timestamp to start from. The
    /// local node is included if it has restarted, for the writes that it coordinated before the restart.
    fn nodes_to_re_replicate(
        &self,
        now_ns: u64,
        is_reachable: impl Fn(NodeId) -> bool,
    ) -> Vec<(NodeId, u64)> {
        let stopped = self.members.iter().filter(|(node, member)| {
            let is_due = !member.is_dormant && now_ns >= member.next_check_ns;
            member.has_restarted || is_due && **node != self.local_node && !is_reachable(**node)
        });
        stopped.map(|(node, member)| (*node, member.replicated_until)).collect()
    }

    /// Records that `count` batches from `node` were re-replicated. `timestamp` is the local HLC timestamp,
    /// which must have been read before the search for those batches began.
    fn record_re_replication(
        &mut self,
        node: NodeId,
        count: u64,
        timestamp: u64,
        now_ns: u64,
        is_reachable: bool,
    ) {
        let Some(member) = self.members.get_mut(&node) else { return };
        member.has_restarted = false;
        member.next_check_ns = now_ns + REPLICATION_WINDOW_NS;
        member.replicated_until = match &member.status {
            Some((status, _)) if is_reachable => status.replicated_until,
            // An unreachable node may still be sending writes, so later ones must be checked again.
            _ => timestamp,
        };
        member.is_dormant = !is_reachable && count == 0;
    }

    /// Resumes re-replication checks for a dormant node from which new writes have arrived.
    fn wake(&mut self, node: NodeId, now_ns: u64) {
        if let Some(member) = self.members.get_mut(&node) {
            (member.is_dormant, member.next_check_ns) = (false, now_ns + STATUS_TTL_NS);
        }
    }

    /// Advances the watermark, updates the catch-up state, and returns the progress to publish to the cores.
    fn update_progress(
        &mut self,
        meta: &ClusterMeta,
        now_ns: u64,
        is_reachable: impl Fn(NodeId) -> bool,
    ) -> ClusterProgress {
        self.members.retain(|node, _| meta.node(*node).is_some());
        for node in &meta.nodes {
            if !self.members.contains_key(&node.id) {
                let member = self.new_member();
                self.members.insert(node.id, member);
            }
        }
        let received_until = self.received_until(meta).unwrap_or(0);
        // A lagging node may have to fetch its missing writes from this node, with their versions.
        let missing = self.statuses().flat_map(|status| {
            status.pending.iter().map(|(_, timestamp)| *timestamp).chain(status.gaps.retain_versions_since)
        });
        let ceilings = self.statuses().map(|status| status.ceiling);
        self.watermark = self.watermark.max(missing.chain(ceilings).fold(received_until, u64::min));
        if !self.has_caught_up {
            let is_absent = |node| !is_reachable(node) && now_ns >= self.startup.monotonic_ns + STATUS_TTL_NS;
            let mut others = self.members.iter().filter(|(node, _)| **node != self.local_node);
            let all_have_reported = others.all(|(node, member)| member.status.is_some() || is_absent(*node));
            self.has_received_hints =
                all_have_reported && self.is_meta_current(meta) && self.has_received_backlog();
            self.has_caught_up = self.has_received_hints && self.all_have_re_replicated();
        }
        let lagging: Vec<NodeId> =
            self.members.keys().copied().filter(|node| self.is_lagging(*node)).collect();
        let is_lagging = |node: &NodeId| {
            lagging.contains(node)
                || meta.missed_delete(*node).is_some()
                || self.fresh_statuses(now_ns).any(|status| status.lagging.contains(node))
        };
        let mut behind: Vec<NodeId> = self.members.keys().copied().filter(is_lagging).collect();
        self.is_behind = !self.has_caught_up || self.is_in_minority || behind.contains(&self.local_node);
        behind.retain(|node| *node != self.local_node);
        if self.is_behind {
            behind.push(self.local_node);
        }
        for (node, member) in &mut self.members {
            // A node that has just recovered may appear up to date only because its backlog was not reported
            // yet.
            let has_just_recovered = member.recovered_ns.is_some_and(|since| now_ns < since + STATUS_TTL_NS);
            if !has_just_recovered && !behind.contains(node) {
                member.recovered_ns = None;
            }
        }
        let recovered = self.members.iter().filter(|(_, member)| member.recovered_ns.is_some());
        let mut recovering: Vec<NodeId> = recovered.map(|(node, _)| *node).collect();
        if !self.has_received_hints {
            recovering.push(self.local_node);
        }
        let coordinators =
            self.members.iter().filter(|(node, member)| **node != self.local_node || member.has_restarted);
        let (dormant, coordinators): (Vec<_>, Vec<_>) =
            coordinators.partition(|(_, member)| member.is_dormant);
        let replicated_until =
            coordinators.iter().map(|(_, member)| member.replicated_until).min().unwrap_or(u64::MAX);
        let reachable =
            self.members.iter().filter(|(node, _)| **node == self.local_node || is_reachable(**node));
        let reachable_applied_index = reachable.map(|(_, member)| member.index()).min().unwrap_or(0);
        let statuses =
            self.members.iter().filter_map(|(node, member)| Some((*node, &member.status.as_ref()?.0)));
        let missing = |node: &NodeId| {
            Some((*node, self.statuses().filter_map(|status| status.oldest_missing_on(*node)).min()?))
        };
        let lagging = lagging.iter().filter_map(missing).collect();
        ClusterProgress {
            watermark: self.watermark,
            behind,
            recovering,
            oldest_missing: lagging,
            replicated_until,
            dormant: dormant.iter().map(|(node, member)| (**node, member.replicated_until)).collect(),
            reachable_applied_index,
            min_applied_index: self.members.values().map(Member::index).min().unwrap_or(0),
            newest_index: self.statuses().map(|status| status.index).max().unwrap_or(0),
            is_in_minority: self.is_in_minority,
            arrived_until: received_until,
            arrived_by_node: statuses.map(|(node, status)| (node, status.received_until)).collect(),
            ..ClusterProgress::default()
        }
    }

    fn statuses(&self) -> impl Iterator<Item = &ReplicationStatus> {
        self.members.values().filter_map(|member| member.status.as_ref().map(|(status, _)| status))
    }

    /// Returns the statuses that were received within `STATUS_TTL_NS`.
    fn fresh_statuses(&self, now_ns: u64) -> impl Iterator<Item = &ReplicationStatus> {
        self.members.values().filter_map(move |member| member.fresh_status(now_ns))
    }

    fn is_any_node_busy(&self, now_ns: u64) -> bool {
        self.fresh_statuses(now_ns).any(|status| status.is_busy)
    }

    /// Returns true if at least half of all nodes may be running but have sent no recent status.
    fn detect_minority(&self, meta: &ClusterMeta, now_ns: u64, has_stopped: impl Fn(NodeId) -> bool) -> bool {
        let has_reported =
            |node| self.members.get(&node).and_then(|member| member.fresh_status(now_ns)).is_some();
        let is_unaccounted_for = |node: &NodeId| !has_reported(*node) && !has_stopped(*node);
        let others = meta.nodes.iter().map(|node| node.id).filter(|node| *node != self.local_node);
        2 * others.filter(is_unaccounted_for).count() >= meta.nodes.len()
    }

    /// Returns true if the local metadata is at least as new as that of every node that has reported.
    fn is_meta_current(&self, meta: &ClusterMeta) -> bool {
        self.statuses().all(|status| status.index <= meta.index)
    }

    /// Returns true if any status shows `node` missing a write older than `LAG_THRESHOLD_NS`.
    fn is_lagging(&self, node: NodeId) -> bool {
        let shows_lag = |status: &ReplicationStatus| {
            status.oldest_missing_on(node).is_some_and(|since| since + LAG_THRESHOLD_NS < status.clock)
        };
        self.statuses().any(shows_lag)
    }

    /// Returns the HLC timestamp of each peer's first status, together with its latest status.
    fn peer_statuses(&self) -> impl Iterator<Item = (u64, &ReplicationStatus)> {
        let others = self.members.iter().filter(|(node, _)| **node != self.local_node);
        others.filter_map(|(_, member)| Some((member.first_timestamp, &member.status.as_ref()?.0)))
    }

    /// Returns true if this node has received everything that was pending for it when each peer first
    /// reported.
    fn has_received_backlog(&self) -> bool {
        self.peer_statuses().all(|(first_timestamp, status)| {
            status.oldest_missing_on(self.local_node).is_none_or(|since| since >= first_timestamp)
        })
    }

    /// Returns true if all peers have re-replicated the writes of coordinators that stopped before this node
    /// started.
    fn all_have_re_replicated(&self) -> bool {
        self.peer_statuses().all(|(_, status)| status.others_replicated_until >= self.startup.timestamp)
    }

    /// Returns the timestamp below which this node has received every write and delete that peers send to it,
    /// directly or as hints. Returns `None` if a node has not reported yet or the local metadata is stale.
    fn received_until(&self, meta: &ClusterMeta) -> Option<u64> {
        if !self.is_meta_current(meta) {
            return None;
        }
        let deletes =
            meta.pending_deletes.iter().filter(|delete| delete.remaining.contains(&self.local_node));
        let mut received_until = deletes.map(|delete| delete.version.0).min().unwrap_or(u64::MAX);
        for (node, member) in &self.members {
            let (status, _) = member.status.as_ref()?;
            let others_replicated_until =
                if *node == self.local_node { u64::MAX } else { status.others_replicated_until };
            let pending = status.oldest_pending_for(self.local_node).unwrap_or(u64::MAX);
            received_until = received_until.min(status.clock).min(others_replicated_until).min(pending);
        }
        Some(received_until)
    }
}

#[cfg(test)]
mod tests;
