//! A tool's work directory, which holds temporary files and a record of each completed import task. A task
//! imports the data of one source shard group into one target shard group. An interrupted import resumes with
//! the tasks that have no valid record.
//!
//! A directory holds the progress of one target cluster. Any other cluster gets a work directory inside it.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use tidemark_engine::binary_struct;
use tidemark_engine::disk::file_system::sync_dir;
use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::model::binary::{self, BinaryCodec};

use super::file_owner::{Owner, create_owned_dir};
use super::owned_dir::{Layout, Listing, OwnedDirectory, private_file};
use super::pinned_names::PinnedNames;
use crate::{Result, failed_to};

/// The number and checksum of a measurement's imported values, and the number skipped.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct MeasurementTotals {
    pub measurement: Vec<u8>,
    pub values: u64,
    pub checksum: u64,
    pub skipped: u64,
}

/// The result of a completed import task.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct TaskRecord {
    /// Hash of the source files' paths, sizes and modification times. The task runs again if the hash
    /// changes.
    pub fingerprint: u64,
    pub measurements: Vec<MeasurementTotals>,
    /// Messages about data that could not be read.
    pub data_loss_messages: Vec<String>,
    pub notes: Vec<String>,
    /// Total size of the new files.
    pub bytes: u64,
    /// Whether the source has values outside their shard group's time range.
    pub has_out_of_range: bool,
}

binary_struct!(MeasurementTotals { measurement, values, checksum, skipped });
binary_struct!(TaskRecord { fingerprint, measurements, data_loss_messages, notes, bytes, has_out_of_range });

/// A point that a task imported. Together, a task's samples have one value of each of its fields.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct SamplePoint {
    pub key: Vec<u8>,
    pub time: i64,
    pub fields: Vec<Vec<u8>>,
}

/// What a later run needs to check a completed task. It is empty if an earlier release ran the task.
#[derive(Clone, Default)]
pub(crate) struct Completion {
    pub samples: Vec<SamplePoint>,
    /// The field types that the server decided.
    pub types: Vec<FieldDefinition>,
}

impl Completion {
    pub(crate) fn is_empty(&self) -> bool {
        self.samples.is_empty() && self.types.is_empty()
    }
}

binary_struct!(SamplePoint { key, time, fields });
binary_struct!(Completion { samples, types });

/// The name of a task that has a record, and the ids in that name.
pub(crate) struct RecordedTask {
    pub name: String,
    pub source_group: u64,
    pub target_group: u64,
    /// Earlier releases did not record the source server.
    pub server_id: Option<u64>,
}

impl RecordedTask {
    /// Returns the task's name, with `server_id` added if it has none.
    pub(crate) fn name_for(&self, server_id: u64) -> String {
        self.server_id.map_or_else(|| task_name(&self.name, server_id), |_| self.name.clone())
    }
}

/// Adds the source server's id to the name that earlier releases gave a task.
pub(crate) fn task_name(legacy_name: &str, server_id: u64) -> String {
    format!("{legacy_name}-{server_id:016x}")
}

/// A retention policy that `import-influxdb` created with an infinite duration, which `-finish` may therefore
/// change. Ids are never reused, so a policy that was dropped and created again does not match.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PausedPolicy {
    pub cluster_id: u64,
    pub policy_id: u64,
}

binary_struct!(PausedPolicy { cluster_id, policy_id });

pub(crate) struct WorkDir {
    directory: OwnedDirectory,
    /// The intended owner of any files left behind.
    owner: Option<Owner>,
    /// The directory that the user named, if another cluster's import was using it.
    parent: Option<Box<WorkDir>>,
    _lock: File,
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        // Give the files to the directory's owner, who may resume a run that root started. If this process is
        // killed before it gets here, the owner can still read and replace the files.
        if let (Some(owner), Ok(listing)) = (self.owner, self.directory.list("")) {
            for name in listing.files.iter().chain(&listing.directories) {
                let _ = owner.chown(&self.path().join(name));
            }
        }
    }
}

