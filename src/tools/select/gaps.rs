//! Reads a shard of a snapshot. The unit is the file: one that is lost or corrupt costs only its own points.
//! With `-fill-gaps`, the newest older snapshot that has all of the shard fills the gap. It wins over the
//! intact files that it shares, and loses to those that were added since. A lost shard that this one has
//! replaced goes under all of them.

use std::collections::BTreeSet;
use std::fs;

use futures_lite::future::block_on;
use tidemark_engine::codec::Format;
use tidemark_engine::compact::file::file_name;
use tidemark_engine::compact::manifest::{FileEntry, Manifest};
use tidemark_engine::compact::offline::compact_to_single_file;
use tidemark_engine::data::{ShardId, ShardRef, Version};
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::tsm::{BlockCache, FileMeta, TsmReader};

use super::Selected;
use super::new_values::write_new_values;
use super::shared_files::shared_files;
use crate::common::temp_dir::TempDir;
use crate::common::units::format_time;
use crate::repository::checkout::{Checkout, Verification};
use crate::repository::legacy::shard_dir;
use crate::repository::snapshot::{Snapshot, StoredShard};
use crate::{Result, engine_error, failed_to};

/// A shard in a [`Checkout`].
#[derive(Default)]
pub(crate) struct ReadShard {
    /// The server's files whose points it has, or `None` if there is nothing to read.
    pub files: Option<Vec<FileEntry>>,
    /// What it lacks, beyond [`Selected::known_gaps`].
    pub problems: Vec<String>,
    /// Whether it is exactly what the server had at the time of the snapshot.
    pub is_exact: bool,
    /// Whether it has a complete copy of the shard, although perhaps an older one.
    pub is_whole: bool,
}

impl Selected {
    /// Returns what a shard is known to lack without reading its files.
    pub(crate) fn known_gaps(&self, snapshot: &Snapshot, shard: ShardRef) -> Vec<String> {
        let replaced =
            self.lost_predecessor(snapshot, shard).map(|id| (id, format!("the server has lost shard {id}")));
        let gaps = snapshot.shortfall(shard.shard).map(|it| (shard.shard, it)).into_iter().chain(replaced);
        gaps.map(|(id, gap)| format!("{gap}; {}", self.describe_fill(self.fallbacks(snapshot, id).next())))
            .collect()
    }

    /// Adds what there is of a shard to `checkout`. Fails if that is not known, as after an I/O error.
    pub(crate) fn read_shard(
        &self,
        checkout: &Checkout,
        (snapshot, shard): (&Snapshot, ShardRef),
        verification: Verification,
    ) -> Result<ReadShard> {
        let (mut read, mut top) = (ReadShard::default(), StoredShard::default());
        if let Ok(stored) = snapshot.shard(shard.shard) {
            (top, read.problems) = checkout.add_shard(&self.repository, (shard, stored), verification)?;
            read.files = Some(top.manifest.files.clone());
        }
        read.is_whole = read.problems.is_empty() && snapshot.shortfall(shard.shard).is_none();
        let gaps =
            (!read.is_whole).then_some(shard.shard).into_iter().chain(self.lost_predecessor(snapshot, shard));
        let gaps = Vec::from_iter(gaps);
        read.is_exact = gaps.is_empty();
        for id in gaps {
            // The plan has named the first fallback of a known gap.
            let (mut source, mut is_planned) = (None, snapshot.shortfall(id).is_some());
            for (older, stored) in self.fallbacks(snapshot, id) {
                let below = Checkout::new(TempDir::new_in(checkout.path())?);
                if !below.add_shard(&self.repository, (shard, stored), Verification::Required)?.1.is_empty() {
                    is_planned = false;
                    continue;
                }
                let mut bottom = Manifest::default();
                if id == shard.shard {
                    let complete = snapshot.shard(id).ok().filter(|_| snapshot.shortfall(id).is_none());
                    let [then, now] = [older, snapshot].map(|it| it.meta.live_group(shard.group)?.shard(id));
                    let shared = shared_files(&top, complete.map(|it| &it.manifest), stored, then == now);
                    (bottom, top.manifest) = block_on(split(checkout, &top, &shared, shard))?;
                    read.is_whole = true;
                }
                read.files
                    .get_or_insert_default()
                    .extend(stored.manifest.files.iter().filter(|_| id == shard.shard));
                let layers = [(&below, &stored.manifest), (checkout, &top.manifest)];
                top.manifest = block_on(stack(checkout, bottom, &layers, shard))?;
                source = Some((older, stored));
                break;
            }
            read.problems
                .extend((!is_planned).then(|| format!("shard {id}: {}", self.describe_fill(source))));
        }
        Ok(read)
    }

    /// With `-fill-gaps`, returns the shard that had the place of `shard` before a recorded loss. The forced
    /// removal of a node replaces its only copies with empty shards.
    fn lost_predecessor(&self, snapshot: &Snapshot, shard: ShardRef) -> Option<ShardId> {
        let position =
            snapshot.meta.live_group(shard.group)?.shards.iter().position(|it| it.id == shard.shard)?;
        let mut later = snapshot;
        for older in self.older_than(snapshot) {
            let Some(earlier) = older.meta.live_group(shard.group).and_then(|it| it.shards.get(position))
            else {
                continue;
            };
            if earlier.id != shard.shard {
                // Without a loss, `DROP SHARD` has replaced it.
                return (older.latest_loss() != later.latest_loss()).then_some(earlier.id);
            }
            later = older;
        }
        None
    }

