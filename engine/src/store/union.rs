//! Merges another replica's files with the local ones, when neither replica can replace the other: they
//! differ without a majority, or both are corrupt.
//!
//! The result is a [`Transfer`] with one file that has every readable value of both. It is installed like any
//! other, which takes care of the writes and deletes that arrive in the meantime. If both replicas have a
//! value for a point, the first of these rules that applies picks one, so that either side picks the same:
//!
//! 1. The higher version wins, if it is at or above both watermarks. Older versions may have been dropped.
//! 2. A value loses if an unreadable part of its own replica may have overwritten it.
//! 3. The value with the higher type and bits wins.

use std::rc::Rc;

use super::background::manifest_entry;
use super::digest::value_bits;
use super::export::temporary_id;
use super::repair::{deletes, refusal};
use super::{Store, Transfer};
use crate::codec::CompressionTier;
use crate::compact::content::{Content, ContentReader};
use crate::compact::gap::Gap;
use crate::compact::manifest::{FileEntry, Manifest};
use crate::compact::ordering::merge_rows;
use crate::compact::plan::LEVEL_FULL;
use crate::compact::snapshot::write_rows;
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::model::coverage::Coverage;
use crate::model::replica_state::ReplicaState;
use crate::model::versions::is_version_column;
use crate::model::{Column, Rows, ShardRef, TimeRange, Version};
use crate::pool::MemoryCharge;
use crate::shard::{FileSet, Shard};
use crate::tsm::{BlockCache, TsmReader, TsmWriter};

/// Which of two values without a version wins.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Conflicts {
    /// Rules 2 and 3 decide.
    Ranked,
    /// The local one, because the other replica is stale.
    LocalWins,
}

/// The local side of a union.
pub(super) enum LocalSide<'a, D: Disk> {
    Files(&'a FileSet<D>),
    /// An earlier union of several replicas, with the unreadable parts of each. Rule 2 applies where all of
    /// them were unreadable.
    Union(&'a Manifest, &'a [Vec<Gap>]),
}

/// The readable rows of two replicas.
pub(super) struct Union {
    /// An uploaded file, or `None` if there are no rows.
    pub file: Option<FileEntry>,
    /// The unreadable parts of the local replica, and those of the other.
    pub gaps: [Vec<Gap>; 2],
}

impl<D: Disk> Store<D> {
    /// Returns the union of the local replica and a whole other one, whose files must have been uploaded and
    /// may be corrupt. Returns `None` if the union would lack rows that are unreadable in either one. Removes
    /// the uploaded files.
    ///
    /// Call this between [`begin_repair`](Self::begin_repair) and
    /// [`install_transfer`](Self::install_transfer). `token` must be unique for each call.
    pub async fn unite(&self, shard: ShardRef, source: &Manifest, token: u64) -> Result<Option<Transfer>> {
        let shard = self.writable_shard(shard)?;
        let united = self.write_complete_union(&shard, source, temporary_id(token)).await;
        self.remove_uploads(&shard, source).await?;
        self.stop_on_write_error(united)
    }

    pub(super) async fn remove_uploads(&self, shard: &Shard<D>, source: &Manifest) -> Result<()> {
        for file in &source.files {
            self.0.disk.remove_file(&shard.incoming_path(file.id)).await?;
        }
        Ok(())
    }

    async fn write_complete_union(
        &self,
        shard: &Shard<D>,
        source: &Manifest,
        id: u64,
    ) -> Result<Option<Transfer>> {
        let state = shard.replica_state();
        let (_, file_set, local) = self.flush_for_export(shard.reference()).await?;
        let (local_only, source_only) = match differences(&state, &local, source) {
            // The source is stale, which its reported state does not always show.
            Err(_) if state.is_corrupt && source.watermark.0 <= state.watermark => return Ok(None),
            differences => differences?,
        };
        let settled = source.watermark.max((state.watermark, 0));
        let union = self
            .write_union(shard, LocalSide::Files(&file_set), source, id, settled, Conflicts::Ranked)
            .await?;
        let [local_gaps, source_gaps] = &union.gaps;
        let is_lost = local_gaps.iter().any(|gap| source_gaps.iter().any(|other| gap.overlaps(other)))
            || may_hide(local_gaps, &local_only, settled);
        if !is_lost && !may_hide(source_gaps, &source_only, settled) {
            return Ok(Some(transfer_of(union.file, source, &local, settled)));
        }
        self.0.disk.remove_file(&shard.incoming_path(id)).await?;
        match is_lost || state.is_corrupt {
            true => Ok(None),
            false => Err(refusal("it has a corrupt file with writes that the local replica lacks")),
        }
    }

