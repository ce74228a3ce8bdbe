//! `tidemarkd backup`: online backup, in the layout that common/backup_dir.rs describes.
//!
//! TSM files are immutable and their numbers are never reused, so a repeated or resumed backup downloads only
//! new files. A shard's manifest is written only after all of its files have been downloaded and verified. An
//! unavailable shard is reported, and the backup continues with the others.

use std::collections::HashSet;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_lite::future::block_on;
use tidemark_cli::server::BackupArgs;
use tidemark_cli::{errln, outln};
use tidemark_engine::compact::file::file_name;
use tidemark_engine::compact::manifest::Manifest;
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::disk::file_system::sync_dir;
use tidemark_engine::model::{NodeId, TimeRange};
use tidemark_engine::tsm::footer::FOOTER_BYTES;
use tidemark_engine::tsm::{BlockCache, TsmReader};
use tidemark_meta::codec::encode_meta_format_3;
use tidemark_meta::{BackupPoint, ClusterMeta, ShardGroupInfo, ShardInfo};

use super::portable;
use super::target::{reject_foreign_shards, reject_server_directory};
use crate::common::admin_client::{AdminClient, RetryPolicy, ShardReplica};
use crate::common::backup_dir::{
    MANIFEST, MARKER, METADATA_FILE, describe_group, live_groups, read_metadata, shard_dir,
};
use crate::common::login::connect;
use crate::common::owned_dir::{
    Layout, Listing, OwnedDirectory, create_private_directory, private_file, write_private,
};
use crate::common::units::format_size;
use crate::{Result, failed_to};

/// Bytes downloaded per request.
const CHUNK_BYTES: u64 = 1 << 20;

/// Attempts per shard. An attempt fails if, for example, compaction deletes a file during the download.
const MAX_ATTEMPTS: usize = 5;

/// Size of the TSM footer, whose checksums cover the rest of the file.
const FOOTER_LENGTH: u64 = FOOTER_BYTES as u64;

/// The subdirectory that holds a backup in Tidemark's own (native) format while it is converted to InfluxDB's
/// portable format.
const STAGING: &str = "tidemark-staging";

/// The file that holds the cluster's id until the first backup has written its metadata.
const FIRST_RUN_FILE: &str = ".tidemark-first-run";

/// Regular expressions for the relative paths that a backup creates. `catalogue` is the metadata file.
const BACKUP_FILES: &str = r"catalogue(\.new)?|data/[0-9]+/[0-9]+/(manifest(\.new)?|[0-9]{9,}\.(tsm|part))";
const BACKUP_DIRECTORIES: &str = "data(/[0-9]+){0,2}";

fn backup_layout() -> Layout {
    Layout {
        description: "Tidemark backup",
        marker: MARKER,
        files: format!(r"{BACKUP_FILES}|\.tidemark-first-run(\.new)?"),
        directories: BACKUP_DIRECTORIES.to_owned(),
        link: Some("data"),
        can_adopt,
    }
}

/// A native backup, plus the files that [`portable::write`] converts it to.
fn staging_layout() -> Layout {
    const SHARD_FILES: &str = r"influxdb/data/[^/]+/[^/]+/[0-9]+/[0-9]{9}-[0-9]{9}\.(tsm|index)";
    Layout {
        description: "Tidemark staging directory",
        marker: ".tidemark-staging",
        files: format!(r"{BACKUP_FILES}|[0-9]+\.tsm(\.tmp)?|{SHARD_FILES}"),
        directories: format!("{BACKUP_DIRECTORIES}|influxdb(/data(/[^/]+){{0,3}})?"),
        link: None,
        can_adopt: |_, _| false,
    }
}

