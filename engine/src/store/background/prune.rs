//! Removes the tombstones that mask no file, once no write that they apply to can arrive.
//!
//! A delete leaves one in every replica in its time range, and their watermarks pass it one by one. They are
//! removed in passes over all shards, so that many share one write.

use crate::disk::{Claim, Disk};
use crate::error::Result;
use crate::shard::FileSet;
use crate::store::Store;
use crate::store::manifests::{MANIFEST_COST_NS, ManifestChange};

/// The shortest time between two passes: a few rounds of raising the watermarks.
const PRUNE_INTERVAL_NS: u64 = 5 * 1_000_000_000;

impl<D: Disk> Store<D> {
    /// Returns the time of the next pass, if one is needed.
    pub(super) fn prune_due(&self) -> Option<u64> {
        self.0.background.is_prune_needed.get().then(|| self.0.background.next_prune_ns.get())
    }

    /// Runs a pass if one is due, and returns whether it was. The caller must hold `shard_files_lock`.
    pub(super) async fn prune_if_due(&self, now_ns: u64) -> Result<bool> {
        let inner = &*self.0;
        if self.prune_due().is_none_or(|due_ns| now_ns < due_ns) {
            return Ok(false);
        }
        inner.background.is_prune_needed.set(false);
        inner.background.next_prune_ns.set(now_ns.saturating_add(PRUNE_INTERVAL_NS));
        // A failure must not postpone other work.
        inner.space.attempt.set(None);
        let (shards, mut changes) = (Vec::from_iter(inner.shards.borrow().values().cloned()), Vec::new());
        for shard in shards {
            inner.yield_budget.consume(MANIFEST_COST_NS).await;
            let Some(file_set) = shard.loaded_files() else { continue };
            if shard.is_dropped.get() || !self.can_prune(&shard, &file_set.manifest) {
                continue;
            }
            let mut manifest = (*file_set.manifest).clone();
            self.prune_tombstones(&shard, &mut manifest);
            let next = FileSet::new(manifest, &file_set.files, &inner.disk, &shard.dir, &inner.block_cache)?;
            changes.push(ManifestChange { has_new_masks: shard.is_manifest_dirty(), shard, next });
        }
        let saved = self.save_manifests(changes, Claim::Rewrite).await;
        saved.inspect_err(|_| inner.background.is_prune_needed.set(true)).map(|()| true)
    }
}
