//! A snapshot: the metadata of a cluster at one time, and the files of each shard. See
//! docs/internals/formats/repository.md.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tidemark_engine::binary_struct;
use tidemark_engine::compact::manifest::{FileEntry, Manifest};
use tidemark_engine::data::ShardId;
use tidemark_engine::data::binary::{self, BinaryCodec, Malformed};
use tidemark_meta::ClusterMeta;
use tidemark_meta::codec::{decode_meta, encode_backup_meta};
use xxhash_rust::xxh3::xxh3_128;

use super::files::{StoredFile, is_file_key};
use super::loss::{LossRecord, PossibleLoss};
use super::scope::{Scope, groups};
use crate::Result;
use crate::common::units::format_time;

const MAGIC: &[u8; 4] = b"TMBS";
const FORMAT: u32 = 1;

/// The [`Extension`] is stored as the reason that this shard is missing. No shard has this id, so release
/// 0.1.2 ignores the entry, and can still restore the snapshot.
const EXTENSION_ID: ShardId = ShardId(0);

pub(crate) struct Snapshot {
    /// Eight hexadecimal digits of the checksum. Empty until the snapshot is saved.
    pub id: String,
    /// When the last shard had been copied, in Unix nanoseconds. No later change is in the snapshot.
    pub time: i64,
    /// The address of the server.
    pub source: String,
    pub scope: Scope,
    /// Lists only what is in the scope.
    pub meta: ClusterMeta,
    /// Has each shard in `meta`, or the reason that it is missing.
    pub shards: BTreeMap<ShardId, Result<StoredShard>>,
    /// The last successful check of each file in the repository.
    pub checks: Vec<FileCheck>,
    /// `None` if release 0.1.2 or an earlier one wrote the snapshot.
    pub loss: Option<LossRecord>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct StoredShard {
    pub manifest: Manifest,
    /// One for each file in the manifest, in the same order.
    pub files: Vec<StoredFile>,
    /// Whether it may lack acknowledged writes: its replica had not caught up, or it has `gaps`.
    pub is_stale: bool,
    /// A message for each file that the server could not provide, and that the manifest therefore omits.
    pub gaps: Vec<String>,
    /// Whether the server had lost files that the previous snapshot has.
    pub has_lost_files: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileCheck {
    pub key: String,
    /// The object's [stamp](crate::storage::Object::stamp) at that time.
    pub stamp: String,
    /// Unix nanoseconds.
    pub time: i64,
}

binary_struct!(FileCheck { key, stamp, time });

impl StoredShard {
    /// Returns whether the server had files of the shard, even if none could be saved.
    pub(crate) fn had_files(&self) -> bool {
        !self.files.is_empty() || !self.gaps.is_empty()
    }

    /// Removes files from the shard and from its manifest.
    pub(crate) fn retain_files(&mut self, mut keep: impl FnMut(&FileEntry, &StoredFile) -> bool) {
        let files = self.manifest.files.drain(..).zip(self.files.drain(..));
        (self.manifest.files, self.files) = files.filter(|(entry, file)| keep(entry, file)).unzip();
        self.manifest.tombstones.retain_mut(|(_, ids)| {
            ids.retain(|id| self.manifest.files.iter().any(|file| file.id == *id));
            !ids.is_empty()
        });
    }
}

/// Says what a shard with the `intact` files lacks without the file `lost`.
pub(crate) fn describe_lost_file(lost: &FileEntry, intact: &[FileEntry]) -> String {
    let is_overwritten = |it: &FileEntry| it.time_min <= lost.time_max && lost.time_min <= it.time_max;
    let caution = match intact.iter().any(is_overwritten) {
        true => ", and values that they overwrote may take their place until a restore with -replace",
        false => "",
    };
    let [start, end] = [lost.time_min, lost.time_max].map(format_time);
    // A server lists a file without rows in place of a WAL that it could not replay.
    let rows = if lost.rows == 0 { "an unknown number of".to_owned() } else { lost.rows.to_string() };
    format!("{rows} rows from {start} to {end} are missing{caution}")
}

impl BinaryCodec for StoredShard {
    fn put(&self, out: &mut Vec<u8>) {
        (self.manifest.to_bytes(), self.files.clone(), (self.is_stale, self.has_lost_files)).put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let (manifest, files, (is_stale, has_lost_files)): (Vec<u8>, Vec<StoredFile>, _) =
            BinaryCodec::take(bytes)?;
        let manifest = Manifest::from_bytes(&manifest).map_err(|(_, reason)| Malformed(reason))?;
        match files.len() == manifest.files.len() && files.iter().all(|file| is_file_key(&file.key)) {
            true => Ok(Self { manifest, files, is_stale, gaps: Vec::new(), has_lost_files }),
            false => Err(Malformed("invalid list of files")),
        }
    }
}

/// The encoded form of a [`Snapshot`].
struct Body {
    time: i64,
    source: String,
    scope: Scope,
    meta: Vec<u8>,
    stored: Vec<(ShardId, StoredShard)>,
    missing: Vec<(ShardId, String)>,
    checks: Vec<FileCheck>,
}

binary_struct!(Body { time, source, scope, meta, stored, missing, checks });

/// What a snapshot records that release 0.1.2 does not know.
#[derive(Serialize, Deserialize)]
struct Extension {
    #[serde(flatten)]
    loss: LossRecord,
    /// The [gaps](StoredShard::gaps), each with the id of its shard.
    #[serde(default)]
    gaps: Vec<(u64, String)>,
}

/// Returns the ID of a snapshot with this checksum.
pub(super) fn id_of(checksum: u128) -> String {
    format!("{:08x}", checksum >> 96)
}

impl Snapshot {
    /// Returns the snapshot's ID and encoding.
    pub(super) fn encode(&self) -> (String, Vec<u8>) {
        let shards = || self.shards.iter().map(|(id, shard)| (*id, shard.clone()));
        let stored = Vec::from_iter(shards().filter_map(|(id, shard)| Some((id, shard.ok()?))));
        let gaps = stored.iter().flat_map(|(id, it)| it.gaps.iter().map(|gap| (id.0, gap.clone()))).collect();
        let extension = self.loss.clone().map(|loss| Extension { loss, gaps });
        let extension = extension.map(|it| (EXTENSION_ID, serde_json::json!(it).to_string()));
        let body = Body {
            time: self.time,
            source: self.source.clone(),
            scope: self.scope.clone(),
            meta: encode_backup_meta(&self.meta),
            stored,
            missing: shards()
                .filter_map(|(id, shard)| Some((id, shard.err()?.to_string())))
                .chain(extension)
                .collect(),
            checks: self.checks.clone(),
        };
        let mut bytes = [&MAGIC[..], &FORMAT.to_le_bytes(), &binary::encode(&body)].concat();
        let checksum = xxh3_128(&bytes);
        bytes.extend_from_slice(&checksum.to_le_bytes());
        (id_of(checksum), bytes)
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let (content, checksum) = bytes.split_last_chunk().ok_or(Malformed("the file is truncated"))?;
        let checksum = u128::from_le_bytes(*checksum);
        if checksum != xxh3_128(content) {
            return Err(Malformed("checksum mismatch"));
        }
        let body = content.strip_prefix(MAGIC).and_then(|rest| rest.strip_prefix(&FORMAT.to_le_bytes()));
        let body = body.ok_or(Malformed("unsupported format; use the release that wrote it"))?;
        let Body { time, source, scope, meta, stored, mut missing, checks } = binary::decode_exact(body)?;
        let extension =
            missing.pop_if(|(id, _)| *id == EXTENSION_ID).map(|(_, it)| serde_json::from_str(&it));
        let extension = extension.transpose().map_err(|_| Malformed("invalid loss record"))?;
        let (loss, gaps) = extension.map(|Extension { loss, gaps }| (loss, gaps)).unzip();
        let stored = stored.into_iter().map(|(id, shard)| {
            let own = gaps.iter().flatten().filter(|(other, _)| *other == id.0);
            (id, Ok(StoredShard { gaps: own.map(|(_, gap)| gap.clone()).collect(), ..shard }))
        });
        let missing = missing.into_iter().map(|(id, reason)| (id, Err(reason.into())));
        let (meta, shards) = (decode_meta(&meta)?, stored.chain(missing).collect());
        Ok(Self { id: id_of(checksum), time, source, scope, meta, shards, checks, loss })
    }

    pub(crate) fn shard(&self, id: ShardId) -> Result<&StoredShard> {
        match self.shards.get(&id) {
            Some(Ok(shard)) => Ok(shard),
            Some(Err(reason)) => Err(reason.clone().context(format!("shard {id} is not in the backup"))),
            None => Err(format!("shard {id} is not in the backup").into()),
        }
    }

    /// Returns why a shard may lack acknowledged writes, if it may.
    pub(crate) fn shortfall(&self, id: ShardId) -> Option<String> {
        match self.shard(id) {
            Ok(shard) if shard.has_lost_files => Some(format!(
                "the server has lost files of shard {id} that an earlier snapshot has; restore the last \
                 complete one from before the loss with -snapshot, or run DROP SHARD"
            )),
            Ok(shard) if !shard.gaps.is_empty() => {
                Some(format!("shard {id} is only partly in the backup: {}", shard.gaps.join("; ")))
            }
            Ok(shard) => {
                shard.is_stale.then(|| format!("shard {id} came from a replica that had not caught up"))
            }
            Err(reason) => Some(reason.to_string()),
        }
    }

    /// Returns a message for each shard that may lack acknowledged writes.
    pub(crate) fn shortfalls(&self) -> impl Iterator<Item = String> {
        groups(&self.meta).flat_map(move |group| {
            let shards = group.info.shards.iter();
            shards.filter_map(move |shard| Some(format!("{group}: {}", self.shortfall(shard.id)?)))
        })
    }

    /// Returns the cluster's latest loss before this snapshot.
    pub(crate) fn latest_loss(&self) -> Option<&PossibleLoss> {
        self.loss.as_ref()?.latest.as_ref()
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.shortfalls().next().is_none()
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = &StoredFile> {
        self.shards.values().flatten().flat_map(|shard| &shard.files)
    }

    /// Returns the total size of the files, including those that other snapshots share.
    pub(crate) fn bytes(&self) -> u64 {
        self.files().map(|file| file.bytes).fold(0, u64::saturating_add)
    }

    /// Returns the time in whole seconds, which is how it is shown.
    pub(crate) fn rounded_time(&self) -> i64 {
        self.time.saturating_sub(self.time.rem_euclid(1_000_000_000))
    }

    /// Returns the ID, time, scope and source for messages.
    pub(crate) fn describe(&self) -> String {
        let Self { id, scope, source, .. } = self;
        format!("snapshot {id} of {} ({scope}; {source})", format_time(self.rounded_time()))
    }
}
