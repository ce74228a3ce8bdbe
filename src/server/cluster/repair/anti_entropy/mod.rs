//! Anti-entropy: finds replicas whose content differs although their coverage does not show it, and has them
//! repaired. See docs/internals/replication.md.
//!
//! One owner of each shard *checks* it: it collects a digest per time range from every replica. [`schedule`]
//! decides when, and [`compare`] what follows from the digests. The replication tracker of each node runs the
//! repairs, so that only one runs per replica. [`on_demand`] checks shards at once, from any node.

mod compare;
pub mod on_demand;
pub(crate) mod replicas;
mod schedule;
mod verification;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use tidemark_engine::data::binary::decode_prefix;
use tidemark_engine::data::{NodeId, ShardRef};
use tidemark_engine::store::Digest;
use tidemark_engine::task::join::join_all;
use tidemark_meta::ClusterMeta;
use tidemark_runtime::Priority;

use self::compare::{History, Outcome};
use self::replicas::Replicas;
use self::schedule::Schedule;
use super::shard_files::{ShardFilesOp, call_replica};
use crate::cluster::Nodes;
use crate::cluster::replication::tracker::ReplicaActivity;
use crate::cores::Cores;

/// Runs the checks of one node, on core 0.
#[derive(Clone)]
pub(super) struct AntiEntropy {
    cores: Cores,
    nodes: Rc<dyn Nodes>,
    schedule: Rc<RefCell<Schedule>>,
    /// The metadata of the previous step.
    meta: RefCell<Arc<ClusterMeta>>,
}

impl AntiEntropy {
    pub(super) fn new(cores: Cores, nodes: Rc<dyn Nodes>) -> Self {
        Self { meta: cores.view().current().into(), cores, nodes, schedule: Rc::default() }
    }

    /// Takes note of the replicas that may have changed, and starts a check if one is due.
    pub(super) fn step(&self, replicas: Vec<ReplicaActivity>) {
        let (runtime, mut schedule) = (self.cores.runtime(), self.schedule.borrow_mut());
        let (now_ns, wall_ns) = (runtime.monotonic_ns(), runtime.wall_ns());
        replicas.into_iter().for_each(|replica| schedule.observe(replica, now_ns, wall_ns));
        let meta = self.cores.view().current();
        let previous = self.meta.replace(Arc::clone(&meta));
        for dropped in meta.shards_changed_since(&previous).iter().filter(|change| change.new.is_none()) {
            schedule.forget(dropped.id);
        }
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
        let replicas = Replicas { cores: &self.cores, nodes: Some(&*self.nodes), shard };
        let checked_shard = || replicas.info().filter(|info| info.checker() == Some(self.nodes.local_id()));
        let info = checked_shard()?;
        if replicas.obstacle(&info).is_some() {
            return Some(Outcome::Postponed);
        }
        let digests = info
            .owners
            .iter()
            .map(|owner| async move { Some((owner.node, self.fetch_digest(shard, owner.node).await?)) });
        let digests: Option<Vec<_>> = join_all(digests.collect()).await.into_iter().collect();
        let Some(digests) = digests.filter(|_| replicas.obstacle(&info).is_none()) else {
            return Some(Outcome::Postponed);
        };
        if checked_shard()? != info {
            return Some(Outcome::Postponed);
        }
        Some(replicas.compare(&info, history, digests).await.unwrap_or(Outcome::Postponed))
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
}
