//! A node's account of its own state.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_lite::future::{yield_now, zip};
use tidemark_engine::binary_struct;
use tidemark_engine::data::binary::{BinaryCodec, Malformed, decode_exact, decode_prefix, encode};
use tidemark_engine::data::{NodeId, ShardId};
use tidemark_engine::task::join::join_all;
use tidemark_meta::{ClusterMeta, RaftStatus};

use super::SHARDS_PER_YIELD;
use crate::cluster::health::faults::{self, CORE_TIMEOUT, Fault};
use crate::cluster::replication::status::Trailing;
use crate::cluster::{NodeState, Nodes, RpcMethod};
use crate::cores::{CopyProgress, CoreReply, CoreRequest, Cores, FileRequest};

/// A node that takes longer counts as unreachable.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The request for the free space has background priority, and must not make a busy node look unreachable.
const FREE_SPACE_TIMEOUT: Duration = Duration::from_secs(1);

/// The response to [`RpcMethod::NodeReport`].
#[derive(Debug, Clone, Default)]
pub(crate) struct NodeReport {
    /// The node's metadata index.
    pub index: u64,
    pub raft: RaftStatus,
    pub is_fenced: bool,
    /// Why the node cannot store writes, or is about to stop doing so.
    pub problem: Option<String>,
    /// The peers that it cannot reach.
    pub unreachable: Vec<NodeId>,
    /// The time since each node last responded to this process.
    pub contact_ages_ns: Vec<(NodeId, u64)>,
    /// The time since its replicas last had everything that each node had.
    pub in_sync_ages_ns: Vec<(NodeId, u64)>,
    /// Its replicas that are corrupt or not known to be current, sorted.
    pub stale_shards: Vec<ShardId>,
    pub copies: Vec<CopyProgress>,
    pub used_bytes: u64,
    pub hint_bytes: u64,
    pub free_bytes: Option<u64>,
    pub details: OptionalDetails,
}

binary_struct!(NodeReport {
    index,
    raft,
    is_fenced,
    problem,
    unreachable,
    contact_ages_ns,
    in_sync_ages_ns,
    stale_shards,
    copies,
    used_bytes,
    hint_bytes,
    free_bytes,
    details
});

#[derive(Debug, Clone, Default)]
pub(crate) struct Details {
    pub faults: Vec<Fault>,
    /// The peers that any core cannot reach, each with the error.
    pub broken_links: Vec<(NodeId, String)>,
    /// Its replicas that have a corrupt file, sorted.
    pub corrupt_shards: Vec<ShardId>,
    pub lacks_lease: bool,
    /// At most one of each kind. They are not among `faults`, which release 0.2.0 would wait for.
    pub service_problems: Trailing<Vec<Fault>>,
}

binary_struct!(Details { faults, broken_links, corrupt_shards, lacks_lease, service_problems });

/// The end of a report, which nodes below feature level 5 omit.
#[derive(Debug, Clone, Default)]
pub(crate) struct OptionalDetails(pub Option<Details>);

impl BinaryCodec for OptionalDetails {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.iter().for_each(|details| details.put(out));
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(Self(if bytes.is_empty() { None } else { Some(Details::take(bytes)?) }))
    }
}

impl NodeReport {
    pub(crate) fn faults(&self) -> Vec<Fault> {
        match &self.details.0 {
            Some(details) => details.faults.clone(),
            None => {
                self.problem.iter().map(|text| faults::from_released_text(self.is_fenced, text)).collect()
            }
        }
    }

    pub(crate) fn service_problems(&self) -> &[Fault] {
        self.details.0.as_ref().map_or(&[], |details| &details.service_problems.0)
    }

    /// Returns the error if the node cannot reach `peer`. It is empty if the node has not given one.
    pub(crate) fn link_error(&self, peer: NodeId) -> Option<&str> {
        let mut links = self.details.0.iter().flat_map(|details| &details.broken_links);
        let error = links.find(|(node, _)| *node == peer).map(|(_, error)| error.as_str());
        error.or(self.unreachable.contains(&peer).then_some(""))
    }

    pub(crate) fn is_corrupt(&self, shard: ShardId) -> bool {
        self.details.0.as_ref().is_some_and(|details| details.corrupt_shards.binary_search(&shard).is_ok())
    }

    pub(crate) fn lacks_lease(&self) -> bool {
        self.details.0.as_ref().is_some_and(|details| details.lacks_lease)
    }

    pub(super) fn contact_age_ns(&self, peer: NodeId) -> Option<u64> {
        Some(self.contact_ages_ns.iter().find(|(node, _)| *node == peer)?.1)
    }

