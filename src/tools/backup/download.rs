//! Copies the shards of a server to a repository, several at a time. A file gets its key only after it has
//! been read back and verified. An unavailable shard does not stop the others.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tidemark_cli::outln;
use tidemark_engine::compact::manifest::{FileEntry, Manifest};
use tidemark_engine::model::{NodeId, ShardId, ShardRef};
use tidemark_engine::tsm::footer::FOOTER_BYTES;
use tidemark_meta::{BackupPoint, ClusterMeta, ShardInfo};

use super::audit::Audit;
use crate::common::admin_client::{AdminClient, RetryPolicy, ShardReplica};
use crate::common::owned_dir::{create_private_directory, private_file};
use crate::common::temp_dir::TempDir;
use crate::common::units::{format_size, now_ns};
use crate::repository::files::{ContentId, FILES_DIR, StoredFile, read_through, verify_tsm};
use crate::repository::scope::{Group, groups, retain_groups};
use crate::repository::snapshot::{FileCheck, StoredShard};
use crate::repository::{Repository, legacy};
use crate::{Result, failed_to};

/// Bytes downloaded per request.
const CHUNK_BYTES: u64 = 1 << 20;

/// Shards in progress. Each waits in turn for the server's disk, the network and the repository's disk.
const WORKERS: usize = 3;

/// Attempts per shard. An attempt fails if, for example, the replica restarts during the download.
const MAX_ATTEMPTS: usize = 3;

#[derive(Clone, Copy)]
pub(super) struct DownloadOptions {
    /// 0 for no limit.
    pub bytes_per_second: u64,
    /// Whether to give up on a shard without retries.
    pub skip_errors: bool,
}

pub(super) struct Download<'a> {
    server: &'a AdminClient,
    repository: &'a Repository,
    audit: &'a Audit,
    options: DownloadOptions,
    /// A replica must have all writes below this hybrid logical clock timestamp. Any value above 0 also makes
    /// the server insist on a replica that is current.
    hlc_timestamp: u64,
    /// Where files are while they are downloaded.
    parts_dir: PathBuf,
    _temp_dir: Option<TempDir>,
    /// Nodes that were unreachable at the start or have failed to serve a shard since. A shard stored only on
    /// these nodes is requested without retries, in case they have recovered.
    unreachable: Mutex<BTreeSet<NodeId>>,
    /// The files that this run has stored or adopted.
    stored: Mutex<HashMap<String, (StoredFile, FileCheck)>>,
    started: Instant,
    downloaded_bytes: AtomicU64,
}

/// The reason that a shard could not be backed up.
enum ShardError {
    /// The server cannot provide the shard now. The backup continues with other shards.
    Unavailable(String),
    /// The same, because a file arrived corrupt.
    Corrupt(String),
    /// Writing the backup failed, which aborts it.
    Local(String),
}

