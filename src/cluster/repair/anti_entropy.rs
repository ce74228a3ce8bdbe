//! Anti-entropy: detects and repairs divergence that remains after hinted handoff and gap repair (which
//! fetches writes whose hints were dropped).
//!
//! Shards are checked one at a time, and only if they are historical (their time range is in the past) and
//! fully compacted. The shard's first owner collects a digest from every replica, including its own. If two
//! consecutive rounds show the same mismatch, it merges each differing replica's data into its own without
//! overwriting existing points, so no point is lost. The owners of the differing replicas then drop them and
//! copy the merged replica.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::compact::manifest::Manifest;
use tidemark_engine::model::binary::decode_exact;
use tidemark_engine::model::{NodeId, ShardId, ShardRef};
use tidemark_engine::store::ShardDigest;
use tidemark_meta::{ClusterMeta, Command};

use super::shard_files::{ShardFilesOp, call_owner, local_core};
use super::transfer::SourceReplica;
use crate::cluster::{NodeState, Nodes};
use crate::cores::{Cores, DigestStatus, FileRequest};

/// Interval between digest requests.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Time until a shard is checked again after a completed comparison, and after a postponed one.
const RECHECK_INTERVAL_NS: u64 = 7 * 86_400 * 1_000_000_000;
const RETRY_INTERVAL_NS: u64 = 3_600 * 1_000_000_000;

/// The state of the comparison in progress.
struct Comparison {
    shard: ShardRef,
    /// The metadata index of the shard's last ownership change. If it changes, the comparison is abandoned.
    epoch: u64,
    owners: Vec<NodeId>,
    digests: BTreeMap<NodeId, ShardDigest>,
    /// The digests of the previous round, if they differed.
    previous_mismatch: Option<BTreeMap<NodeId, ShardDigest>>,
}

/// Runs anti-entropy on core 0 of every node until shutdown.
pub(crate) async fn run(cores: Cores, nodes: Rc<dyn Nodes>) {
    let runtime = cores.runtime().clone();
    // The earliest time at which each shard is checked again.
    let mut next_check_ns: BTreeMap<ShardId, u64> = BTreeMap::new();
    let mut current: Option<Comparison> = None;
    loop {
        runtime.sleep(POLL_INTERVAL).await;
        let (meta, now_ns) = (cores.view().current(), runtime.monotonic_ns());
        if meta.nodes.len() < 2 {
            continue;
        }
        next_check_ns.retain(|_, next_check_ns| *next_check_ns > now_ns);
        let local_node = NodeId(cores.node());
        let is_reachable = |node: NodeId| node == local_node || nodes.state(node) != NodeState::Unreachable;
        current = current
            .filter(|comparison| {
                comparison.is_valid(&meta) && comparison.owners.iter().all(|owner| is_reachable(*owner))
            })
            .or_else(|| {
                next_comparison(&meta, local_node, runtime.wall_ns(), is_reachable, |shard| {
                    !next_check_ns.contains_key(&shard)
                })
            });
        let Some(comparison) = &mut current else { continue };
        let delay_ns = match comparison.advance(&cores, &*nodes).await {
            ComparisonStatus::InProgress => continue,
            ComparisonStatus::Postponed => RETRY_INTERVAL_NS,
            ComparisonStatus::Done => RECHECK_INTERVAL_NS,
        };
        next_check_ns.insert(comparison.shard.shard, now_ns + delay_ns);
        current = None;
    }
}

/// Picks a historical shard that is due for a check, is not being moved, has this node as its first owner,
/// and has only reachable replicas.
fn next_comparison(
    meta: &ClusterMeta,
    local_node: NodeId,
    now: i64,
    is_reachable: impl Fn(NodeId) -> bool,
    is_due: impl Fn(ShardId) -> bool,
) -> Option<Comparison> {
    let historical = meta.live_shards().filter(|(group, _)| group.is_historical(now));
    let (group, shard) = historical
        .filter(|(_, shard)| {
            shard.owners.len() > 1 && shard.owners[0].node == local_node && !shard.is_moving()
        })
        .find(|(_, shard)| is_due(shard.id) && shard.serving_replicas().all(&is_reachable))?;
    Some(Comparison {
        shard: ShardRef { shard: shard.id, group: group.id },
        epoch: shard.epoch,
        owners: shard.serving_replicas().collect(),
        digests: BTreeMap::new(),
        previous_mismatch: None,
    })
}

