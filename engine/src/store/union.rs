//! Merges another replica's files with the local ones, when neither replica can replace the other: they
//! differ without a majority, each has an import that the other lacks, or both are corrupt.
//!
//! The result is a [`Transfer`] with one file that has every readable value of both. It is installed like any
//! other, which takes care of the writes and deletes that arrive in the meantime.
//! [`conflicts`](super::conflicts) decides between the replicas' values for a point.

use std::rc::Rc;

use super::background::manifest_entry;
use super::conflicts::{Completeness, resolve};
use super::repair::{deletes, refusal};
use super::state::export::temporary_id;
use super::{Store, Transfer};
use crate::compact::content::{Chunk, Content, ContentReader};
use crate::compact::gap::Gap;
use crate::compact::manifest::{FileEntry, Manifest};
use crate::compact::ordering::merge_rows;
use crate::compact::plan::LEVEL_FULL;
use crate::compact::snapshot::write_rows;
use crate::compact::tombstone::{Predicate, Tombstone};
use crate::data::coverage::Coverage;
use crate::data::replica_state::ReplicaState;
use crate::data::{Imports, Rows, ShardRef, Version};
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::shard::{FileSet, Shard};
use crate::tsm::{BlockCache, TsmReader, TsmWriter};

/// Another replica, whose files have been uploaded.
pub(super) struct Source {
    pub manifest: Manifest,
    /// See [`Completeness::Stale`].
    pub is_stale: bool,
}

/// The readable rows of several replicas.
pub(super) struct Union {
    /// An uploaded file, or `None` if there are no rows.
    pub file: Option<FileEntry>,
    /// The unreadable parts of the local replica, and then those of each source.
    pub gaps: Vec<Vec<Gap>>,
    /// For each replica, in the same order, whether it has a value that was dropped but may be the right one.
    pub has_doubtful_loser: Vec<bool>,
}

