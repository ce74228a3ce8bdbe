//! The progress of all imports that use a work directory, in one file.
//!
//! ```text
//! file   "tidemark import state 1\n" · frame*
//! frame  u64 length · u64 checksum of the entry · u64 checksum of those two · entry
//! ```
//! An entry replaces earlier ones with the same key. A run replaces the file atomically when it starts, and
//! then only appends. It ends at the first failed write, so only the last frame can be incomplete.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use tidemark_engine::data::binary;
use tidemark_engine::disk::file_system::sync_dir;
use tidemark_engine::index::fields::FieldDefinition;
use tidemark_engine::{binary_enum, binary_struct};
use xxhash_rust::xxh3::xxh3_64;

use super::released;
use super::source::Source;
use crate::common::file_owner::give_away;
use crate::common::owned_dir::private_file;
use crate::common::pinned_names::PinnedNames;
use crate::common::work_dir::WorkDir;
use crate::{Result, failed_to};

const HEADER: &[u8] = b"tidemark import state 1\n";

/// Identifies the import of one source shard group into one shard group of the target `cluster`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TaskId {
    pub cluster: u64,
    /// The ID in InfluxDB's metadata. A record without one applies to every source that lacks its own.
    pub server: Option<u64>,
    pub source_group: u64,
    pub target_group: u64,
    pub start: i64,
}

/// The number and checksum of a measurement's imported values, and the number skipped.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct MeasurementTotals {
    pub measurement: Vec<u8>,
    pub values: u64,
    pub checksum: u64,
    pub skipped: u64,
}

/// The latest result of a task.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct TaskRecord {
    /// Whether the next run resumes, and does not repeat the task.
    pub is_done: bool,
    /// Whether the target may have kept values that the source has overwritten since they were imported.
    pub may_differ: bool,
    /// Hash of the source files' paths, sizes and modification times.
    pub fingerprint: u64,
    pub measurements: Vec<MeasurementTotals>,
    pub field_checksum: Option<u64>,
    /// The field types that the server decided.
    pub types: Vec<FieldDefinition>,
    /// Messages about data that could not be read.
    pub data_loss_messages: Vec<String>,
    pub notes: Vec<String>,
    /// Whether the source has values outside their shard group's time range.
    pub has_out_of_range: bool,
}

impl TaskRecord {
    pub(super) fn has_values_of(&self, earlier: &Self) -> bool {
        self.measurements == earlier.measurements
            && earlier.field_checksum.is_none_or(|it| self.field_checksum == Some(it))
    }
}

/// The progress of the migrations into one cluster. Retention policies are listed by their IDs on the target,
/// so one that was dropped and created again starts afresh.
#[derive(Clone, Default)]
pub(super) struct Progress {
    /// The databases and policies that were imported into.
    pub names: PinnedNames,
    pub users: Vec<String>,
    /// The database and name of each policy that a run was about to create paused.
    pub planned: Vec<(String, String)>,
    pub paused: Vec<u64>,
    /// The source server, source group and policy of each group whose last import lacked nothing.
    pub imported: Vec<(u64, u64, u64)>,
    /// The source server and source groups of each import that has begun and has not succeeded.
    pub unfinished: Vec<Vec<(u64, u64)>>,
    /// The policies for which `-finish` has run.
    pub finished: Vec<u64>,
    /// By database, the time of its first source. Clients may have begun to switch at any time after it.
    pub started: Vec<(u64, i64)>,
    /// Whether `planned` is unknown, and stands for all policies.
    pub may_have_paused: bool,
    /// Whether `imported` and `users` are unknown, although an import may have ended.
    pub may_have_imported: bool,
}

pub(super) enum Entry {
    Progress(u64, Progress),
    Task(TaskId, TaskRecord),
}

binary_struct!(TaskId { cluster, server, source_group, target_group, start });
binary_struct!(MeasurementTotals { measurement, values, checksum, skipped });
binary_struct!(TaskRecord {
    is_done,
    may_differ,
    fingerprint,
    measurements,
    field_checksum,
    types,
    data_loss_messages,
    notes,
    has_out_of_range
});
binary_struct!(Progress {
    names,
    users,
    planned,
    paused,
    imported,
    unfinished,
    finished,
    started,
    may_have_paused,
    may_have_imported
});
binary_enum!(Entry { 0 => Progress(cluster, progress), 1 => Task(id, record) });

