//! The health information that cores exchange. `cluster::health` interprets it.

use tidemark_engine::data::{NodeId, ShardId};
use tidemark_meta::admin::Problem;
use tidemark_runtime::SharedAtomics;

use super::service_problems::ServiceProblem;

/// Each peer calls once a second, and a starting node collects the callers at least every few seconds.
const CALLERS_MAX: usize = 256;

/// One core's part of a node's report.
#[derive(Debug, Default)]
pub struct CoreHealth {
    /// The peers to which the core's connection has failed, each with the error.
    pub broken_links: Vec<(NodeId, String)>,
    pub corrupt_shards: Vec<ShardId>,
    pub service_problems: Vec<(ServiceProblem, String)>,
}

/// The last assessment of the cluster by this node.
#[derive(Debug, Clone, Default)]
pub struct ClusterHealth {
    pub problems: Vec<Problem>,
    /// Includes the unavailable shards.
    pub under_replicated_shards: u64,
    pub unavailable_shards: u64,
    /// The unavailable shards of the self-monitoring database.
    pub unavailable_monitor_shards: u64,
    pub moving_shards: u64,
}

/// What a process that has just started is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Readiness {
    ContactingPeers,
    /// This peer responds, but has not reached this process.
    AwaitingPeer(NodeId),
    CatchingUp,
    Ready,
}

const CONTACTING_PEERS: u64 = 0;
const CATCHING_UP: u64 = u64::MAX - 1;
const READY: u64 = u64::MAX;

/// The node-wide [`Readiness`], which only core 0 changes.
pub(crate) struct SharedReadiness {
    /// One of the constants above, or the id of the awaited peer.
    state: SharedAtomics,
    callers: (flume::Sender<NodeId>, flume::Receiver<NodeId>),
}

impl Default for SharedReadiness {
    fn default() -> Self {
        Self { state: SharedAtomics::new(1), callers: flume::bounded(CALLERS_MAX) }
    }
}

impl SharedReadiness {
    pub(crate) fn get(&self) -> Readiness {
        match self.state.get(0) {
            CONTACTING_PEERS => Readiness::ContactingPeers,
            CATCHING_UP => Readiness::CatchingUp,
            READY => Readiness::Ready,
            peer => Readiness::AwaitingPeer(NodeId(peer)),
        }
    }

    pub(crate) fn set(&self, readiness: Readiness) {
        let state = match readiness {
            Readiness::ContactingPeers => CONTACTING_PEERS,
            Readiness::AwaitingPeer(peer) => peer.0,
            Readiness::CatchingUp => CATCHING_UP,
            Readiness::Ready => READY,
        };
        self.state.set(0, state);
    }

    /// Records that `peer` has reached this process. Does nothing once the callers are no longer collected.
    pub(crate) fn record_caller(&self, peer: NodeId) {
        let _ = self.callers.0.try_send(peer);
    }

    /// Returns the peers that have reached this process since the last call, possibly with duplicates.
    pub(crate) fn take_callers(&self) -> Vec<NodeId> {
        self.callers.1.try_iter().collect()
    }
}
