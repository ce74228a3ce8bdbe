//! Logs elections, membership changes and shard moves. The [monitor](super::monitor) logs the problems.
//!
//! The observer compares the cluster's state with the last one that it saw, so it can miss a state that lasts
//! less than a housekeeping tick. It has no timer of its own, and reads shards only after a metadata change.

use std::sync::Arc;

use tidemark_engine::data::NodeId;
use tidemark_meta::{ClusterMeta, MetaStore, OwnerState};

use super::majority::live_leader;
use super::moves::{self, Move};
use super::names::{node_name, node_names};
use crate::cores::Cores;

/// If more replicas change within a tick, only their numbers are logged.
const LOGGED_MOVES_MAX: usize = 8;

/// The state that was last observed.
struct Observer {
    meta: Arc<ClusterMeta>,
    voters: usize,
    leader: Option<NodeId>,
}

/// Runs on core 0 until shutdown, or until the node is fenced.
pub(crate) async fn run(cores: Cores, meta_store: MetaStore) {
    let (runtime, view) = (cores.runtime(), cores.view());
    let mut observer = Observer { meta: view.current(), voters: meta_store.voters(), leader: None };
    loop {
        // A standalone server has no events until another node joins.
        while observer.meta.nodes.len() < 2 && view.current().nodes.len() < 2 {
            observer.meta = view.current();
            view.wait_for_index(observer.meta.index + 1).await;
            observer.leader = None;
        }
        runtime.housekeeping_tick().await;
        if cores.fence_reason().is_some() {
            return;
        }
        let old = std::mem::replace(&mut observer.meta, view.current());
        if old.index != observer.meta.index {
            log_membership(&old, &observer.meta);
            log_moves(&old, &observer.meta, NodeId(cores.node()));
        }
        observer.observe_voters(meta_store.voters());
        observer.observe_leader(live_leader(&cores).await);
    }
}

impl Observer {
    fn observe_voters(&mut self, voters: usize) {
        let previous = std::mem::replace(&mut self.voters, voters);
        if previous != voters {
            tracing::info!(voters, previous, "the number of voters has changed");
        }
    }

    fn observe_leader(&mut self, leader: Option<NodeId>) {
        let name = |node| node_name(&self.meta, node);
        match (std::mem::replace(&mut self.leader, leader), leader) {
            (Some(previous), None) => {
                tracing::info!(previous = name(previous), "the leader was lost; waiting for an election");
            }
            (previous, Some(leader)) if previous != Some(leader) => {
                tracing::info!(leader = name(leader), "a leader was elected");
            }
            _ => {}
        }
    }
}

fn log_membership(old: &ClusterMeta, new: &ClusterMeta) {
    for info in &new.nodes {
        let (node, address) = (info.id, &info.tcp_address);
        match old.node(node).map(|before| &before.tcp_address) {
            None => tracing::info!(%node, address, "a node has joined the cluster"),
            Some(previous) if previous != address => {
                tracing::info!(%node, address, previous, "a node has changed its address");
            }
            Some(_) => {}
        }
        let stage =
            |meta: &ClusterMeta| (meta.topology.is_decommissioning(node), meta.topology.drain_index(node));
        match stage(new) {
            unchanged if unchanged == stage(old) => {}
            (true, None) => tracing::info!(%node, address, "a node is being decommissioned"),
            (true, Some(_)) => tracing::info!(%node, address, "a node is draining before its removal"),
            (false, _) => tracing::info!(%node, address, "the decommission of a node was canceled"),
        }
    }
    for info in old.nodes.iter().filter(|info| new.node(info.id).is_none()) {
        tracing::info!(node = %info.id, address = info.tcp_address, "a node has left the cluster");
    }
}

fn log_moves(old: &ClusterMeta, new: &ClusterMeta, local_node: NodeId) {
    let moves = moves::between(old, new, local_node);
    if moves.len() > LOGGED_MOVES_MAX {
        let [joining, serving, leaving, removed] =
            [Some(OwnerState::Joining), Some(OwnerState::Serving), Some(OwnerState::Leaving), None]
                .map(|state| moves.iter().filter(|it| it.state == state).count());
        return tracing::info!(
            joining,
            serving,
            leaving,
            removed,
            "replicas are moving to or from this node"
        );
    }
    for Move { database, shard, state } in moves {
        let message = match state {
            Some(OwnerState::Joining) => "a replica is moving to this node",
            Some(OwnerState::Serving) => "a replica is now served by this node",
            Some(OwnerState::Leaving) => "a replica is moving away from this node",
            None => "a replica has moved away from this node",
        };
        let owners = node_names(new, shard.owners.iter().map(|owner| owner.node)).join(",");
        tracing::info!(shard = shard.id.0, database, owners, "{message}");
    }
}