const MARKER: &str = ".tidemark-work";
const LOCK: &str = "lock";
/// The file that holds the id of the cluster being imported into.
const TARGET: &str = "target";
/// The file that holds the list of [`PausedPolicy`] entries.
const PAUSED: &str = "paused";
/// The file that holds the duration that each [`PausedPolicy`] has in its source.
const DURATIONS: &str = "paused-durations";
/// The file that holds the id of the target cluster and the names of the policies that are about to be
/// created paused.
const PLANNED: &str = "planned";
/// The file that holds the id of the target cluster and the names of the incomplete source shard groups.
const INCOMPLETE: &str = "import-incomplete";
/// The file that holds the ids and names of the databases and policies being imported into.
pub(super) const NAMES: &str = "target-names";
/// The start of the name of a file in which release b23b4cde listed missed windows.
const BACKLOG_PREFIX: &str = "tidemark-catch-up-";

/// Every file that `import-influxdb`, `export-influxdb` and `restore` create in a work directory must be
/// listed here.
fn layout() -> Layout {
    const ID: &str = "(0|[1-9][0-9]*)";
    // Matches `ImportTask::name`: the source group id, the target group id, the start time in hexadecimal
    // nanoseconds, and the source server's id. The time is 0 or has at least 8 digits, so a user's file named
    // after a date such as 2024-10-15 does not match.
    let task = format!("{ID}-{ID}-(0|[0-9a-f]{{8,16}})(-[0-9a-f]{{16}})?");
    let files = [
        r"lock|(offline-)?server\.log|server/socket".to_owned(),
        r"(target|target-names|paused|paused-durations|planned|import-incomplete)(\.tmp)?".to_owned(),
        format!(r"{BACKLOG_PREFIX}[0-9a-f]{{16}}(\.tmp)?"),
        format!(r"{task}\.(record|record\.tmp|txt|index|wal{ID}|unpacked/{ID}/[^/]+\.(tsm|tombstone))"),
        format!(r"({task}-|{ID}-{ID}-|whole-)?{ID}\.tsm(\.tmp)?"),
    ];
    Layout {
        description: "Tidemark work directory",
        marker: MARKER,
        files: files.join("|"),
        directories: format!(r"server|{task}\.unpacked(/{ID})?"),
        can_adopt: is_legacy,
    }
}

/// Returns whether this is a work directory of an earlier release, which has no marker. Those releases first
/// created an empty lock file, and then recorded the id of the target cluster.
fn is_legacy(path: &Path, listing: &Listing) -> bool {
    let has_lock = fs::metadata(path.join(LOCK)).is_ok_and(|lock| lock.is_file() && lock.len() == 0);
    has_lock && (listing.foreign.is_empty() || target_cluster(path).is_some())
}

fn target_cluster(path: &Path) -> Option<u64> {
    binary::decode_exact(&fs::read(path.join(TARGET)).ok()?).ok()
}