/// Returns whether a non-empty directory without a marker may be used for a backup. Earlier releases wrote no
/// marker. Three cases are accepted:
/// - A backup with valid metadata.
/// - An interrupted first backup, which has no metadata file and only shard files in `data`.
/// - A directory with no backup files and nothing in `data`.
fn can_adopt(path: &Path, listing: &Listing) -> bool {
    if path.join(METADATA_FILE).exists() {
        return read_metadata(path).is_ok();
    }
    let has_data = |names: &[String]| names.iter().any(|name| Path::new(name).starts_with("data"));
    // If `data` is a symlink, its shards may belong to another backup.
    let owns_files = listing.files.is_empty() || has_data(&listing.files) && !path.join("data").is_symlink();
    owns_files && !has_data(&listing.foreign)
}

struct Backup<'a> {
    server: &'a AdminClient,
    directory: &'a OwnedDirectory,
    /// Rate limit in bytes per second, or 0 for no limit.
    bytes_per_second: u64,
    /// The hybrid logical clock timestamp of the backup. A replica must have all earlier writes before it
    /// serves a shard.
    hlc_timestamp: u64,
    /// Nodes that were unreachable at the start or have failed to serve a shard since. A shard stored only on
    /// these nodes is requested without retries, in case they have recovered.
    unreachable: HashSet<NodeId>,
    started: Instant,
    downloaded_bytes: u64,
}

/// The reason that a shard could not be backed up.
enum ShardError {
    /// No replica can serve the shard now. The backup continues with other shards.
    Unavailable(String),
    /// Writing the backup failed, which aborts it.
    Local(String),
}

impl From<String> for ShardError {
    fn from(error: String) -> Self {
        Self::Local(error)
    }
}

/// Runs the backup and returns whether it is complete.
pub fn backup(args: &BackupArgs) -> Result<bool> {
    let dir = &args.dir;
    let filter = BackupFilter::from_args(args)?;
    reject_server_directory(dir)?;
    let host = if args.host.is_empty() { "127.0.0.1:8086" } else { &args.host };
    let server = AdminClient { connection: connect(host, &args.login)? };
    // Fetch the backup point (the backup's timestamp and the unreachable nodes) before the metadata, so that
    // the metadata includes every shard that acknowledged a write before that timestamp.
    let backup_point = server.backup_point()?;
    let mut meta = server.metadata()?;
    for node in &backup_point.unreachable {
        let name = meta.node(*node).map_or_else(String::new, |info| format!(", {}", info.http_address));
        errln!(
            "note: node {node}{name} is unreachable; recent writes that only it received are not in the \
             backup"
        );
    }
    filter.check_names(&meta)?;
    filter.apply(&mut meta);
    let rate = match args.rate.as_str() {
        "" => 0,
        text => parse_size(text).ok_or_else(|| format!("invalid size for -rate: {text}"))?,
    };
    let is_portable = args.portable;
    let (native_dir, layout) = match is_portable {
        true => {
            create_private_directory(dir).map_err(failed_to("create directory", dir))?;
            (dir.join(STAGING), staging_layout())
        }
        false => (dir.clone(), backup_layout()),
    };
    let was_marked = !is_portable && dir.join(MARKER).exists();
    let previous = match read_metadata(&native_dir) {
        // Without the metadata, we cannot check that the existing backup used the same server and filters.
        Err(error) if was_marked && dir.join(METADATA_FILE).exists() => {
            return Err(format!("{error}; back up to a new directory"));
        }
        previous => previous.ok(),
    };
    if let Some(previous) = &previous {
        reject_other_cluster(&native_dir, previous.cluster_id, &meta)?;
        // A staging directory holds only temporary files.
        if !is_portable {
            filter.check_covers(dir, previous, &meta)?;
        }
    }
    reject_foreign_shards(&native_dir)?;
    let is_first_run = previous.is_none() && !is_portable;
    let directory = OwnedDirectory::claim_if(&native_dir, &layout, |directory| match is_first_run {
        true => Backup::new(&server, directory, rate, &backup_point).adopt_shards(&meta),
        false => Ok(()),
    })?;
    let _lock = directory.lock()?;
    let shards = native_dir.join("data");
    if !create_private_directory(&shards).map_err(failed_to("create directory", &shards))?
        && !shards.is_symlink()
    {
        // Restrict an existing `data` directory, which earlier releases created with the default mode. Ignore
        // errors, because some network file systems have no modes. A symbolic link is skipped, because its
        // target may be shared.
        let _ = fs::set_permissions(&shards, Permissions::from_mode(0o700));
    }
    if is_first_run && !has_first_run_record(dir, &meta)? {
        begin_first_run(dir, &shard_files(&directory)?, &meta)?;
    }
    let mut backup = Backup::new(&server, &directory, rate, &backup_point);
    let is_complete = backup.fetch_all(&meta, previous.as_ref())?;
    if is_complete && let Err(error) = server.record_backup() {
        errln!("note: {error}");
    }
    if !is_portable {
        directory.delete("", |name| name == FIRST_RUN_FILE)?;
        return Ok(is_complete);
    }
    directory.delete("", |name| name.starts_with("influxdb"))?;
    let users_needing_password_reset = portable::write(&meta, &native_dir, dir)?;
    if !users_needing_password_reset.is_empty() {
        outln!(
            "influxd cannot verify the passwords of these users; reset them after restoring: {}",
            users_needing_password_reset.join(", ")
        );
    }
    // Keep an incomplete staging directory, so that the next run can resume.
    if is_complete {
        directory.remove()?;
    }
    Ok(is_complete)
}

