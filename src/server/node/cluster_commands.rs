//! The functions behind the `/cluster/` routes, for the simulator, which has no HTTP server.

use std::rc::Rc;

use tidemark_engine::data::NodeId;
use tidemark_meta::admin::{Decommission, NodeRemoval, Problem, Status, StopCheck};
use tidemark_runtime::PlainError;

use crate::cluster::Nodes;
use crate::cluster::admin::overview::Overview;
use crate::cluster::admin::{STATISTICS_DATABASE, can_stop, decommission, remove, status};
use crate::cluster::health::{faults, problems};
use crate::cores::Cores;
use crate::statement::executor::Executor;

/// Runs commands through one core. An error is the text that a client would receive.
pub struct ClusterCommands {
    cores: Cores,
    nodes: Option<Rc<dyn Nodes>>,
}

impl ClusterCommands {
    pub fn new(cores: &Cores, executor: &Executor) -> Self {
        Self { cores: cores.clone(), nodes: executor.nodes().cloned() }
    }

    pub fn is_fenced(&self) -> bool {
        self.cores.fence_reason().is_some()
    }

    /// Fails with the reason for which `/ready` fails.
    pub async fn ready(&self) -> Result<(), PlainError> {
        faults::all(&self.cores).await.into_iter().next().map_or(Ok(()), |fault| Err(fault.cause.into()))
    }

    pub async fn problems(&self) -> Vec<Problem> {
        problems::collect(&self.cores, self.nodes.as_deref(), STATISTICS_DATABASE).await
    }

    pub async fn status(&self) -> Result<Status, PlainError> {
        Ok(status::status(&self.overview().await?, STATISTICS_DATABASE).await)
    }

    pub async fn can_stop(&self, node: NodeId) -> Result<StopCheck, PlainError> {
        Ok(can_stop::can_stop(&self.overview().await?, node).await)
    }

    /// Only lists the losses if they need `is_forced`, and it is false.
    pub async fn remove(&self, node: NodeId, is_forced: bool) -> Result<NodeRemoval, PlainError> {
        let overview = self.overview().await?;
        let mut removal = remove::plan(&overview, node).await.map_err(PlainError::new)?;
        if is_forced || !removal.needs_force {
            remove::remove(&self.cores, &overview, node).await.map_err(PlainError::new)?;
            removal.removed = true;
        }
        Ok(removal)
    }

    /// Starts a decommission unless that has happened already, and returns its progress.
    pub async fn decommission(&self, node: NodeId) -> Result<Decommission, PlainError> {
        let (overview, nodes) = (self.overview().await?, self.nodes.as_deref());
        decommission::start(&self.cores, nodes, &overview, node).await.map_err(PlainError::new)?;
        Ok(decommission::progress::progress(&self.cores, nodes, &overview, node).await)
    }

    pub async fn cancel_decommission(&self, node: NodeId) -> Result<(), PlainError> {
        decommission::cancel(&self.cores, node).await.map_err(PlainError::new)
    }

    async fn overview(&self) -> Result<Overview, PlainError> {
        match self.cores.fence_reason() {
            Some(reason) => Err(reason.into()),
            None => Ok(Overview::collect(&self.cores, self.nodes.as_deref()).await),
        }
    }
}
