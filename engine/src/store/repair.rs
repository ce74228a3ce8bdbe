//! Repairs a replica with data from another one. See docs/internals/replication.md.
//!
//! 1. [`Store::begin_repair`] returns the replica's state, from which the source prepares a [`Transfer`].
//! 2. The caller uploads and verifies the transfer's files.
//! 3. [`Store::install_transfer`] adds the files and their coverage in one manifest.
//! 4. [`Store::end_repair`] lets the watermark advance again.
//!
//! The replica keeps serving and accepting writes throughout, and loses no file before its replacement is
//! durable. A crash at any point leaves it with coverage that matches its rows.

use std::rc::Rc;

use hashbrown::HashMap;
use tidemark_model::TimeRange;

use super::commit::state::CommitOperation;
use super::versions::push_versioned_file;
use super::{DeleteRequest, Store};
use crate::compact::manifest::{FileEntry, Manifest};
use crate::compact::tombstone::Predicate;
use crate::data::binary::{BinaryCodec, Malformed};
use crate::data::coverage::Coverage;
use crate::data::replica_state::{ReplicaState, SavedCoverage};
use crate::data::{Imports, ShardRef, Version};
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::shard::{FileSet, Shard};
use crate::wal::Wal;

/// A snapshot of a replica, for another owner to install.
#[derive(Debug, Clone, PartialEq)]
pub struct Transfer {
    /// If set, the files hold only the rows from this hybrid logical clock timestamp on, all with versions.
    /// Otherwise they are the whole replica.
    pub since: Option<u64>,
    /// Lists the files, and has the source's tombstones and coverage.
    pub manifest: Manifest,
    /// The receiver's own files that the transfer replaces, because it was made from them.
    pub superseded: Vec<u64>,
}

impl BinaryCodec for Transfer {
    fn put(&self, out: &mut Vec<u8>) {
        (self.since, self.manifest.to_bytes()).put(out);
        self.superseded.put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let (since, manifest): (Option<u64>, Vec<u8>) = BinaryCodec::take(bytes)?;
        let manifest = Manifest::from_bytes(&manifest).map_err(|(_, reason)| Malformed(reason))?;
        Ok(Self { since, manifest, superseded: BinaryCodec::take(bytes)? })
    }
}

impl<D: Disk> Store<D> {
    /// Holds the replica's watermark until [`end_repair`](Self::end_repair), and returns its state.
    pub async fn begin_repair(&self, shard: ShardRef) -> Result<ReplicaState> {
        self.wait_for_wal_replay().await?;
        let (inner, shard) = (&*self.0, self.writable_shard(shard)?);
        shard.file_set(&inner.disk, &inner.block_cache).await?;
        shard.update_replica(|replica| replica.set_repairing(true));
        Ok(shard.replica_state())
    }

    pub fn end_repair(&self, shard: ShardRef) {
        if let Some(shard) = self.0.shards.borrow().get(&shard.shard) {
            shard.update_replica(|replica| replica.set_repairing(false));
        }
    }

    /// Removes the uploaded files that were not installed. The next startup removes any that remain.
    pub async fn discard_uploads(&self, shard: ShardRef, upload_ids: &[u64]) {
        let Some(shard) = self.0.shards.borrow().get(&shard.shard).cloned() else { return };
        for upload_id in upload_ids {
            let _ = self.0.disk.remove_file(&shard.incoming_path(*upload_id)).await;
        }
    }

    /// Returns the ID of this core's WAL and a sequence number. None of the entries for `shard` up to and
    /// including that number need replay.
    pub fn replay_position(&self, shard: ShardRef) -> (u64, u64) {
        let needed_from = |wal: &Wal<D>| wal.low_watermark(shard.shard).unwrap_or(wal.last_sequence() + 1);
        (self.0.options.wal_id, self.0.wal.get().map_or(0, needed_from).saturating_sub(1))
    }

