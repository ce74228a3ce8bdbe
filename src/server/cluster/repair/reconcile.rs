//! Drives the replication [`Tracker`]: polls every node for its status, publishes the resulting progress to
//! the cores, and runs the repairs that the tracker asks for.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::{or, yield_now};
use tidemark_engine::data::{NodeId, ShardId, ShardRef};
use tidemark_engine::task::join::join_all;
use tidemark_engine::task::notify::Signal;
use tidemark_meta::{ClusterMeta, Command, LossCause};
use tidemark_runtime::{PlainError, Priority};

use super::anti_entropy::AntiEntropy;
use super::joins::{Joins, is_joining};
use super::transfer;
use crate::cluster::Nodes;
use crate::cluster::health::names::node_name;
use crate::cluster::replication::status::{ReplicationStatus, local_status, peer_status};
use crate::cluster::replication::tracker::{Plan, RebuildCause, Repair, Tracker};
use crate::cores::{ClusterProgress, CoreRequest, Cores, placement};

/// How long a step waits for statuses. Later ones are used by the next step, so that a node that hangs does
/// not delay the comparison with the others.
const STATUS_WAIT_MAX: Duration = Duration::from_millis(250);

/// The interval between steps while a replica is catching up or a node is under heavy ingest.
const URGENT_INTERVAL: Duration = Duration::from_millis(100);

/// The number of replicas to evaluate without yielding.
const REPLICAS_PER_YIELD: usize = 128;

/// The results of the tasks that run between steps.
#[derive(Default)]
struct Inbox {
    /// Each response with its node, and the times at which it was requested and received.
    statuses: RefCell<Vec<(NodeId, Option<ReplicationStatus>, u64, u64)>>,
    status_arrived: Signal,
    /// Each finished repair with whether it succeeded.
    repairs: RefCell<Vec<(ShardId, bool)>>,
    repair_finished: Signal,
    /// Each shard with an owner that cannot supply the rows that are unreadable here.
    exhausted_sources: RefCell<Vec<(ShardId, NodeId)>>,
}

struct Reconciler {
    cores: Cores,
    nodes: Rc<dyn Nodes>,
    tracker: Tracker,
    anti_entropy: AntiEntropy,
    inbox: Rc<Inbox>,
    joins: Rc<Joins>,
    /// The peers whose status has been requested but not recorded.
    polled: BTreeSet<NodeId>,
}

/// Runs on core 0 until shutdown. `move_rate` is in bytes per second, and 0 means no limit.
pub(crate) async fn run(cores: Cores, nodes: Rc<dyn Nodes>, move_rate: u64) {
    let (runtime, tracker) = (cores.runtime().clone(), Tracker::new(NodeId(cores.node())));
    let (inbox, anti_entropy) = (Rc::<Inbox>::default(), AntiEntropy::new(cores.clone(), Rc::clone(&nodes)));
    let mut reconciler = Reconciler {
        joins: Joins::new(cores.clone(), Rc::clone(&nodes), move_rate),
        cores,
        nodes,
        tracker,
        anti_entropy,
        inbox: Rc::clone(&inbox),
        polled: BTreeSet::new(),
    };
    loop {
        let meta = reconciler.cores.view().current();
        if meta.nodes.len() < 2 {
            reconciler.publish(ClusterProgress::default()).await;
            let view = reconciler.cores.view();
            while view.current().nodes.len() < 2 {
                let next_index = view.current().index + 1;
                view.wait_for_index(next_index).await;
            }
            continue;
        }
        let is_urgent = reconciler.step(&meta).await;
        let interval = async {
            match is_urgent {
                true => runtime.sleep(URGENT_INTERVAL).await,
                false => runtime.housekeeping_tick().await,
            }
        };
        // Reads wait for the next step once new metadata has made the progress expire.
        let unconfirmed_index = reconciler.cores.cluster_progress().unconfirmed_index;
        let expired = async {
            match unconfirmed_index {
                Some(_) => reconciler.cores.view().wait_for_index(meta.index + 1).await,
                None => std::future::pending().await,
            }
        };
        let repair_finished = inbox.repair_finished.until(|| !inbox.repairs.borrow().is_empty());
        or(or(interval, expired), repair_finished).await;
    }
}