enum ComparisonStatus {
    InProgress,
    /// A replica is still compacting or is unavailable, or the repair failed.
    Postponed,
    Done,
}

impl Comparison {
    /// Returns true if the shard still exists and its owners have not changed since the comparison began.
    fn is_valid(&self, meta: &ClusterMeta) -> bool {
        let shard = meta.live_group(self.shard.group).and_then(|group| group.shard(self.shard.shard));
        shard.is_some_and(|shard| shard.epoch == self.epoch)
    }

    /// Requests the missing digests. Once all have arrived, compares them and repairs a confirmed mismatch.
    async fn advance(&mut self, cores: &Cores, nodes: &dyn Nodes) -> ComparisonStatus {
        for owner in
            self.owners.iter().filter(|owner| !self.digests.contains_key(owner)).copied().collect::<Vec<_>>()
        {
            match fetch_digest(cores, nodes, self.shard, owner).await {
                Some(DigestStatus::Ready(digest)) => drop(self.digests.insert(owner, digest)),
                Some(DigestStatus::Pending) => {}
                Some(DigestStatus::Uncompacted) | None => return ComparisonStatus::Postponed,
            }
        }
        if self.digests.len() < self.owners.len() {
            return ComparisonStatus::InProgress;
        }
        let digests = std::mem::take(&mut self.digests);
        let local = digests.get(&NodeId(cores.node()));
        if digests.values().all(|digest| Some(digest) == local) {
            return ComparisonStatus::Done;
        }
        // A late write may have reached one replica before its digest was computed and another one after.
        // Require the same mismatch twice.
        if self.previous_mismatch.as_ref() != Some(&digests) {
            self.previous_mismatch = Some(digests);
            return ComparisonStatus::InProgress;
        }
        for (owner, digest) in digests.iter().filter(|(_, digest)| Some(*digest) != local) {
            let (shard, values) = (self.shard.shard.0, digest.values);
            let local = local.map_or(0, |local| local.values);
            tracing::error!(
                shard,
                node = %owner,
                values,
                local_values = local,
                "replicas of a shard differ; repairing them"
            );
            if let Err(reason) = self.repair(cores, nodes, *owner).await {
                tracing::warn!(
                    shard,
                    node = %owner,
                    reason,
                    "failed to repair a divergent replica; will retry"
                );
                return ComparisonStatus::Postponed;
            }
        }
        ComparisonStatus::Done
    }

    /// Merges `node`'s replica into the local one without overwriting existing points, then makes `node` drop
    /// its replica and copy the result.
    async fn repair(&self, cores: &Cores, nodes: &dyn Nodes, node: NodeId) -> Result<(), String> {
        let ShardRef { shard, group } = self.shard;
        let core = local_core(cores, shard, group).ok_or("the shard no longer exists on this node")?;
        let source = SourceReplica { cores, nodes, node, shard: self.shard, core };
        let manifest = source.call(ShardFilesOp::ListFiles).await?;
        let decoded =
            Manifest::from_bytes(&manifest).map_err(|(_, reason)| format!("malformed manifest: {reason}"))?;
        if !decoded.tombstones.is_empty() {
            return Err("a delete arrived during the repair".to_owned());
        }
        source.fetch_files(&decoded).await?;
        for file in &decoded.files {
            let imported =
                cores.run_file_request(core, FileRequest::Install { shard: self.shard, name: file.id }).await;
            imported.map_err(|error| error.to_string())?;
        }
        let dropped = cores.propose(Command::DropReplica { group, shard, node }).await;
        dropped.map(drop).map_err(|error| error.to_string())
    }
}

/// Requests the digest of `owner`'s replica. Returns `None` if the request fails.
async fn fetch_digest(
    cores: &Cores,
    nodes: &dyn Nodes,
    shard: ShardRef,
    owner: NodeId,
) -> Option<DigestStatus> {
    let bytes = match owner == nodes.local_id() {
        true => cores
            .run_file_request(local_core(cores, shard.shard, shard.group)?, FileRequest::Digest { shard })
            .await
            .ok()?,
        false => call_owner(nodes, owner, shard, ShardFilesOp::Digest).await.ok()?,
    };
    decode_exact(&bytes).ok()
}
