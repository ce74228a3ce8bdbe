//! Anti-entropy: finds replicas whose content differs although their coverage does not show it, and has them
//! repaired. See docs/internals/replication.md.
//!
//! One owner of each shard *checks* it: it collects a digest per time range from every replica. [`schedule`]
//! decides when, and [`compare`] what follows from the digests. The replication tracker of each node runs the
//! repairs, so that only one runs per replica.

mod compare;
mod schedule;

use std::cell::RefCell;
use std::rc::Rc;

use tidemark_engine::model::binary::decode_prefix;
use tidemark_engine::model::{NodeId, ShardRef};
use tidemark_engine::store::Digest;
use tidemark_engine::task::join::join_all;
use tidemark_meta::{ClusterMeta, ShardInfo};
use tidemark_runtime::Priority;

use self::compare::{History, Outcome};
use self::schedule::Schedule;
use super::shard_files::{ShardFilesOp, call_replica};
use crate::cluster::replication::tracker::ReplicaActivity;
use crate::cluster::{NodeState, Nodes};
use crate::cores::{Cores, RepairRequest};

/// Runs the checks of one node, on core 0.
#[derive(Clone)]
pub(super) struct AntiEntropy {
    cores: Cores,
    nodes: Rc<dyn Nodes>,
    schedule: Rc<RefCell<Schedule>>,
}

impl AntiEntropy {
    pub(super) fn new(cores: Cores, nodes: Rc<dyn Nodes>) -> Self {
        Self { cores, nodes, schedule: Rc::default() }
    }

    /// Takes note of the replicas that may have changed, and starts a check if one is due.
    pub(super) fn step(&self, replicas: Vec<ReplicaActivity>) {
        let (runtime, mut schedule) = (self.cores.runtime(), self.schedule.borrow_mut());
        let (now_ns, wall_ns) = (runtime.monotonic_ns(), runtime.wall_ns());
        replicas.into_iter().for_each(|replica| schedule.observe(replica, now_ns, wall_ns));
        let Some(mut check) = schedule.start_check(now_ns) else { return };
        let this = self.clone();
        runtime.spawn(Priority::Background, async move {
            let outcome = this.check(check.shard, &mut check.history).await;
            let now_ns = this.cores.runtime().monotonic_ns();
            this.schedule.borrow_mut().finish_check(check, outcome.as_ref(), now_ns);
        });
    }

    /// Returns `None` if this node no longer checks the shard.
    async fn check(&self, shard: ShardRef, history: &mut History) -> Option<Outcome> {
        let info = self.checked_shard(shard)?;
        if !self.is_comparable(&info) {
            return Some(Outcome::Postponed);
        }
        let digests = info
            .owners
            .iter()
            .map(|owner| async move { Some((owner.node, self.fetch_digest(shard, owner.node).await?)) });
        let digests: Option<Vec<_>> = join_all(digests.collect()).await.into_iter().collect();
        let Some(digests) = digests.filter(|_| self.is_comparable(&info)) else {
            return Some(Outcome::Postponed);
        };
        if self.checked_shard(shard)? != info {
            return Some(Outcome::Postponed);
        }
        let outcome = history.compare(digests);
        if let Outcome::Different(repairs) = &outcome {
            for (node, request) in repairs {
                self.request_repair(shard, *node, *request).await;
            }
        }
        Some(outcome)
    }

    fn checked_shard(&self, shard: ShardRef) -> Option<ShardInfo> {
        let meta = self.cores.view().current();
        let info = meta.live_group(shard.group)?.shard(shard.shard)?;
        (info.checker() == Some(self.nodes.local_id())).then(|| info.clone())
    }

    /// Returns whether all owners are reachable and current, and have applied all deletes.
    fn is_comparable(&self, info: &ShardInfo) -> bool {
        let (meta, progress) = (self.cores.view().current(), self.cores.cluster_progress());
        let is_ready = |node: NodeId| {
            (node == self.nodes.local_id() || self.nodes.state(node) != NodeState::Unreachable)
                && progress.replica_staleness(node, info) == 0
                && !has_pending_delete(&meta, node)
        };
        !info.is_moving() && info.owners.iter().all(|owner| is_ready(owner.node))
    }

    /// Returns `None` if a request fails. A replica that finds corruption has it repaired by itself.
    async fn fetch_digest(&self, shard: ShardRef, owner: NodeId) -> Option<Digest> {
        let mut digest = self.fetch_part(shard, owner, Vec::new()).await?;
        while let Some(key) = digest.next_key.take() {
            digest.append(self.fetch_part(shard, owner, key).await?);
        }
        Some(digest)
    }

    async fn fetch_part(&self, shard: ShardRef, owner: NodeId, first_key: Vec<u8>) -> Option<Digest> {
        loop {
            let op = ShardFilesOp::Digest(first_key.clone());
            let response = call_replica(&self.cores, &*self.nodes, owner, shard, op).await.ok()?;
            if let Some(part) = decode_prefix::<Option<Digest>>(&response).ok()? {
                return Some(part);
            }
        }
    }

    async fn request_repair(&self, shard: ShardRef, node: NodeId, request: RepairRequest) {
        let (id, RepairRequest { source, ranges, is_outvoted }) = (shard.shard.0, request);
        match is_outvoted {
            true => tracing::warn!(
                shard = id, %node, %source, ranges,
                "a replica differs from the majority; rebuilding it"
            ),
            false => tracing::error!(
                shard = id, %node, %source, ranges,
                "replicas differ and none is known to be right; keeping the points of all, so check the \
                 shard for old values and deleted points"
            ),
        }
        // If the request is lost, the next checks find the difference again.
        let op = ShardFilesOp::RequestRepair(request);
        let _ = call_replica(&self.cores, &*self.nodes, node, shard, op).await;
    }
}

fn has_pending_delete(meta: &ClusterMeta, node: NodeId) -> bool {
    meta.pending_deletes.iter().any(|delete| delete.remaining.contains(&node))
}
