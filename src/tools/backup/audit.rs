//! Checks a repository before a backup reuses its files.
//!
//! Reading everything would make each backup as slow as the first. A run therefore reads only the files whose
//! size or stamp has changed since their last check, and a sample of those that were checked longest ago.

use std::collections::{BTreeMap, HashMap, HashSet};

use tidemark_cli::{errln, outln};
use tidemark_engine::compact::manifest::FileEntry;
use tidemark_engine::data::{NodeId, RetentionPolicyId, ShardId};
use tidemark_engine::store::FileIdentity;
use tidemark_meta::{ClusterMeta, LossCause, ShardInfo};

use crate::Result;
use crate::repository::files::{FILES_DIR, StoredFile, is_file_key, verify_file};
use crate::repository::loss::{LossRecord, PossibleLoss, affects_files};
use crate::repository::problem::Problem;
use crate::repository::scope::Scope;
use crate::repository::snapshot::{FileCheck, StoredShard};
use crate::repository::{Repository, legacy};
use crate::storage::Object;

/// The sample is 1/N of the repository, so that nightly backups read all of it in about a month.
const SAMPLE_DIVISOR: u64 = 32;
const SAMPLE_BYTES_MIN: u64 = 64 << 20;

/// One file that has not been checked for this long may exceed the size of the sample.
const OVERDUE_NS: i64 = SAMPLE_DIVISOR as i64 * 86_400 * 1_000_000_000;

/// A file that snapshots refer to.
struct KnownFile {
    file: StoredFile,
    snapshots: Vec<String>,
    /// Its last check, or what is wrong with it.
    state: Result<FileCheck, Problem>,
}

#[derive(Default)]
pub(super) struct Audit {
    files: BTreeMap<String, KnownFile>,
    /// The checks of files that no earlier snapshot has.
    new_checks: Vec<FileCheck>,
    has_unreadable_snapshot: bool,
    /// The time of the last readable snapshot.
    pub last_time: Option<i64>,
    /// The cluster that is being backed up.
    cluster_id: u64,
    /// The metadata index of its last snapshot, if it has one.
    last_index: Option<u64>,
    /// Its last loss record.
    last_loss: LossRecord,
    /// The cause of a loss that a snapshot after that record shows, or may hide.
    unrecorded_loss: Option<&'static str>,
    /// The last backup of each of its shards, with the shard's owners at that time.
    shards: HashMap<ShardId, (ShardInfo, StoredShard)>,
    /// The shards that `SHOW LOSS` lists with a lost or rolled-back data directory.
    reported_lost: HashSet<ShardId>,
    /// The retention policy that was last backed up under each database and policy name.
    policies: BTreeMap<(String, String), RetentionPolicyId>,
}

