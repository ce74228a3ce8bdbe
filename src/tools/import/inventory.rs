//! Compares the shards that a source's metadata lists with those that have files.
//!
//! ```text
//! in the metadata  has files
//! yes              yes        imported
//! yes              no         missing, unless the source shows that it never had files or was not selected
//! deleted          yes        skipped with a note
//! no               yes        unlisted, unless a later backup in the same directory has dropped it
//! ```
//! influxd lists a shard up to 30 minutes before its time range starts, but creates its directory only for
//! the first write. A shard that was never written therefore looks like a lost one.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::metadata::to_schema;
use super::source::{LeftOut, ShardFiles, Source, SourceGroup, UnlistedShard};
use crate::common::metadata::QUERY_DELAY_NS;
use crate::tsm1::meta::{Group, InfluxMeta};

/// Maximum number of shard ids in a note.
const IDS_SHOWN: usize = 10;

/// The size of a tar archive without entries.
pub(super) const EMPTY_TAR_BYTES: u64 = 1024;

/// The shards that have files, by [`location`] and shard id.
pub(super) type FoundShards = BTreeMap<(String, u64), FoundShard>;

#[derive(Default)]
pub(super) struct FoundShard {
    /// Where the shard is, for messages.
    pub origin: String,
    pub files: ShardFiles,
}

/// A shard in the metadata.
#[derive(Clone, Copy)]
pub(super) struct ListedShard<'a> {
    pub database: &'a str,
    pub policy: &'a str,
    pub group: &'a Group,
    pub id: u64,
}

/// Why a listed shard has no files.
pub(super) enum Absence {
    /// Its time range starts after the last time at which the source can have created it.
    NeverWritten,
    /// The backup lists it as empty.
    Empty,
    /// The backup shows that its filters excluded it.
    NotBackedUp,
    /// It should be at this path.
    Lost(PathBuf),
}

/// Returns why a listed shard has no files.
pub(super) type Explain = Box<dyn Fn(ListedShard<'_>) -> Absence>;

/// The metadata and the files of a source, before they are compared.
pub(super) struct Inventory {
    pub metadata: InfluxMeta,
    pub metadata_path: PathBuf,
    pub shards: FoundShards,
    pub explain_absence: Explain,
    /// Whether some files may be from backups that are older than the metadata.
    pub has_older_backups: bool,
    /// When the source last ran, in Unix nanoseconds.
    pub written_at: Option<i64>,
    pub is_backup: bool,
    pub notes: Vec<String>,
}

/// Returns `database.policy`. Either name may contain dots, so a legacy archive's name cannot be split.
pub(super) fn location(database: &str, policy: &str) -> String {
    format!("{database}.{policy}")
}

/// Returns all shards in the metadata, including deleted ones.
pub(super) fn listed_shards(metadata: &InfluxMeta) -> impl Iterator<Item = ListedShard<'_>> {
    groups(metadata).flat_map(|(database, policy, group)| {
        group.shards.iter().map(move |shard| ListedShard { database, policy, group, id: shard.id })
    })
}

fn groups(metadata: &InfluxMeta) -> impl Iterator<Item = (&str, &str, &Group)> {
    metadata.databases.iter().flat_map(|database| {
        database.policies.iter().flat_map(|policy| {
            policy.groups.iter().map(|group| (database.name.as_str(), policy.name.as_str(), group))
        })
    })
}

impl Inventory {
    /// Describes the source, which the operator has named as `path`.
    pub(super) fn describe(&self, path: &Path) -> String {
        let kind = if self.is_backup { "backups" } else { "files" };
        format!("the {kind} of InfluxDB {} in {}", self.metadata.cluster_id, path.display())
    }

