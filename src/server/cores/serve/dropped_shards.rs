//! Ends all state of the shards and shard groups that have expired or were dropped.
//!
//! 1. Every core closes them, frees their memory, and removes its files as soon as no query uses them.
//! 2. Once all cores have done so, they *purge* the rest, which includes the directory that they shared.
//!
//! The next startup removes whatever a crash leaves.

use std::collections::BTreeSet;
use std::time::Duration;

use tidemark_engine::data::ShardRef;
use tidemark_engine::disk::Disk;
use tidemark_engine::task::{YieldBudget, join_all};
use tidemark_engine::{Error, Result};
use tidemark_meta::ClusterMeta;
use tidemark_runtime::Priority;

use super::Server;
use crate::cores::{CoreRequest, Cores};

/// The delay between attempts to purge. It doubles, because files may be in use or not removable for long.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);

/// Approximate cost of forgetting one shard and its field types.
const SHARD_COST_NS: u64 = 20_000;

impl<D: Disk> Server<D> {
    /// Starts both steps. All cores must have the metadata in which the shards are gone.
    pub(super) fn spawn_drop_shards(&self, dropped: Vec<ShardRef>) {
        let cores = self.cores.clone();
        self.cores.runtime().spawn(Priority::Background, async move {
            if let Err(error) = drop_and_purge(&cores, dropped).await {
                tracing::warn!(%error, "failed to remove dropped shards; startup will retry");
            }
        });
    }

    /// Serves [`CoreRequest::DropShards`]. Continues with the remaining shards after an error.
    pub(super) async fn drop_shards(&self, shards: Vec<ShardRef>) -> Result<()> {
        let (mut outcome, yield_budget) = (Ok(()), YieldBudget::new());
        for shard in &shards {
            self.store.close_shard(shard.shard);
            outcome = outcome.and(self.store.drop_shard(*shard).await);
            if self.cores.view().current().has_deleted(shard.group) {
                outcome = outcome.and(self.store.close_group(shard.group).await);
            }
            self.moved.unreadable.borrow_mut().remove(&shard.shard);
            yield_budget.consume(SHARD_COST_NS).await;
        }
        self.services.forget_shards(&shards);
        outcome
    }

    /// Serves [`CoreRequest::PurgeShards`]. Continues with the remaining shards after an error.
    pub(super) async fn purge_shards(&self, shards: Vec<ShardRef>) -> Result<()> {
        let (mut outcome, yield_budget) = (Ok(()), YieldBudget::new());
        for of_group in shards.chunk_by(|a, b| a.group == b.group) {
            for shard in of_group {
                outcome = outcome.and(self.store.purge_shard(*shard).await);
                yield_budget.consume(SHARD_COST_NS).await;
            }
            outcome = outcome.and(self.store.purge_group(of_group[0].group).await);
        }
        outcome
    }

    /// Removes the field types that peers have registered here for groups that this node never saw live,
    /// because it has caught up from a snapshot.
    pub(super) fn purge_skipped_groups(&self, meta: &ClusterMeta) {
        let last_known = self.cores.view().current().last_shard_group_id;
        for group in self.store.open_groups() {
            if group.0 > last_known && meta.has_deleted(group) {
                let store = self.store.clone();
                self.cores.runtime().spawn(Priority::Background, async move {
                    if let Err(error) = store.close_group(group).await.and(store.purge_group(group).await) {
                        tracing::warn!(%error, "failed to remove a dropped shard group; startup will retry");
                    }
                });
            }
        }
    }
}

async fn drop_and_purge(cores: &Cores, mut shards: Vec<ShardRef>) -> Result<()> {
    execute_on_all(cores, || CoreRequest::DropShards(shards.clone())).await?;
    let mut delay = RETRY_DELAY_MIN;
    loop {
        let mut unremoved = BTreeSet::new();
        for core in 0..cores.count() {
            unremoved.extend(cores.unremoved_shards(core).await?);
        }
        let busy = shards.iter().filter(|it| unremoved.contains(&it.shard));
        let busy_groups = BTreeSet::from_iter(busy.map(|it| it.group));
        let (waiting, ready): (Vec<_>, Vec<_>) =
            shards.iter().copied().partition(|it| busy_groups.contains(&it.group));
        match execute_on_all(cores, || CoreRequest::PurgeShards(ready.clone())).await {
            Ok(()) if waiting.is_empty() => return Ok(()),
            Ok(()) => shards = waiting,
            Err(Error::Io { .. } | Error::DiskFull { .. }) => {}
            Err(error) => return Err(error),
        }
        cores.runtime().sleep(delay).await;
        delay = RETRY_DELAY_MAX.min(2 * delay);
    }
}

async fn execute_on_all(cores: &Cores, request: impl Fn() -> CoreRequest) -> Result<()> {
    let calls = (0..cores.count()).map(|core| cores.execute(core, request()));
    join_all(calls.collect()).await.into_iter().collect()
}