impl Audit {
    /// Reads all snapshots, restores their lost copies, and checks all or a sample of their files.
    pub(super) fn run(
        repository: &Repository,
        meta: &ClusterMeta,
        reads_all: bool,
        now: i64,
    ) -> Result<Self> {
        let reports = meta.losses.reports.iter();
        let reports =
            reports.filter(|it| matches!(it.cause, LossCause::LostDataDirectory | LossCause::RolledBack));
        let mut audit = Self {
            cluster_id: meta.cluster_id,
            reported_lost: reports.flat_map(|report| &report.shards).map(|shard| shard.id).collect(),
            ..Self::default()
        };
        let checks = audit.read_snapshots(repository)?;
        let mut objects = repository.storage.list(FILES_DIR)?;
        if audit.files.keys().any(|key| legacy::is_shard_key(key)) {
            objects.extend(repository.storage.list(legacy::DATA_DIR)?);
        }
        if audit.files.is_empty() && objects.iter().any(|object| is_file_key(&object.key)) {
            outln!(
                "note: no snapshot lists the files in {}; unless a backup was interrupted, snapshots \
                 are lost",
                repository.storage.location(FILES_DIR)
            );
        }
        let objects: HashMap<String, Object> = objects.into_iter().map(|it| (it.key.clone(), it)).collect();
        for check in checks.into_iter().filter(|_| !reads_all) {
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
        let mut budget = Some((total / SAMPLE_DIVISOR).max(SAMPLE_BYTES_MIN));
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
                    let advice = format!("remove it with `tidemarkd backup prune -snapshot {}`", entry.id);
                    outln!("{}: {}", problem.label(), problem.with_advice(&advice));
                    self.has_unreadable_snapshot = true;
                    self.unrecorded_loss = Some("unreadable snapshot");
                    continue;
                }
            };
            if let Some(bad) = bad_copy {
                repository.repair_copy(&entry, &bad)?;
                outln!("note: {}; restored it from the other copy", bad.problem);
            }
            for file in snapshot.files() {
                let unchecked = || KnownFile {
                    file: file.clone(),
                    snapshots: Vec::new(),
                    state: Err(Problem::default()),
                };
                self.files.entry(file.key.clone()).or_insert_with(unchecked).snapshots.push(entry.id.clone());
            }
            let shards = snapshot.meta.live_shards().filter(|_| snapshot.meta.cluster_id == self.cluster_id);
            self.shards.extend(
                shards.filter_map(|(_, it)| Some((it.id, (it.clone(), snapshot.shard(it.id).ok()?.clone())))),
            );
            if snapshot.meta.cluster_id == self.cluster_id {
                self.last_index = Some(snapshot.meta.index);
                if let Some(record) = snapshot.loss {
                    (self.last_loss, self.unrecorded_loss) = (record, None);
                } else if snapshot.shards.values().flatten().any(|shard| shard.has_lost_files) {
                    self.unrecorded_loss = Some("lost files");
                }
                self.policies.retain(|(database, policy), _| !snapshot.scope.has_policy(database, policy));
                for (database, policy) in snapshot.scope.policies(&snapshot.meta) {
                    self.policies.insert((database.name.clone(), policy.name.clone()), policy.id);
                }
            }
            (checks, self.last_time) = (snapshot.checks, Some(snapshot.time));
        }
        Ok(checks)
    }

    /// Returns the names in `scope` under which a retention policy was the last to be backed up.
    pub(super) fn previous_names(
        &self,
        policy: RetentionPolicyId,
        scope: &Scope,
    ) -> Option<&(String, String)> {
        let mut names = self.policies.iter().filter(|(_, id)| **id == policy).map(|(names, _)| names);
        names.find(|(database, policy)| scope.has_policy(database, policy))
    }

    /// Returns the new snapshot's loss record, and prints a note for a new loss. `meta` must be from after
    /// the download, or a shard that was lost in the meantime would pass for a copy from before the loss.
    pub(super) fn loss_record(
        &self,
        meta: &ClusterMeta,
        shards: &BTreeMap<ShardId, Result<StoredShard>>,
        noticed_at: i64,
    ) -> LossRecord {
        if self.last_index.is_none() && !self.has_unreadable_snapshot {
            return LossRecord::new(&meta.losses, None);
        }
        let mut causes = self.last_loss.new_causes(&meta.losses);
        causes.extend(self.unrecorded_loss);
        // A server cannot tell that all of its directories were rolled back together.
        if self.last_index.is_some_and(|last| meta.index < last) {
            causes.insert("rolled-back metadata");
        }
        // Nor does it report a shard again while the same report is listed.
        let rows = |shard: &StoredShard| shard.manifest.files.iter().map(|file| file.rows).sum::<u64>();
        let has_shrunk = |id| match (self.shards.get(&id), shards.get(&id)) {
            (Some((_, before)), Some(Ok(now))) => rows(now) < rows(before),
            _ => false,
        };
        let mut listed = meta.losses.reports.iter().filter(|report| affects_files(report.cause));
        if let Some(report) = listed.find(|report| report.shards.iter().any(|shard| has_shrunk(shard.id))) {
            causes.insert(report.cause.name());
        }
        // A shard keeps its flag while it is empty, which is not another loss.
        let had_files = |id: &ShardId| self.shards.get(id).is_some_and(|(_, it)| it.had_files());
        if shards.iter().any(|(id, it)| it.as_ref().is_ok_and(|it| it.has_lost_files) && had_files(id)) {
            causes.insert("lost files");
        }
        if causes.is_empty() {
            return LossRecord::new(&meta.losses, self.last_loss.latest.clone());
        }
        let cause = Vec::from_iter(causes).join(", ");
        errln!(
            "note: the server may have lost points that earlier snapshots have ({cause}); `tidemarkd backup \
             prune` keeps those snapshots, and says how to restore them"
        );
        LossRecord::new(&meta.losses, Some(PossibleLoss { noticed_at, cause }))
    }

    /// Returns whether a shard's only replica was emptied or rolled back since its last backup. That shows in
    /// its file numbers, which are otherwise never reused. A shard that is still empty stays lost.
    /// `now` has come from `owner`, which may have received the shard since `shard` was read.
    pub(super) fn has_lost_files(&self, shard: &ShardInfo, owner: NodeId, now: &StoredShard) -> bool {
        let Some((earlier, before)) = self.shards.get(&shard.id) else { return false };
        let is_empty = now.manifest.next_file <= 1;
        if before.has_lost_files && is_empty {
            return true;
        }
        if !is_same_replica(earlier, shard, owner) {
            // Each replica has its own file numbers, and a copy is also empty if all rows were deleted.
            return is_empty
                && before.had_files()
                && earlier.serving_replicas().count() == 1
                && self.reported_lost.contains(&shard.id);
        }
        let is_renumbered = |file: &FileEntry| {
            let mut old = before.manifest.files.iter();
            old.any(|it| it.id == file.id && FileIdentity::from(it) != FileIdentity::from(file))
        };
        now.manifest.next_file < before.manifest.next_file || now.manifest.files.iter().any(is_renumbered)
    }

    /// Returns the intact copy that the last backup of a shard has of `owner`'s file. This finds a file whose
    /// footer, and so its key, the server can no longer read.
    pub(super) fn copy_of(&self, shard: &ShardInfo, owner: NodeId, file: &FileEntry) -> Option<&StoredFile> {
        let (_, before) = self.shards.get(&shard.id).filter(|it| is_same_replica(&it.0, shard, owner))?;
        let mut files = before.manifest.files.iter().zip(&before.files);
        let (_, copy) = files.find(|(it, _)| FileIdentity::from(*it) == FileIdentity::from(file))?;
        self.lookup(&copy.key).flatten().filter(|copy| is_file_key(&copy.key))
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
            let advice = format!(
                "this run cannot replace it, so restore it from a copy or remove each of these with \
                 `tidemarkd backup prune -snapshot ID`: {}; if `backup list` marks one as before a loss, \
                 first restore what you need from it",
                snapshots.join(", ")
            );
            outln!("{}: {}", problem.label(), problem.with_advice(&advice));
            is_sound = false;
        }
        is_sound
    }

    pub(super) fn into_checks(self) -> Vec<FileCheck> {
        self.files.into_values().filter_map(|known| known.state.ok()).chain(self.new_checks).collect()
    }
}

/// Returns whether `owner` has had the only replica since `earlier`, so that file numbers can be compared.
fn is_same_replica(earlier: &ShardInfo, now: &ShardInfo, owner: NodeId) -> bool {
    earlier.serving_replicas().eq([owner]) && earlier.epoch == now.epoch && now.owners.len() <= 1
}
