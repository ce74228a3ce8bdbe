//! Checks a repository before a backup reuses its files.
//!
//! Reading everything would make each backup as slow as the first. A run therefore reads only the files whose
//! size or stamp has changed since their last check, and a sample of those that were checked longest ago.

use std::collections::{BTreeMap, HashMap, HashSet};

use tidemark_cli::outln;
use tidemark_engine::model::ShardId;

use crate::Result;
use crate::common::units::now_ns;
use crate::repository::files::{FILES_DIR, StoredFile, verify_file};
use crate::repository::snapshot::FileCheck;
use crate::repository::{Repository, legacy};
use crate::storage::Object;

/// The sample is 1/N of the repository, so that nightly backups read all of it in about a month.
const SAMPLE_DIVISOR: u64 = 32;
const SAMPLE_BYTES_MIN: u64 = 64 << 20;

/// One file that has not been checked for this long may exceed the size of the sample.
const OVERDUE_NS: i64 = SAMPLE_DIVISOR as i64 * 86_400 * 1_000_000_000;

/// Which of the seemingly unchanged files to read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sample {
    Rotating,
    All,
}

/// A file that snapshots refer to.
struct KnownFile {
    file: StoredFile,
    snapshots: Vec<String>,
    /// Its last check, or what is wrong with it.
    state: Result<FileCheck>,
}

pub(super) struct Audit {
    files: BTreeMap<String, KnownFile>,
    /// The checks of files that no earlier snapshot has.
    new_checks: Vec<FileCheck>,
    has_unreadable_snapshot: bool,
    /// The cluster that is being backed up.
    cluster_id: u64,
    /// Its shards that had files when they were last backed up.
    shards_with_files: HashSet<ShardId>,
}

impl Audit {
    /// Reads all snapshots, restores their lost copies, and checks their files.
    pub(super) fn run(repository: &Repository, cluster_id: u64, sample: Sample) -> Result<Self> {
        let mut audit = Self {
            files: BTreeMap::new(),
            new_checks: Vec::new(),
            has_unreadable_snapshot: false,
            cluster_id,
            shards_with_files: HashSet::new(),
        };
        let checks = audit.read_snapshots(repository)?;
        let mut objects = repository.storage.list(FILES_DIR)?;
        if audit.files.keys().any(|key| legacy::is_shard_key(key)) {
            objects.extend(repository.storage.list(legacy::DATA_DIR)?);
        }
        let objects: HashMap<String, Object> = objects.into_iter().map(|it| (it.key.clone(), it)).collect();
        for check in checks.into_iter().filter(|_| sample == Sample::Rotating) {
            let Some((known, object)) = audit.files.get_mut(&check.key).zip(objects.get(&check.key)) else {
                continue;
            };
            if (object.bytes, &object.stamp) == (known.file.bytes, &check.stamp) {
                known.state = Ok(check);
            }
        }
        let total = audit.files.values().map(|known| known.file.bytes).fold(0, u64::saturating_add);
        let mut files: Vec<&mut KnownFile> = audit.files.values_mut().collect();
        files.sort_by_key(|known| known.state.as_ref().map(|check| check.time).ok());
        let (now, mut budget) = (now_ns(), Some((total / SAMPLE_DIVISOR).max(SAMPLE_BYTES_MIN)));
        for known in files {
            if let Ok(check) = &known.state {
                let is_overdue = check.time < now.saturating_sub(OVERDUE_NS);
                let Some(left) = budget.filter(|left| known.file.bytes <= *left || is_overdue) else {
                    continue;
                };
                budget = left.checked_sub(known.file.bytes);
            }
            let key = known.file.key.clone();
            let stamp = objects.get(&key).map(|object| object.stamp.clone()).unwrap_or_default();
            known.state =
                verify_file(&*repository.storage, &known.file).map(|_| FileCheck { key, stamp, time: now });
        }
        Ok(audit)
    }

    /// Collects the files of all snapshots. Returns the checks that the newest one recorded.
    fn read_snapshots(&mut self, repository: &Repository) -> Result<Vec<FileCheck>> {
        let mut checks = Vec::new();
        for entry in repository.entries()? {
            let (snapshot, bad_copy) = match repository.load_and_check(&entry) {
                Ok(loaded) => loaded,
                Err(problem) => {
                    outln!(
                        "CORRUPT: {problem}; if it cannot be made readable again, remove it with `tidemarkd \
                         backup prune -snapshot {}`",
                        entry.id
                    );
                    self.has_unreadable_snapshot = true;
                    continue;
                }
            };
            if let Some(bad) = bad_copy {
                repository.repair_copy(&entry, &bad)?;
                outln!("note: {}; restored it from the other copy", bad.problem);
            }
            for file in snapshot.files() {
                let unchecked =
                    || KnownFile { file: file.clone(), snapshots: Vec::new(), state: Err(String::new()) };
                self.files.entry(file.key.clone()).or_insert_with(unchecked).snapshots.push(entry.id.clone());
            }
            for (id, shard) in snapshot.shards.iter().filter(|_| snapshot.meta.cluster_id == self.cluster_id)
            {
                match shard {
                    Ok(shard) if shard.files.is_empty() => _ = self.shards_with_files.remove(id),
                    Ok(_) => _ = self.shards_with_files.insert(*id),
                    Err(_) => {}
                }
            }
            checks = snapshot.checks;
        }
        Ok(checks)
    }

    pub(super) fn had_files(&self, shard: ShardId) -> bool {
        self.shards_with_files.contains(&shard)
    }

    /// Returns `None` if no snapshot has the file, and otherwise the file if it is intact.
    pub(super) fn lookup(&self, key: &str) -> Option<Option<&StoredFile>> {
        self.files.get(key).map(|known| known.state.is_ok().then_some(&known.file))
    }

    /// Takes note of the files that the backup has stored, and reports the corruption that remains. Returns
    /// whether there is none.
    pub(super) fn conclude(&mut self, stored: Vec<FileCheck>) -> bool {
        for check in stored {
            match self.files.get_mut(&check.key) {
                None => self.new_checks.push(check),
                Some(known) => {
                    if let Err(problem) = std::mem::replace(&mut known.state, Ok(check)) {
                        outln!("note: {problem}; downloaded it again");
                    }
                }
            }
        }
        let mut is_sound = !self.has_unreadable_snapshot;
        for KnownFile { snapshots, state, .. } in self.files.values() {
            let Err(problem) = state else { continue };
            outln!(
                "CORRUPT: {problem}; this run cannot replace it, so restore it from a copy or remove each of \
                 these with `tidemarkd backup prune -snapshot ID`: {}",
                snapshots.join(", ")
            );
            is_sound = false;
        }
        is_sound
    }

    pub(super) fn into_checks(self) -> Vec<FileCheck> {
        self.files.into_values().filter_map(|known| known.state.ok()).chain(self.new_checks).collect()
    }
}