    pub(super) fn in_sync_age_ns(&self, peer: NodeId) -> Option<u64> {
        Some(self.in_sync_ages_ns.iter().find(|(node, _)| *node == peer)?.1)
    }
}

/// Handles [`RpcMethod::NodeReport`].
pub(crate) async fn serve(cores: &Cores) -> Option<Vec<u8>> {
    Some(encode(&local_report(cores).await?))
}

/// Returns `None` if the node does not respond in time, and at once if it is known to be unreachable.
pub(crate) async fn fetch(cores: &Cores, nodes: Option<&dyn Nodes>, node: NodeId) -> Option<NodeReport> {
    let request = async {
        if node.0 == cores.node() {
            return local_report(cores).await;
        }
        let nodes = nodes.filter(|nodes| nodes.state(node) != NodeState::Unreachable)?;
        decode_prefix(&nodes.call(node, RpcMethod::NodeReport, Vec::new(), REPORT_TIMEOUT).await.ok()?).ok()
    };
    cores.runtime().timeout(REPORT_TIMEOUT, request).await?
}

async fn local_report(cores: &Cores) -> Option<NodeReport> {
    let Ok(CoreReply::ClusterActivity(raft, copies)) = cores.call(0, CoreRequest::ClusterActivity).await
    else {
        return None;
    };
    let free_space = cores.run_file_request(0, FileRequest::FreeSpace);
    let free_space = cores.runtime().timeout(FREE_SPACE_TIMEOUT, free_space);
    // A core that does not respond is one of the faults.
    let parts = (0..cores.count())
        .map(|core| cores.runtime().timeout(CORE_TIMEOUT, zip(cores.stats(core), cores.core_health(core))));
    let (free_space, (faults, parts)) =
        zip(free_space, zip(faults::all(cores), join_all(parts.collect()))).await;
    let (mut used_bytes, mut hint_bytes) = (0, 0);
    let (mut broken_links, mut corrupt_shards) = (BTreeMap::new(), Vec::new());
    let mut service_causes = BTreeMap::new();
    for (stats, health) in parts.into_iter().flatten() {
        let (stats, health) = (stats.ok()?, health.ok()?);
        used_bytes += stats.store.tsm_bytes_now + stats.store.wal_bytes_now;
        hint_bytes += stats.counters.hint_bytes_now;
        broken_links.extend(health.broken_links);
        corrupt_shards.extend(health.corrupt_shards);
        for (kind, cause) in health.service_problems {
            service_causes.entry(kind).or_insert(cause);
        }
    }
    let service_problems = service_causes.into_iter().map(|(kind, cause)| Fault { kind: kind.into(), cause });
    let service_problems = Trailing(service_problems.collect());
    corrupt_shards.sort_unstable();
    let (broken_links, lacks_lease) = (broken_links.into_iter().collect(), !cores.has_lease());
    let (meta, progress, now_ns) =
        (cores.view().current(), cores.cluster_progress(), cores.runtime().monotonic_ns());
    let ages = |times: &BTreeMap<NodeId, u64>| {
        times.iter().map(|(node, ns)| (*node, now_ns.saturating_sub(*ns))).collect()
    };
    Some(NodeReport {
        index: meta.index,
        raft,
        is_fenced: cores.fence_reason().is_some(),
        problem: faults.iter().find(|fault| fault.prevents_storing()).map(|fault| fault.cause.clone()),
        contact_ages_ns: ages(&progress.last_contact_ns),
        in_sync_ages_ns: ages(&progress.last_in_sync_ns),
        unreachable: progress.unreachable.iter().map(|(node, _)| *node).collect(),
        stale_shards: stale_shards(cores, &meta).await,
        copies,
        used_bytes,
        hint_bytes,
        free_bytes: free_space.and_then(|response| decode_exact(&response.ok()?).ok()),
        details: OptionalDetails(Some(Details {
            faults,
            broken_links,
            corrupt_shards,
            lacks_lease,
            service_problems,
        })),
    })
}

async fn stale_shards(cores: &Cores, meta: &ClusterMeta) -> Vec<ShardId> {
    let (local, progress, mut stale) = (NodeId(cores.node()), cores.cluster_progress(), Vec::new());
    let is_expired =
        progress.valid_until_ns.is_some_and(|until_ns| until_ns <= cores.runtime().monotonic_ns());
    for (at, (_, shard, _)) in meta.shards_on(local).enumerate() {
        if is_expired || progress.replica_staleness(local, shard) > 0 || progress.is_corrupt(local, shard.id)
        {
            stale.push(shard.id);
        }
        if at.is_multiple_of(SHARDS_PER_YIELD) {
            yield_now().await;
        }
    }
    stale.sort_unstable();
    stale
}
