//! Removes the leaving owners of shards, on the leader, once their replicas are no longer needed.
//!
//! 1. The leaving owner returns its state after it has applied the epoch in which it no longer serves.
//!    That state has every write that it has acknowledged, or still can, on behalf of the other owners.
//! 2. Each remaining replica returns its state at the same epoch, if it is healthy ([`confirmation`]).
//! 3. If they all contain the first state, the leaving owner is removed, unless the shard has changed since.
//!
//! The leaving owner returns no state while a read is opening its replica. A running scan keeps its files.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use hashbrown::HashMap;
use tidemark_engine::data::replica_state::ReplicaState;
use tidemark_engine::data::{NodeId, ShardGroupId, ShardId, ShardRef};
use tidemark_engine::task::join::join_all;
use tidemark_meta::{ClusterMeta, Command, Feature, Leader, MetaStore, OwnerChange, OwnerState, ShardInfo};

use super::confirmation::{self, CONFIRM_TIMEOUT};
use super::shard_files::{ShardFilesOp, call_replica};
use crate::cluster::Nodes;
use crate::cores::{Cores, Replica};

/// The shards of one pass, which keeps its command near 50 KB.
const BATCH_MAX: usize = 1_024;

/// Under continuous writes, a leaving owner can always be a little ahead. The remaining replicas get
/// several chances to reach the same state of it.
const COMPARISONS_MAX: usize = 4;
const COMPARISON_INTERVAL: Duration = Duration::from_millis(250);

/// At feature level 0, coverage is not compared. This delay outlasts writes and the start of scans.
const LEVEL_0_DELAY_NS: u64 = 60_000_000_000;

/// A shard with leaving owners that no longer serve.
#[derive(Clone)]
struct Departure {
    group: ShardGroupId,
    shard: ShardInfo,
    /// Since when all reachable nodes have known the shard's epoch.
    known_since_ns: Option<u64>,
}

/// The departures in one version of the metadata.
#[derive(Default)]
struct Departures {
    meta: Arc<ClusterMeta>,
    by_shard: BTreeMap<ShardId, Departure>,
    /// Where the next batch starts, so that shards that cannot finish do not block the others.
    cursor: ShardId,
}

impl Departures {
    fn update(&mut self, meta: Arc<ClusterMeta>) {
        let previous = std::mem::replace(&mut self.meta, meta);
        if previous.index == self.meta.index {
            return;
        }
        for change in self.meta.groups_changed_since(&previous) {
            for old in change.old.iter().flat_map(|group| &group.shards) {
                if change.new.and_then(|group| group.shard(old.id)) != Some(old) {
                    self.by_shard.remove(&old.id);
                }
            }
            let shards = change.new.iter().flat_map(|group| &group.shards);
            for shard in shards.filter(|shard| shard.replaced_owners().next().is_some()) {
                let new = || Departure { group: change.id, shard: shard.clone(), known_since_ns: None };
                self.by_shard.entry(shard.id).or_insert_with(new);
            }
        }
    }

    /// `applied_index` is the metadata index that all reachable nodes have applied.
    fn next_batch(&mut self, applied_index: u64, now_ns: u64) -> Vec<Departure> {
        let mut remaining = self.by_shard.range_mut(self.cursor..).map(|(_, departure)| departure);
        let batch = remaining.by_ref().take(BATCH_MAX).map(|departure| {
            if departure.shard.epoch <= applied_index {
                departure.known_since_ns.get_or_insert(now_ns);
            }
            departure.clone()
        });
        let batch = batch.collect();
        self.cursor = remaining.next().map(|departure| departure.shard.id).unwrap_or_default();
        batch
    }
}

/// Runs on core 0 until shutdown.
pub(crate) async fn run(cores: Cores, nodes: Rc<dyn Nodes>, meta_store: MetaStore) {
    let (runtime, mut departures) = (cores.runtime(), Departures::default());
    loop {
        let meta = cores.view().current();
        match meta.nodes.len() > 1 && meta_store.leader() == Leader::Local {
            true => departures.update(meta),
            false => departures = Departures::default(),
        }
        // Meanwhile, the reads that a leaving owner has admitted reach their cores.
        runtime.housekeeping_tick().await;
        let batch =
            departures.next_batch(cores.cluster_progress().reachable_applied_index, runtime.monotonic_ns());
        match departures.meta.supports(Feature::Operations) {
            true => remove_confirmed(&cores, &*nodes, batch).await,
            false => remove_at_level_0(&cores, &*nodes, batch).await,
        }
    }
}

