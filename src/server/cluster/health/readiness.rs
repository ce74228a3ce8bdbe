//! Keeps a process that has just started unready until the peers that it reaches can reach it. A rollout that
//! waits for `/ready` can then stop the next node.
//!
//! - A peer that does not respond is ignored, and no peer's readiness is read, so no two nodes wait for each
//!   other. One that is only too busy to report in time is still awaited.
//! - A node without a majority is ready only if its missing peers are known to have stopped. Otherwise the
//!   fault may be its own: a wrong secret, or a network that comes up late. An only voter is a majority by
//!   itself, so it is the peers that must match its credentials.
//! - The evidence is a call from the peer, and its report of no broken link. Every release provides both.
//! - Once the node is ready and part of a majority, the check ends. Later failures are problems of the
//!   cluster, and must not take this node out of a load balancer.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::data::NodeId;
use tidemark_engine::task::join::join_all;

use super::majority::{self, OUTAGE_MIN_NS};
use crate::cluster::admin::overview::missed_deletes;
use crate::cluster::admin::report::{self, NodeReport};
use crate::cluster::error_text::is_about_credentials;
use crate::cluster::{NodeState, Nodes};
use crate::cores::{Cores, Readiness};

/// The time between rounds at first. Peers reconnect within two seconds of a restart.
const FAST_INTERVAL: Duration = Duration::from_millis(200);
const FAST_ROUNDS: u32 = 25;

/// How long the replicas may catch up once the peers can deliver their hints. The next node to stop may have
/// the only current replicas. A longer repair must not keep the node from serving its other shards.
const CATCH_UP_MAX_NS: u64 = 10_000_000_000;

/// How long a connected peer may answer nothing before it counts as hung rather than busy.
const BUSY_MAX_NS: u64 = 30_000_000_000;

/// Runs on core 0 until the node is ready.
pub(crate) async fn run(cores: Cores, nodes: Rc<dyn Nodes>) {
    let (runtime, local) = (cores.runtime(), NodeId(cores.node()));
    // When each peer last called.
    let (mut callers, mut reached_ns) = (BTreeMap::new(), None);
    // When each peer was last seen to be unable to reach this process.
    let mut awaited = BTreeMap::new();
    for round in 0.. {
        let meta = cores.view().current();
        let peers = Vec::from_iter(meta.nodes.iter().map(|node| node.id).filter(|node| *node != local));
        let requests =
            peers.iter().map(async |peer| Some((*peer, report::fetch(&cores, Some(&*nodes), *peer).await?)));
        let mut reports = BTreeMap::from_iter(join_all(requests.collect()).await.into_iter().flatten());
        let busy = Vec::from_iter(
            peers.iter().filter(|it| !reports.contains_key(it) && responds(&cores, &*nodes, **it)),
        );
        reports.retain(|_, report| !report.is_fenced);
        let (absent, now_ns) = (peers.len() - reports.len(), runtime.monotonic_ns());
        callers.extend(cores.readiness().take_callers().into_iter().map(|peer| (peer, now_ns)));
        for (peer, report) in &reports {
            if callers.contains_key(peer) && report.link_error(local).is_none() {
                awaited.remove(peer);
            } else if !is_at_fault(report, &reports, local, meta.index) {
                awaited.insert(*peer, now_ns);
            }
        }
        awaited
            .extend(busy.into_iter().filter(|peer| !callers.contains_key(peer)).map(|peer| (*peer, now_ns)));
        let is_cut_off = majority::is_cut_off(&meta, cores.has_lease(), absent);
        // A firewall also refuses connections, but a running peer calls at least every two seconds.
        let is_calling = |peer: &NodeId| callers.get(peer).is_some_and(|ns| now_ns < ns + OUTAGE_MIN_NS);
        let has_stopped = |peer: &NodeId| nodes.has_stopped(*peer) && !is_calling(peer);
        let may_be_running = |peer: &NodeId| !reports.contains_key(peer) && !has_stopped(peer);
        let may_be_at_fault = (is_cut_off && peers.iter().any(may_be_running))
            || (reports.is_empty() && !cores.has_lease() && is_rejected(&cores).await);
        // Neither one missed report ends the wait, nor a silence that may be this node's fault.
        if may_be_at_fault {
            awaited.values_mut().for_each(|seen_ns| *seen_ns = now_ns);
        }
        awaited.retain(|_, seen_ns| now_ns < *seen_ns + OUTAGE_MIN_NS);
        // Without the lease, catching up may depend on the absent peers.
        let is_catching_up =
            is_behind(&cores, &reports) && !reports.is_empty() && (absent == 0 || cores.has_lease());
        let readiness = match awaited.keys().next() {
            Some(peer) => Readiness::AwaitingPeer(*peer),
            None if may_be_at_fault => Readiness::ContactingPeers,
            None if is_catching_up && now_ns < *reached_ns.get_or_insert(now_ns) + CATCH_UP_MAX_NS => {
                Readiness::CatchingUp
            }
            None => Readiness::Ready,
        };
        cores.readiness().set(readiness);
        if (readiness == Readiness::Ready && !is_cut_off) || cores.fence_reason().is_some() {
            return;
        }
        match round < FAST_ROUNDS {
            true => runtime.sleep(FAST_INTERVAL).await,
            false => runtime.housekeeping_tick().await,
        }
    }
}

/// Returns whether a peer is connected, and has answered the replication tracker lately.
fn responds(cores: &Cores, nodes: &dyn Nodes, peer: NodeId) -> bool {
    let contact_ns = cores.cluster_progress().last_contact_ns.get(&peer).copied();
    nodes.state(peer) != NodeState::Unreachable
        && contact_ns.is_some_and(|ns| cores.runtime().monotonic_ns() < ns + BUSY_MAX_NS)
}

/// Returns whether a peer fails to reach others too, or cannot learn of this node. Waiting for such a peer
/// would keep every restarted node unready.
fn is_at_fault(
    peer: &NodeReport,
    responding: &BTreeMap<NodeId, NodeReport>,
    local: NodeId,
    meta_index: u64,
) -> bool {
    let is_frozen = peer.index < meta_index
        && peer.link_error(local).is_none()
        && (peer.lacks_lease() || peer.problem.is_some());
    is_frozen || responding.keys().any(|other| peer.link_error(*other).is_some())
}

async fn is_rejected(cores: &Cores) -> bool {
    let broken_links = cores.core_health(cores.this()).await.unwrap_or_default().broken_links;
    broken_links.iter().any(|(_, error)| is_about_credentials(error))
}

/// Returns whether a query through this node could warn. That includes the time until the peers that reach it
/// have compared their replicas with its own.
fn is_behind(cores: &Cores, reports: &BTreeMap<NodeId, NodeReport>) -> bool {
    let (local, progress) = (NodeId(cores.node()), cores.cluster_progress());
    let mut connected = reports.iter().filter(|(_, report)| report.link_error(local).is_none());
    connected.any(|(peer, _)| progress.health.get(peer).is_some_and(|health| health.absent.contains(&local)))
        || progress.behind.contains(&local)
        || missed_deletes(&cores.view().current()).contains(&local)
}
