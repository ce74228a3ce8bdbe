//! Decides whether this node is in contact with a majority of the cluster.

use std::time::Duration;

use futures_lite::future::or;
use tidemark_engine::data::NodeId;
use tidemark_meta::ClusterMeta;

use super::names::node_names;
use crate::cores::{ClusterProgress, Cores};

/// Shorter outages do not count as a lost majority. It spans a reconnection and several elections.
pub(super) const OUTAGE_MIN_NS: u64 = Duration::from_secs(5).as_nanos() as u64;

/// How often a request that waits for the only voter checks whether that is lost.
const VOTER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A cluster with fewer meta nodes has a single voter.
pub(crate) const REDUNDANT_VOTERS_MIN: usize = 3;

/// Returns the message for a failed health check if this node is cut off from the majority.
pub(super) fn isolation(cores: &Cores) -> Option<String> {
    let (meta, progress) = (cores.view().current(), cores.cluster_progress());
    is_isolated(&meta, &progress, cores.has_lease(), cores.runtime().monotonic_ns()).then(|| {
        let nodes = node_names(&meta, progress.unreachable.iter().map(|(node, _)| *node)).join(", ");
        format!("this node cannot reach a majority of the cluster (unreachable nodes: {nodes})")
    })
}

/// Returns whether clients should use another node. The failure of one node never makes this true on the
/// others. Unavailable shards are therefore no reason, because they are unavailable through every node.
pub(super) fn is_isolated(
    meta: &ClusterMeta,
    progress: &ClusterProgress,
    has_lease: bool,
    now_ns: u64,
) -> bool {
    let outages = progress.unreachable.iter().map(|(_, since_ns)| now_ns.saturating_sub(*since_ns));
    is_cut_off(meta, has_lease, outages.filter(|outage_ns| *outage_ns >= OUTAGE_MIN_NS).count())
}

pub(super) fn is_cut_off(meta: &ClusterMeta, has_lease: bool, lost_peers: usize) -> bool {
    // When an only voter fails, all other nodes lose their leases, and none is a better choice than another.
    !has_lease && lost_peers > usize::from(has_one_voter(meta))
}

/// Returns whether the failure of one node can leave the others without a majority.
pub(crate) fn has_one_voter(meta: &ClusterMeta) -> bool {
    meta.nodes.len() > 1 && meta.nodes.iter().filter(|node| node.is_meta).count() < REDUNDANT_VOTERS_MIN
}

/// Returns whether this node lacks the lease because the only voter, and no other node, is unreachable.
async fn has_lost_only_voter(cores: &Cores) -> bool {
    if !has_one_voter(&cores.view().current()) || cores.confirm_lease().await {
        return false;
    }
    // A node that has restarted during the outage knows no leader.
    let leader = cores.leader().await;
    matches!(cores.cluster_progress().unreachable[..], [(node, _)] if leader.is_none_or(|it| it == node))
}

/// Runs a `request` that needs a majority. Returns `None`, and cancels it, once the only voter is lost.
pub(crate) async fn unless_voter_is_lost<T>(cores: &Cores, request: impl Future<Output = T>) -> Option<T> {
    if has_lost_only_voter(cores).await {
        return None;
    }
    let lost = async {
        loop {
            cores.runtime().sleep(VOTER_POLL_INTERVAL).await;
            if has_lost_only_voter(cores).await {
                return None;
            }
        }
    };
    or(async { Some(request.await) }, lost).await
}

/// Like [`unless_voter_is_lost`], but also gives up on a voter that stores no data, whose outage leaves the
/// data nodes their leases. It may do so just after the voter's return, so `None` must not cause an error.
pub(crate) async fn unless_voter_is_down<T>(cores: &Cores, request: impl Future<Output = T>) -> Option<T> {
    let down = async {
        loop {
            cores.runtime().sleep(VOTER_POLL_INTERVAL).await;
            if is_only_voter_down(cores).await {
                return None;
            }
        }
    };
    or(unless_voter_is_lost(cores, request), down).await
}

/// Returns whether the only voter has been unreachable for [`OUTAGE_MIN_NS`].
async fn is_only_voter_down(cores: &Cores) -> bool {
    if !has_one_voter(&cores.view().current()) {
        return false;
    }
    let leader = cores.leader().await;
    let (meta, progress) = (cores.view().current(), cores.cluster_progress());
    let now_ns = cores.runtime().monotonic_ns();
    progress.unreachable.iter().any(|&(node, since_ns)| {
        // A node that has restarted during the outage knows no leader.
        let is_meta = || meta.nodes.iter().any(|it| it.id == node && it.is_meta);
        leader.map_or_else(is_meta, |it| it == node) && now_ns.saturating_sub(since_ns) >= OUTAGE_MIN_NS
    })
}

/// Returns the Raft leader, or `None` if this node is not in contact with one.
pub(crate) async fn live_leader(cores: &Cores) -> Option<NodeId> {
    // A learner holds no elections, so it remembers a leader that has failed or stepped down.
    let leader = cores.leader().await?;
    let progress = cores.cluster_progress();
    let may_have_majority = cores.has_lease() || progress.unreachable.is_empty();
    (progress.is_reachable(leader) && may_have_majority).then_some(leader)
}