/// Selects the data to back up. An empty name matches everything.
struct BackupFilter {
    database: String,
    policy: String,
    time: TimeRange,
}

impl BackupFilter {
    fn from_args(args: &BackupArgs) -> Result<Self> {
        let time = |name: &str, text: &str, default: i64| match text {
            "" => Ok(default),
            text => chrono::DateTime::parse_from_rfc3339(text)
                .ok()
                .and_then(|time| time.timestamp_nanos_opt())
                .ok_or_else(|| format!("invalid time for -{name} (expected RFC 3339): {text}")),
        };
        let filter = Self {
            database: args.selection.database().to_owned(),
            policy: args.selection.retention_policy().to_owned(),
            time: TimeRange::new(
                time("start", &args.start, TimeRange::ALL.start)?,
                time("end", &args.end, TimeRange::ALL.end)?,
            ),
        };
        if filter.time.is_empty() {
            return Err(format!("the time range is empty: -start {} -end {}", args.start, args.end));
        }
        Ok(filter)
    }

    fn selects_database(&self, name: &str) -> bool {
        self.database.is_empty() || self.database == name
    }

    /// Fails if the server does not have the selected database or retention policy.
    fn check_names(&self, meta: &ClusterMeta) -> Result<()> {
        if !self.database.is_empty() && meta.database(&self.database).is_none() {
            return Err(format!("database not found: {}", self.database));
        }
        let mut databases = meta.databases.iter().filter(|database| self.selects_database(&database.name));
        if !self.policy.is_empty()
            && !databases.any(|database| database.retention_policy(&self.policy).is_some())
        {
            return Err(format!("retention policy not found: {}", self.policy));
        }
        Ok(())
    }

    /// Fails if the filter excludes a part of the previous backup in `dir`, which this run would lose.
    /// `selected` is the server's metadata after filtering. A later `-start` that still selects some data is
    /// allowed, because scripts use it for a rolling window.
    fn check_covers(&self, dir: &Path, previous: &ClusterMeta, selected: &ClusterMeta) -> Result<()> {
        let selects_data = live_groups(selected).next().is_some();
        let database = previous.databases.iter().find(|database| !self.selects_database(&database.name));
        let group = live_groups(previous).find(|(_, policy, group)| {
            let is_other_policy = !self.policy.is_empty() && policy.name != self.policy;
            let has_aged_out = selects_data && group.range().start < self.time.start;
            is_other_policy || !(group.range().overlaps(&self.time) || has_aged_out)
        });
        let users = (!self.database.is_empty() && !previous.users.is_empty()).then(|| "users".to_owned());
        let database = database.map(|database| format!("database {}", database.name));
        match database.or(group.map(describe_group)).or(users) {
            None => Ok(()),
            Some(excluded) => Err(format!(
                "the backup in {} contains data that this run's filters exclude ({excluded}); use the same \
                 filters as before, or choose another directory",
                dir.display()
            )),
        }
    }