    fn older_than(&self, snapshot: &Snapshot) -> impl Iterator<Item = &Snapshot> {
        self.fallbacks.iter().skip_while(move |it| it.id != snapshot.id).skip(1)
    }

    /// Returns the snapshots before `snapshot` that have all of a shard, newest first.
    fn fallbacks(
        &self,
        snapshot: &Snapshot,
        shard: ShardId,
    ) -> impl Iterator<Item = (&Snapshot, &StoredShard)> {
        let whole = self.older_than(snapshot).filter(move |it| it.shortfall(shard).is_none());
        whole.filter_map(move |it| Some((it, it.shard(shard).ok()?)))
    }

    fn describe_fill(&self, source: Option<(&Snapshot, &StoredShard)>) -> String {
        match source {
            Some((older, _)) => format!(
                "snapshot {} fills the gap as of {}, so later writes may be missing and deleted points may \
                 return",
                older.id,
                format_time(older.rounded_time())
            ),
            None if self.fallbacks.is_empty() => {
                "-fill-gaps adds the shard from an older snapshot".to_owned()
            }
            None => "no older snapshot has all of the shard".to_owned(),
        }
    }
}

/// Returns the parts of the `intact` files in `checkout` that go under and over an older copy of the shard.
/// That copy has the `shared` files too, but may lack those of their points that a restore has undeleted.
async fn split(
    checkout: &Checkout,
    intact: &StoredShard,
    shared: &BTreeSet<u64>,
    shard: ShardRef,
) -> Result<(Manifest, Manifest)> {
    let (mut old, mut new) = (intact.clone(), intact.clone());
    old.retain_files(|entry, _| shared.contains(&entry.id));
    new.retain_files(|entry, _| !shared.contains(&entry.id));
    if old.files.is_empty() || new.files.is_empty() {
        return Ok((old.manifest, new.manifest));
    }
    let id = unused_file(&intact.manifest);
    let path = checkout.path().join(shard_dir(shard)).join(file_name(id));
    let meta =
        write_new_values((checkout, shard), &intact.manifest, &new.manifest, &path.to_string_lossy()).await?;
    let files = Vec::from_iter(meta.map(|meta| file_entry(id, &meta)));
    Ok((old.manifest, Manifest { next_file: id + 1, files, ..Manifest::default() }))
}

/// Puts one file for each layer over the `bottom` files in `checkout`, so that later layers win. File numbers
/// and versions cannot be compared between snapshots, which may be from different replicas. The bottom is not
/// rewritten, because that would take the space of another copy of the shard.
async fn stack(
    checkout: &Checkout,
    bottom: Manifest,
    layers: &[(&Checkout, &Manifest)],
    shard: ShardRef,
) -> Result<Manifest> {
    let (dir, disk) = (shard_dir(shard), BlockingDisk::new("/"));
    let next_file = layers.iter().map(|(_, files)| unused_file(files)).fold(unused_file(&bottom), u64::max);
    let newest = |file: &FileEntry| file.versions.map_or(file.floor, |(_, max)| max.max(file.floor));
    let floor = bottom.files.iter().map(newest).max().unwrap_or_default();
    let mut manifest = Manifest { next_file, ..bottom };
    // The checkout has no directory yet for a shard that its snapshot lacks.
    let target = checkout.path().join(&dir);
    fs::create_dir_all(&target).map_err(failed_to("create directory", &target))?;
    for (layer, files) in layers {
        layer.write_manifest(shard, files)?;
        let path = target.join(file_name(manifest.next_file));
        let (input, output) = (layer.path().join(&dir), path.to_string_lossy());
        let merged = compact_to_single_file(&disk, &input.to_string_lossy(), &output, Format::Extended).await;
        let Some(merged) = merged.map_err(engine_error)? else { continue };
        // A shard's only file is not copied. Moving a link leaves the repository as it is.
        fs::rename(&merged, &path).map_err(failed_to("rename", &path))?;
        let reader = TsmReader::open(&disk, &output, BlockCache::new(0)).await.map_err(engine_error)?;
        manifest.files.push(FileEntry { floor, ..file_entry(manifest.next_file, reader.meta()) });
        manifest.next_file += 1;
    }
    checkout.write_manifest(shard, &manifest).map(|()| manifest)
}

fn unused_file(manifest: &Manifest) -> u64 {
    manifest.files.iter().map(|file| file.id + 1).fold(manifest.next_file.max(1), u64::max)
}

/// Describes a file without versions.
pub(super) fn file_entry(id: u64, meta: &FileMeta) -> FileEntry {
    let FileMeta { bytes, rows, min_time: time_min, max_time: time_max, .. } = *meta;
    FileEntry { id, level: 1, bytes, rows, time_min, time_max, versions: None, floor: Version::default() }
}
