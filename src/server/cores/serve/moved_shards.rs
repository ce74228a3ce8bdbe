//! Removes the replicas of shards that have moved away, and lets those shards return.
//!
//! A shard may return to another core, which uses the same directory. Every core therefore closes the shard
//! when it leaves, and none reopens it before the old files are gone. Scans that have begun keep those files.
//! Later ones fail, because they would find the replica empty.

use std::time::Duration;

use tidemark_engine::data::binary::encode;
use tidemark_engine::data::{NodeId, ShardId, ShardRef};
use tidemark_engine::disk::Disk;
use tidemark_engine::store::{ShardWrite, WriteOutcome};
use tidemark_engine::{Error, Result};
use tidemark_meta::{ClusterMeta, OwnerState, ShardInfo};
use tidemark_runtime::Priority;

use super::Server;
use crate::cores::{Cores, FileRequest};

/// The interval between attempts to remove files that are in use.
const REMOVAL_INTERVAL: Duration = Duration::from_millis(500);

/// How long a read waits for metadata that another core has already installed.
const INSTALL_WAIT_MAX: Duration = Duration::from_millis(200);

impl<D: Disk> Server<D> {
    /// Closes and reopens shards for metadata that is about to be installed.
    pub(super) fn follow_moves(&self, meta: &ClusterMeta) {
        let (previous, node) = (self.cores.view().current(), NodeId(self.cores.node()));
        if meta.index <= previous.index || meta.nodes.len().max(previous.nodes.len()) < 2 {
            return;
        }
        let (mut removing, mut unreadable) =
            (self.moved.removing.borrow_mut(), self.moved.unreadable.borrow_mut());
        let mut closed = Vec::new();
        for change in meta.groups_changed_since(&previous) {
            let Some((old, new)) = change.old.zip(change.new) else { continue };
            for (before, shard) in old.shards.iter().zip(&new.shards).filter(|(old, new)| old.id == new.id) {
                let owner = shard.owner(node);
                let is_complete = owner.is_some_and(|owner| owner.state != OwnerState::Joining);
                // With another slot, the shard has left and returned in versions that this node has skipped.
                let has_left =
                    before.owner(node).is_some_and(|old| owner.is_none_or(|new| new.slot != old.slot));
                if has_left && !is_complete {
                    self.store.close_shard(shard.id);
                    removing.insert(shard.id, meta.index);
                    unreadable.insert(shard.id);
                    closed.push(ShardRef { shard: shard.id, group: change.id });
                } else if !removing.contains_key(&shard.id) {
                    self.reopen_if_local(shard);
                }
                if is_complete {
                    unreadable.remove(&shard.id);
                }
            }
        }
        // Core 0 installs the metadata last, so the shards are now closed on all cores.
        if self.cores.this() == 0 && !closed.is_empty() {
            self.cores
                .runtime()
                .spawn(Priority::Background, remove_replicas(self.cores.clone(), closed, meta.index));
        }
    }

    fn reopen_if_local(&self, shard: &ShardInfo) {
        if self.cores.core_of(shard) == Some(self.cores.this()) {
            self.store.reopen_shard(shard.id);
        }
    }

    /// Serves [`FileRequest::RemoveReplica`].
    pub(super) async fn remove_replica(&self, shard: ShardRef) -> Result<bool> {
        Ok(!self.is_removing(shard.shard) || self.store.remove_shard(shard).await?)
    }

    /// Serves [`FileRequest::FinishRemoval`].
    pub(super) fn finish_removal(&self, shard: ShardRef, index: u64) {
        let (mut removing, meta) = (self.moved.removing.borrow_mut(), self.cores.view().current());
        if removing.get(&shard.shard).is_some_and(|left_at| *left_at <= index) {
            removing.remove(&shard.shard);
            if let Some(info) = meta.live_group(shard.group).and_then(|group| group.shard(shard.shard)) {
                self.reopen_if_local(info);
            }
        }
    }

    fn is_removing(&self, shard: ShardId) -> bool {
        self.moved.removing.borrow().contains_key(&shard)
    }

    /// Stores batches, but refuses those for closed shards, for which the store would fail the whole request.
    /// A shard that has returned gets them with its copy.
    pub(super) async fn write_to_open_shards(
        &self,
        mut writes: Vec<ShardWrite>,
    ) -> Result<Vec<WriteOutcome>> {
        let refused = Vec::from_iter((0..writes.len()).filter(|at| self.is_removing(writes[*at].shard)));
        writes.retain(|write| !self.is_removing(write.shard));
        let mut outcomes = self.store.write(writes, self.now_ns()).await?;
        for at in refused {
            outcomes.insert(at, WriteOutcome { is_refused: true, ..WriteOutcome::default() });
        }
        Ok(outcomes)
    }

    /// Fails if the local replica no longer serves, but an earlier read is still opening it.
    pub(super) fn check_may_leave(&self, shard: ShardRef) -> Result<()> {
        let meta = self.cores.view().current();
        let info = meta.live_group(shard.group).and_then(|group| group.shard(shard.shard));
        let is_replaced =
            info.is_some_and(|info| info.replaced_owners().any(|node| node.0 == self.cores.node()));
        match is_replaced && self.moved.opening.contains(shard) {
            true => Err(Error::Invalid("a read is still opening the replica".to_owned())),
            false => Ok(()),
        }
    }

    /// Runs `open`, which opens `shards` for reading. Fails if one of them has moved away.
    pub(super) async fn unless_moved<T>(
        &self,
        shards: &[ShardRef],
        open: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let check = || match shards.iter().any(|it| self.moved.unreadable.borrow().contains(&it.shard)) {
            true => Err(Error::Closed),
            false => Ok(()),
        };
        if check().is_err() {
            let installed = self.cores.view().wait_for_index(self.cores.view().current().index + 1);
            self.cores.runtime().timeout(INSTALL_WAIT_MAX, installed).await;
            check()?;
        }
        let opened = self.moved.opening.track(shards, open).await?;
        check().map(|()| opened)
    }
}

/// Removes the replicas that left at metadata `index`.
async fn remove_replicas(cores: Cores, mut shards: Vec<ShardRef>, index: u64) {
    let mut failure = None;
    while !shards.is_empty() {
        for shard in std::mem::take(&mut shards) {
            match remove_from_all_cores(&cores, shard, index).await {
                Ok(true) => {}
                Ok(false) | Err(Error::Full { .. } | Error::DiskFull { .. }) => shards.push(shard),
                Err(error) => failure = Some(error),
            }
        }
        cores.runtime().sleep(REMOVAL_INTERVAL).await;
    }
    if let Some(error) = failure {
        tracing::warn!(%error, "failed to remove shards that have moved away; startup will retry");
    }
}

/// Returns false if some files are still in use.
async fn remove_from_all_cores(cores: &Cores, shard: ShardRef, index: u64) -> Result<bool> {
    for core in 0..cores.count() {
        if cores.run_file_request(core, FileRequest::RemoveReplica { shard }).await? != encode(&true) {
            return Ok(false);
        }
    }
    for core in 0..cores.count() {
        cores.run_file_request(core, FileRequest::FinishRemoval { shard, index }).await?;
    }
    Ok(true)
}