    /// Removes everything that the filter excludes from the metadata.
    fn apply(&self, meta: &mut ClusterMeta) {
        if !self.database.is_empty() {
            meta.databases.retain(|database| database.name == self.database);
            meta.users.clear();
        }
        if !self.policy.is_empty() {
            for database in &mut meta.databases {
                let policies = &mut Arc::make_mut(database).retention_policies;
                policies.retain(|policy| policy.name == self.policy);
            }
        }
        retain_groups(meta, |group| group.deleted_at.is_none() && group.range().overlaps(&self.time));
    }
}

fn retain_groups(meta: &mut ClusterMeta, should_retain: impl Fn(&ShardGroupInfo) -> bool) {
    for database in &mut meta.databases {
        for policy in &mut Arc::make_mut(database).retention_policies {
            Arc::make_mut(policy).shard_groups.retain(|group| should_retain(group));
        }
    }
}

/// Fails if the directory holds a backup of another cluster, which this backup would overwrite.
fn reject_other_cluster(dir: &Path, cluster_id: u64, meta: &ClusterMeta) -> Result<()> {
    match cluster_id != meta.cluster_id {
        true => {
            Err(format!("{} contains a backup of another server; choose another directory", dir.display()))
        }
        false => Ok(()),
    }
}

/// Returns whether an interrupted first run has recorded its cluster. Fails if that is another cluster.
fn has_first_run_record(dir: &Path, meta: &ClusterMeta) -> Result<bool> {
    match fs::read_to_string(dir.join(FIRST_RUN_FILE)).ok().and_then(|text| text.parse().ok()) {
        Some(cluster_id) => reject_other_cluster(dir, cluster_id, meta).map(|()| true),
        None => Ok(false),
    }
}

/// Records the cluster of a backup that has no metadata yet. Fails if there are shard files of unknown
/// origin, which may belong to a finished backup that has lost its metadata.
fn begin_first_run(dir: &Path, unknown_files: &HashSet<String>, meta: &ClusterMeta) -> Result<()> {
    match unknown_files.iter().min() {
        None => save(dir, FIRST_RUN_FILE, meta.cluster_id.to_string().as_bytes()),
        Some(name) => Err(format!(
            "the backup in {} has no `{METADATA_FILE}` file, and this run could overwrite {name}; back up to \
             a new directory",
            dir.display()
        )),
    }
}

/// Returns the relative paths of the backup's shard files.
fn shard_files(directory: &OwnedDirectory) -> Result<HashSet<String>> {
    Ok(directory.list("")?.files.into_iter().filter(|name| name.starts_with("data/")).collect())
}

impl<'a> Backup<'a> {
    fn new(
        server: &'a AdminClient,
        directory: &'a OwnedDirectory,
        bytes_per_second: u64,
        point: &BackupPoint,
    ) -> Self {
        let (hlc_timestamp, unreachable) = (point.timestamp, point.unreachable.iter().copied().collect());
        let started = Instant::now();
        Self { server, directory, bytes_per_second, hlc_timestamp, unreachable, started, downloaded_bytes: 0 }
    }

    /// Accepts the shards of an interrupted first run by an earlier release, which wrote neither a marker nor
    /// a record, if the server has the same ones. The record is written before the marker, because shards
    /// with a marker and no record are rejected.
    fn adopt_shards(&mut self, meta: &ClusterMeta) -> Result<()> {
        let (dir, mut files) = (self.directory.path(), shard_files(self.directory)?);
        if files.is_empty() || has_first_run_record(dir, meta)? {
            return Ok(());
        }
        files.retain(|name| !name.ends_with(".part") && !name.ends_with(".new"));
        for (_, _, group) in live_groups(meta) {
            for shard in &group.shards {
                let matching = self.matching_files(group, shard);
                let matching =
                    matching.map_err(|(ShardError::Unavailable(error) | ShardError::Local(error))| {
                        format!(
                            "failed to check the shards in {}: {error}; run the same command again when they \
                             are available",
                            dir.display()
                        )
                    })?;
                matching.iter().for_each(|name| _ = files.remove(name));
            }
        }
        begin_first_run(dir, &files, meta)
    }