    /// Writes the readable rows of `local` and `source` to the upload `id`, without the versions below
    /// `settled`.
    pub(super) async fn write_union(
        &self,
        shard: &Shard<D>,
        local: LocalSide<'_, D>,
        source: &Manifest,
        id: u64,
        settled: Version,
        conflicts: Conflicts,
    ) -> Result<Union> {
        let inner = &*self.0;
        let (manifest, earlier_gaps) = match local {
            LocalSide::Files(file_set) => (&*file_set.manifest, &[][..]),
            LocalSide::Union(manifest, gaps) => (manifest, gaps),
        };
        let files = || manifest.files.iter().chain(&source.files);
        let free_bytes = self.free_bytes().await?;
        if free_bytes < files().map(|file| file.bytes).fold(0, u64::saturating_add) {
            return Err(Error::DiskFull { free_bytes });
        }
        let local = match local {
            LocalSide::Files(file_set) => open_files(file_set).await?,
            LocalSide::Union(manifest, _) => self.open_uploads(shard, manifest).await?,
        };
        let mut reader = ContentReader([local, self.open_uploads(shard, source).await?]);
        inner.disk.create_dir_all(&shard.dir).await?;
        let mut writer = TsmWriter::create(&inner.disk, &shard.path(id), CompressionTier::Hot).await?;
        if let Err(error) = self.copy_union(&mut reader, earlier_gaps, &mut writer, settled, conflicts).await
        {
            writer.abandon().await?;
            return Err(error);
        }
        let newest = files().filter_map(|file| file.versions).map(|(_, max)| max).max().unwrap_or_default();
        let meta = writer.finish((0, 0), newest).await?;
        if meta.is_some() {
            inner.disk.rename(&shard.path(id), &shard.incoming_path(id)).await?;
        }
        let file = meta.map(|meta| manifest_entry(id, LEVEL_FULL, &meta, &((0, 0)..settled)));
        Ok(Union { file, gaps: reader.0.each_ref().map(|content| content.gaps().to_vec()) })
    }

    async fn open_uploads(&self, shard: &Shard<D>, manifest: &Manifest) -> Result<Content<D>> {
        let mut content = Content::salvaging(Rc::new(manifest.compile_tombstones()?));
        for file in &manifest.files {
            let reader =
                TsmReader::open(&self.0.disk, &shard.incoming_path(file.id), BlockCache::new(0)).await;
            content.add_file(*file, reader, b"").await?;
        }
        Ok(content)
    }

    async fn copy_union(
        &self,
        reader: &mut ContentReader<D, 2>,
        earlier_gaps: &[Vec<Gap>],
        writer: &mut TsmWriter<D>,
        settled: Version,
        conflicts: Conflicts,
    ) -> Result<()> {
        let (yield_budget, mut charge) = (&self.0.yield_budget, MemoryCharge::new(&self.0.pools.compaction));
        while let Some(key) = reader.next_key() {
            writer.begin_series(&key)?;
            while let Some(mut chunks) = reader.next_rows(&key, yield_budget).await? {
                chunks.iter_mut().for_each(|rows| rows.strip_versions(&((0, 0)..settled)));
                let mut gaps = reader.0.each_ref().map(|content| gap_times(content.gaps(), &key));
                let earlier = earlier_gaps.iter().map(|gaps| gap_times(gaps, &key));
                gaps[0].extend(earlier.reduce(|left, right| intersection(&left, &right)).unwrap_or_default());
                // Among values without a version, the last one wins.
                let winners = match conflicts {
                    Conflicts::Ranked => local_winners(&chunks, &gaps),
                    Conflicts::LocalWins => std::mem::take(&mut chunks[0]),
                };
                let sources = chunks.into_iter().chain([winners]).filter(|rows| !rows.is_empty());
                write_rows(writer, &merge_rows(sources.collect(), yield_budget).await).await?;
            }
            charge.set(writer.memory_bytes() as u64);
        }
        Ok(())
    }
}

async fn open_files<D: Disk>(file_set: &FileSet<D>) -> Result<Content<D>> {
    let mut content = Content::salvaging(file_set.tombstones.clone());
    for file in file_set.files.iter() {
        content.add_file(file.entry, file.temporary_reader().await, b"").await?;
    }
    Ok(content)
}

