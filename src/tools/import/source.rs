//! An import source: the metadata of an InfluxDB directory or backup, and the files of its shard groups.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use tidemark_engine::stats::ShardLoad;
use tidemark_meta::width;
use tidemark_model::{TimeRange, series_key};

use super::inventory::{EMPTY_TAR_BYTES, location};
use super::v2::access::Access;
use crate::common::metadata::Schema;
use crate::common::shard_groups::RequiredRange;
use crate::{Result, failed_to};

/// Size limit for metadata and manifests, which are read whole. A shard takes less than 200 bytes in either,
/// so this allows for more than 300,000 shards.
const METADATA_BYTES_MAX: u64 = 64 << 20;

/// The metadata and shard files of an import source.
pub(crate) struct Source {
    pub schema: Schema,
    /// For InfluxDB 2, whose grants depend on the target: adds them to the users in `schema`.
    pub access: Option<Access>,
    /// All shard groups that are not deleted, newest first, because those are queried most.
    pub groups: Vec<SourceGroup>,
    /// The shards that have files but are not in the metadata.
    pub unlisted: Vec<UnlistedShard>,
    /// The number of shards with files that are left out on purpose.
    pub skipped_shards: usize,
    pub left_out: Vec<LeftOut>,
    /// Notes for the operator.
    pub notes: Vec<String>,
    /// Whether InfluxDB may have stored more since. Otherwise these are the files of a stopped server.
    pub is_backup: bool,
}

/// An InfluxDB shard group and its files.
#[derive(Debug, Clone)]
pub(crate) struct SourceGroup {
    /// The names on the target.
    pub database: String,
    pub policy: String,
    /// The cluster id in InfluxDB's metadata. Shard group ids are unique only within one server.
    pub server_id: u64,
    pub id: u64,
    pub start: i64,
    pub end: i64,
    /// Every shard that the metadata lists, whether or not it has files.
    pub shards: Vec<ShardFiles>,
}

/// The files of a shard. Each list is ordered oldest first.
#[derive(Debug, Clone, Default)]
pub(crate) struct ShardFiles {
    pub id: u64,
    pub tsm: Vec<PathBuf>,
    pub wal: Vec<PathBuf>,
    /// Backup archives, which replace `tsm` and `wal` when the source is a backup.
    pub archives: Vec<PathBuf>,
    /// The total size of the contents of `archives`.
    pub unpacked_bytes: u64,
    /// Messages about files that should exist but do not. The shard's group is not imported while there are
    /// any, because those files may overwrite or delete values of the others.
    pub missing: Vec<String>,
    /// Whether it is imported although files are missing. Its values may then be outdated.
    pub is_partial: bool,
}

/// Files that belong to no shard of the metadata.
pub(crate) struct UnlistedShard {
    /// `database.policy`, or empty if it is unknown.
    pub location: String,
    pub id: u64,
    pub message: String,
}

/// Data that InfluxDB may have had, and that is left out on purpose.
pub(crate) struct LeftOut {
    /// `database.policy`, or empty if it is unknown.
    pub location: String,
    pub message: String,
}

impl SourceGroup {
    pub(crate) fn name(&self) -> String {
        let start = chrono::DateTime::from_timestamp_nanos(self.start).format("%Y-%m-%dT%H:%M:%SZ");
        format!("{}.{} from {start}", self.database, self.policy)
    }

    pub(crate) fn time_range(&self) -> TimeRange {
        TimeRange::new(self.start, self.end)
    }

    pub(crate) fn required_range(&self) -> RequiredRange {
        let load = ShardLoad::of_parts([(0, self.bytes(), self.time_range())]);
        let shards = width::shards_for(&load).max(1);
        RequiredRange { shards, ..RequiredRange::new(&self.database, &self.policy, self.time_range()) }
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = &PathBuf> {
        self.shards.iter().flat_map(|shard| shard.tsm.iter().chain(&shard.wal).chain(&shard.archives))
    }

    pub(crate) fn missing(&self) -> impl Iterator<Item = &String> {
        self.shards.iter().flat_map(|shard| &shard.missing)
    }

    /// Returns whether the group neither has files nor lacks any.
    pub(crate) fn is_empty(&self) -> bool {
        self.files().next().is_none() && self.missing().next().is_none()
    }

    pub(crate) fn is_partial(&self) -> bool {
        self.shards.iter().any(|shard| shard.is_partial)
    }

    /// Returns the total size of the group's files, with archives unpacked.
    pub(crate) fn bytes(&self) -> u64 {
        let files = self.shards.iter().flat_map(|shard| shard.tsm.iter().chain(&shard.wal));
        let sizes = files.filter_map(|path| Some(fs::metadata(path).ok()?.len()));
        sizes.chain(self.shards.iter().map(|shard| shard.unpacked_bytes)).fold(0, u64::saturating_add)
    }

    /// Returns a hash of the paths, sizes and modification times of the group's files.
    pub(crate) fn fingerprint(&self) -> u64 {
        let mut text = Vec::new();
        let tombstones = self.shards.iter().flat_map(|shard| &shard.tsm).map(|tsm| tombstone_path(tsm));
        for path in self.files().cloned().chain(tombstones) {
            text.extend_from_slice(path.as_os_str().as_encoded_bytes());
            if let Ok(file_info) = fs::metadata(&path) {
                text.extend_from_slice(&file_info.len().to_be_bytes());
                text.extend_from_slice(&modified_ns(&file_info).to_be_bytes());
            }
        }
        series_key::hash(&text)
    }
}

impl ShardFiles {
    pub(crate) fn has_files(&self) -> bool {
        !(self.tsm.is_empty() && self.wal.is_empty() && self.archives.is_empty())
    }