async fn remove_confirmed(cores: &Cores, nodes: &dyn Nodes, mut batch: Vec<Departure>) {
    let leaving = confirmed_states(cores, nodes, &batch, OwnerState::Leaving).await;
    batch.retain(|it| it.shard.replaced_owners().all(|node| leaving.contains_key(&(it.shard.id, node))));
    for _ in 0..COMPARISONS_MAX {
        let serving = confirmed_states(cores, nodes, &batch, OwnerState::Serving).await;
        batch.retain(|it| it.shard.serving_replicas().all(|node| serving.contains_key(&(it.shard.id, node))));
        let confirmed = batch.extract_if(.., |Departure { shard, .. }| {
            shard.serving_replicas().all(|new| {
                shard
                    .replaced_owners()
                    .all(|old| contains(&serving[&(shard.id, new)], &leaving[&(shard.id, old)]))
            })
        });
        let changes = Vec::from_iter(confirmed.map(|Departure { group, shard, .. }| {
            let owners = shard.owners.iter().filter(|owner| owner.state == OwnerState::Serving);
            OwnerChange { group, owners: owners.copied().collect(), before: shard }
        }));
        // After a failed proposal, the next pass starts over.
        let has_failed =
            !changes.is_empty() && cores.propose(Command::ChangeOwners { changes }).await.is_err();
        if has_failed || batch.is_empty() {
            return;
        }
        cores.runtime().sleep(COMPARISON_INTERVAL).await;
    }
}

fn contains(remaining: &ReplicaState, leaving: &ReplicaState) -> bool {
    remaining.contains(&leaving.coverage)
        && remaining.watermark >= leaving.base
        && remaining.imports.contains_all(&leaving.imports)
}

/// Returns the states that the owners in `state` confirm, with one request per node.
async fn confirmed_states(
    cores: &Cores,
    nodes: &dyn Nodes,
    batch: &[Departure],
    state: OwnerState,
) -> HashMap<Replica, ReplicaState> {
    let mut requests = BTreeMap::<NodeId, confirmation::Request>::new();
    for Departure { group, shard, .. } in batch {
        for owner in shard.owners.iter().filter(|owner| owner.state == state) {
            requests.entry(owner.node).or_default().push((*group, shard.id, shard.epoch));
        }
    }
    let responses = requests.into_iter().map(|(node, shards)| async move {
        let states = confirmation::request(cores, nodes, node, &shards).await;
        shards.into_iter().zip(states).filter_map(move |((_, shard, _), state)| Some(((shard, node), state?)))
    });
    join_all(responses.collect()).await.into_iter().flatten().collect()
}

/// Finishes the moves that release 0.1.1 started, while a node that is not upgraded keeps the level at 0.
async fn remove_at_level_0(cores: &Cores, nodes: &dyn Nodes, mut batch: Vec<Departure>) {
    let runtime = cores.runtime();
    batch.retain(|it| it.known_since_ns.is_some_and(|ns| runtime.monotonic_ns() >= ns + LEVEL_0_DELAY_NS));
    for Departure { group, shard, .. } in batch {
        let reference = ShardRef { shard: shard.id, group };
        let confirm = |node| call_replica(cores, nodes, node, reference, ShardFilesOp::ConfirmHealthy);
        let responses =
            runtime.timeout(CONFIRM_TIMEOUT, join_all(shard.serving_replicas().map(confirm).collect())).await;
        let is_unchanged =
            cores.view().current().live_group(group).is_some_and(|it| it.shards.contains(&shard));
        if is_unchanged && responses.is_some_and(|responses| responses.iter().all(Result::is_ok)) {
            let owners = shard.replaced_owners().map(|node| (group, shard.id, node)).collect();
            // If this fails, the next pass tries again.
            let _ = cores.propose(Command::FinishMoves { owners }).await;
        }
    }
}
