//! Holds back the removal of a surplus replica until the files of a remaining one have been verified.
//!
//! A move verifies its copy, but a surplus replica leaves without one. The others may have corruption that no
//! reader has found yet. Once it is found, they repair it from the replica that was about to leave.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::data::{NodeId, ShardId, ShardRef};
use tidemark_meta::{OwnerChange, OwnerState};
use tidemark_runtime::Priority;

use super::plan::staying;
use crate::cluster::Nodes;
use crate::cluster::repair::anti_entropy::replicas::Replicas;
use crate::cluster::repair::shard_files::ReplicaError;
use crate::cores::Cores;

/// Keeps a lasting failure from filling the log.
const RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct SurplusCheck {
    /// The shard, epoch and owner of each replica that has been verified since the last pass.
    intact: RefCell<BTreeSet<(ShardId, u64, NodeId)>>,
    is_running: Cell<bool>,
}

impl SurplusCheck {
    /// Returns the changes that are safe now, and verifies replicas for the others in the background.
    pub(super) fn filter(
        self: &Rc<Self>,
        cores: &Cores,
        nodes: &Rc<dyn Nodes>,
        changes: Vec<OwnerChange>,
    ) -> Vec<OwnerChange> {
        let intact = self.intact.take();
        let (safe, held): (Vec<_>, Vec<_>) = changes.into_iter().partition(|change| {
            let is_intact = |node| intact.contains(&(change.before.id, change.before.epoch, node));
            !drops_replica(change) || staying(&change.owners).any(|owner| is_intact(owner.node))
        });
        if !held.is_empty() && !self.is_running.replace(true) {
            let task = Rc::clone(self).verify(cores.clone(), Rc::clone(nodes), held);
            cores.runtime().spawn(Priority::Background, task);
        }
        safe
    }

    async fn verify(self: Rc<Self>, cores: Cores, nodes: Rc<dyn Nodes>, changes: Vec<OwnerChange>) {
        let mut failure = None;
        for OwnerChange { group, before, owners } in changes {
            let Some(node) = staying(&owners).next().map(|owner| owner.node) else { continue };
            let shard = ShardRef { shard: before.id, group };
            let replicas = Replicas { cores: &cores, nodes: Some(&*nodes), shard };
            match replicas.verify_files(node).await {
                Ok(()) => _ = self.intact.borrow_mut().insert((before.id, before.epoch, node)),
                Err(error) => failure = Some((before.id.0, error)),
            }
            // The planner drops its reference when this node loses the leadership.
            if Rc::strong_count(&self) == 1 || matches!(failure, Some((_, ReplicaError::Unavailable(_)))) {
                break;
            }
        }
        if let Some((shard, error)) = failure {
            let error = error.message(&cores);
            tracing::warn!(shard, %error, "failed to verify a replica; keeping the surplus one for now");
            cores.runtime().sleep(RETRY_DELAY).await;
        }
        self.is_running.set(false);
    }
}

/// Returns whether an owner starts to leave without a replacement.
fn drops_replica(OwnerChange { before, owners, .. }: &OwnerChange) -> bool {
    let has = |state| owners.iter().any(|owner| owner.state == state);
    !before.is_moving() && has(OwnerState::Leaving) && !has(OwnerState::Joining)
}