impl WorkDir {
    /// Opens and locks a work directory. Fails if it is in use, or is a non-empty directory of another kind.
    pub(crate) fn open(dir: &Path) -> Result<Self> {
        dir.parent().map_or(Ok(None), create_owned_dir).map_err(failed_to("create directory", dir))?;
        let owner = Owner::for_dir(dir);
        let directory = OwnedDirectory::claim(dir, &layout())?;
        let path = dir.join(LOCK);
        let lock = private_file().create(true).open(&path).map_err(failed_to("open", &path))?;
        for path in [dir, &dir.join(MARKER), &path] {
            owner
                .map_or(Ok(()), |owner| owner.chown(path))
                .map_err(failed_to("change the owner of", path))?;
        }
        match lock.try_lock() {
            Ok(()) => Ok(Self { directory, owner, parent: None, _lock: lock }),
            Err(TryLockError::WouldBlock) => Err(format!(
                "work directory {} is in use by another import, export or restore",
                dir.display()
            )),
            Err(TryLockError::Error(error)) => Err(failed_to("lock", &path)(error)),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the path that the user named.
    pub(crate) fn root(&self) -> &Path {
        self.parent.as_deref().unwrap_or(self).path()
    }

    /// Returns the directory for an import into `cluster`: this one, unless another cluster had it first.
    pub(crate) fn for_cluster(self, cluster: u64) -> Result<Self> {
        let path = self.path().join(format!("cluster-{cluster}"));
        if self.cluster().map_or(!path.exists(), |target| target == cluster) {
            return self.check_target().map(|()| self);
        }
        let mut nested = Self::open(&path)?;
        nested.parent = Some(Box::new(self));
        Ok(nested)
    }

    /// Returns the cluster whose progress this is, from the first readable file that names it.
    fn cluster(&self) -> Option<u64> {
        let paused = || Some(self.paused_policies().ok()?.first()?.cluster_id);
        let incomplete = || {
            let (cluster, groups): (u64, Vec<String>) = self.load_or_default(INCOMPLETE).ok()?;
            (!groups.is_empty()).then_some(cluster)
        };
        target_cluster(self.path()).or_else(paused).or_else(incomplete).or_else(|| PinnedNames::cluster(self))
    }

    /// Fails if there are records, but their cluster is unknown.
    fn check_target(&self) -> Result<()> {
        if target_cluster(self.path()).is_some() || self.recorded_tasks()?.is_empty() {
            return Ok(());
        }
        Err(format!(
            "{} is missing or corrupt, so the server of the earlier import is unknown; restore the file, or \
             delete the *.record files next to it to import everything again, which brings deleted points \
             back",
            self.path().join(TARGET).display()
        ))
    }

    /// Assigns the result of [`for_cluster`](Self::for_cluster) to `cluster`, and deletes leftover temporary
    /// files.
    pub(crate) fn begin(&self, cluster: u64) -> Result<()> {
        self.directory.delete("", |name| {
            let is_task_file = name.starts_with(|first: char| first.is_ascii_digit());
            is_task_file && !name.ends_with(".record") && !name.ends_with(".txt")
        })?;
        // Create the list of paused policies before the target file, so that `has_legacy_migration` does not
        // mistake this run for a run of an earlier release.
        self.update_paused_policies(|_| {})?;
        self.save(TARGET, &cluster)
    }

    /// Returns whether the release built from commit 7031218 used this directory to begin an online import
    /// into `cluster`. That release wrote the target file but no list of paused policies, while later
    /// releases write the list first. Its imports into a stopped server do not count. They left a
    /// `server.log`, a name that later releases do not use.
    pub(crate) fn has_legacy_migration(&self, cluster: u64) -> bool {
        let is_absent = |name: &str| matches!(self.path().join(name).try_exists(), Ok(false));
        target_cluster(self.path()) == Some(cluster) && is_absent(PAUSED) && is_absent("server.log")
    }

    /// Returns the names of the source shard groups whose last import into `cluster` was interrupted or
    /// reported missing data.
    pub(crate) fn incomplete_groups(&self, cluster: u64) -> Result<BTreeSet<String>> {
        let (target, groups): (u64, Vec<String>) = self.load_or_default(INCOMPLETE)?;
        Ok(groups.into_iter().filter(|_| target == cluster).collect())
    }

    /// Replaces the set of incomplete shard groups durably.
    pub(crate) fn set_incomplete_groups(&self, cluster: u64, groups: BTreeSet<String>) -> Result<()> {
        match groups.is_empty() {
            true => self.directory.delete("", |name| name == INCOMPLETE),
            false => self.save(INCOMPLETE, &(cluster, Vec::from_iter(groups))),
        }
    }

    /// Deletes the work files in a subdirectory, and then the subdirectory if it is empty.
    pub(crate) fn remove_subdirectory(&self, name: &str) -> Result<()> {
        self.directory.remove_subdirectory(name)
    }

    pub(crate) fn has_record(&self, name: &str) -> bool {
        self.path().join(format!("{name}.record")).exists()
    }

    /// Loads the record of the named task, if it has one. The completion is `None` if the task was reset.
    pub(crate) fn load_record(&self, name: &str) -> Result<Option<(TaskRecord, Option<Completion>)>> {
        let path = self.path().join(format!("{name}.record"));
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            result => result.map_err(failed_to("read", &path))?,
        };
        let legacy = |_| binary::decode_exact(&bytes).map(|record| (record, Some(Completion::default())));
        binary::decode_exact(&bytes).or_else(legacy).map(Some).map_err(|_| {
            format!(
                "{} is corrupt; delete it to import its shard group again, which can undo deletes",
                path.display()
            )
        })
    }

    /// Saves a task's record durably.
    pub(crate) fn save_record(
        &self,
        name: &str,
        record: &TaskRecord,
        completion: Option<Completion>,
    ) -> Result<()> {
        self.save(&format!("{name}.record"), &(record.clone(), completion))
    }

    pub(crate) fn recorded_tasks(&self) -> Result<Vec<RecordedTask>> {
        let parse = |file: &String| {
            let name = file.strip_suffix(".record")?;
            let mut parts = name.split('-');
            let (source_group, target_group) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
            let server_id = parts.nth(1).and_then(|id| u64::from_str_radix(id, 16).ok());
            Some(RecordedTask { name: name.to_owned(), source_group, target_group, server_id })
        };
        Ok(self.directory.list("")?.files.iter().filter_map(parse).collect())
    }

    /// Durably renames a task's record and skipped values. Does nothing if `new` already has a record.
    pub(crate) fn rename_task(&self, old: &str, new: &str) -> Result<()> {
        let path = |name: &str, extension: &str| self.path().join(format!("{name}.{extension}"));
        if !self.has_record(old) || self.has_record(new) {
            return Ok(());
        }
        for extension in ["txt", "record"].into_iter().filter(|extension| path(old, extension).exists()) {
            fs::rename(path(old, extension), path(new, extension))
                .and_then(|()| sync_dir(self.path()))
                .map_err(failed_to("rename", &path(old, extension)))?;
        }
        Ok(())
    }

    /// Durably marks the task `name` as not completed. It keeps its totals, or else gets those of the task
    /// `fallback`, so that it can report a changed source.
    pub(crate) fn reset_task(&self, name: &str, fallback: &str) -> Result<()> {
        let earlier = [name, fallback].into_iter().find_map(|name| self.load_record(name).ok().flatten());
        self.save_record(name, &earlier.unwrap_or_default().0, None)
    }

    /// Deletes the records and other files of the named tasks.
    pub(crate) fn remove_tasks(&self, names: &BTreeSet<String>) -> Result<()> {
        self.directory.delete("", |file| file.split_once('.').is_some_and(|(task, _)| names.contains(task)))
    }

    /// Durably replaces the list of skipped values of the task `to` with that of `from`, which may have none.
    pub(crate) fn copy_skipped(&self, from: &str, to: &str) -> Result<()> {
        let [original, copy] = [from, to].map(|name| self.path().join(format!("{name}.txt")));
        self.remove_skipped(to)?;
        let mut input = match File::open(&original) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            result => result.map_err(failed_to("open", &original))?,
        };
        File::create(&copy)
            .and_then(|mut output| std::io::copy(&mut input, &mut output).and_then(|_| output.sync_all()))
            .and_then(|()| sync_dir(self.path()))
            .map_err(failed_to("write", &copy))
    }