/// Returns the ID under which a file of the source with this index is uploaded. Each replica numbers its
/// files by itself, so their own IDs would collide.
pub fn upload_id(source: usize, file: u64) -> u64 {
    file ^ (source as u64) << 48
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
        self.remove_uploads(&shard, 0, source).await?;
        self.stop_on_write_error(united)
    }

    pub(super) async fn remove_uploads(
        &self,
        shard: &Shard<D>,
        source: usize,
        manifest: &Manifest,
    ) -> Result<()> {
        for file in &manifest.files {
            self.0.disk.remove_file(&shard.incoming_path(upload_id(source, file.id))).await?;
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
            Err(_) if state.is_corrupt && source.watermark.timestamp <= state.watermark => return Ok(None),
            differences => differences?,
        };
        let settled = source.watermark.max(Version::new(state.watermark, 0));
        let sources = [Source { manifest: source.clone(), is_stale: false }];
        let deletes = [recent_deletes(&local, settled), recent_deletes(source, settled)].concat();
        let union = self.write_union(shard, &file_set, &sources, &deletes, id, settled).await?;
        let (local_gaps, source_gaps) = (&union.gaps[0], &union.gaps[1]);
        let (local_imports, source_imports) = (imports_of(&local), imports_of(source));
        let is_lost = local_gaps.iter().any(|gap| source_gaps.iter().any(|other| gap.overlaps(other)))
            || may_hide(local_gaps, &local_only, settled)
            || !local_gaps.is_empty() && !source_imports.contains_all(&local_imports);
        let is_source_incomplete = may_hide(source_gaps, &source_only, settled)
            || !source_gaps.is_empty() && !local_imports.contains_all(&source_imports);
        if !is_lost && !is_source_incomplete {
            let mut transfer = transfer_of(union.file, source, &local, settled);
            if let Some(saved) = &mut transfer.manifest.coverage {
                saved.imports.add_all(&local_imports);
                // The installation would otherwise apply the local deletes again, to restored rows too.
                deletes.iter().filter_map(Predicate::span).for_each(|span| saved.coverage.add(span));
            }
            return Ok(Some(transfer));
        }
        self.0.disk.remove_file(&shard.incoming_path(id)).await?;
        match is_lost || state.is_corrupt {
            true => Ok(None),
            false => Err(refusal("it has a corrupt file with writes that the local replica lacks")),
        }
    }

    /// Writes the readable rows of `local` and `sources` to the upload `id`, without the versions below
    /// `settled`. Applies each of `deletes` to the replicas that lack it. The others may have restored rows
    /// since, which it would remove too.
    pub(super) async fn write_union(
        &self,
        shard: &Shard<D>,
        local: &FileSet<D>,
        sources: &[Source],
        deletes: &[Predicate],
        id: u64,
        settled: Version,
    ) -> Result<Union> {
        let inner = &*self.0;
        let files =
            || local.manifest.files.iter().chain(sources.iter().flat_map(|source| &source.manifest.files));
        let free_bytes = self.free_bytes().await?;
        if free_bytes < files().map(|file| file.bytes).fold(0, u64::saturating_add) {
            return Err(Error::DiskFull { free_bytes });
        }
        let content = open_files(local, tombstones_with(&local.manifest, deletes)?).await?;
        let (mut reader, replicas) =
            (ContentReader(vec![content]), completeness(shard.replica_state().imports, sources));
        for (index, source) in sources.iter().enumerate() {
            reader.0.push(self.open_uploads(shard, index, &source.manifest, deletes).await?);
        }
        inner.disk.create_dir_all(&shard.dir).await?;
        let mut writer = TsmWriter::create(&inner.disk, &shard.path(id), self.hot_encodings()).await?;
        let mut has_doubtful_loser = vec![false; replicas.len()];
        let mut select = |mut chunks: Vec<Chunk>| -> Vec<Rows> {
            chunks.iter_mut().for_each(|chunk| chunk.rows.strip_versions(&(Version::default()..settled)));
            let mut winners = Vec::new();
            for (replica, flag) in has_doubtful_loser.iter_mut().enumerate() {
                let outcome = resolve(&chunks, &replicas, replica);
                *flag |= outcome.has_doubtful_loser;
                winners.push(outcome.winners);
            }
            // Among values without a version, the last one wins.
            let sources = chunks.into_iter().map(|chunk| chunk.rows).chain(winners);
            sources.filter(|rows| !rows.is_empty()).collect()
        };
        if let Err(error) = self.copy_rows(&mut reader, &mut writer, &mut select).await {
            return writer.abandon().await.and(Err(error));
        }
        let newest = files().filter_map(|file| file.versions).map(|(_, max)| max).max().unwrap_or_default();
        let meta = writer.finish(Version::default(), newest).await?;
        if meta.is_some() {
            inner.disk.rename(&shard.path(id), &shard.incoming_path(id)).await?;
        }
        let file = meta.map(|meta| manifest_entry(id, LEVEL_FULL, &meta, &(Version::default()..settled)));
        let gaps = reader.0.iter().map(|content| content.gaps().to_vec()).collect();
        Ok(Union { file, gaps, has_doubtful_loser })
    }

    async fn open_uploads(
        &self,
        shard: &Shard<D>,
        source: usize,
        manifest: &Manifest,
        deletes: &[Predicate],
    ) -> Result<Content<D>> {
        let mut content = Content::salvaging(tombstones_with(manifest, deletes)?);
        for file in &manifest.files {
            let path = shard.incoming_path(upload_id(source, file.id));
            content
                .add_file(*file, TsmReader::open(&self.0.disk, &path, BlockCache::new(0)).await, b"")
                .await?;
        }
        Ok(content)
    }

    /// Writes all series of `reader`. `select` receives a chunk of each of its contents, and returns the rows
    /// to merge, oldest first.
    pub(super) async fn copy_rows(
        &self,
        reader: &mut ContentReader<D>,
        writer: &mut TsmWriter<D>,
        select: &mut dyn FnMut(Vec<Chunk>) -> Vec<Rows>,
    ) -> Result<()> {
        let (yield_budget, mut charge) = (&self.0.yield_budget, self.0.pools.compaction.empty());
        while let Some(key) = reader.next_key() {
            writer.begin_series(&key)?;
            while let Some(chunks) = reader.next_rows(&key, yield_budget).await? {
                write_rows(writer, &merge_rows(select(chunks), yield_budget).await).await?;
            }
            charge.set(writer.memory_bytes() as u64);
        }
        Ok(())
    }
}

