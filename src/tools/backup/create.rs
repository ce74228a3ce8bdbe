//! `tidemarkd backup`: online backup. A backup has the same layout as a server's data directory:
//!
//! ```text
//! .tidemark-backup           marks the directory as a backup (directory.rs)
//! catalogue                  cluster metadata at the start of the backup
//! data/<group>/<shard>/      the shard's manifest and its TSM files
//! ```
//! TSM files are immutable and their numbers are never reused, so a repeated or resumed backup downloads only
//! new files. A shard's manifest is written only after all of its files have been downloaded and verified. An
//! unavailable shard is reported, and the backup continues with the others.

use std::collections::HashSet;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_lite::future::block_on;
use tidemark_cli::{errln, out, outln};
use tidemark_engine::compact::file::file_name;
use tidemark_engine::compact::manifest::Manifest;
use tidemark_engine::disk::blocking::PlainDisk;
use tidemark_engine::disk::uring::sync_folder;
use tidemark_engine::model::{NodeId, TimeRange};
use tidemark_engine::tsm::footer::FOOTER_BYTES;
use tidemark_engine::tsm::{BlockCache, TsmReader};
use tidemark_meta::codec::{decode_data, encode_data};
use tidemark_meta::{Data, DatabaseInfo, RetentionPolicyInfo, ShardGroupInfo, ShardInfo};

use super::portable;
use crate::common::admin_client::{Patience, Place, Target};
use crate::common::args::{Flags, Login};
use crate::common::owned_dir::{
    Layout, Listing, OwnedDirectory, create_private_directory, private_file, write_private,
};
use crate::common::progress::size;
use crate::{Result, named};

const HELP: &str = "\
Copies what a server has into a folder, while the server goes on. Everything acknowledged before is in it. Into a folder with an
earlier backup only what is new is fetched; ended at any moment, the same command goes on. What no node gives is named, and the
exit code is 1: the same command completes the backup later.

Usage: tidemarkd backup [flags] FOLDER

FOLDER may hold an earlier backup of the same server, and unrelated files. FOLDER/data may be a symbolic link.

    -host <host:port>
            The HTTP address of the server, or of any node of a cluster, which then comes whole; 127.0.0.1:8086.
    -username <name>, -password <password>
            An administrator; also from INFLUX_USERNAME and INFLUX_PASSWORD.
    -unsafeSsl
            Take any certificate of an https server.
    -database <name>, -db <name>
            One database alone.
    -retention <name>, -rp <name>
            One retention policy of it.
    -start <time>, -end <time>
            Only groups of shards with points from then on, or before then; RFC 3339.
    -portable
            Write what `influxd restore -portable` takes, instead: FOLDER is new, or has such backups.
    -rate <size>
            Bytes a second at most, such as 50m.
";

/// Bytes downloaded per request.
const PART_BYTES: u64 = 1 << 20;

/// Attempts per shard. An attempt fails if, for example, compaction deletes a file during the download.
const TRIES_MAX: usize = 5;

const MARKER: &str = ".tidemark-backup";
pub const CATALOGUE: &str = "catalogue";
pub const MANIFEST: &str = "manifest";

/// Size of the TSM footer, whose checksums cover the rest of the file.
const FOOTER: u64 = FOOTER_BYTES as u64;

/// The subdirectory that holds a native backup while a portable one is made from it.
const STAGING: &str = "tidemark-staging";

const BACKUP_FILES: &str = r"catalogue(\.new)?|data/[0-9]+/[0-9]+/(manifest(\.new)?|[0-9]{9,}\.(tsm|part))";
const BACKUP_DIRECTORIES: &str = "data(/[0-9]+){0,2}";

