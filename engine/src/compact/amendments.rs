//! Saves new manifests for many shards in one file, so that a delete need not write to every shard.
//!
//! An *amendment* is a whole manifest that takes the place of a shard's manifest file, its *base*. It has the
//! same TSM files, masks and WAL positions, and differs only in replication state: coverage, the watermark,
//! and tombstones that mask no file. A tool that only reads rows can therefore ignore amendments.
//!
//! An amendment is void once the manifest file has other contents. If either file is lost or rolled back, the
//! shard thus returns to a state that it had before, and its coverage still matches its rows. The WAL needs no
//! tombstone to be replayed: a batch is logged either without its deleted rows, or before the delete's entry.
//!
//! Each core replaces `data/manifests.<WAL ID>` atomically. A shard can belong to another core after a
//! restart, so every core reads all of these files, and keeps the entries of other cores in its own. The
//! core that replays the WAL of a removed core also takes over its file.
//!
//! ```text
//!  0  "TMAM"
//!  4  u32     format: 1
//!  8  u32     body length
//! 12  u32     crc32c of the body
//! 16  per amendment: varint shard, varint group, varint fingerprint of the base, varint revision,
//!             varint length, manifest
//! ```

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use xxhash_rust::xxh3::xxh3_64;

use super::manifest::{Manifest, frame, replace_file, unframe};
use crate::binary_struct;
use crate::disk::{BLOCK_BYTES, Disk, DiskFile, OpenMode, ignore_failed_removal};
use crate::error::{Error, Result};
use crate::model::binary::BinaryCodec;
use crate::model::{ShardGroupId, ShardId, ShardRef};
use crate::pool::MemoryCharge;
use crate::tsm::BlockCache;

const DIR: &str = "data";
const NAME_PREFIX: &str = "manifests.";
const MAGIC: &[u8; 4] = b"TMAM";
const FORMAT: u32 = 1;
/// Limits a core's amendments, so that their file can be replaced within the core's share of a full disk's
/// [reserve](crate::disk::reserve). This is room for about 7,000 shards.
pub(crate) const AMENDMENTS_BYTES_MAX: usize = 3 << 20;
/// A larger file is treated as corrupt. A core that takes over the shards of others can exceed the limit.
const FILE_BYTES_MAX: u64 = 1 << 30;
/// The memory that an amendment holds apart from its manifest. This also covers its other bytes on disk.
const ENTRY_BYTES: usize = 160;

/// Identifies the contents of a manifest file, or its absence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fingerprint {
    hash: u64,
}

binary_struct!(Fingerprint { hash });

impl Fingerprint {
    pub(crate) fn of(manifest: &Manifest) -> Self {
        Self { hash: xxh3_64(&manifest.to_bytes()) }
    }
}

pub(crate) struct Amendment {
    shard: ShardId,
    group: ShardGroupId,
    base: Fingerprint,
    /// Orders the amendments of one base that different cores have saved.
    revision: u64,
    /// Encoded.
    manifest: Vec<u8>,
}

binary_struct!(Amendment { shard, group, base, revision, manifest });

impl Amendment {
    /// Returns whether the manifest fits in one disk block. A larger one must go to the shard's own file at
    /// once, because that file may have no room to grow later.
    pub(crate) fn is_small(&self) -> bool {
        self.manifest.len() <= BLOCK_BYTES
    }

    pub(crate) fn bytes(&self) -> usize {
        ENTRY_BYTES + self.manifest.len()
    }
}

/// The amendments that a core's file must contain.
pub(crate) struct Amendments {
    /// The name of this core's file.
    name: String,
    /// The files of removed cores, whose entries this core has taken over but not saved yet.
    inherited: RefCell<Vec<String>>,
    /// A shard has at most one entry once it is loaded.
    entries: RefCell<BTreeMap<ShardId, Vec<(Amendment, MemoryCharge)>>>,
    cache: Rc<BlockCache>,
}

impl Amendments {
    /// Reads the files of all cores, and keeps the amendments for which `is_needed` returns true. Its second
    /// argument says whether the amendment is from the file of `wal_id` or of one of `wal_ids_replayed`.
    pub(crate) async fn read<D: Disk>(
        disk: &D,
        wal_id: u64,
        wal_ids_replayed: &[u64],
        cache: &Rc<BlockCache>,
        is_needed: impl Fn(ShardRef, bool) -> bool,
    ) -> Result<Self> {
        let name = format!("{NAME_PREFIX}{wal_id}");
        let amendments =
            Self { name, inherited: RefCell::default(), entries: RefCell::default(), cache: cache.clone() };
        for name in list_files(disk).await? {
            let is_inherited =
                wal_ids_replayed.iter().any(|id| *id != wal_id && name == format!("{NAME_PREFIX}{id}"));
            amendments.inherited.borrow_mut().extend(is_inherited.then(|| name.clone()));
            for amendment in read_file(disk, &name).await? {
                let shard = ShardRef { shard: amendment.shard, group: amendment.group };
                if is_needed(shard, is_inherited || name == amendments.name) {
                    amendments.insert(amendment);
                }
            }
        }
        Ok(amendments)
    }

