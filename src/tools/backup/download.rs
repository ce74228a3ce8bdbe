//! Copies the shards of a server to a repository, several at a time. A file gets its key only after it has
//! been read back and verified. An unavailable shard does not stop the others, and a file that no replica can
//! provide does not stop the rest of its shard.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, Instant};

use tidemark_cli::{errln, outln};
use tidemark_client::internal::names_object;
use tidemark_engine::compact::file::file_name;
use tidemark_engine::compact::manifest::{FileEntry, Manifest};
use tidemark_engine::data::{NodeId, ShardId, ShardRef};
use tidemark_engine::tsm::footer::FOOTER_BYTES;
use tidemark_meta::{BackupPoint, ClusterMeta, ShardInfo};

use super::audit::Audit;
use super::pacing::{evict_from_page_cache, lower_priority, wait_for_writes, write_behind};
use crate::common::admin_client::{AdminClient, RetryPolicy, ShardReplica};
use crate::common::file_owner::{Owner, give_away};
use crate::common::owned_dir::{create_private_directory, private_file};
use crate::common::temp_dir::TempDir;
use crate::common::units::format_size;
use crate::repository::files::{ContentId, FILES_DIR, StoredFile, read_through, verify_file, verify_tsm};
use crate::repository::scope::{Group, groups, retain_groups};
use crate::repository::snapshot::{FileCheck, StoredShard, describe_lost_file};
use crate::repository::{Repository, legacy};
use crate::{Error, Result, failed_to};

/// Bytes downloaded per request.
const CHUNK_BYTES: u64 = 1 << 20;

/// Shards in progress, unless the rate is limited. Each waits in turn for the server's disk, the network and
/// the repository's disk.
const WORKERS: usize = 2;

/// Attempts per shard, unless it has more replicas. An attempt fails if, for example, the replica restarts
/// during the download.
const MAX_ATTEMPTS: usize = 3;

/// How often a download starts over because its replica has moved. That does not count as a failed attempt.
const MAX_MOVES: usize = 3;

#[derive(Clone, Copy)]
pub(super) struct Download<'a> {
    pub server: &'a AdminClient,
    pub repository: &'a Repository,
    pub audit: &'a Audit,
    pub point: &'a BackupPoint,
    /// 0 for no limit.
    pub bytes_per_second: u64,
    /// Whether to give up on a shard without retries.
    pub skip_errors: bool,
}

#[derive(Default)]
pub(super) struct Downloaded {
    pub shards: BTreeMap<ShardId, Result<StoredShard>>,
    /// One for each file that was stored.
    pub checks: Vec<FileCheck>,
    pub bytes: u64,
}

/// The state of one thread.
struct Worker<'a> {
    job: Download<'a>,
    /// Where files are while they are downloaded.
    parts_dir: &'a Path,
    /// Nodes that were unreachable at the start or have failed to serve a shard since. A shard stored only on
    /// these nodes is requested without retries, in case they have recovered.
    unreachable: BTreeSet<NodeId>,
    /// The files that this thread has stored or adopted.
    stored: HashMap<String, (StoredFile, FileCheck)>,
    started: Instant,
    /// The number of bytes downloaded.
    bytes: u64,
}

/// The reason that a shard could not be backed up.
enum ShardError {
    /// The server cannot provide the shard now. The backup continues with other shards.
    Unavailable(Error),
    /// One file is corrupt, truncated, missing or unreadable on the replica.
    BadFile(Error),
    /// Writing the backup failed or the server has stopped responding, which aborts the backup.
    Local(Error),
}

impl From<Error> for ShardError {
    fn from(error: Error) -> Self {
        Self::Local(error)
    }
}

type ShardResult<'m> = (Group<'m>, ShardId, Result<StoredShard, ShardError>);