/// Changes stay in memory until [`State::attach`], so a plan can make them.
#[derive(Default)]
pub(super) struct State {
    cluster: u64,
    pub progress: Progress,
    other_clusters: BTreeMap<u64, Progress>,
    tasks: BTreeMap<TaskId, TaskRecord>,
    path: PathBuf,
    /// A checksum of what was read.
    version: u64,
    file: Option<File>,
}

impl State {
    /// Reads the file at `path` for an import into `cluster` with the work directory `dir`. Changes nothing.
    pub(super) fn read(path: &Path, dir: &Path, cluster: u64) -> Result<Self> {
        let files = WorkDir::peek(dir)?;
        let entries = match fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => released::read(dir, &files)?,
            bytes => decode(&bytes.map_err(failed_to("read", path))?).map_err(|offset| {
                format!(
                    "{} is corrupt at byte {offset}, or from a later release; without it, an import brings \
                     deleted points back, and -finish leaves retention paused",
                    path.display()
                )
            })?,
        };
        let version = xxh3_64(&binary::encode(&entries));
        let mut state = Self { cluster, path: path.to_owned(), version, ..Self::default() };
        for entry in entries {
            match entry {
                Entry::Progress(id, progress) if id == cluster => state.progress = progress,
                Entry::Progress(id, progress) => _ = state.other_clusters.insert(id, progress),
                Entry::Task(id, record) => _ = state.tasks.insert(id, record),
            }
        }
        Ok(state)
    }

    /// Writes the file, and makes later changes durable. A new server gets its `cluster` ID only now.
    pub(super) fn attach(&mut self, work: &WorkDir, cluster: u64) -> Result<()> {
        if Self::read(&self.path, work.path(), cluster)?.version != self.version {
            return Err(format!(
                "another import has changed {}; run the same command again",
                self.path.display()
            )
            .into());
        }
        self.cluster = cluster;
        let clusters = self.other_clusters.iter().chain([(&cluster, &self.progress)]);
        let progress = clusters.map(|(id, progress)| Entry::Progress(*id, progress.clone()));
        let tasks = self.tasks.iter().map(|(id, record)| Entry::Task(*id, record.clone()));
        let (bytes, temp) =
            ([HEADER, &encode(progress.chain(tasks))].concat(), self.path.with_extension("state.tmp"));
        let mut file =
            private_file().create(true).truncate(true).open(&temp).map_err(failed_to("create", &temp))?;
        give_away(work.owner, &temp)?;
        file.write_all(&bytes)
            .and_then(|()| file.sync_all())
            .and_then(|()| fs::rename(&temp, &self.path))
            .and_then(|()| sync_dir(self.path.parent().unwrap_or(work.path())))
            .map_err(failed_to("write", &self.path))?;
        self.file = Some(file);
        Ok(())
    }

    pub(super) fn task(&self, id: TaskId) -> Option<&TaskRecord> {
        self.tasks.get(&id).or_else(|| self.tasks.get(&TaskId { server: None, ..id }))
    }

    pub(super) fn has_tasks(&self) -> bool {
        self.tasks.keys().any(|id| id.cluster == self.cluster)
    }

    pub(super) fn save_progress(&mut self) -> Result<()> {
        self.append(&encode([Entry::Progress(self.cluster, self.progress.clone())]))
    }

    pub(super) fn save_tasks(&mut self, tasks: Vec<(TaskId, TaskRecord)>) -> Result<()> {
        self.append(&encode(tasks.iter().map(|(id, record)| Entry::Task(*id, record.clone()))))?;
        self.tasks.extend(tasks);
        Ok(())
    }

    /// Records that an import of `source` begins. Unless it `resumes`, it repeats all tasks.
    pub(super) fn begin_import(&mut self, source: &Source, resumes: bool) -> Result<()> {
        let groups = group_ids(source);
        self.forget_imports_within(&groups);
        self.progress.unfinished.push(groups.iter().copied().collect());
        if resumes { Ok(()) } else { self.reset_tasks(&groups) }
    }

    /// Makes the next import of `source` start afresh, except in the groups of another, unfinished import.
    pub(super) fn end_import(&mut self, source: &Source) -> Result<()> {
        let mut groups = group_ids(source);
        self.forget_imports_within(&groups);
        for group in self.progress.unfinished.iter().flatten() {
            groups.remove(group);
        }
        self.save_progress()?;
        self.reset_tasks(&groups)
    }

    fn forget_imports_within(&mut self, groups: &BTreeSet<(u64, u64)>) {
        self.progress.unfinished.retain(|import| !import.iter().all(|it| groups.contains(it)));
    }

    /// The records stay, so that the next import notices changed values.
    fn reset_tasks(&mut self, groups: &BTreeSet<(u64, u64)>) -> Result<()> {
        let Some(&(server, _)) = groups.first() else { return Ok(()) };
        let is_selected =
            |id: &&TaskId| id.cluster == self.cluster && groups.contains(&(server, id.source_group));
        let own = self.tasks.keys().filter(is_selected).map(|id| TaskId { server: Some(server), ..*id });
        let reset = own.filter_map(|id| Some((id, TaskRecord { is_done: false, ..self.task(id)?.clone() })));
        self.save_tasks(reset.collect())
    }

    fn append(&mut self, frames: &[u8]) -> Result<()> {
        let Some(file) = &mut self.file else { return Ok(()) };
        file.write_all(frames).and_then(|()| file.sync_all()).map_err(failed_to("write", &self.path))
    }
}