fn imports_of(manifest: &Manifest) -> Imports {
    manifest.coverage.as_ref().map(|saved| saved.imports.clone()).unwrap_or_default()
}

/// Returns the completeness of the local replica, and then that of each source.
fn completeness(local: Imports, sources: &[Source]) -> Vec<Completeness> {
    let sources = sources.iter().map(|source| (!source.is_stale).then(|| imports_of(&source.manifest)));
    let replicas: Vec<Option<Imports>> = [Some(local)].into_iter().chain(sources).collect();
    let supersedes = |other: &Imports, own: &Imports| other.can_replace(own) && !own.can_replace(other);
    let of = |replica: &Option<Imports>| match replica {
        None => Completeness::Stale,
        Some(own) if replicas.iter().flatten().any(|other| supersedes(other, own)) => {
            Completeness::LacksImport
        }
        Some(_) => Completeness::Complete,
    };
    replicas.iter().map(of).collect()
}

/// Returns the tombstones of a replica, and one on all its files for each of `deletes` that it lacks.
fn tombstones_with(manifest: &Manifest, deletes: &[Predicate]) -> Result<Rc<Vec<Rc<Tombstone>>>> {
    let mut files: Vec<u64> = manifest.files.iter().map(|file| file.id).collect();
    files.sort_unstable();
    let is_applied = |delete: &Predicate| {
        let mut covered = manifest.coverage.iter().zip(delete.span());
        delete.before < Some(manifest.watermark)
            || covered.any(|(saved, span)| saved.coverage.contains(&span))
    };
    let mut tombstones = manifest.compile_tombstones()?;
    for delete in deletes.iter().filter(|delete| !is_applied(delete)) {
        tombstones.push(Rc::new(Tombstone::new(delete.clone(), files.clone())?));
    }
    Ok(Rc::new(tombstones))
}

pub(super) async fn open_files<D: Disk>(
    file_set: &FileSet<D>,
    tombstones: Rc<Vec<Rc<Tombstone>>>,
) -> Result<Content<D>> {
    let mut content = Content::salvaging(tombstones);
    for file in file_set.files.iter() {
        content.add_file(file.entry, file.temporary_reader().await, b"").await?;
    }
    Ok(content)
}

/// Returns the batches that only the local files have, and those that only the source's have. Fails if one
/// replica lacks something that the other has settled, because their union could undo a delete. Ignores
/// imports.
pub(super) fn differences(
    state: &ReplicaState,
    local: &Manifest,
    source: &Manifest,
) -> Result<(Coverage, Coverage)> {
    let saved = local.coverage.as_ref().zip(source.coverage.as_ref());
    let (local_saved, source_saved) = saved.ok_or_else(|| refusal("it has no coverage"))?;
    let source_state = ReplicaState::from_saved(source.watermark.timestamp, source_saved);
    if state.is_stale(source_state.watermark, source_saved)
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
    let first = batches.spans().iter().map(|span| span.start.max(settled.timestamp)).min();
    gaps.iter()
        .filter_map(|gap| gap.file.versions.zip(first))
        .any(|((_, newest), first)| newest.timestamp >= first)
}

/// Returns the deletes of a replica that another one may lack, and that late batches must be checked against.
pub(super) fn recent_deletes(manifest: &Manifest, settled: Version) -> Vec<Predicate> {
    let deletes = manifest.coverage.iter().flat_map(|saved| deletes(manifest, &saved.coverage));
    deletes.filter(|delete| delete.before >= Some(settled)).cloned().collect()
}

/// Returns a transfer that has the coverage of `source`, and `file` in place of its files and those of
/// `local`. The [recent deletes](recent_deletes) of `source` must have been applied to `file`.
pub(super) fn transfer_of(
    file: Option<FileEntry>,
    source: &Manifest,
    local: &Manifest,
    settled: Version,
) -> Transfer {
    let tombstones = recent_deletes(source, settled).into_iter().map(|delete| (delete, Vec::new())).collect();
    let manifest =
        Manifest { files: file.into_iter().collect(), tombstones, watermark: settled, ..source.clone() };
    Transfer { since: None, manifest, superseded: local.files.iter().map(|file| file.id).collect() }
}