    /// Deletes a task's list of skipped values.
    pub(crate) fn remove_skipped(&self, name: &str) -> Result<()> {
        let path = self.path().join(format!("{name}.txt"));
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(failed_to("delete", &path)(error)),
            _ => Ok(()),
        }
    }

    pub(crate) fn paused_policies(&self) -> Result<Vec<PausedPolicy>> {
        self.load_or_default(PAUSED)
    }

    /// Returns the source's duration of each paused policy in nanoseconds. Earlier releases recorded none.
    /// They serve only as advice, so an unreadable file counts as empty.
    pub(crate) fn paused_durations(&self) -> Vec<(PausedPolicy, i64)> {
        self.load_or_default(DURATIONS).unwrap_or_default()
    }

    /// Durably adds paused policies, each with its duration in the source.
    pub(crate) fn add_paused_policies(&self, added: &[(PausedPolicy, i64)]) -> Result<()> {
        let mut durations = self.paused_durations();
        durations.extend_from_slice(added);
        self.save(DURATIONS, &durations)?;
        self.update_paused_policies(|policies| policies.extend(added.iter().map(|(policy, _)| *policy)))
    }

    /// Changes the list of paused policies durably.
    pub(crate) fn update_paused_policies(&self, update: impl FnOnce(&mut Vec<PausedPolicy>)) -> Result<()> {
        let mut paused = self.paused_policies()?;
        update(&mut paused);
        self.save(PAUSED, &paused)
    }

    /// Returns the database and name of each policy that a run was about to create paused in `cluster`.
    pub(crate) fn planned_policies(&self, cluster: u64) -> Result<Vec<(String, String)>> {
        let (target, policies): (u64, Vec<(String, String)>) = self.load_or_default(PLANNED)?;
        Ok(if target == cluster { policies } else { Vec::new() })
    }

    /// Replaces the list of planned policies durably.
    pub(crate) fn set_planned_policies(&self, cluster: u64, policies: Vec<(String, String)>) -> Result<()> {
        match policies.is_empty() {
            true => self.directory.delete("", |name| name == PLANNED),
            false => self.save(PLANNED, &(cluster, policies)),
        }
    }

    pub(super) fn load_or_default<T: BinaryCodec + Default>(&self, name: &str) -> Result<T> {
        let path = self.path().join(name);
        match fs::read(&path) {
            Ok(bytes) => binary::decode_exact(&bytes).map_err(|error| failed_to("decode", &path)(error.0)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(T::default()),
            Err(error) => Err(failed_to("read", &path)(error)),
        }
    }

    pub(super) fn save(&self, name: &str, value: &impl BinaryCodec) -> Result<()> {
        let (path, temp_path) = (self.path().join(name), self.path().join(format!("{name}.tmp")));
        let mut file = File::create(&temp_path).map_err(failed_to("create", &temp_path))?;
        file.write_all(&binary::encode(value))
            .and_then(|()| file.sync_all())
            .map_err(failed_to("write", &temp_path))?;
        fs::rename(&temp_path, &path)
            .and_then(|()| sync_dir(self.path()))
            .map_err(failed_to("rename a temporary file to", &path))
    }

    /// Concatenates the tasks' skipped values into a new file at or next to `path`, and returns its path.
    /// Returns `None` if nothing was skipped.
    pub(crate) fn collect_skipped(&self, tasks: &[String], path: &Path) -> Result<Option<PathBuf>> {
        let parts = tasks.iter().map(|task| self.path().join(format!("{task}.txt")));
        let parts: Vec<PathBuf> = parts.filter(|part| part.exists()).collect();
        if parts.is_empty() {
            return Ok(None);
        }
        let (mut output, path) = create_numbered(path)?;
        self.owner
            .map_or(Ok(()), |owner| owner.chown(&path))
            .map_err(failed_to("change the owner of", &path))?;
        for part in parts {
            let mut part = File::open(&part).map_err(failed_to("open", &part))?;
            std::io::copy(&mut part, &mut output).map_err(failed_to("write", &path))?;
        }
        output.sync_all().map_err(failed_to("write", &path))?;
        Ok(Some(path))
    }

    /// Deletes the work files after a successful run. The lists of unfinished work stay until they are empty.
    pub(crate) fn remove(mut self) -> Result<()> {
        self.clean()?;
        let has_unfinished = self.directory.list("")?.files.iter().any(|name| is_unfinished(name));
        if self.paused_policies()?.is_empty() && !has_unfinished {
            // If the target file outlived the list of paused policies, `has_legacy_migration` would mistake
            // the directory for that of an earlier release.
            self.directory.delete("", |name| name == TARGET)?;
            self.directory.remove()?;
        }
        match self.parent.take() {
            Some(parent) if parent.directory.list("")?.files == [LOCK] => parent.directory.remove(),
            _ => Ok(()),
        }
    }

    /// Deletes the work files that the later steps of a migration do not need.
    pub(crate) fn clean(&self) -> Result<()> {
        let needed = [TARGET, PAUSED, DURATIONS, NAMES, LOCK];
        self.directory.delete("", |name| !needed.contains(&name) && !is_unfinished(name))
    }
}