/// Returns the server's ID and the group's for each group that is not empty.
fn group_ids(source: &Source) -> BTreeSet<(u64, u64)> {
    source.groups.iter().filter(|it| !it.is_empty()).map(|it| (it.server_id, it.id)).collect()
}

fn encode(entries: impl IntoIterator<Item = Entry>) -> Vec<u8> {
    let frame = |entry: Entry| {
        let entry = binary::encode(&entry);
        let header = [entry.len() as u64, xxh3_64(&entry)].map(u64::to_be_bytes).concat();
        [&header[..], &xxh3_64(&header).to_be_bytes(), &entry].concat()
    };
    entries.into_iter().flat_map(frame).collect()
}

/// The error is the offset of the corrupt frame.
fn decode(bytes: &[u8]) -> Result<Vec<Entry>, usize> {
    let (mut rest, mut entries) = (bytes.strip_prefix(HEADER).ok_or(0usize)?, Vec::new());
    // A power loss can leave zeros in place of the last frame.
    while let Some((header, body)) = rest.split_first_chunk::<24>().filter(|_| rest.iter().any(|it| *it != 0))
    {
        let offset = bytes.len() - rest.len();
        let [length, checksum, header_checksum] =
            [0, 1, 2].map(|at| u64::from_be_bytes(header.as_chunks().0[at]));
        if xxh3_64(&header[..16]) != header_checksum {
            return Err(offset);
        }
        let Some((entry, next)) = body.split_at_checked(length as usize) else { break };
        let intact = Some(entry).filter(|entry| xxh3_64(entry) == checksum);
        entries.push(intact.and_then(|entry| binary::decode_exact(entry).ok()).ok_or(offset)?);
        rest = next;
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TASK: TaskId = TaskId { cluster: 1, server: Some(7), source_group: 1, target_group: 1, start: 0 };

    #[test]
    fn incomplete_last_frame_is_ignored_and_any_changed_byte_is_reported() {
        let frame = encode([Entry::Task(TASK, TaskRecord::default())]);
        let file = [HEADER, &frame, &frame].concat();
        let count = |bytes: &[u8]| decode(bytes).map(|entries| entries.len());
        for length in HEADER.len()..=file.len() {
            assert_eq!(count(&file[..length]), Ok((length - HEADER.len()) / frame.len()));
        }
        assert_eq!(count(&[&file[..], &[0; 100]].concat()), Ok(2));
        for at in 0..file.len() {
            assert!(count(&[&file[..at], &[file[at] ^ 1], &file[at + 1..]].concat()).is_err(), "byte {at}");
        }
    }

    #[test]
    fn each_cluster_keeps_its_progress_and_an_outdated_plan_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let (work, path) = (WorkDir::open(dir.path()).unwrap(), dir.path().join("import.state"));
        let read = |cluster| State::read(&path, work.path(), cluster).unwrap();
        let mut outdated = read(1);
        for cluster in [1, 2] {
            let mut state = read(cluster);
            state.attach(&work, cluster).unwrap();
            state.progress.paused.push(cluster);
            state.save_progress().unwrap();
            state.save_tasks(vec![(TaskId { cluster, ..TASK }, TaskRecord::default())]).unwrap();
        }
        assert_eq!([1, 2, 3].map(|it| read(it).progress.paused), [vec![1], vec![2], vec![]]);
        assert_eq!([1, 2, 3].map(|it| read(it).has_tasks()), [true, true, false]);
        assert!(outdated.attach(&work, 1).is_err());
    }
}