    /// Durably installs a transfer, whose files must have been uploaded under their IDs on the source and
    /// verified. `before` is the state that [`begin_repair`](Self::begin_repair) returned.
    ///
    /// `replayed` holds the [`replay_position`](Self::replay_position) of every core. If the shard was on
    /// this node before, the WALs may still have its old entries, which a replay must skip.
    ///
    /// Fails with `Error::Invalid` if installing the transfer could lose data.
    pub async fn install_transfer(
        &self,
        shard: ShardRef,
        transfer: &Transfer,
        before: &ReplicaState,
        replayed: &[(u64, u64)],
        now_ns: u64,
    ) -> Result<()> {
        let (shard, source) = (self.writable_shard(shard)?, &transfer.manifest);
        let saved = source.coverage.as_ref().ok_or_else(|| refusal("it has no coverage"))?;
        let installed = async {
            // A delete is safe to apply on its own, so it need not be atomic with the files.
            for predicate in deletes(source, &saved.coverage) {
                let Predicate { measurement, series, time, before, fields } = predicate.clone();
                let shards = vec![shard.reference()];
                self.delete_rows(
                    DeleteRequest { shards, measurement, series, time, version: before, fields },
                    now_ns,
                )
                .await?;
            }
            match transfer.since {
                Some(since) => self.add_missing_rows(&shard, source, saved, since).await,
                None => self.rebuild(&shard, transfer, saved, &before.imports, replayed).await,
            }
        };
        self.stop_on_write_error(installed.await)
    }

    /// Adds the source's rows from `since` on as the newest files. They have versions, as do all local rows
    /// in that range, so the higher version wins.
    async fn add_missing_rows(
        &self,
        shard: &Rc<Shard<D>>,
        source: &Manifest,
        source_saved: &SavedCoverage,
        since: u64,
    ) -> Result<()> {
        let inner = &*self.0;
        let _guard = inner.shard_files_lock.lock().await;
        let file_set = shard.file_set(&inner.disk, &inner.block_cache).await?;
        let state = shard.replica_state();
        if state.watermark > since {
            return Err(refusal("the local watermark has passed it"));
        }
        let mut manifest = (*file_set.manifest).clone();
        if let Some(replica) = shard.replica() {
            replica.save_to(&mut manifest, false).coverage.add_all(&state.missing(&source_saved.coverage));
        }
        for file in &source.files {
            let id = self.install_incoming(shard, &mut manifest, file.id).await?;
            push_versioned_file(&mut manifest, FileEntry { id, ..*file });
        }
        self.commit_repair(shard, &file_set, manifest).await
    }

    /// Replaces the replica with the source's files, keeping the local rows at or above the source's
    /// watermark. `imports` are the local imports from before the source was asked.
    async fn rebuild(
        &self,
        shard: &Rc<Shard<D>>,
        Transfer { manifest: source, superseded, .. }: &Transfer,
        source_saved: &SavedCoverage,
        imports: &Imports,
        replayed: &[(u64, u64)],
    ) -> Result<()> {
        let inner = &*self.0;
        let source_state = ReplicaState::from_saved(source.watermark.timestamp, source_saved);
        // The source has all batches below its watermark, and may have dropped the tombstones that apply to
        // them. None may be in the cache or the WAL after the rebuild.
        shard.update_replica(|replica| replica.raise_rebuild_fence(source.watermark.timestamp));
        self.enqueue_and_wait(CommitOperation::Write { writes: Vec::new() }, 0, None).await?;
        let _guard = inner.shard_files_lock.lock().await;
        let file_set = self.flush_shard(shard).await?;
        // A running compaction would put rows from the old files back.
        self.0.background.cancel_compaction(Some(shard.id)).await?;
        let mut manifest = (*file_set.manifest).clone();
        let Some(mut saved) = shard.replica().map(|replica| replica.save_to(&mut manifest, false).clone())
        else {
            return Err(refusal("this node has no peers"));
        };
        let state = shard.replica_state();
        // Replicas that diverge cannot be merged, so one must give way even if each lacks an import.
        let is_diverged =
            state.conflicts_with(&source_saved.coverage) || source_state.conflicts_with(&saved.coverage);
        let may_lose_imports = state.is_stale(source.watermark.timestamp, source_saved)
            || is_diverged && !state.imports.contains_all(&source_saved.imports);
        if !state.imports.has_same_ids(imports)
            || !source_saved.imports.can_replace(&state.imports) && !may_lose_imports
        {
            return Err(refusal("it may lack a file that was imported here"));
        }
        if source_state.watermark < state.watermark && source_state.is_stale(state.watermark, &saved) {
            return Err(refusal("it lacks writes that the local replica has"));
        }

        let local_only = source_state.missing(&saved.coverage);
        let local_deletes: Vec<Predicate> = deletes(&manifest, &local_only).cloned().collect();
        manifest.files.retain(|file| !superseded.contains(&file.id));
        keep_rows_from(
            &mut manifest,
            source.watermark.timestamp,
            local_only.spans().iter().map(|span| span.start).min(),
        );
        let (mut entries, mut ids) = (Vec::with_capacity(source.files.len()), HashMap::new());
        for file in &source.files {
            let id = self.install_incoming(shard, &mut manifest, file.id).await?;
            ids.insert(file.id, id);
            entries.push(FileEntry { id, ..*file });
        }
        let renumber = |files: &mut dyn Iterator<Item = u64>| {
            let mut files: Vec<u64> = files.filter_map(|file| ids.get(&file).copied()).collect();
            files.sort_unstable();
            files
        };
        for predicate in local_deletes {
            manifest.tombstones.push((predicate, renumber(&mut source.files.iter().map(|file| file.id))));
        }
        for (predicate, files) in source.tombstones.iter().filter(|(_, files)| !files.is_empty()) {
            manifest.tombstones.push((predicate.clone(), renumber(&mut files.iter().copied())));
        }
        manifest.files.splice(0..0, entries);
        replayed.iter().for_each(|(wal_id, sequence)| manifest.set_replayed(*wal_id, *sequence));
        manifest.watermark = manifest.watermark.max(source.watermark);
        saved.coverage = source_saved.coverage.clone();
        saved.coverage.add_all(&local_only);
        saved.required.add_all(&source_saved.required);
        saved.imports.replace_with(&source_saved.imports);
        saved.base = saved.base.max(source_saved.base);
        manifest.coverage = Some(saved);
        self.commit_repair(shard, &file_set, manifest).await?;
        shard.update_replica(|replica| replica.set_corrupt(false));
        Ok(())
    }