/// Returns whether the named file lists unfinished work.
fn is_unfinished(name: &str) -> bool {
    name == INCOMPLETE || name.starts_with(BACKLOG_PREFIX)
}

/// Creates `NAME.txt`, or the first of `NAME.1.txt`, `NAME.2.txt` and so on that does not exist. A user may
/// have edited the file of an earlier run.
fn create_numbered(path: &Path) -> Result<(File, PathBuf)> {
    let (mut candidate, mut number) = (path.to_owned(), 0);
    loop {
        match private_file().create_new(true).open(&candidate) {
            Ok(file) => return Ok((file, candidate)),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
            Err(error) => return Err(failed_to("create", &candidate)(error)),
        }
        candidate = path.with_extension(format!("{number}.txt"));
    }
}

#[cfg(test)]
mod tests {
    use super::{PausedPolicy, TaskRecord, WorkDir};

    #[test]
    fn reset_task_stays_incomplete_and_keeps_its_totals() {
        let dir = tempfile::tempdir().unwrap();
        let work = WorkDir::open(&dir.path().join("work")).unwrap();
        let record = TaskRecord { fingerprint: 7, ..TaskRecord::default() };
        let load = || work.load_record("1-1-0").unwrap().map(|(record, samples)| (record, samples.is_some()));
        work.save_record("1-1-0", &record, Some(Default::default())).unwrap();
        assert_eq!(load(), Some((record.clone(), true)));
        work.reset_task("1-1-0", "2-2-0").unwrap();
        assert_eq!(load(), Some((record, false)));
    }