impl Download<'_> {
    /// Backs up every shard in `meta`. Removes from it the groups that have expired in the meantime.
    pub(super) fn run(self, meta: &mut ClusterMeta) -> Result<Downloaded> {
        let mut downloaded = match self.repository.storage.local_path(FILES_DIR) {
            Some(dir) => {
                let owner = Owner::for_dir(&dir);
                create_private_directory(&dir).map_err(failed_to("create directory", &dir))?;
                give_away(owner, &dir)?;
                self.run_workers(meta, &dir)?
            }
            None => self.run_workers(meta, TempDir::new()?.path())?,
        };
        if downloaded.shards.values().any(Result::is_err) {
            explain_removed_groups(&mut downloaded.shards, meta, &self.server.metadata()?);
        }
        Ok(downloaded)
    }

    fn run_workers(self, meta: &ClusterMeta, parts_dir: &Path) -> Result<Downloaded> {
        let ((jobs, queue), (results, finished)) = (flume::unbounded(), flume::unbounded());
        for group in groups(meta) {
            group.info.shards.iter().for_each(|shard| _ = jobs.send((group, shard)));
        }
        let work = |results: flume::Sender<_>| {
            lower_priority();
            let (unreachable, stored) = (self.point.unreachable.iter().copied().collect(), HashMap::new());
            let mut worker =
                Worker { job: self, parts_dir, unreachable, stored, started: Instant::now(), bytes: 0 };
            for (group, shard) in queue.try_iter() {
                let _ = results.send((group, shard.id, worker.fetch_shard(group, shard)));
            }
            worker
        };
        std::thread::scope(|scope| {
            let count = if self.bytes_per_second > 0 { 1 } else { WORKERS };
            let threads: Vec<_> =
                std::iter::repeat_n(results, count).map(|it| scope.spawn(move || work(it))).collect();
            let shards = collect(finished, groups(meta).count()).inspect_err(|_| drop(queue.drain()))?;
            let mut downloaded = Downloaded { shards, ..Downloaded::default() };
            for thread in threads {
                let worker = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
                downloaded.checks.extend(worker.stored.into_values().map(|(_, check)| check));
                downloaded.bytes += worker.bytes;
            }
            Ok(downloaded)
        })
    }
}

/// Handles the shards that failed because their group is no longer in the `current` metadata. An expired
/// group is left out. A dropped one makes the snapshot incomplete, so that it is not mistaken for the state
/// before an accidental drop.
fn explain_removed_groups(
    shards: &mut BTreeMap<ShardId, Result<StoredShard>>,
    meta: &mut ClusterMeta,
    current: &ClusterMeta,
) {
    let mut expired = BTreeSet::new();
    for group in groups(meta).filter(|group| current.live_group(group.info.id).is_none()) {
        let ids = || group.info.shards.iter().map(|shard| shard.id);
        if deleted_at(group, current).is_some_and(|time| group.info.end < group.policy.retention_cutoff(time))
        {
            outln!("{group}: expired during the backup");
            expired.insert(group.info.id);
            ids().for_each(|id| _ = shards.remove(&id));
        }
        for id in ids() {
            if let Some(Err(reason)) = shards.get_mut(&id) {
                *reason = "it was dropped during the backup".into();
            }
        }
    }
    retain_groups(meta, |group| !expired.contains(&group.id));
}

/// Returns when the server deleted a group, or `None` if it was dropped with its retention policy.
fn deleted_at(group: Group<'_>, current: &ClusterMeta) -> Option<i64> {
    let policies = current.database_by_id(group.database.id)?.retention_policies.iter();
    policies.flat_map(|policy| policy.shard_groups.iter()).find(|it| it.id == group.info.id)?.deleted_at
}

/// Collects the workers' results, and prints a line for each shard group that is done.
fn collect(
    finished: flume::Receiver<ShardResult<'_>>,
    group_count: usize,
) -> Result<BTreeMap<ShardId, Result<StoredShard>>> {
    let (mut groups_done, mut shards) = (0, BTreeMap::new());
    for (group, shard, result) in finished {
        let result = match result {
            Ok(stored) => Ok(stored),
            Err(ShardError::Unavailable(error) | ShardError::BadFile(error)) => Err(error),
            Err(ShardError::Local(error)) => return Err(error),
        };
        shards.insert(shard, result);
        if group.info.shards.iter().all(|shard| shards.contains_key(&shard.id)) {
            groups_done += 1;
            let stored = group.info.shards.iter().filter_map(|shard| shards[&shard.id].as_ref().ok());
            let bytes = stored.flat_map(|shard| &shard.files).map(|file| file.bytes).sum();
            outln!("[{groups_done}/{group_count}] {group}: {}", format_size(bytes));
        }
    }
    Ok(shards)
}

