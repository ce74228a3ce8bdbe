//! Records which processes have run on a member's data and WAL directories, to recognize older copies.
//!
//! A process takes these steps in order, so that an interruption never looks like a rollback:
//! 1. Add its incarnation to the data directory's list.
//! 2. Register it in the metadata. The previous registration must be in the list.
//! 3. Mark the WAL with it. The previous mark must be in the list.
//! 4. Remove all others from the list.

use tidemark_engine::data::binary;
use tidemark_engine::disk::Disk;
use tidemark_engine::journal::{Journal, JournalOptions};
use tidemark_engine::{Result, binary_struct};

/// Holds a journal with one record. Does not exist if the node has never had peers.
const DIR: &str = "incarnations";

/// The list only grows while a node restarts without a quorum.
const INCARNATIONS_MAX: usize = 64;

#[derive(Debug, Clone, Default)]
pub(super) struct Lineage {
    /// A metadata index that the meta directory has reached, or 0.
    pub meta_index: u64,
    /// The last incarnation that is known to have been registered, and those that started after it.
    pub incarnations: Vec<u64>,
}

binary_struct!(Lineage { meta_index, incarnations });

impl Lineage {
    /// Loads the record. An unreadable one counts as empty, which is reported as a rollback.
    pub(super) async fn load<D: Disk>(disk: &D) -> Result<Self> {
        let mut lineage = Self::default();
        if !disk.list(DIR).await?.is_empty() {
            let on_record = |_, body: &[u8]| {
                lineage = binary::decode_prefix(body).unwrap_or_default();
                Ok(())
            };
            let options = JournalOptions::without_preallocation();
            Journal::open(disk.clone(), DIR, options, on_record).await?.0.close().await?;
        }
        Ok(lineage)
    }

    async fn save<D: Disk>(&self, disk: &D) -> Result<()> {
        let options = JournalOptions::without_preallocation();
        let (journal, _) = Journal::open(disk.clone(), DIR, options, |_, _| Ok(())).await?;
        journal.rewrite(&[&binary::encode(self)]).await?;
        journal.close().await
    }

    /// Step 1.
    pub(super) async fn begin<D: Disk>(&self, disk: &D, incarnation: u64) -> Result<()> {
        let mut next = self.clone();
        if next.incarnations.len() >= INCARNATIONS_MAX {
            next.incarnations.remove(INCARNATIONS_MAX / 2);
        }
        next.incarnations.push(incarnation);
        next.save(disk).await
    }

    /// Records that the metadata at `index` is a rolled-back copy, so that a restart does not serve it.
    pub(super) async fn record_outdated_meta<D: Disk>(disk: &D, index: u64) -> Result<()> {
        let saved = Self::load(disk).await?;
        Self { meta_index: saved.meta_index.max(index + 1), ..saved }.save(disk).await
    }

    /// Steps 3 and 4. `label` is the path of the WAL's label.
    pub(super) async fn confirm<D: Disk>(
        disk: &D,
        label: &str,
        incarnation: u64,
        meta_index: u64,
    ) -> Result<()> {
        disk.create_dir_all(&format!("{label}/{}", mark(incarnation))).await?;
        for old in disk.list(label).await?.iter().filter(|entry| entry.name != mark(incarnation)) {
            disk.remove_dir(&format!("{label}/{}", old.name)).await?;
        }
        Self { meta_index, incarnations: vec![incarnation] }.save(disk).await
    }

    /// Returns whether the WAL and the data directory were last used by different processes.
    pub(super) async fn differs_from_wal<D: Disk>(&self, disk: &D, label: &str) -> Result<bool> {
        let marks = disk.list(label).await?;
        let is_known = |name: &str| self.incarnations.iter().any(|incarnation| mark(*incarnation) == name);
        Ok(!marks.is_empty() && !marks.iter().any(|entry| is_known(&entry.name)))
    }
}

fn mark(incarnation: u64) -> String {
    format!("{incarnation:016x}")
}