    fn insert(&self, amendment: Amendment) {
        let charge = self.cache.charge_resident(amendment.bytes());
        let mut entries = self.entries.borrow_mut();
        entries.entry(amendment.shard).or_insert_with(|| Vec::with_capacity(1)).push((amendment, charge));
    }

    /// Returns the latest amendment of a shard's manifest file, and discards the shard's other amendments.
    pub(crate) fn resolve(&self, shard: ShardId, base: Fingerprint) -> Option<Manifest> {
        let found = self.entries.borrow_mut().remove(&shard)?.into_iter().map(|(amendment, _)| amendment);
        let latest = found.filter(|it| it.base == base).max_by_key(|it| it.revision)?;
        let manifest = Manifest::from_bytes(&latest.manifest).expect("BUG: amendments are checked when read");
        self.insert(latest);
        Some(manifest)
    }

    /// Discards a shard's amendments, because it has a new manifest file or was dropped.
    pub(crate) fn forget(&self, shard: ShardId) {
        self.entries.borrow_mut().remove(&shard);
    }

    /// Returns the size of all amendments.
    pub(crate) fn bytes(&self) -> usize {
        self.entries.borrow().values().flatten().map(|(amendment, _)| amendment.bytes()).sum()
    }

    /// Returns the size of a shard's amendments.
    pub(crate) fn bytes_of(&self, shard: ShardId) -> usize {
        self.entries.borrow().get(&shard).into_iter().flatten().map(|(amendment, _)| amendment.bytes()).sum()
    }

    /// Returns a shard's next amendment, to be passed to [`commit`](Self::commit).
    pub(crate) fn prepare(&self, shard: ShardRef, base: Fingerprint, manifest: &Manifest) -> Amendment {
        let (ShardRef { shard, group }, entries) = (shard, self.entries.borrow());
        let previous = entries.get(&shard).into_iter().flatten().map(|(it, _)| it.revision).max();
        let revision = previous.map_or(0, |previous| previous.saturating_add(1));
        Amendment { shard, group, base, revision, manifest: manifest.to_bytes() }
    }

    /// Durably replaces the amendments of some shards. Calls must not overlap, and must wait until all
    /// cores have read the files.
    pub(crate) async fn commit<D: Disk>(&self, disk: &D, new: BTreeMap<ShardId, Amendment>) -> Result<()> {
        let mut body = Vec::new();
        for (_, kept) in self.entries.borrow().iter().filter(|(shard, _)| !new.contains_key(shard)) {
            kept.iter().for_each(|(amendment, _)| amendment.put(&mut body));
        }
        new.values().for_each(|amendment| amendment.put(&mut body));
        // The new amendments, the body, its framed copy and the write buffer.
        let _charge = self.cache.charge_pinned(4 * body.len());
        disk.create_dir_all(DIR).await?;
        replace_file(disk, DIR, &self.name, &frame(MAGIC, FORMAT, &body)).await?;
        for (shard, amendment) in new {
            self.forget(shard);
            self.insert(amendment);
        }
        for name in self.inherited.take() {
            ignore_failed_removal(disk.remove_file(&format!("{DIR}/{name}")).await)?;
        }
        Ok(())
    }
}

/// Verifies the checksums of all cores' files.
pub async fn verify<D: Disk>(disk: &D) -> Result<()> {
    for name in list_files(disk).await? {
        read_file(disk, &name).await?;
    }
    Ok(())
}

async fn list_files<D: Disk>(disk: &D) -> Result<Vec<String>> {
    let names = disk.list(DIR).await?.into_iter().map(|entry| entry.name);
    Ok(names.filter(|it| it.strip_prefix(NAME_PREFIX).is_some_and(|id| id.parse::<u64>().is_ok())).collect())
}

async fn read_file<D: Disk>(disk: &D, name: &str) -> Result<Vec<Amendment>> {
    let path = format!("{DIR}/{name}");
    let file = disk.open(&path, OpenMode::Read).await?;
    let bytes = async { file.read_at(0, file.length().await?.min(FILE_BYTES_MAX) as usize).await }.await;
    file.close().await?;
    decode(&bytes?).map_err(|(offset, what)| Error::Corrupted {
        file: path,
        offset,
        what: format!("{what}; move the file away, and the node repairs its shards from their other owners"),
    })
}

/// Decodes a file. An error holds the byte offset and a description.
fn decode(bytes: &[u8]) -> std::result::Result<Vec<Amendment>, (u64, &'static str)> {
    let (_, mut body) = unframe(bytes, MAGIC, &[FORMAT])?;
    let mut amendments = Vec::new();
    while !body.is_empty() {
        let amendment = Amendment::take(&mut body).map_err(|malformed| (0, malformed.0))?;
        Manifest::from_bytes(&amendment.manifest)?;
        amendments.push(amendment);
    }
    Ok(amendments)
}