impl Reconciler {
    fn now_ns(&self) -> u64 {
        self.cores.runtime().monotonic_ns()
    }

    /// Returns whether the next step is urgent.
    async fn step(&mut self, meta: &ClusterMeta) -> bool {
        self.poll_peers(meta).await;
        for (shard, has_succeeded) in self.inbox.repairs.take().into_iter().chain(self.joins.take_results()) {
            self.tracker.finish_repair(shard, has_succeeded, self.now_ns());
        }
        for (shard, source) in self.inbox.exhausted_sources.take() {
            self.tracker.exhaust_source(shard, source);
        }
        for (shard, request) in self.cores.repair_requests().take() {
            self.tracker.request_repair(shard, request);
        }
        // The local state goes last, so that it includes the writes that were in flight when peers reported.
        if !self.poll_local().await {
            return true;
        }
        if self.cores.has_lease() {
            self.tracker.record_lease();
        }
        self.tracker.record_hints(self.nodes.hints_arrived_ns());
        let meta = self.cores.view().current();
        let mut evaluation = self.tracker.begin_step(&meta, self.now_ns());
        while self.tracker.evaluate(&mut evaluation, REPLICAS_PER_YIELD) {
            yield_now().await;
        }
        let Plan { progress, advances, repairs, activity, rolled_back, is_urgent } =
            self.tracker.finish_step(evaluation);
        for node in rolled_back {
            tracing::warn!(
                node = node_name(&meta, node),
                "a node has restarted without writes that it had stored; see SHOW LOSS"
            );
            let shards = meta.shards_on(node).map(|(_, shard, _)| shard.id).collect();
            self.cores.report_loss(node, LossCause::RolledBack, shards);
        }
        let mut progress = ClusterProgress { unreachable: self.unreachable(&meta), ..progress };
        progress.record_contacts(&self.cores.cluster_progress(), self.nodes.local_id(), self.now_ns());
        self.publish(progress).await;
        let mut by_core = vec![Vec::new(); self.cores.count()];
        for (shard, owner, advance) in advances {
            by_core[placement::core_of(owner.slot, self.cores.count())].push((shard, advance));
        }
        let requests = by_core.into_iter().enumerate().filter(|(_, advances)| !advances.is_empty());
        let requests = requests
            .map(|(core, advances)| self.cores.execute(core, CoreRequest::AdvanceWatermarks(advances)));
        // Errors can be ignored, because the process exits if a core stops.
        let _ = join_all(requests.collect()).await;
        self.start_repairs(repairs).await;
        self.anti_entropy.step(activity);
        is_urgent
    }

    async fn poll_peers(&mut self, meta: &ClusterMeta) {
        self.record_statuses();
        let peers = meta.nodes.iter().map(|node| node.id).filter(|node| *node != self.nodes.local_id());
        let peers: Vec<NodeId> = peers.filter(|node| self.polled.insert(*node)).collect();
        for &node in &peers {
            let (cores, nodes, inbox) = (self.cores.clone(), Rc::clone(&self.nodes), Rc::clone(&self.inbox));
            let (request, requested_ns) = (self.tracker.request_for(node), self.now_ns());
            self.cores.runtime().spawn(Priority::Control, async move {
                let status = peer_status(&cores, &*nodes, node, &request).await;
                inbox.statuses.borrow_mut().push((
                    node,
                    status,
                    requested_ns,
                    cores.runtime().monotonic_ns(),
                ));
                inbox.status_arrived.raise();
            });
        }
        let has_responded =
            |node: &NodeId| self.inbox.statuses.borrow().iter().any(|(from, ..)| from == node);
        let all_responded = self.inbox.status_arrived.until(|| peers.iter().all(has_responded));
        self.cores.runtime().timeout(STATUS_WAIT_MAX, all_responded).await;
        self.record_statuses();
    }