    /// Returns whether the shard has archives, and all are too small for an entry. A backup of another time
    /// range has the same archives as that of an empty shard.
    pub(crate) fn has_only_empty_archives(&self) -> bool {
        !self.archives.is_empty() && self.unpacked_bytes <= self.archives.len() as u64 * EMPTY_TAR_BYTES
    }
}

/// Returns the path of a TSM file's tombstone file, which need not exist.
pub(super) fn tombstone_path(tsm: &Path) -> PathBuf {
    // Cut at the first dot, which also handles `.tsm.bad`.
    let name = tsm.file_name().unwrap_or_default().to_string_lossy();
    tsm.with_file_name(format!("{}.tombstone", name.split('.').next().unwrap_or_default()))
}

impl Source {
    /// Leaves out the absent and unlisted files, instead of the groups that lack them.
    pub(crate) fn ignore_missing(&mut self) {
        for SourceGroup { database, policy, shards, .. } in &mut self.groups {
            for shard in shards {
                shard.is_partial = !shard.missing.is_empty();
                let left_out = |message| LeftOut { location: location(database, policy), message };
                self.left_out.extend(shard.missing.drain(..).map(left_out));
            }
        }
        self.skipped_shards += self.unlisted.len();
        self.left_out
            .extend(self.unlisted.drain(..).map(|it| LeftOut { location: it.location, message: it.message }));
    }

    /// Takes empty archives for empty shards, unless these lack other files. The import still checks that the
    /// archives are intact.
    pub(crate) fn accept_empty_archives(&mut self) {
        for shard in self.groups.iter_mut().flat_map(|group| &mut group.shards) {
            if shard.has_only_empty_archives() && shard.missing.len() == 1 {
                let note = |message| format!("{message}; -verify and -finish check that against InfluxDB");
                self.notes.extend(shard.missing.pop().map(note));
            }
        }
    }

    /// Returns the groups that lack files.
    pub(crate) fn missing_ranges(&self) -> Vec<RequiredRange> {
        let lacking = self.groups.iter().filter(|it| it.missing().next().is_some());
        lacking.map(SourceGroup::required_range).collect()
    }

    /// Returns a message for each absent or unlisted file.
    pub(crate) fn missing(&self) -> Vec<String> {
        let absent = self.groups.iter().flat_map(|group| {
            group.missing().map(|message| format!("{} is not imported: {message}", group.name()))
        });
        absent.chain(self.unlisted.iter().map(|shard| shard.message.clone())).collect()
    }

    /// Returns the groups that have files and lack none.
    pub(crate) fn importable_groups(&self) -> impl Iterator<Item = &SourceGroup> {
        self.groups.iter().filter(|group| !group.is_empty() && group.missing().next().is_none())
    }

    /// Returns a hash that changes if any source file changes.
    pub(crate) fn fingerprint(&self) -> u64 {
        self.groups.iter().fold(0, |sum, group| sum.wrapping_mul(31).wrapping_add(group.fingerprint()))
    }
}

fn modified_ns(file_info: &fs::Metadata) -> i64 {
    let modified = file_info.modified().unwrap_or(SystemTime::UNIX_EPOCH);
    modified.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as i64)
}

/// Returns a file's modification time in Unix nanoseconds, if it exists.
pub(super) fn modified_at(path: &Path) -> Option<i64> {
    fs::metadata(path).ok().as_ref().map(modified_ns)
}

/// Reads a file that describes the source. Fails if it is larger than `METADATA_BYTES_MAX`.
pub(super) fn read_metadata_file(path: &Path) -> Result<Vec<u8>> {
    let (file, mut bytes) = (File::open(path).map_err(failed_to("open", path))?, Vec::new());
    file.take(METADATA_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(failed_to("read", path))?;
    match bytes.len() as u64 > METADATA_BYTES_MAX {
        true => {
            Err(format!("{} exceeds the size limit of {} MiB", path.display(), METADATA_BYTES_MAX >> 20)
                .into())
        }
        false => Ok(bytes),
    }
}

/// Lists a directory sorted by name, without the `._NAME` files in which macOS stores attributes.
pub(super) fn entries(dir: &Path) -> Result<Vec<(String, PathBuf)>> {
    let mut entries = Vec::new();
    for entry in fs::read_dir(dir).map_err(failed_to("list", dir))? {
        let entry = entry.map_err(failed_to("list", dir))?;
        let (name, path) = (entry.file_name().to_string_lossy().into_owned(), entry.path());
        if !name.starts_with("._") || path.is_dir() {
            entries.push((name, path));
        }
    }
    entries.sort();
    Ok(entries)
}