impl Worker<'_> {
    /// Downloads a shard. Each retry fetches a new manifest, because the replica may have changed. After a
    /// bad file it turns to the next replica, and only the last attempt does without such files.
    fn fetch_shard(&mut self, group: Group<'_>, shard: &ShardInfo) -> Result<StoredShard, ShardError> {
        let (id, mut suspect) = (ShardRef { group: group.info.id, shard: shard.id }, None);
        let mut attempts_left = if self.job.skip_errors { 1 } else { MAX_ATTEMPTS.max(shard.owners.len()) };
        let mut moves = 0;
        loop {
            let (owner, listed) = self.fetch_manifest(group, shard, suspect)?;
            let stored = self.fetch_files((group, shard, owner), listed, attempts_left == 1);
            if matches!(stored, Err(ShardError::Unavailable(_)))
                && moves < MAX_MOVES
                && self.has_left(id, owner)
            {
                moves += 1;
                continue;
            }
            attempts_left -= 1;
            match stored {
                Err(ShardError::Unavailable(_)) if attempts_left > 0 => self.job.server.ping()?,
                Err(ShardError::BadFile(_)) if attempts_left > 0 => suspect = Some(owner),
                stored => return stored,
            }
        }
    }

    /// Adds to `stored` the files that its manifest lists. A bad file of which the repository has no copy
    /// becomes a gap if `allows_gaps` is set, and is otherwise an error.
    fn fetch_files(
        &mut self,
        (group, shard, owner): (Group<'_>, &ShardInfo, NodeId),
        mut stored: StoredShard,
        allows_gaps: bool,
    ) -> Result<StoredShard, ShardError> {
        let (id, audit) = (ShardRef { group: group.info.id, shard: shard.id }, self.job.audit);
        let (replica, mut lost) = (ShardReplica::new(group.info, shard, owner), Vec::new());
        stored.has_lost_files = audit.has_lost_files(shard, owner, &stored);
        for file in &stored.manifest.files {
            // A replica that has lost files may have reused their numbers.
            let copy = || audit.copy_of(shard, owner, file).filter(|_| !stored.has_lost_files);
            let fetched = match self.fetch_file(replica, id, file) {
                Err(ShardError::BadFile(error)) => match copy() {
                    Some(copy) => {
                        errln!("note: node {owner}: {error}; the repository has an intact copy of that file");
                        copy.clone()
                    }
                    None if allows_gaps => {
                        lost.push((*file, error));
                        StoredFile::default()
                    }
                    None => return Err(ShardError::BadFile(error)),
                },
                fetched => fetched?,
            };
            stored.files.push(fetched);
        }
        stored.retain_files(|file, _| lost.iter().all(|(bad, _)| bad.id != file.id));
        for (file, error) in &lost {
            let extent = describe_lost_file(file, &stored.manifest.files);
            stored.gaps.push(format!("node {owner}: {error}, so {extent}"));
        }
        if stored.is_stale && !lost.is_empty() {
            stored.gaps.push("its replica had not caught up".to_owned());
        }
        stored.is_stale |= !lost.is_empty();
        Ok(stored)
    }

    /// Returns whether the shard is known to have moved away from `node`.
    fn has_left(&self, shard: ShardRef, node: NodeId) -> bool {
        self.job.server.metadata().is_ok_and(|meta| {
            let info = meta.live_group(shard.group).and_then(|group| group.shard(shard.shard));
            info.is_some_and(|info| !info.has_replica_on(node))
        })
    }

    /// Returns a replica that can serve the shard, and the shard without its files. A stale replica is better
    /// than none.
    fn fetch_manifest(
        &mut self,
        group: Group<'_>,
        shard: &ShardInfo,
        suspect: Option<NodeId>,
    ) -> Result<(NodeId, StoredShard), ShardError> {
        let is_down = shard.serving_replicas().all(|node| self.unreachable.contains(&node));
        let retry = if is_down || self.job.skip_errors { RetryPolicy::Never } else { RetryPolicy::Backoff };
        let snapshot =
            |timestamp, retry| self.job.server.snapshot_shard(group.info, shard, timestamp, suspect, retry);
        let ((owner, bytes), is_stale) = match snapshot(self.job.point.timestamp, retry) {
            Ok(listed) => (listed, false),
            Err(error) => {
                self.job.server.ping()?;
                self.unreachable.extend(shard.serving_replicas());
                if self.job.point.timestamp == 0 {
                    return Err(ShardError::Unavailable(error));
                }
                (snapshot(0, RetryPolicy::Never).map_err(|_| ShardError::Unavailable(error))?, true)
            }
        };
        let manifest = Manifest::from_bytes(&bytes).map_err(|(_, reason)| {
            ShardError::Unavailable(format!("invalid shard manifest: {reason}").into())
        })?;
        Ok((owner, StoredShard { manifest, is_stale, ..StoredShard::default() }))
    }

    /// Makes sure that the repository has a file of the replica.
    fn fetch_file(
        &mut self,
        replica: ShardReplica,
        shard: ShardRef,
        file: &FileEntry,
    ) -> Result<StoredFile, ShardError> {
        let footer_at = file.bytes.saturating_sub(FOOTER_BYTES as u64);
        let content = ContentId::from_footer(&self.read(replica, file, footer_at)?);
        let (storage, key) = (&self.job.repository.storage, content.key(shard));
        let known = self.job.audit.lookup(&key);
        if let Some(stored) = known.flatten().cloned().or_else(|| Some(self.stored.get(&key)?.0.clone())) {
            return Ok(stored);
        }
        let mut stored = StoredFile { key, bytes: file.bytes, checksum: None };
        // An interrupted run may have stored the file.
        let is_unlisted = known.is_none() && storage.stat(&stored.key)?.is_some();
        stored.checksum =
            is_unlisted.then(|| verify_file(&*self.job.repository.storage, &stored).ok()).flatten();
        if stored.checksum.is_none() {
            let part = self.parts_dir.join(content.part_name(shard));
            stored.checksum = Some(self.fetch_part(replica, (shard, file, content), &part)?);
            storage.put_file(&stored.key, &part)?;
            if let Some(path) = storage.local_path(&stored.key) {
                evict_from_page_cache(&path);
            }
        }
        let object = storage.stat(&stored.key)?.filter(|object| object.bytes == stored.bytes);
        let stamp = object
            .ok_or_else(|| Error::from(format!("{} was not stored", storage.location(&stored.key))))?
            .stamp;
        let check = FileCheck { key: stored.key.clone(), stamp, time: self.job.server.now_ns() };
        self.stored.insert(stored.key.clone(), (stored.clone(), check));
        Ok(stored)
    }

    /// Puts a verified copy of a file at `part`. Returns its checksum.
    fn fetch_part(
        &mut self,
        replica: ShardReplica,
        (shard, file, content): (ShardRef, &FileEntry, ContentId),
        part: &Path,
    ) -> Result<u64, ShardError> {
        let name = legacy::file_key(shard, file.id);
        let Download { audit, repository, .. } = self.job;
        let twin = audit.lookup(&name).flatten().and_then(|_| repository.storage.local_path(&name));
        let twin = twin.filter(|twin| ContentId::of_file(twin) == Ok(content));
        // Share the file with a legacy backup if the file system allows it.
        let is_linked = twin.is_some_and(|twin| {
            let _ = fs::remove_file(part);
            fs::hard_link(twin, part).is_ok()
        });
        let fetched = (|| {
            if !is_linked {
                self.download(replica, file, part)?;
            }
            let corrupt = |error: Error| {
                ShardError::BadFile(error.reword(|place| format!("{name} is corrupt {place}")))
            };
            verify_tsm(part).map_err(corrupt)?;
            if ContentId::of_file(part)? != content {
                return Err(ShardError::Unavailable(format!("{name} changed during the download").into()));
            }
            let reader = File::open(part).map_err(failed_to("open", part))?;
            Ok(read_through(reader, &part.display().to_string(), |_| Ok(()))?.1)
        })();
        // A full disk should not stay full, and a corrupt file must not be resumed.
        if matches!(fetched, Err(ShardError::Local(_) | ShardError::BadFile(_))) {
            let _ = fs::remove_file(part);
        }
        fetched
    }

    /// Downloads a file to `path`, or the rest of it.
    fn download(&mut self, replica: ShardReplica, file: &FileEntry, path: &Path) -> Result<(), ShardError> {
        let output = private_file().create(true).open(path).map_err(failed_to("open", path))?;
        give_away(Owner::for_dir(self.parts_dir), path)?;
        let present = output.metadata().map_err(failed_to("stat", path))?.len();
        // A complete file may be a link to a legacy backup, which must not be written to.
        if present == file.bytes {
            return Ok(());
        }
        let resume_at = if present < file.bytes { present - present % CHUNK_BYTES } else { 0 };
        for at in (resume_at..file.bytes).step_by(CHUNK_BYTES as usize) {
            let chunk = self.read(replica, file, at)?;
            write_behind(&output, &chunk, at).map_err(failed_to("write", path))?;
            self.throttle(chunk.len() as u64);
        }
        wait_for_writes(&output).map_err(failed_to("write", path))?;
        Ok(output.set_len(file.bytes).map_err(failed_to("write", path))?)
    }

    /// Reads one chunk of a file.
    fn read(&self, replica: ShardReplica, file: &FileEntry, at: u64) -> Result<Vec<u8>, ShardError> {
        let length = CHUNK_BYTES.min(file.bytes - at);
        match self.job.server.read_range(replica, file.id, at, length) {
            Ok(chunk) if chunk.len() as u64 == length => Ok(chunk),
            Ok(_) => {
                Err(ShardError::BadFile(format!("file {} is shorter than its manifest says", file.id).into()))
            }
            Err(error) if names_object(error.message(), &file_name(file.id)) => {
                Err(ShardError::BadFile(error))
            }
            Err(error) => Err(ShardError::Unavailable(error)),
        }
    }

    /// Counts downloaded bytes, and sleeps until the average rate since the start is within the limit.
    fn throttle(&mut self, bytes: u64) {
        self.bytes += bytes;
        if self.job.bytes_per_second > 0 {
            let due = Duration::from_secs_f64(self.bytes as f64 / self.job.bytes_per_second as f64);
            std::thread::sleep(due.saturating_sub(self.started.elapsed()));
        }
    }
}