    pub(super) async fn commit_repair(
        &self,
        shard: &Rc<Shard<D>>,
        previous: &FileSet<D>,
        next: Manifest,
    ) -> Result<()> {
        let inner = &*self.0;
        if shard.is_dropped.get() {
            return Err(Error::Closed);
        }
        inner.disk.create_dir_all(&shard.dir).await?;
        inner.disk.sync_dir(&shard.dir).await?;
        self.replace_files(shard, previous, next).await?;
        shard.reset_seen();
        shard.set_needs_planning(true);
        self.record_schema_change();
        inner.background.signal.raise();
        Ok(())
    }
}

pub(super) fn refusal(reason: &str) -> Error {
    Error::Invalid(format!("cannot install the data from the other replica: {reason}"))
}

/// Returns the tombstones of `manifest` that are deletes in `coverage`. Any other tombstone is meant only for
/// the files that it lists, like the one that [`keep_rows_from`] adds.
pub(super) fn deletes<'m>(
    manifest: &'m Manifest,
    coverage: &'m Coverage,
) -> impl Iterator<Item = &'m Predicate> {
    let predicates = manifest.tombstones.iter().map(|(predicate, _)| predicate);
    predicates.filter(|predicate| predicate.span().is_some_and(|span| coverage.contains(&span)))
}

/// Removes the rows below `watermark` from `manifest`. Also removes the files, which may be corrupt, that
/// have no row from `needed_since` on.
pub(super) fn keep_rows_from(manifest: &mut Manifest, watermark: u64, needed_since: Option<u64>) {
    let before = Version::new(watermark, 0).max(Version::new(0, 1));
    let is_needed = |max: Version| max >= before && needed_since.is_some_and(|since| max.timestamp >= since);
    manifest.files.retain(|file| file.versions.is_some_and(|(_, max)| is_needed(max)));
    let mut kept: Vec<u64> = manifest.files.iter().map(|file| file.id).collect();
    kept.sort_unstable();
    manifest.tombstones.iter_mut().for_each(|(_, files)| files.retain(|file| kept.contains(file)));
    if !kept.is_empty() {
        let older = Predicate {
            measurement: None,
            series: None,
            time: TimeRange::ALL,
            before: Some(before),
            fields: None,
        };
        manifest.tombstones.push((older, kept));
    }
}
