//! The operator, who runs a seed's operations while faults are injected.
//!
//! The operator repeats a command until it succeeds, and waits for the cluster to settle before the next
//! operation. An operation excuses a warning or a loss only where it stops a process or gives up a disk, and
//! records that in the timeline as the equivalent fault.

mod grow;
mod maintain;
mod recover;
mod shrink;

use std::fmt::Debug;
use std::rc::Rc;
use std::sync::Arc;

use futures_lite::future::zip;
use tidemark::node::cluster_commands::ClusterCommands;
use tidemark_engine::data::NodeId;
use tidemark_meta::ClusterMeta;
use tidemark_runtime::PlainError;

use super::audit::wanted_replicas;
use super::checks::{Verdict, placement};
use super::faults::Fault;
use super::run::Run;
use super::scenario::choose;
use super::workload::Client;
use crate::oracle::Random;

/// Time allowed for one step. It covers the longest faults, and then the planner's idle interval of a minute.
const STEP_TIMEOUT_NS: u64 = 240_000_000_000;
const RETRY_MS: u64 = 400;
/// An operation starts within this time, so that some faults start before it.
const START_MS: u64 = 1_500;

/// Special cases that the default run must have completed, in addition to every operation.
pub const EXPECTED_CASES: [&str; 7] = [
    "decommission of the leader",
    "decommission with one replica",
    "decommission with two nodes",
    "canceled decommissions",
    "remove with force",
    "remove without force",
    "former members",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Starts all nodes with the same join list. It can only be the first operation.
    Form,
    Add,
    /// Pauses rebalancing while a node is added, and resumes it.
    Pause,
    Decommission,
    CancelDecommission,
    Remove,
    RaiseReplication,
    LowerReplication,
    ChangeZones,
    Restart,
    Repair,
    Recover,
}

impl Operation {
    /// Every operation, with its name and its weight.
    pub const ALL: [(Self, &str, usize); 12] = [
        (Self::Form, "form", 1),
        (Self::Add, "add", 2),
        (Self::Pause, "pause", 1),
        (Self::Decommission, "decommission", 4),
        (Self::CancelDecommission, "cancel", 2),
        (Self::Remove, "remove-dead", 3),
        (Self::RaiseReplication, "raise", 1),
        (Self::LowerReplication, "lower", 1),
        (Self::ChangeZones, "zones", 1),
        (Self::Restart, "restart", 1),
        (Self::Repair, "repair", 1),
        (Self::Recover, "recover", 2),
    ];

    pub fn name(self) -> &'static str {
        Self::ALL[self as usize].1
    }

    pub fn adds_node(self) -> bool {
        matches!(self, Self::Add | Self::Pause)
    }

    pub fn is_possible(self, data_nodes: usize, replicas: usize) -> bool {
        match self {
            Self::Add | Self::Pause => data_nodes < 5,
            Self::RaiseReplication => replicas < data_nodes,
            Self::LowerReplication | Self::Repair => replicas > 1,
            Self::ChangeZones | Self::Restart => replicas > 1 && data_nodes > 2,
            Self::Form | Self::Decommission | Self::CancelDecommission | Self::Remove | Self::Recover => {
                data_nodes > 1
            }
        }
    }
}

impl Run {
    pub async fn run_operations(self: &Rc<Self>, random: &mut Random) -> Verdict {
        for operation in self.scenario.operations.iter().copied().filter(|it| *it != Operation::Form) {
            // An operation could make a replica with undetected corruption the only one.
            let was_corrupted = self.audit.borrow().corrupt_ns.is_some();
            if !was_corrupted && operation.is_possible(self.data_nodes().len(), wanted_replicas(&self.meta()))
            {
                let (name, result) = (operation.name(), self.run_operation(operation, random).await);
                result.map_err(|violation| format!("{name}: {violation}"))?;
                self.count(name, 1);
            }
        }
        Ok(())
    }

    async fn run_operation(self: &Rc<Self>, operation: Operation, random: &mut Random) -> Verdict {
        self.trace(|| format!("OPERATION {}", operation.name()));
        self.choose_expendable_nodes();
        match operation {
            Operation::Form => unreachable!("the cluster has formed already"),
            Operation::Add => self.with_faults(random, Self::add_node).await?,
            Operation::Pause => self.with_faults(random, Self::add_node_and_pause).await?,
            Operation::Decommission => self.decommission(random).await?,
            Operation::CancelDecommission => self.decommission_and_cancel(random).await?,
            Operation::Remove => self.remove_dead_node(random).await?,
            Operation::RaiseReplication => {
                self.change_replication(wanted_replicas(&self.meta()) + 1..=self.data_nodes().len(), random)
                    .await?;
            }
            Operation::LowerReplication => {
                self.change_replication(1..=wanted_replicas(&self.meta()) - 1, random).await?;
            }
            Operation::ChangeZones => self.with_faults(random, Self::change_zones).await?,
            Operation::Restart => self.with_faults(random, Self::restart_nodes).await?,
            Operation::Repair => self.with_faults(random, Self::repair).await?,
            Operation::Recover => self.recover(random).await?,
        }
        self.check_no_exits()?;
        self.wait_until_settled(random).await
    }