    pub(super) fn into_source(mut self) -> Source {
        self.repair_time_ranges();
        let mut left_out = Vec::new();
        let mut groups = self.take_listed_shards(&mut left_out);
        groups.sort_by_key(|group| std::cmp::Reverse(group.start));
        let (deleted, live): (Vec<_>, Vec<_>) =
            listed_shards(&self.metadata).partition(|shard| shard.group.deleted_at != 0);
        let [deleted, live] =
            [deleted, live].map(|all| BTreeSet::from_iter(all.iter().map(|shard| shard.id)));
        let (mut unlisted, mut skipped_shards, metadata_path) = (Vec::new(), 0, self.metadata_path.display());
        for ((location, id), FoundShard { origin, files }) in self.shards {
            if !files.has_files() && files.missing.is_empty() {
                continue;
            }
            let is_older = self.has_older_backups && (1..=self.metadata.last_shard_id).contains(&id);
            if !live.contains(&id) && (deleted.contains(&id) || is_older) {
                skipped_shards += 1;
                self.notes.push(format!(
                    "skipped {origin}, because the newest metadata shows it as deleted; among portable \
                     backups, `restore -time` selects an older one"
                ));
            } else {
                let lacks_it = || format!("{origin} is not imported, because {metadata_path} lacks it");
                let messages = if files.missing.is_empty() { vec![lacks_it()] } else { files.missing };
                let shard = |message| UnlistedShard { location: location.clone(), id, message };
                unlisted.extend(messages.into_iter().map(shard));
            }
        }
        // The source lacks the results of a continuous query that was due or running at that moment.
        let schema = to_schema(&self.metadata, self.written_at.map(|it| it.saturating_sub(QUERY_DELAY_NS)));
        Source {
            schema,
            access: None,
            groups,
            unlisted,
            skipped_shards,
            left_out,
            notes: self.notes,
            is_backup: self.is_backup,
        }
    }

    /// The start of InfluxDB's earliest group, in 1677, overflows. A group with any other empty range is
    /// corrupt, so its shards count as unlisted.
    fn repair_time_ranges(&mut self) {
        for policy in self.metadata.databases.iter_mut().flat_map(|it| &mut it.policies) {
            let overflowed = policy.groups.iter_mut().filter(|it| it.end < 0 && it.start > 0);
            overflowed.for_each(|it| it.start = i64::MIN);
            policy.groups.retain(|group| group.start < group.end);
        }
    }

    /// Returns the groups that are not deleted, and moves their files out of `self.shards`.
    fn take_listed_shards(&mut self, left_out: &mut Vec<LeftOut>) -> Vec<SourceGroup> {
        let mut result = Vec::new();
        let mut without_files = BTreeMap::<_, Vec<u64>>::new();
        for (database, policy, group) in groups(&self.metadata).filter(|(.., group)| group.deleted_at == 0) {
            let mut shards = Vec::new();
            for id in group.shards.iter().map(|shard| shard.id) {
                let location = location(database, policy);
                if let Some(FoundShard { origin, mut files }) = self.shards.remove(&(location.clone(), id)) {
                    if files.has_only_empty_archives() {
                        files.missing.push(format!(
                            "{origin} has no data; the shard is empty, or the backup was made with -since, \
                             -start or -end and needs the other backups in its directory"
                        ));
                    }
                    shards.push(ShardFiles { id, ..files });
                    continue;
                }
                let mut files = ShardFiles { id, ..ShardFiles::default() };
                let mut note = |kind| without_files.entry((location.clone(), kind)).or_default().push(id);
                match (self.explain_absence)(ListedShard { database, policy, group, id }) {
                    Absence::NeverWritten => note(false),
                    Absence::Empty => {}
                    Absence::NotBackedUp => note(true),
                    Absence::Lost(path) => files.missing.push(format!(
                        "{} does not exist, but {} lists the shard; it is lost, or was never written to",
                        path.display(),
                        self.metadata_path.display()
                    )),
                }
                shards.push(files);
            }
            let (database, policy) = (database.to_owned(), policy.to_owned());
            let (server_id, &Group { id, start, end, .. }) = (self.metadata.cluster_id, group);
            result.push(SourceGroup { database, policy, server_id, id, start, end, shards });
        }
        for ((location, is_left_out), ids) in without_files {
            let shown = Vec::from_iter(ids.iter().take(IDS_SHOWN).map(u64::to_string)).join(", ");
            let more = if ids.len() > IDS_SHOWN { ", ..." } else { "" };
            let describe = |reason| format!("{location}: {} shards {reason} ({shown}{more})", ids.len());
            match is_left_out {
                true => left_out.push(LeftOut { message: describe("are not in the backup"), location }),
                false => self.notes.push(describe("that InfluxDB created in advance have no files")),
            }
        }
        result
    }
}