impl From<String> for ShardError {
    fn from(error: String) -> Self {
        Self::Local(error)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<'a> Download<'a> {
    pub(super) fn new(
        server: &'a AdminClient,
        repository: &'a Repository,
        audit: &'a Audit,
        point: &BackupPoint,
        options: DownloadOptions,
    ) -> Result<Self> {
        let (parts_dir, temp_dir) = match repository.storage.local_path(FILES_DIR) {
            Some(dir) => {
                create_private_directory(&dir).map_err(failed_to("create directory", &dir))?;
                (dir, None)
            }
            None => TempDir::new().map(|temp| (temp.path().to_owned(), Some(temp)))?,
        };
        Ok(Self {
            server,
            repository,
            audit,
            options,
            hlc_timestamp: point.timestamp.max(1),
            parts_dir,
            _temp_dir: temp_dir,
            unreachable: Mutex::new(point.unreachable.iter().copied().collect()),
            stored: Mutex::default(),
            started: Instant::now(),
            downloaded_bytes: AtomicU64::new(0),
        })
    }

    /// Returns the number of bytes downloaded, and a check for each file that was stored.
    pub(super) fn finish(self) -> (u64, Vec<FileCheck>) {
        let checks = lock(&self.stored).drain().map(|(_, (_, check))| check).collect();
        (self.downloaded_bytes.into_inner(), checks)
    }

    /// Backs up every shard in `meta`. Removes from it the groups that were dropped in the meantime.
    pub(super) fn fetch_all(&self, meta: &mut ClusterMeta) -> Result<BTreeMap<ShardId, Result<StoredShard>>> {
        let mut shards = self.fetch_concurrently(meta)?;
        if shards.values().any(Result::is_err) {
            // A server that is down by now has dropped nothing that this run could know of.
            let current = self.server.metadata().unwrap_or_else(|_| meta.clone());
            let has_failed = |shard: &ShardInfo| shards.get(&shard.id).is_some_and(Result::is_err);
            let dropped = groups(meta).filter(|group| {
                group.info.shards.iter().any(has_failed) && current.live_group(group.info.id).is_none()
            });
            let dropped: BTreeSet<_> = dropped
                .inspect(|group| outln!("{group}: dropped during the backup"))
                .map(|it| it.info.id)
                .collect();
            retain_groups(meta, |group| !dropped.contains(&group.id));
            let kept: BTreeSet<ShardId> = meta.live_shards().map(|(_, shard)| shard.id).collect();
            shards.retain(|shard, _| kept.contains(shard));
        }
        Ok(shards)
    }

    fn fetch_concurrently(&self, meta: &ClusterMeta) -> Result<BTreeMap<ShardId, Result<StoredShard>>> {
        let (jobs, queue) = flume::unbounded();
        for group in groups(meta) {
            group.info.shards.iter().for_each(|shard| _ = jobs.send((group, shard)));
        }
        let (results, finished) = flume::unbounded();
        let (group_count, mut groups_done, mut shards) = (groups(meta).count(), 0, BTreeMap::new());
        std::thread::scope(|scope| {
            for (queue, results) in std::iter::repeat_n((&queue, results), WORKERS) {
                let fetch = |(group, shard)| (group, shard, self.fetch_shard(group, shard));
                scope.spawn(move || queue.try_iter().map(fetch).for_each(|done| _ = results.send(done)));
            }
            for (group, shard, result) in finished {
                let result = match result {
                    Ok(stored) => Ok(stored),
                    Err(ShardError::Unavailable(error) | ShardError::Corrupt(error)) => Err(error),
                    Err(ShardError::Local(error)) => {
                        queue.drain();
                        return Err(error);
                    }
                };
                shards.insert(shard.id, result);
                if group.info.shards.iter().all(|shard| shards.contains_key(&shard.id)) {
                    groups_done += 1;
                    let stored = group.info.shards.iter().filter_map(|shard| shards[&shard.id].as_ref().ok());
                    let bytes = stored.flat_map(|shard| &shard.files).map(|file| file.bytes).sum();
                    outln!("[{groups_done}/{group_count}] {group}: {}", format_size(bytes));
                }
            }
            Ok(shards)
        })
    }

    /// Downloads a shard. Each retry fetches a new manifest, because the replica may have changed.
    fn fetch_shard(&self, group: Group<'_>, shard: &ShardInfo) -> Result<StoredShard, ShardError> {
        let (id, mut suspect) = (ShardRef { group: group.info.id, shard: shard.id }, None);
        let mut attempts_left = if self.options.skip_errors { 1 } else { MAX_ATTEMPTS };
        loop {
            let (owner, manifest, is_stale) = self.fetch_manifest(group, shard, suspect)?;
            let replica = ShardReplica::new(group.info, shard, owner);
            let files = manifest.files.iter().map(|file| self.fetch_file(replica, id, file)).collect();
            attempts_left -= 1;
            match files {
                Err(ShardError::Unavailable(_)) if attempts_left > 0 => {}
                Err(ShardError::Corrupt(_)) if attempts_left > 0 => suspect = Some(owner),
                Err(ShardError::Corrupt(error)) => {
                    return Err(ShardError::Corrupt(format!("node {owner}: {error}")));
                }
                files => return Ok(StoredShard { files: files?, manifest, is_stale }),
            }
        }
    }

    /// Returns a replica that can serve the shard, its manifest, and whether it is stale. A stale replica is
    /// better than none.
    fn fetch_manifest(
        &self,
        group: Group<'_>,
        shard: &ShardInfo,
        suspect: Option<NodeId>,
    ) -> Result<(NodeId, Manifest, bool), ShardError> {
        let is_down = shard.serving_replicas().all(|node| lock(&self.unreachable).contains(&node));
        let retry =
            if is_down || self.options.skip_errors { RetryPolicy::Never } else { RetryPolicy::Backoff };
        let snapshot =
            |timestamp, retry| self.server.snapshot_shard(group.info, shard, timestamp, suspect, retry);
        let ((owner, bytes), is_stale) = match snapshot(self.hlc_timestamp, retry) {
            Ok(listed) => (listed, false),
            Err(error) => {
                lock(&self.unreachable).extend(shard.serving_replicas());
                (snapshot(0, RetryPolicy::Never).map_err(|_| ShardError::Unavailable(error))?, true)
            }
        };
        let manifest = Manifest::from_bytes(&bytes)
            .map_err(|(_, reason)| ShardError::Unavailable(format!("invalid shard manifest: {reason}")))?;
        Ok((owner, manifest, is_stale))
    }

    /// Makes sure that the repository has a file of the replica.
    fn fetch_file(
        &self,
        replica: ShardReplica,
        shard: ShardRef,
        file: &FileEntry,
    ) -> Result<StoredFile, ShardError> {
        let footer_at = file.bytes.saturating_sub(FOOTER_BYTES as u64);
        let content = ContentId::from_footer(&self.read(replica, file, footer_at)?);
        let (storage, key) = (&self.repository.storage, content.key(shard));
        let known = self.audit.lookup(&key);
        if let Some(stored) =
            known.flatten().cloned().or_else(|| Some(lock(&self.stored).get(&key)?.0.clone()))
        {
            return Ok(stored);
        }
        let mut stored = StoredFile { key, bytes: file.bytes, checksum: None };
        // An interrupted run may have stored the file.
        let is_unlisted = known.is_none() && storage.stat(&stored.key)?.is_some();
        stored.checksum = is_unlisted.then(|| self.repository.verify_file(&stored).ok()).flatten();
        if stored.checksum.is_none() {
            let part = self.parts_dir.join(content.part_name(shard));
            stored.checksum = Some(self.fetch_part(replica, (shard, file, content), &part)?);
            storage.put_file(&stored.key, &part)?;
        }
        let object = storage.stat(&stored.key)?.filter(|object| object.bytes == stored.bytes);
        let stamp = object.ok_or_else(|| format!("{} was not stored", storage.location(&stored.key)))?.stamp;
        let check = FileCheck { key: stored.key.clone(), stamp, time: now_ns() };
        lock(&self.stored).insert(stored.key.clone(), (stored.clone(), check));
        Ok(stored)
    }

    /// Puts a verified copy of a file at `part`. Returns its checksum.
    fn fetch_part(
        &self,
        replica: ShardReplica,
        (shard, file, content): (ShardRef, &FileEntry, ContentId),
        part: &Path,
    ) -> Result<u64, ShardError> {
        let name = legacy::file_key(shard, file.id);
        let twin = self.audit.lookup(&name).flatten().and_then(|_| self.repository.storage.local_path(&name));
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
            let corrupt = |reason| ShardError::Corrupt(format!("{name} is corrupt {reason}"));
            verify_tsm(part).map_err(corrupt)?;
            if ContentId::of_file(part)? != content {
                return Err(ShardError::Unavailable(format!("{name} changed during the download")));
            }
            let reader = File::open(part).map_err(failed_to("open", part))?;
            Ok(read_through(reader, &part.display().to_string(), |_| Ok(()))?.1)
        })();
        // A full disk should not stay full, and a corrupt file must not be resumed.
        if matches!(fetched, Err(ShardError::Local(_) | ShardError::Corrupt(_))) {
            let _ = fs::remove_file(part);
        }
        fetched
    }