    fn record_statuses(&mut self) {
        for (node, status, requested_ns, received_ns) in self.inbox.statuses.take() {
            self.polled.remove(&node);
            self.tracker.record(node, status, requested_ns, received_ns);
        }
    }

    /// Records this node's complete status. Returns false if the node is still starting.
    async fn poll_local(&mut self) -> bool {
        let node = NodeId(self.cores.node());
        loop {
            let (request, requested_ns) = (self.tracker.request_for(node), self.now_ns());
            let Some(status) = local_status(&self.cores, node, &request).await else { return false };
            let is_complete = status.is_complete;
            self.tracker.record(node, Some(status), requested_ns, self.now_ns());
            if is_complete {
                return true;
            }
            yield_now().await;
        }
    }

    async fn publish(&self, progress: ClusterProgress) {
        let update = |core| self.cores.execute(core, CoreRequest::UpdateProgress(Box::new(progress.clone())));
        // Errors can be ignored, because the process exits if a core stops.
        let _ = join_all((0..self.cores.count()).map(update).collect()).await;
    }

    /// Returns the unreachable peers, each with the monotonic time at which it became unreachable.
    fn unreachable(&self, meta: &ClusterMeta) -> Vec<(NodeId, u64)> {
        let peers = meta.nodes.iter().map(|node| node.id).filter(|node| *node != self.nodes.local_id());
        let downtimes = peers.map(|node| (node, self.nodes.unreachable_for(node)));
        let downtimes = downtimes.filter(|(_, downtime)| !downtime.is_zero());
        downtimes.map(|(node, time)| (node, self.now_ns().saturating_sub(time.as_nanos() as u64))).collect()
    }

    async fn start_repairs(&self, repairs: Vec<(ShardRef, Repair)>) {
        let mut joined = Vec::new();
        for repairs in repairs.chunks(REPLICAS_PER_YIELD) {
            for &(shard, repair) in repairs {
                match repair {
                    Repair::Rebuild(source, RebuildCause::Joining) => self.joins.enqueue(shard, source),
                    Repair::FinishJoining(epoch) => joined.push((shard.group, shard.shard, epoch)),
                    _ => self.spawn_repair(shard, repair),
                }
            }
            yield_now().await;
        }
        self.joins.start_copies();
        self.joins.finish(joined);
    }

    fn spawn_repair(&self, shard: ShardRef, repair: Repair) {
        let (cores, nodes, inbox) = (self.cores.clone(), Rc::clone(&self.nodes), Rc::clone(&self.inbox));
        self.cores.runtime().spawn(Priority::Background, async move {
            let result = run_repair(&cores, &*nodes, &inbox, shard, repair).await;
            if let Err(reason) = &result {
                tracing::warn!(
                    shard = shard.shard.0,
                    reason = reason.to_string(),
                    "failed to repair a replica; will retry"
                );
            }
            inbox.repairs.borrow_mut().push((shard.shard, result.is_ok()));
            inbox.repair_finished.raise();
        });
    }
}