fn backup_layout() -> Layout {
    Layout {
        description: "Tidemark backup",
        marker: MARKER,
        files: BACKUP_FILES.to_owned(),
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

/// A backup from an earlier release has valid metadata or, if its first run was interrupted, only shard
/// files. Any other directory is accepted if it has no metadata file and nothing in `data`.
fn can_adopt(path: &Path, listing: &Listing) -> bool {
    if path.join(CATALOGUE).exists() {
        return catalogue_of(path).is_ok();
    }
    let has_data = |names: &[String]| names.iter().any(|name| Path::new(name).starts_with("data"));
    // Shards behind a link may belong to another backup.
    let owns_files = listing.files.is_empty() || has_data(&listing.files) && !path.join("data").is_symlink();
    owns_files && !has_data(&listing.foreign)
}

/// Returns whether the directory holds a backup of this or an earlier release.
pub fn is_backup(path: &Path) -> bool {
    path.join(MARKER).is_file() || path.join(CATALOGUE).is_file() && catalogue_of(path).is_ok()
}

/// Returns whether a server has run with this data directory.
pub fn is_data_directory(path: &Path) -> bool {
    path.join("lock").is_file() && fs::symlink_metadata(path.join("wal")).is_ok()
}

/// Fails if the shards in `path` belong to a server or another backup. They have the same names as this
/// backup's, and would be replaced or deleted.
fn refuse_foreign_shards(path: &Path) -> Result<()> {
    if is_data_directory(path) {
        return Err(format!(
            "{} is the data directory of a server; choose another directory",
            path.display()
        ));
    }
    let link = path.join("data");
    if !link.is_symlink() {
        return Ok(());
    }
    let own = fs::canonicalize(path).map_err(named(path))?;
    let shards = fs::canonicalize(&link).map_err(named(&link))?;
    let mut roots = shards.ancestors().filter(|root| *root != own && shards.starts_with(root.join("data")));
    match roots.find(|root| is_data_directory(root) || is_backup(root)) {
        None => Ok(()),
        Some(root) => Err(format!(
            "{} links into {}, which belongs to a server or another backup: change the link",
            link.display(),
            root.display()
        )),
    }
}

struct Backup<'a> {
    target: Target,
    directory: &'a OwnedDirectory,
    /// Rate limit in bytes per second, or 0 for no limit.
    rate: u64,
    /// HLC timestamp of the backup. A replica must have all earlier writes before it serves a shard.
    clock: u64,
    /// Unreachable nodes. A shard stored only on these is requested once, in case they have recovered.
    away: HashSet<NodeId>,
    started: Instant,
    fetched: u64,
}

/// The reason that a shard could not be backed up.
enum Lack {
    /// No replica can serve the shard now. The backup continues with other shards.
    There(String),
    /// Writing the backup failed, which aborts it.
    Here(String),
}

impl From<String> for Lack {
    fn from(error: String) -> Self {
        Self::Here(error)
    }
}

pub fn backup(arguments: &[String]) -> ExitCode {
    match run(arguments) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            errln!("backup: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the backup and returns whether it is complete.
fn run(arguments: &[String]) -> Result<bool> {
    let own = ["database", "db", "retention", "rp", "start", "end", "rate"];
    let switches = [&["portable"][..], &Login::SWITCHES].concat();
    let Some(flags) = Flags::read(arguments, &[&own[..], &Login::VALUES].concat(), &switches)? else {
        out!("{HELP}");
        return Ok(true);
    };
    let [folder] = flags.places.as_slice() else {
        return Err("expected exactly one backup directory".to_owned());
    };
    let chosen = Chosen::of(&flags)?;
    let target = Target { connection: Login::of(&flags).connection("127.0.0.1:8086")? };
    // Fetch the backup point first, so that the metadata includes every shard with an earlier acknowledged
    // write.
    let moment = target.moment()?;
    let mut data = target.catalogue()?;
    for node in &moment.silent {
        let name = data.node(*node).map_or_else(String::new, |info| format!(", {}", info.http_address));
        errln!(
            "note: node {node}{name} is unreachable; recent writes that only it received are not in the \
             backup"
        );
    }
    chosen.leave(&mut data);
    if data.databases.is_empty() && !chosen.database.is_empty() {
        return Err(format!("database not found: {}", chosen.database));
    }
    let rate = match flags.text("rate") {
        text if text.is_empty() => 0,
        text => bytes_of(&text).ok_or_else(|| format!("invalid size for -rate: {text}"))?,
    };
    let is_portable = flags.is_on("portable");
    let (copy, layout) = match is_portable {
        true => {
            create_private_directory(folder).map_err(named(folder))?;
            (folder.join(STAGING), staging_layout())
        }
        false => (folder.clone(), backup_layout()),
    };
    refuse_others(&copy, &data)?;
    refuse_foreign_shards(&copy)?;
    let directory = OwnedDirectory::claim(&copy, &layout)?;
    let shards = copy.join("data");
    if !create_private_directory(&shards).map_err(named(&shards))? && !shards.is_symlink() {
        // Earlier releases used the default mode. Some network file systems have no modes. The target of a
        // link may be shared, and keeps its mode.
        let _ = fs::set_permissions(&shards, Permissions::from_mode(0o700));
    }
    let (clock, away, started) = (moment.clock, moment.silent.into_iter().collect(), Instant::now());
    let mut backup = Backup { target, directory: &directory, rate, clock, away, started, fetched: 0 };
    let is_whole = backup.all(&data)?;
    if !is_portable {
        return Ok(is_whole);
    }
    directory.delete("", |name| name.starts_with("influxdb"))?;
    let locked_out = portable::write(&data, &copy, folder)?;
    if !locked_out.is_empty() {
        outln!(
            "influxd cannot verify the passwords of these users; reset them after restoring: {}",
            locked_out.join(", ")
        );
    }
    // Keep an incomplete staging directory, so that the next run can resume.
    if is_whole {
        directory.remove()?;
    }
    Ok(is_whole)
}

/// Selects the data to back up. An empty name matches everything.
struct Chosen {
    database: String,
    policy: String,
    time: TimeRange,
}

impl Chosen {
    fn of(flags: &Flags) -> Result<Self> {
        let time = |name: &str, default: i64| match flags.text(name) {
            text if text.is_empty() => Ok(default),
            text => chrono::DateTime::parse_from_rfc3339(&text)
                .ok()
                .and_then(|time| time.timestamp_nanos_opt())
                .ok_or_else(|| format!("invalid time for -{name} (expected RFC 3339): {text}")),
        };
        Ok(Self {
            database: flags.either("database", "db"),
            policy: flags.either("retention", "rp"),
            time: TimeRange::new(time("start", TimeRange::ALL.start)?, time("end", TimeRange::ALL.end)?),
        })
    }

    /// Removes everything that the filter excludes from the metadata.
    fn leave(&self, data: &mut Data) {
        if !self.database.is_empty() {
            data.databases.retain(|database| database.name == self.database);
            data.users.clear();
        }
        if !self.policy.is_empty() {
            for database in &mut data.databases {
                let policies = &mut Arc::make_mut(database).retention_policies;
                policies.retain(|policy| policy.name == self.policy);
            }
        }
        leave_groups(data, |group| group.deleted_at.is_none() && group.range().overlaps(&self.time));
    }
}

fn leave_groups(data: &mut Data, is_wanted: impl Fn(&ShardGroupInfo) -> bool) {
    for database in &mut data.databases {
        for policy in &mut Arc::make_mut(database).retention_policies {
            Arc::make_mut(policy).shard_groups.retain(|group| is_wanted(group));
        }
    }
}

/// Reads the metadata of a backup.
pub fn catalogue_of(folder: &Path) -> Result<Data> {
    let path = folder.join(CATALOGUE);
    let bytes = fs::read(&path).map_err(named(&path))?;
    decode_data(&bytes).map_err(|error| format!("{}: {}", path.display(), error.0))
}

type Group<'a> = (&'a DatabaseInfo, &'a RetentionPolicyInfo, &'a ShardGroupInfo);

fn groups_of(data: &Data) -> impl Iterator<Item = Group<'_>> {
    let policies = data
        .databases
        .iter()
        .flat_map(|database| database.retention_policies.iter().map(move |policy| (&**database, &**policy)));
    policies
        .flat_map(|(database, policy)| policy.live_groups().map(move |group| (database, policy, &**group)))
}

fn name_of((database, policy, group): Group<'_>) -> String {
    let start = chrono::DateTime::from_timestamp_nanos(group.start).format("%Y-%m-%dT%H:%M:%SZ");
    format!("{}.{}, group {} from {start}", database.name, policy.name, group.id)
}

/// Returns a shard's directory, relative to the backup root.
pub fn shard_folder(group: &ShardGroupInfo, shard: &ShardInfo) -> String {
    format!("data/{}/{}", group.id, shard.id)
}

/// Prints a `MISSING:` line for each shard group with absent shards. Returns whether the backup is complete.
pub fn has_all(folder: &Path, data: &Data) -> bool {
    let mut has_all = true;
    for group in groups_of(data) {
        let shards = &group.2.shards;
        let is_there =
            |shard: &&ShardInfo| folder.join(shard_folder(group.2, shard)).join(MANIFEST).is_file();
        let missing = shards.len() - shards.iter().filter(is_there).count();
        if missing > 0 {
            outln!("MISSING: {}: {missing} of {} shards are not in the backup", name_of(group), shards.len());
            has_all = false;
        }
    }
    has_all
}

/// Fails if the directory holds a backup of another cluster, which this backup would overwrite.
fn refuse_others(folder: &Path, data: &Data) -> Result<()> {
    match catalogue_of(folder).is_ok_and(|known| known.cluster_id != data.cluster_id) {
        true => {
            Err(format!("{} contains a backup of another server; choose another directory", folder.display()))
        }
        false => Ok(()),
    }
}

impl Backup<'_> {
    /// Backs up every shard and then the metadata. Returns whether the backup is complete.
    fn all(&mut self, data: &Data) -> Result<bool> {
        let groups: Vec<_> = groups_of(data).collect();
        let (mut kept, mut dropped, mut missing) = (HashSet::new(), Vec::new(), 0);
        for (at, &place) in groups.iter().enumerate() {
            let (before, group, mut lacks) = (self.fetched, place.2, Vec::new());
            for shard in &group.shards {
                match self.shard(group, shard) {
                    Ok(()) => {}
                    Err(Lack::Here(error)) => return Err(error),
                    // Retention enforcement or a DROP may have removed the group since the backup started.
                    Err(Lack::There(_)) if self.target.catalogue()?.live_group(group.id).is_none() => {
                        outln!("shard group {} was dropped during the backup", group.id);
                        dropped.push(group.id);
                        break;
                    }
                    Err(Lack::There(error)) => lacks.push(error),
                }
                // Retain unavailable shards too, because an earlier backup may contain them.
                kept.insert(shard_folder(group, shard));
            }
            let (done, name) = (format!("[{}/{}]", at + 1, groups.len()), name_of(place));
            outln!("{done} {name}: downloaded {}", size(self.fetched - before));
            if let Some(error) = lacks.last().filter(|_| !dropped.contains(&group.id)) {
                outln!("MISSING: {name}: {} of {} shards: {error}", lacks.len(), group.shards.len());
                missing += lacks.len();
            }
        }
        // Write the metadata last, after the shards that it describes.
        let mut data = data.clone();
        leave_groups(&mut data, |group| !dropped.contains(&group.id));
        save(self.directory.path(), CATALOGUE, &encode_data(&data))?;
        self.remove_others(&kept)?;
        outln!("{} in {} s", size(self.fetched), self.started.elapsed().as_secs());
        if missing > 0 {
            outln!("{missing} shards are missing; run the same command again when they are available");
        }
        Ok(missing == 0)
    }

    /// Downloads a shard. Each retry fetches a new manifest, because compaction may have replaced a file or
    /// the replica may have gone down.
    fn shard(&mut self, group: &ShardGroupInfo, shard: &ShardInfo) -> Result<(), Lack> {
        let folder = shard_folder(group, shard);
        let mut last = String::new();
        for _ in 0..TRIES_MAX {
            let (owner, bytes) = self.list(group, shard)?;
            match self.files(Place::of(group, shard, owner), &bytes, &folder) {
                Err(Lack::There(error)) => last = error,
                done => return done,
            }
        }
        Err(Lack::There(last))
    }

    /// Returns a replica that can serve the shard, and that replica's manifest.
    fn list(&mut self, group: &ShardGroupInfo, shard: &ShardInfo) -> Result<(NodeId, Vec<u8>), Lack> {
        let patience = match shard.serving().all(|node| self.away.contains(&node)) {
            true => Patience::None,
            false => Patience::Usual,
        };
        self.target.files(group, shard, self.clock, patience).map_err(|error| {
            self.away.extend(shard.serving());
            Lack::There(error)
        })
    }

    /// Downloads the files listed in a manifest, saves the manifest, and deletes obsolete files.
    fn files(&mut self, from: Place, bytes: &[u8], folder: &str) -> Result<(), Lack> {
        let place = self.directory.path().join(folder);
        fs::create_dir_all(&place).map_err(named(&place))?;
        let manifest = Manifest::from_bytes(bytes);
        let manifest =
            manifest.map_err(|(_, what)| Lack::There(format!("invalid shard manifest: {what}")))?;
        for file in &manifest.files {
            let path = place.join(file_name(file.id));
            if self.has(from, (file.id, file.bytes), &path)? {
                continue;
            }
            if path.exists() {
                // This file came from another replica that used the same number. The shard is invalid until
                // all of its files come from one replica, so remove the manifest first.
                let _ = fs::remove_file(place.join(MANIFEST));
                fs::remove_file(&path).map_err(named(&path))?;
            }
            self.file(from, (file.id, file.bytes), &path)?;
            self.check(&format!("{folder}/{}", file_name(file.id))).map_err(Lack::There)?;
        }
        save(&place, MANIFEST, bytes)?;
        let names = manifest.files.iter().map(|file| file_name(file.id)).chain([MANIFEST.to_owned()]);
        let current: HashSet<String> = names.map(|name| format!("{folder}/{name}")).collect();
        Ok(self.directory.delete(folder, |name| !current.contains(name))?)
    }

    /// Returns whether the file is already downloaded. Compares footers, because each replica numbers its
    /// files independently.
    fn has(&self, from: Place, (id, length): (u64, u64), path: &Path) -> Result<bool, Lack> {
        let Ok(file) = File::open(path) else { return Ok(false) };
        let at = length.saturating_sub(FOOTER);
        let mut known = vec![0; (length - at) as usize];
        let is_alike = file.metadata().is_ok_and(|about| about.len() == length);
        if !is_alike || file.read_exact_at(&mut known, at).is_err() {
            return Ok(false);
        }
        Ok(self.target.part(from, id, at, length - at).map_err(Lack::There)? == known)
    }

    fn file(&mut self, from: Place, (id, length): (u64, u64), path: &Path) -> Result<(), Lack> {
        let beside = path.with_extension("part");
        let file = private_file().create(true).open(&beside).map_err(named(&beside))?;
        // Resume a partial download. If it came from another replica, checksum verification will fail.
        let there = file.metadata().map_err(named(&beside))?.len().min(length);
        let mut at = there - there % PART_BYTES;
        while at < length {
            let part = self.target.part(from, id, at, PART_BYTES.min(length - at)).map_err(Lack::There)?;
            if part.is_empty() {
                let path = path.display();
                return Err(Lack::There(format!(
                    "{path}: the file on the server is shorter than its manifest says"
                )));
            }
            file.write_all_at(&part, at).map_err(named(&beside))?;
            at += part.len() as u64;
            self.fetched += part.len() as u64;
            self.wait();
        }
        file.set_len(length).and_then(|()| file.sync_all()).map_err(named(&beside))?;
        Ok(fs::rename(&beside, path).map_err(named(path))?)
    }

    /// Verifies all checksums of a file, and deletes the file if verification fails.
    fn check(&self, path: &str) -> Result<()> {
        let disk = PlainDisk::new(self.directory.path());
        let checked =
            block_on(async { TsmReader::open(&disk, path, BlockCache::new(0)).await?.verify().await });
        checked.map_err(|error| {
            let _ = fs::remove_file(self.directory.path().join(path));
            error.to_string()
        })
    }

    fn wait(&self) {
        if self.rate > 0 {
            let due = Duration::from_secs_f64(self.fetched as f64 / self.rate as f64);
            std::thread::sleep(due.saturating_sub(self.started.elapsed()));
        }
    }

    /// Deletes shards from an earlier backup that are not in `retained`.
    fn remove_others(&self, kept: &HashSet<String>) -> Result<()> {
        self.directory.delete("data", |name| {
            let shard: Vec<&str> = name.split('/').take(3).collect();
            !kept.contains(&shard.join("/"))
        })
    }
}

/// Replaces a file atomically and durably.
fn save(folder: &Path, name: &str, bytes: &[u8]) -> Result<()> {
    let (path, beside) = (folder.join(name), folder.join(format!("{name}.new")));
    // An interrupted run may have left it.
    let _ = fs::remove_file(&beside);
    write_private(&beside, bytes)?;
    fs::rename(&beside, &path).and_then(|()| sync_folder(folder)).map_err(named(&path))
}

/// Parses a size such as `500k`, `50m`, `1g`, or a plain number of bytes.
fn bytes_of(text: &str) -> Option<u64> {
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