    /// Returns the relative paths of a shard's files that are the same in the backup and on the server.
    fn matching_files(
        &mut self,
        group: &ShardGroupInfo,
        shard: &ShardInfo,
    ) -> Result<Vec<String>, ShardError> {
        let (root, dir, mut matching) = (self.directory.path(), shard_dir(group, shard), Vec::new());
        if !root.join(&dir).exists() {
            return Ok(matching);
        }
        let (owner, bytes) = self.fetch_manifest(group, shard)?;
        let Ok(manifest) = Manifest::from_bytes(&bytes) else { return Ok(matching) };
        for file in &manifest.files {
            let name = format!("{dir}/{}", file_name(file.id));
            if self.has_file(
                ShardReplica::new(group, shard, owner),
                (file.id, file.bytes),
                &root.join(&name),
            )? {
                matching.push(name);
            }
        }
        // The rest of a manifest, such as its watermark, changes even if the data does not.
        let name = format!("{dir}/{MANIFEST}");
        let saved = fs::read(root.join(&name)).ok().and_then(|bytes| Manifest::from_bytes(&bytes).ok());
        if saved.is_some_and(|saved| saved.files == manifest.files && saved.tombstones == manifest.tombstones)
        {
            matching.push(name);
        }
        Ok(matching)
    }

    /// Backs up every shard and then the metadata. Returns whether the backup is complete.
    fn fetch_all(&mut self, meta: &ClusterMeta, previous: Option<&ClusterMeta>) -> Result<bool> {
        let groups: Vec<_> = live_groups(meta).collect();
        let (mut dropped_groups, mut missing_shards) = (Vec::new(), 0);
        for (at, &entry) in groups.iter().enumerate() {
            let (bytes_before, group, mut errors) = (self.downloaded_bytes, entry.2, Vec::new());
            for shard in &group.shards {
                match self.fetch_shard(group, shard) {
                    Ok(()) => {}
                    Err(ShardError::Local(error)) => return Err(error),
                    // Retention enforcement or a DROP may have removed the group since the backup started.
                    Err(ShardError::Unavailable(_))
                        if self.server.metadata()?.live_group(group.id).is_none() =>
                    {
                        outln!("shard group {} was dropped during the backup", group.id);
                        dropped_groups.push(group.id);
                        break;
                    }
                    Err(ShardError::Unavailable(error)) => errors.push(error),
                }
            }
            let (progress, name) = (format!("[{}/{}]", at + 1, groups.len()), describe_group(entry));
            outln!("{progress} {name}: downloaded {}", format_size(self.downloaded_bytes - bytes_before));
            if let Some(error) = errors.last().filter(|_| !dropped_groups.contains(&group.id)) {
                outln!("MISSING: {name}: {} of {} shards: {error}", errors.len(), group.shards.len());
                missing_shards += errors.len();
            }
        }
        let known_shards: HashSet<String> = previous.into_iter().chain([meta]).flat_map(shard_dirs).collect();
        // Write the metadata last, after the shards that it describes.
        let mut meta = meta.clone();
        retain_groups(&mut meta, |group| !dropped_groups.contains(&group.id));
        save(self.directory.path(), METADATA_FILE, &encode_meta_format_3(&meta))?;
        self.remove_obsolete_shards(known_shards, &meta)?;
        let current_groups: HashSet<_> = live_groups(&meta).map(|(_, _, group)| group.id).collect();
        let previous_groups = previous.into_iter().flat_map(live_groups);
        for removed in previous_groups.filter(|(_, _, group)| !current_groups.contains(&group.id)) {
            outln!("{}: removed from the backup", describe_group(removed));
        }
        outln!("{} in {} s", format_size(self.downloaded_bytes), self.started.elapsed().as_secs());
        if missing_shards > 0 {
            outln!("{missing_shards} shards are missing; run the same command again when they are available");
        }
        Ok(missing_shards == 0)
    }