async fn run_repair(
    cores: &Cores,
    nodes: &dyn Nodes,
    inbox: &Inbox,
    shard: ShardRef,
    repair: Repair,
) -> Result<(), PlainError> {
    let (source, cause) = match repair {
        Repair::CatchUp(source) => (source, None),
        Repair::Rebuild(source, cause) => (source, Some(cause)),
        Repair::Merge(source) => {
            match transfer::merge(cores, nodes, shard, source).await? {
                true => tracing::warn!(shard = shard.shard.0, %source, "merged a replica with another one"),
                false => inbox.exhausted_sources.borrow_mut().push((shard.shard, source)),
            }
            return Ok(());
        }
        Repair::ReportLoss => {
            tracing::error!(
                shard = shard.shard.0,
                "no single replica can supply the rows of a corrupt file; some may be lost, see SHOW LOSS"
            );
            let (node, now) = (nodes.local_id(), cores.runtime().wall_ns());
            let command =
                Command::ReportLoss { node, cause: LossCause::CorruptFile, shards: vec![shard.shard], now };
            return cores.propose(command).await.map(drop).map_err(PlainError::new);
        }
        Repair::Salvage(donor) => {
            transfer::salvage(cores, nodes, shard, donor).await?;
            tracing::error!(
                shard = shard.shard.0,
                "gave up any rows that no replica can read; the corrupt files are in quarantine/ in data.dir"
            );
            return Ok(());
        }
        Repair::FinishJoining(_) => unreachable!("BUG: joining replicas finish in batches"),
    };
    let transfer::Installed { bytes, is_whole } =
        transfer::fetch(cores, nodes, shard, source, cause.is_some()).await?;
    match cause {
        // A joining replica has acknowledged nothing, and may have data from an earlier time as an owner.
        _ if is_joining(cores, shard) => {}
        // The others may have removed this owner, and raised their watermarks without it.
        _ if is_replaced(cores, shard) => {}
        // Whatever rolled back this replica has probably affected the others too. Those whose peers have
        // lost the same writes would never show it.
        None if is_whole => report_rollback(cores, |_| true),
        Some(RebuildCause::Diverged) => report_rollback(cores, |other| other == shard.shard),
        _ => {}
    }
    let shard = shard.shard.0;
    let reason = match cause {
        None if !is_whole => {
            tracing::info!(shard, %source, bytes, "fetched missing writes from another replica");
            return Ok(());
        }
        Some(RebuildCause::Joining) => unreachable!("BUG: new replicas are copied from their queue"),
        None => "it had lost writes, as after a rollback or a corrupt WAL",
        Some(RebuildCause::Corrupt) => "it had a corrupt file",
        Some(RebuildCause::Diverged) => "one of the two had a write that the other could no longer accept",
        Some(RebuildCause::Outvoted) => "its content differed from that of the majority",
        Some(RebuildCause::MissingImport) => "it lacked imported data",
    };
    tracing::warn!(shard, %source, bytes, reason, "rebuilt a replica that differed from another one");
    Ok(())
}

/// Returns whether this node's replica only waits to be removed, or has been.
fn is_replaced(cores: &Cores, shard: ShardRef) -> bool {
    let (node, meta) = (NodeId(cores.node()), cores.view().current());
    let info = meta.live_group(shard.group).and_then(|group| group.shard(shard.shard));
    info.is_some_and(|info| !info.has_replica_on(node) || info.replaced_owners().any(|owner| owner == node))
}

/// Reports that the local replicas that match `is_affected` may have lost writes that only they had.
/// Skips those that a report already lists, as after a lost WAL.
fn report_rollback(cores: &Cores, is_affected: impl Fn(ShardId) -> bool) {
    use LossCause::{CorruptWal, LostDataDirectory, LostWal};
    let (node, meta) = (NodeId(cores.node()), cores.view().current());
    let reports = meta.losses.reports.iter().filter(|report| report.node == node);
    let reports = reports.filter(|report| matches!(report.cause, CorruptWal | LostDataDirectory | LostWal));
    let listed: BTreeSet<ShardId> = reports.flat_map(|report| &report.shards).map(|lost| lost.id).collect();
    let shards = meta.shards_on(node).map(|(_, shard, _)| shard.id);
    let shards: Vec<ShardId> =
        shards.filter(|shard| is_affected(*shard) && !listed.contains(shard)).collect();
    if !shards.is_empty() {
        cores.report_loss(node, LossCause::RolledBack, shards);
    }
}