    /// Runs `steps` during a round of faults, and returns when both have ended.
    async fn with_faults<T>(
        self: &Rc<Self>,
        random: &mut Random,
        steps: impl AsyncFnOnce(&Self, &mut Random) -> Result<T, String>,
    ) -> Result<T, String> {
        let mut fault_random = Random::new(random.next());
        let steps = Box::pin(async {
            self.sleep_ms(random.below(START_MS)).await;
            steps(self, random).await
        });
        let (faults, result) = zip(self.inject_faults(&mut fault_random), steps).await;
        faults.and(result)
    }

    async fn wait_until_settled(&self, random: &mut Random) -> Verdict {
        self.retry(async || {
            self.undo_late_pause(random).await?;
            placement::check_metadata(self)?;
            let status = self.command(random, async |it| it.status().await).await?;
            placement::check_status(&self.meta(), &status)
        })
        .await
    }

    /// Repeats `attempt` until it succeeds. Fails with its last error if that takes too long.
    async fn retry<T>(&self, mut attempt: impl AsyncFnMut() -> Result<T, String>) -> Result<T, String> {
        let deadline_ns = self.now_ns() + STEP_TIMEOUT_NS;
        loop {
            self.observe_metadata();
            match Box::pin(attempt()).await {
                Err(reason) if self.now_ns() < deadline_ns => self.trace(|| format!("waiting: {reason}")),
                result => return result.map_err(|reason| format!("did not finish: {reason}")),
            }
            self.sleep_ms(RETRY_MS).await;
        }
    }

    /// Runs a command through a random node.
    async fn command<T: Debug>(
        &self,
        random: &mut Random,
        command: impl AsyncFnOnce(ClusterCommands) -> Result<T, PlainError>,
    ) -> Result<T, String> {
        let Client { node, running, core } = self.connect_operator(random)?;
        let result = self
            .world
            .send_request(&running, async { Ok(command(running.node.cluster_commands(core)).await?) })
            .await;
        self.trace(|| format!("command through node {}: {result:?}", node + 1));
        self.observe_metadata();
        result
    }

    /// Also wakes a fault that is waiting to kill the node during a request.
    fn connect_operator(&self, random: &mut Random) -> Result<Client, String> {
        let client = self.connect_to_any(random).ok_or("no data node is running")?;
        self.kill_triggers.borrow_mut().remove(&client.node);
        Ok(client)
    }

    /// Waits until no fault uses the processes or disks of `nodes`, and keeps faults away from them while
    /// `steps` runs.
    async fn with_nodes<T>(&self, nodes: &[usize], steps: impl Future<Output = T>) -> T {
        while nodes.iter().any(|node| self.busy_nodes.borrow().contains(node)) {
            self.sleep_ms(100).await;
        }
        self.busy_nodes.borrow_mut().extend(nodes);
        let result = steps.await;
        self.busy_nodes.borrow_mut().retain(|node| !nodes.contains(node));
        result
    }

    /// Records `steps` in the timeline as the fault that has the same effect.
    async fn as_fault<T>(&self, fault: Fault, nodes: &[usize], steps: impl Future<Output = T>) -> T {
        let episode = self.timeline.borrow_mut().begin(fault, nodes.to_vec(), self.now_ns());
        let result = steps.await;
        self.timeline.borrow_mut().end(episode, self.now_ns());
        result
    }

    fn meta(&self) -> Arc<ClusterMeta> {
        self.observe_metadata();
        Arc::clone(&self.audit.borrow().meta)
    }

    fn id_of(&self, node: usize) -> Result<NodeId, String> {
        self.observe_metadata();
        self.audit.borrow().id_of(node).ok_or_else(|| format!("node {} is not a member", node + 1))
    }

    fn choose_data_node(&self, random: &mut Random) -> usize {
        choose(self.data_nodes().as_slice(), random)
    }

    fn limit_replicas(&self, replicas: usize) {
        self.fewest_replicas.set(self.fewest_replicas.get().min(replicas));
    }
}