    /// Downloads a shard. Each retry fetches a new manifest, because compaction may have replaced a file or
    /// the replica may have gone down.
    fn fetch_shard(&mut self, group: &ShardGroupInfo, shard: &ShardInfo) -> Result<(), ShardError> {
        let dir = shard_dir(group, shard);
        let mut last_error = String::new();
        for _ in 0..MAX_ATTEMPTS {
            let (owner, bytes) = self.fetch_manifest(group, shard)?;
            match self.fetch_files(ShardReplica::new(group, shard, owner), &bytes, &dir) {
                Err(ShardError::Unavailable(error)) => last_error = error,
                result => return result,
            }
        }
        Err(ShardError::Unavailable(last_error))
    }

    /// Returns a replica that can serve the shard, and that replica's manifest.
    fn fetch_manifest(
        &mut self,
        group: &ShardGroupInfo,
        shard: &ShardInfo,
    ) -> Result<(NodeId, Vec<u8>), ShardError> {
        let retry = match shard.serving_replicas().all(|node| self.unreachable.contains(&node)) {
            true => RetryPolicy::Never,
            false => RetryPolicy::Backoff,
        };
        self.server.snapshot_shard(group, shard, self.hlc_timestamp, retry).map_err(|error| {
            self.unreachable.extend(shard.serving_replicas());
            ShardError::Unavailable(error)
        })
    }

    /// Downloads the files listed in a manifest, saves the manifest, and deletes obsolete files.
    fn fetch_files(
        &mut self,
        replica: ShardReplica,
        manifest_bytes: &[u8],
        dir: &str,
    ) -> Result<(), ShardError> {
        let shard_path = self.directory.path().join(dir);
        fs::create_dir_all(&shard_path).map_err(failed_to("create directory", &shard_path))?;
        let manifest = Manifest::from_bytes(manifest_bytes);
        let manifest = manifest
            .map_err(|(_, reason)| ShardError::Unavailable(format!("invalid shard manifest: {reason}")))?;
        for file in &manifest.files {
            let path = shard_path.join(file_name(file.id));
            if self.has_file(replica, (file.id, file.bytes), &path)? {
                continue;
            }
            if path.exists() {
                // This file came from another replica that used the same number. The shard is invalid until
                // all of its files come from one replica, so remove the manifest first.
                let _ = fs::remove_file(shard_path.join(MANIFEST));
                fs::remove_file(&path).map_err(failed_to("delete", &path))?;
            }
            self.fetch_file(replica, (file.id, file.bytes), &path)?;
            self.verify_file(&format!("{dir}/{}", file_name(file.id))).map_err(ShardError::Unavailable)?;
        }
        save(&shard_path, MANIFEST, manifest_bytes)?;
        let names = manifest.files.iter().map(|file| file_name(file.id)).chain([MANIFEST.to_owned()]);
        let current: HashSet<String> = names.map(|name| format!("{dir}/{name}")).collect();
        Ok(self.directory.delete(dir, |name| !current.contains(name))?)
    }

    /// Returns whether the file is already downloaded. Compares footers, because each replica numbers its
    /// files independently.
    fn has_file(
        &self,
        replica: ShardReplica,
        (id, length): (u64, u64),
        path: &Path,
    ) -> Result<bool, ShardError> {
        let Ok(file) = File::open(path) else { return Ok(false) };
        let at = length.saturating_sub(FOOTER_LENGTH);
        let mut footer = vec![0; (length - at) as usize];
        let is_same_length = file.metadata().is_ok_and(|metadata| metadata.len() == length);
        if !is_same_length || file.read_exact_at(&mut footer, at).is_err() {
            return Ok(false);
        }
        Ok(self.server.read_range(replica, id, at, length - at).map_err(ShardError::Unavailable)? == footer)
    }

