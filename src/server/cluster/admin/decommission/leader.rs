//! Advances the decommissions. It keeps no state, so a new leader continues where the last one stopped.

use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::data::NodeId;
use tidemark_meta::{Command, MetaError, MetaStore};

use super::drain::{self, Obstacle};
use crate::cluster::Nodes;
use crate::cores::Cores;

/// The same as between the leader's checks of the voters.
const STEP_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct Decommissioner {
    pub cores: Cores,
    pub nodes: Rc<dyn Nodes>,
    pub meta_store: MetaStore,
    /// If false, nothing collects late points while this node leads.
    pub runs_continuous_queries: bool,
}

impl Decommissioner {
    /// Runs on core 0 until the node is fenced, and acts while it is the leader.
    pub(crate) async fn run(self) {
        let (cores, local) = (&self.cores, NodeId(self.cores.node()));
        while cores.fence_reason().is_none() {
            let leaving = cores.view().current().topology.decommissioning.clone();
            if leaving.is_empty() {
                let next_index = cores.view().current().index + 1;
                cores.view().wait_for_index(next_index).await;
                continue;
            }
            for node in leaving {
                if self.meta_store.leader_node(local) == Some(local)
                    && let Some(command) = self.next_command(node).await
                    && let Err(error) = cores.propose(command).await
                {
                    tracing::debug!(%node, %error, "failed to advance a decommission; will retry");
                }
            }
            cores.runtime().sleep(STEP_INTERVAL).await;
        }
    }

    async fn next_command(&self, node: NodeId) -> Option<Command> {
        let meta = self.cores.view().current();
        // The nodes that were to remain have been removed, or have changed their roles.
        if let Err(reason @ MetaError::LastNode { .. }) = meta.check_decommission(node) {
            tracing::warn!(%node, %reason, "canceling a decommission that cannot finish");
            return Some(Command::CancelDecommission { node });
        }
        if !meta.is_vacated(node) || self.meta_store.status(NodeId(self.cores.node())).is_voter(node) {
            return None;
        }
        let Some(drain_index) = meta.topology.drain_index(node) else {
            return Some(Command::DrainNode { node });
        };
        let incarnation = meta.member(node)?.incarnation;
        let mut obstacles = drain::obstacles(&self.cores, &*self.nodes, &meta, node, drain_index).await;
        obstacles.retain(|obstacle| self.runs_continuous_queries || *obstacle != Obstacle::LatePoints);
        obstacles.is_empty().then_some(Command::FinishDecommission { node, drain_index, incarnation })
    }
}