/// Returns the time ranges in which `gaps` may hide rows of the series `key`.
fn gap_times(gaps: &[Gap], key: &[u8]) -> Vec<TimeRange> {
    gaps.iter().filter(|gap| gap.has_key(key)).map(|gap| gap.time).collect()
}

fn intersection(left: &[TimeRange], right: &[TimeRange]) -> Vec<TimeRange> {
    let pairs = left.iter().flat_map(|one| right.iter().map(|other| one.intersect(other)));
    pairs.filter(|time| !time.is_empty()).collect()
}

/// Returns the batches that only the local files have, and those that only the source's have. Fails if one
/// replica lacks something that the other has settled, because their union could undo a delete.
pub(super) fn differences(
    state: &ReplicaState,
    local: &Manifest,
    source: &Manifest,
) -> Result<(Coverage, Coverage)> {
    let saved = local.coverage.as_ref().zip(source.coverage.as_ref());
    let (local_saved, source_saved) = saved.ok_or_else(|| refusal("it has no coverage"))?;
    let source_state = ReplicaState {
        coverage: source_saved.coverage.clone(),
        watermark: source.watermark.0,
        base: source_saved.base,
        ..ReplicaState::default()
    };
    if state.imports != source_saved.imports
        || state.is_stale(source_state.watermark, source_saved)
        || source_state.is_stale(state.watermark, local_saved)
        || state.conflicts_with(&source_saved.coverage)
        || source_state.conflicts_with(&local_saved.coverage)
    {
        return Err(refusal("one of the two replicas has lost writes"));
    }
    Ok((source_state.missing(&local_saved.coverage), state.missing(&source_saved.coverage)))
}

/// Returns whether one of `gaps` may have held rows of `batches`.
fn may_hide(gaps: &[Gap], batches: &Coverage, settled: Version) -> bool {
    let first = batches.spans().iter().map(|span| span.start.max(settled.0)).min();
    gaps.iter().filter_map(|gap| gap.file.versions.zip(first)).any(|((_, newest), first)| newest.0 >= first)
}

/// Returns a transfer that has the coverage of `source`, and `file` in place of its files and those of
/// `local`.
pub(super) fn transfer_of(
    file: Option<FileEntry>,
    source: &Manifest,
    local: &Manifest,
    settled: Version,
) -> Transfer {
    // The other replica's rows in the file may not have seen the source's recent deletes.
    let deletes = source.coverage.iter().flat_map(|saved| deletes(source, &saved.coverage));
    let recent = deletes.filter(|delete| delete.before >= Some(settled));
    let tombstones =
        recent.map(|delete| (delete.clone(), file.iter().map(|file| file.id).collect())).collect();
    let manifest =
        Manifest { files: file.into_iter().collect(), tombstones, watermark: settled, ..source.clone() };
    Transfer { since: None, manifest, superseded: local.files.iter().map(|file| file.id).collect() }
}

/// Returns the local values that beat a value of the source by rules 2 and 3, without versions. Both
/// arguments have the local replica first.
fn local_winners([local, source]: &[Rows; 2], [local_gaps, source_gaps]: &[Vec<TimeRange>; 2]) -> Rows {
    let rank = |column: &Column, row: usize, time: i64, gaps: &[TimeRange]| {
        (!gaps.iter().any(|gap| gap.contains(time)), column.field_type() as u8, value_bits(column, row))
    };
    let source_rows: Vec<_> = local.times.iter().map(|time| source.times.binary_search(time).ok()).collect();
    let mut winners = Rows { times: local.times.clone(), ..Rows::default() };
    let columns =
        local.fields.iter().zip(&local.columns).filter(|(field, _)| !is_version_column(&field.name));
    for (field, column) in columns {
        let rivals = source.fields.iter().zip(&source.columns).filter(|(other, _)| other.name == field.name);
        let rivals: Vec<&Column> = rivals.map(|(_, rival)| rival).collect();
        let wins = |row: usize| {
            let (Some(source_row), time) = (source_rows[row], local.times[row]) else { return false };
            column.is_present(row)
                && rivals.iter().any(|rival| {
                    rival.is_present(source_row)
                        && rank(column, row, time, local_gaps) > rank(rival, source_row, time, source_gaps)
                })
        };
        if (0..local.len()).any(wins) {
            let mut winning = Column::empty(field.field_type);
            (0..local.len()).for_each(|row| winning.push(column.get(row).filter(|_| wins(row)).as_ref()));
            winners.fields.push(field.clone());
            winners.columns.push(winning);
        }
    }
    winners.drop_absent();
    winners
}