    /// Downloads a file to `path`, or the rest of it.
    fn download(&self, replica: ShardReplica, file: &FileEntry, path: &Path) -> Result<(), ShardError> {
        let output = private_file().create(true).open(path).map_err(failed_to("open", path))?;
        let present = output.metadata().map_err(failed_to("stat", path))?.len();
        // A complete file may be a link to a legacy backup, which must not be written to.
        if present == file.bytes {
            return Ok(());
        }
        let resume_at = if present < file.bytes { present - present % CHUNK_BYTES } else { 0 };
        for at in (resume_at..file.bytes).step_by(CHUNK_BYTES as usize) {
            let chunk = self.read(replica, file, at)?;
            output.write_all_at(&chunk, at).map_err(failed_to("write", path))?;
            self.throttle(chunk.len() as u64);
        }
        Ok(output.set_len(file.bytes).map_err(failed_to("write", path))?)
    }

    /// Reads one chunk of a file.
    fn read(&self, replica: ShardReplica, file: &FileEntry, at: u64) -> Result<Vec<u8>, ShardError> {
        let length = CHUNK_BYTES.min(file.bytes - at);
        match self.server.read_range(replica, file.id, at, length) {
            Ok(chunk) if chunk.len() as u64 == length => Ok(chunk),
            Ok(_) => Err(ShardError::Corrupt(format!("file {} is shorter than its manifest says", file.id))),
            Err(error) if AdminClient::is_corruption(&error) => Err(ShardError::Corrupt(error)),
            Err(error) => Err(ShardError::Unavailable(error)),
        }
    }

    /// Counts downloaded bytes, and sleeps until the average rate since the start is within the limit.
    fn throttle(&self, bytes: u64) {
        let total = self.downloaded_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if self.options.bytes_per_second > 0 {
            let due = Duration::from_secs_f64(total as f64 / self.options.bytes_per_second as f64);
            std::thread::sleep(due.saturating_sub(self.started.elapsed()));
        }
    }
}
