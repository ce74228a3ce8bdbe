//! Reads a shard of a snapshot. The unit is the file: one that is lost or corrupt costs only its own points.
//! With `-fill-gaps`, the newest older snapshot that has all of the shard goes under the intact files.

use std::fs;

use futures_lite::future::block_on;
use tidemark_engine::compact::file::file_name;
use tidemark_engine::compact::manifest::{FileEntry, Manifest};
use tidemark_engine::compact::offline::compact_to_single_file;
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::model::{ShardId, ShardRef};
use tidemark_engine::tsm::{BlockCache, TsmReader};

use super::Selected;
use crate::common::temp_dir::TempDir;
use crate::common::units::format_time;
use crate::repository::checkout::{Checkout, Verification};
use crate::repository::legacy::shard_dir;
use crate::repository::snapshot::{Snapshot, StoredShard};
use crate::{Result, failed_to, to_message};

/// A shard in a [`Checkout`].
#[derive(Default)]
pub(crate) struct ReadShard {
    /// The server's files whose points it has, or `None` if there is nothing to read.
    pub files: Option<Vec<FileEntry>>,
    /// What it lacks, beyond [`Selected::known_gap`].
    pub problems: Vec<String>,
    /// Whether it is exactly what the server had at the time of the snapshot.
    pub is_exact: bool,
    /// Whether it has a complete copy of the shard, although perhaps an older one.
    pub is_whole: bool,
}

impl Selected {
    /// Returns what `snapshot` itself says that a shard lacks.
    pub(crate) fn known_gap(&self, snapshot: &Snapshot, shard: ShardId) -> Option<String> {
        let shortfall = snapshot.shortfall(shard)?;
        Some(format!("{shortfall}; {}", self.describe_fill(self.fallbacks(snapshot, shard).next())))
    }

    /// Adds what there is of a shard to `checkout`. Fails if that is not known, as after an I/O error.
    pub(crate) fn read_shard(
        &self,
        checkout: &Checkout,
        (snapshot, shard): (&Snapshot, ShardRef),
        verification: Verification,
    ) -> Result<ReadShard> {
        let (mut read, mut intact) = (ReadShard::default(), None);
        if let Ok(stored) = snapshot.shard(shard.shard) {
            let (added, problems) = checkout.add_shard(&self.repository, (shard, stored), verification)?;
            (read.files, read.problems, intact) = (Some(added.manifest.files.clone()), problems, Some(added));
        }
        read.is_exact = read.problems.is_empty() && snapshot.shortfall(shard.shard).is_none();
        if read.is_exact {
            return Ok(ReadShard { is_whole: true, ..read });
        }
        let (mut source, mut is_expected) = (None, snapshot.shortfall(shard.shard).is_some());
        for (older, stored) in self.fallbacks(snapshot, shard.shard) {
            let below = Checkout::new(TempDir::new_in(checkout.path())?);
            if !below.add_shard(&self.repository, (shard, stored), Verification::Required)?.1.is_empty() {
                is_expected = false;
                continue;
            }
            // The older snapshot has the files that they share in their order among the lost ones.
            intact.iter_mut().for_each(|it| it.retain_files(|_, file| !stored.files.contains(file)));
            block_on(stack(checkout, intact.as_ref(), &below, shard))?;
            read.files.get_or_insert_default().extend(&stored.manifest.files);
            (source, read.is_whole) = (Some((older, stored)), true);
            break;
        }
        if !is_expected {
            read.problems.push(format!("shard {}: {}", shard.shard, self.describe_fill(source)));
        }
        Ok(read)
    }

    /// Returns the snapshots before `snapshot` that have all of a shard, newest first.
    fn fallbacks(
        &self,
        snapshot: &Snapshot,
        shard: ShardId,
    ) -> impl Iterator<Item = (&Snapshot, &StoredShard)> {
        let older = self.fallbacks.iter().skip_while(move |it| it.id != snapshot.id).skip(1);
        older
            .filter(move |it| it.shortfall(shard).is_none())
            .filter_map(move |it| Some((it, it.shard(shard).ok()?)))
    }

    fn describe_fill(&self, source: Option<(&Snapshot, &StoredShard)>) -> String {
        match source {
            Some((older, _)) => format!(
                "snapshot {} fills the gap as of {}, so later writes may be missing and deleted points may return",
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

/// Rewrites the shard in `checkout` as two files: all rows of `below`, and over them those of `intact`. File
/// numbers and versions cannot be compared between snapshots, which may be from different replicas.
async fn stack(
    checkout: &Checkout,
    intact: Option<&StoredShard>,
    below: &Checkout,
    shard: ShardRef,
) -> Result<()> {
    let (dir, disk) = (shard_dir(shard), BlockingDisk::new("/"));
    checkout.write_manifest(shard, &intact.map(|it| it.manifest.clone()).unwrap_or_default())?;
    let mut manifest =
        Manifest { next_file: intact.map_or(1, |it| it.manifest.next_file), ..Manifest::default() };
    for layer in [below, checkout] {
        let path = checkout.path().join(&dir).join(file_name(manifest.next_file));
        let (input, output) = (layer.path().join(&dir), path.to_string_lossy());
        let merged = compact_to_single_file(&disk, &input.to_string_lossy(), &output).await;
        let Some(merged) = merged.map_err(to_message)? else { continue };
        // A shard's only file is not copied. Moving a link leaves the repository as it is.
        fs::rename(&merged, &path).map_err(failed_to("rename", &path))?;
        let reader = TsmReader::open(&disk, &output, BlockCache::new(0)).await.map_err(to_message)?;
        let meta = reader.meta();
        manifest.files.push(FileEntry {
            id: manifest.next_file,
            level: 1,
            bytes: meta.bytes,
            rows: meta.rows,
            time_min: meta.min_time,
            time_max: meta.max_time,
            versions: None,
            floor: (0, 0),
        });
        manifest.next_file += 1;
    }
    checkout.write_manifest(shard, &manifest)
}
