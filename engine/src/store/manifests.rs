//! Saves the manifests of many shards at once, after a delete or when tombstones are no longer needed.
//!
//! On a node with peers, a delete changes the manifest of every shard in its time range, because matching
//! rows may still arrive. Where it masks no file, the change is saved as an
//! [amendment](crate::compact::amendments), and all of those take one write.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::Store;
use super::replay::CONCURRENT_DIR_READS;
use crate::compact::amendments::{AMENDMENTS_BYTES_MAX, Amendment};
use crate::disk::{Claim, Disk};
use crate::error::{Error, Result};
use crate::model::ShardId;
use crate::shard::{FileSet, Shard};
use crate::task::join_all;

/// Replacing a manifest file costs about as much as writing this many more bytes of a large file.
const MANIFEST_COST_BYTES: usize = 32 << 10;
/// Approximate cost of copying or encoding a manifest.
pub(super) const MANIFEST_COST_NS: u64 = 2_000;

/// A shard's next manifest, which lists the same TSM files as the current one.
pub(super) struct ManifestChange<D: Disk> {
    pub shard: Rc<Shard<D>>,
    pub next: FileSet<D>,
    /// Whether it masks rows that the saved manifest does not.
    pub has_new_masks: bool,
}

impl<D: Disk> Store<D> {
    /// Lets the store write amendments. Call this once the node can no longer return to release b23b4cde,
    /// which would ignore them.
    pub fn enable_amendments(&self) {
        self.0.may_amend.set(true);
    }

    /// Saves and installs manifests. Continues with the other shards after an error, to leave as little as
    /// possible for a retry. The caller must hold `shard_files_lock`.
    pub(super) async fn save_manifests(
        &self,
        mut changes: Vec<ManifestChange<D>>,
        claim: Claim,
    ) -> Result<()> {
        let disk = self.0.disk.with_claim(Some(claim));
        // The shards with matches come first, because only they can free a full disk.
        let matched = Vec::from_iter(changes.extract_if(.., |change| change.has_new_masks));
        let mut result = write_manifests(&disk, &matched).await;
        let (amendments, mut is_full) = (self.choose_amendments(&changes).await, false);
        if !amendments.is_empty() {
            let ids = Vec::from_iter(amendments.keys().copied());
            match self.0.amendments.commit(&disk, amendments).await {
                Ok(()) => {
                    let is_amended = |it: &mut ManifestChange<D>| ids.binary_search(&it.shard.id).is_ok();
                    for change in Vec::from_iter(changes.extract_if(.., is_amended)) {
                        change.shard.install_amended(change.next);
                        self.0.yield_budget.consume(MANIFEST_COST_NS).await;
                    }
                }
                // Manifest files are replaced a few at a time, and an amended one does not grow.
                Err(Error::DiskFull { .. }) => is_full = true,
                Err(error) => return Err(error),
            }
        }
        result = result.and(write_manifests(&disk, &changes).await);
        if is_full {
            // Free the space of the amendments that are now void.
            match self.0.amendments.commit(&disk, BTreeMap::new()).await {
                Ok(()) | Err(Error::DiskFull { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        result
    }

    /// Returns amendments for changes without new masks, or none if manifest files would cost less.
    async fn choose_amendments(&self, changes: &[ManifestChange<D>]) -> BTreeMap<ShardId, Amendment> {
        let (saved, mut chosen) = (&self.0.amendments, BTreeMap::new());
        if !self.0.may_amend.get() || changes.is_empty() {
            return chosen;
        }
        let (mut kept_bytes, mut new_bytes) = (saved.bytes(), 0);
        for ManifestChange { shard, next, .. } in changes {
            let Some(base) = shard.fingerprint() else { continue };
            let amendment = saved.prepare(shard.reference(), base, &next.manifest);
            let others = kept_bytes.saturating_sub(saved.bytes_of(shard.id));
            if amendment.is_small() && others + new_bytes + amendment.bytes() <= AMENDMENTS_BYTES_MAX {
                (kept_bytes, new_bytes) = (others, new_bytes + amendment.bytes());
                chosen.insert(shard.id, amendment);
            }
            self.0.yield_budget.consume(MANIFEST_COST_NS).await;
        }
        if kept_bytes > chosen.len() * MANIFEST_COST_BYTES {
            chosen.clear();
        }
        chosen
    }
}

async fn write_manifests<D: Disk>(disk: &D, changes: &[ManifestChange<D>]) -> Result<()> {
    let mut result = Ok(());
    for changes in changes.chunks(CONCURRENT_DIR_READS) {
        let writes = changes.iter().map(|change| write_manifest(disk, change)).collect();
        result = join_all(writes).await.into_iter().fold(result, Result::and);
    }
    result
}

/// Saves a change in the shard's own manifest file, and installs it.
pub(super) async fn write_manifest<D: Disk>(disk: &D, change: &ManifestChange<D>) -> Result<()> {
    let ManifestChange { shard, next, .. } = change;
    if next.files.is_empty() {
        disk.create_dir_all(&shard.dir).await?;
    }
    shard.write_manifest(disk, &next.manifest).await?;
    shard.install_committed(next.clone(), false);
    Ok(())
}