    #[test]
    fn record_of_an_earlier_release_counts_as_completed() {
        let dir = tempfile::tempdir().unwrap();
        let work = WorkDir::open(&dir.path().join("work")).unwrap();
        work.save("1-1-0.record", &TaskRecord::default()).unwrap();
        assert!(matches!(work.load_record("1-1-0"), Ok(Some((_, Some(_))))));
    }

    #[test]
    fn each_cluster_keeps_its_directory_until_it_is_done() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("work");
        let begin = |cluster| {
            let work = WorkDir::open(&root).unwrap().for_cluster(cluster).unwrap();
            work.begin(cluster).unwrap();
            work
        };
        begin(1).clean().unwrap();
        begin(2).save_record("1-1-0", &TaskRecord::default(), None).unwrap();
        assert!(begin(1).recorded_tasks().unwrap().is_empty());
        begin(1).remove().unwrap();
        assert_eq!(begin(2).recorded_tasks().unwrap().len(), 1);
        begin(2).remove().unwrap();
        assert!(!root.exists());
    }

    #[test]
    fn records_for_an_unknown_cluster_are_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let work = WorkDir::open(&dir.path().join("work")).unwrap();
        work.save_record("1-1-0", &TaskRecord::default(), None).unwrap();
        assert!(work.for_cluster(1).is_err_and(|error| error.contains("missing or corrupt")));
    }

    #[test]
    fn paused_policies_identify_the_cluster_without_a_target_file() {
        let dir = tempfile::tempdir().unwrap();
        let open = || WorkDir::open(&dir.path().join("work")).unwrap();
        open().add_paused_policies(&[(PausedPolicy { cluster_id: 1, policy_id: 5 }, 9)]).unwrap();
        open().for_cluster(2).unwrap().begin(2).unwrap();
        assert_eq!(open().for_cluster(1).unwrap().paused_policies().unwrap().len(), 1);
    }

    #[test]
    fn corrupt_record_is_an_error_until_it_is_reset() {
        let dir = tempfile::tempdir().unwrap();
        let work = WorkDir::open(&dir.path().join("work")).unwrap();
        std::fs::write(work.path().join("1-1-0.record"), "").unwrap();
        assert!(work.load_record("1-1-0").is_err());
        work.reset_task("1-1-0", "2-2-0").unwrap();
        assert!(matches!(work.load_record("1-1-0"), Ok(Some((_, None)))));
    }
}