    /// Downloads the file with this id and length in bytes to a `.part` file, and renames it to `path` when
    /// it is complete.
    fn fetch_file(
        &mut self,
        replica: ShardReplica,
        (id, length): (u64, u64),
        path: &Path,
    ) -> Result<(), ShardError> {
        let temp_path = path.with_extension("part");
        let file = private_file().create(true).open(&temp_path).map_err(failed_to("open", &temp_path))?;
        // Resume a partial download. If it came from another replica, checksum verification will fail.
        let downloaded = file.metadata().map_err(failed_to("stat", &temp_path))?.len().min(length);
        let mut at = downloaded - downloaded % CHUNK_BYTES;
        while at < length {
            let chunk = self
                .server
                .read_range(replica, id, at, CHUNK_BYTES.min(length - at))
                .map_err(ShardError::Unavailable)?;
            if chunk.is_empty() {
                let path = path.display();
                return Err(ShardError::Unavailable(format!(
                    "{path}: the file on the server is shorter than its manifest says"
                )));
            }
            file.write_all_at(&chunk, at).map_err(failed_to("write", &temp_path))?;
            at += chunk.len() as u64;
            self.downloaded_bytes += chunk.len() as u64;
            self.throttle();
        }
        file.set_len(length).and_then(|()| file.sync_all()).map_err(failed_to("write", &temp_path))?;
        Ok(fs::rename(&temp_path, path).map_err(failed_to("rename a temporary file to", path))?)
    }

    /// Verifies all checksums of a file, and deletes the file if verification fails.
    fn verify_file(&self, path: &str) -> Result<()> {
        let disk = BlockingDisk::new(self.directory.path());
        let result =
            block_on(async { TsmReader::open(&disk, path, BlockCache::new(0)).await?.verify().await });
        result.map_err(|error| {
            let _ = fs::remove_file(self.directory.path().join(path));
            error.to_string()
        })
    }

    /// Sleeps until the average download rate since the start is within the limit.
    fn throttle(&self) {
        if self.bytes_per_second > 0 {
            let due = Duration::from_secs_f64(self.downloaded_bytes as f64 / self.bytes_per_second as f64);
            std::thread::sleep(due.saturating_sub(self.started.elapsed()));
        }
    }

    /// Deletes the shard directories in `known_shards` (those of this run and the previous one) that `meta`
    /// no longer lists. Other shards are kept, because another backup may share this directory through a
    /// symlink.
    fn remove_obsolete_shards(&self, mut known_shards: HashSet<String>, meta: &ClusterMeta) -> Result<()> {
        shard_dirs(meta).for_each(|shard| _ = known_shards.remove(&shard));
        let groups: HashSet<&str> =
            known_shards.iter().filter_map(|shard| Some(shard.rsplit_once('/')?.0)).collect();
        self.directory.delete("data", |name| {
            let shard: Vec<&str> = name.split('/').take(3).collect();
            groups.contains(name) || known_shards.contains(&shard.join("/"))
        })
    }
}

/// Returns the directories of all shards in the metadata.
fn shard_dirs(meta: &ClusterMeta) -> impl Iterator<Item = String> {
    live_groups(meta).flat_map(|(_, _, group)| group.shards.iter().map(move |shard| shard_dir(group, shard)))
}

/// Replaces a file atomically and durably.
fn save(dir: &Path, name: &str, bytes: &[u8]) -> Result<()> {
    let (path, temp_path) = (dir.join(name), dir.join(format!("{name}.new")));
    // An interrupted run may have left the temporary file behind.
    let _ = fs::remove_file(&temp_path);
    write_private(&temp_path, bytes)?;
    fs::rename(&temp_path, &path)
        .and_then(|()| sync_dir(dir))
        .map_err(failed_to("rename a temporary file to", &path))
}

/// Parses a size such as `500k`, `50m`, `1g`, or a plain number of bytes.
fn parse_size(text: &str) -> Option<u64> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = match text[digits.len()..].to_ascii_lowercase().as_str() {
        "" => 1,
        "k" => 1 << 10,
        "m" => 1 << 20,
        "g" => 1 << 30,
        _ => return None,
    };
    digits.parse::<u64>().ok()?.checked_mul(unit)
}
