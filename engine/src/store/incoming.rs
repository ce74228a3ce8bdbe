//! Whole TSM files from outside: they come in parts, are checked to the last byte, and become the oldest of a shard, so that
//! nothing in them replaces what the shard has.
//!
//! A part may come twice, and so may a whole file: who sends it need not know what became of the last attempt.

use std::rc::Rc;

use hashbrown::HashMap;

use super::background::entry_of;
use super::versions::floor_of;
use super::{DeleteRequest, Store};
use crate::compact::manifest::{FileEntry, Manifest};
use crate::compact::plan::LEVEL_FULL;
use crate::compact::tombstone::Predicate;
use crate::disk::{AlignedBuffer, BLOCK_BYTES, Disk, DiskFile, OpenMode};
use crate::error::{Error, Result};
use crate::index::fields::FieldDefinition;
use crate::model::TimeRange;
use crate::model::versions::is_version;
use crate::scan::request::ShardRef;
use crate::shard::{FileSet, Shard};
use crate::tsm::footer::FOOTER_BYTES;
use crate::tsm::{BlockCache, Scrub, TsmReader};
use crate::wal::Wal;

impl<D: Disk> Store<D> {
    /// Writes a part of the file that its sender calls `name`. Offset and length are whole blocks of the disk.
    pub async fn put_part(&self, shard: ShardRef, name: u64, offset: u64, bytes: &[u8]) -> Result<()> {
        let is_whole = |number: u64| number.is_multiple_of(BLOCK_BYTES as u64);
        if bytes.is_empty() || !is_whole(offset) || !is_whole(bytes.len() as u64) {
            return Err(Error::Invalid("a part of a file that is not whole blocks".to_owned()));
        }
        let (inner, shard) = (&*self.0, self.shard_for_files(shard)?);
        // The first look at a shard's files removes what its manifest does not name.
        shard.file_set(&inner.disk, &inner.block_cache).await?;
        if offset == 0 {
            inner.disk.create_dir_all(&shard.folder).await?;
            // One that was given up may have been longer.
            inner.disk.remove_file(&shard.incoming_path(name)).await?;
        }
        let mut buffer = AlignedBuffer::with_room(bytes.len());
        buffer.extend_from_slice(bytes);
        let file = inner.disk.open(&shard.incoming_path(name), OpenMode::Write).await?;
        let written = file.write_at(offset, buffer).await.map(drop);
        file.close().await?;
        self.watch(written)
    }

    /// How many bytes the disk still takes.
    pub async fn free_bytes(&self) -> Result<u64> {
        self.0.disk.free_bytes().await
    }

    /// Reads all of a file that came in, checks it, and tells its fields.
    pub async fn check_incoming(&self, shard: ShardRef, name: u64) -> Result<Vec<FieldDefinition>> {
        let (inner, shard) = (&*self.0, self.shard_for_files(shard)?);
        let reader = TsmReader::open(&inner.disk, &shard.incoming_path(name), BlockCache::new(0)).await?;
        let mut scrub = Scrub::new(reader.clone());
        while let Some(checked) = scrub.step(&inner.pace).await {
            checked?;
        }
        let schema = reader.schema().await?;
        let fields = schema.fields.iter().filter(|field| !is_version(&field.name));
        let definitions = fields.map(|field| FieldDefinition {
            measurement: schema.measurements[field.measurement as usize].name.clone(),
            field: field.name.clone(),
            field_type: field.field_type,
        });
        Ok(definitions.collect())
    }

    pub async fn forget_incoming(&self, shard: ShardRef, name: u64) -> Result<()> {
        let shard = self.shard_for_files(shard)?;
        self.0.disk.remove_file(&shard.incoming_path(name)).await
    }

    /// Makes a file that was checked the shard's oldest; durable when it answers. One that is there already is left out.
    pub async fn take_beneath(&self, shard: ShardRef, name: u64) -> Result<()> {
        let (inner, shard) = (&*self.0, self.shard_for_files(shard)?);
        let path = shard.incoming_path(name);
        let _inside = inner.structure.enter().await;
        let set = shard.file_set(&inner.disk, &inner.block_cache).await?;
        let file = inner.disk.open(&path, OpenMode::Write).await?;
        let synced = file.sync().await;
        file.close().await?;
        self.watch(synced)?;
        let meta = *TsmReader::open(&inner.disk, &path, BlockCache::new(0)).await?.meta();
        let mut manifest = (*set.manifest).clone();
        let id = self.next_id(&shard, &mut manifest);
        // Versions that stand in it stay: who had them knows no others.
        let entry = entry_of(id, LEVEL_FULL, &meta, &((0, 0)..(0, 0)));
        if self.has_same(&shard, &set, &entry, &path).await? {
            return inner.disk.remove_file(&path).await;
        }
        self.watch(inner.disk.rename(&path, &shard.path(id)).await)?;
        self.watch(inner.disk.sync_dir(&shard.folder).await)?;
        manifest.files.insert(0, entry);
        let taken = self.replace_files(&shard, &set, manifest).await;
        self.watch(taken)?;
        shard.wants_plan.set(true);
        self.note_schema_change();
        inner.background.raise();
        Ok(())
    }

    /// The id of this core's WAL, and the sequence up to which it has nothing that a shard needs.
    pub fn replayed(&self, shard: ShardRef) -> (u64, u64) {
        let needed_from = |wal: &Wal<D>| wal.low_water(shard.shard).unwrap_or(wal.last_sequence() + 1);
        (self.0.options.wal_id, self.0.wal.get().map_or(0, needed_from).saturating_sub(1))
    }

    /// Makes another node's files of the shard the oldest of this one, all at once; they came in under their numbers there, and were
    /// checked. Durable when it answers.
    ///
    /// Up to its mark the other node knows everything: what this one has got of that time goes, for it was no owner when rows were
    /// deleted. The same holds for what the other one remembers of later deletes. What was deleted here after that mark is deleted in the files.
    ///
    /// `replayed`: [`replayed`](Self::replayed) of every core. If the shard was on this node before, their WALs may still have its rows
    /// and deletes of then, and the manifest that kept them from a replay is gone.
    pub async fn take_copy(
        &self,
        shard: ShardRef,
        copied: &Manifest,
        replayed: &[(u64, u64)],
        now_ns: u64,
    ) -> Result<()> {
        let all =
            Predicate { measurement: None, series: None, time: TimeRange::ALL, before: Some(copied.settled) };
        let known: Vec<Predicate> =
            copied.tombstones.iter().map(|(predicate, _)| predicate.clone()).collect();
        let not_about_copy: Vec<Predicate> = known.into_iter().chain([all]).collect();
        for Predicate { measurement, series, time, before } in not_about_copy.iter().cloned() {
            if before.is_some_and(|before| before > (0, 0)) {
                let request =
                    DeleteRequest { shards: vec![shard], measurement, series, time, version: before };
                self.delete_rows(request, now_ns).await?;
            }
        }
        let (inner, shard) = (&*self.0, self.shard_for_files(shard)?);
        // A start must not carry out these deletes again: they are older than the files that come.
        self.all_in_files(&shard).await?;
        let _inside = inner.structure.enter().await;
        let set = shard.file_set(&inner.disk, &inner.block_cache).await?;
        let mut manifest = (*set.manifest).clone();
        let (mut entries, mut ids) = (Vec::with_capacity(copied.files.len()), HashMap::new());
        for file in &copied.files {
            let id = self.take_incoming(&shard, &mut manifest, file.id).await?;
            ids.insert(file.id, id);
            entries.push(FileEntry { id, ..*file });
        }
        if entries.is_empty() {
            self.watch(inner.disk.create_dir_all(&shard.folder).await)?;
        }
        replayed.iter().for_each(|(wal_id, sequence)| manifest.set_replayed(*wal_id, *sequence));
        self.watch(inner.disk.sync_dir(&shard.folder).await)?;
        let mut all: Vec<u64> = entries.iter().map(|entry| entry.id).collect();
        all.sort_unstable();
        for (predicate, files) in &mut manifest.tombstones {
            if predicate.before > Some(copied.settled) && !not_about_copy.contains(predicate) {
                files.extend(&all);
                files.sort_unstable();
            }
        }
        manifest.files.splice(0..0, entries);
        manifest.settled = manifest.settled.max(copied.settled);
        for (predicate, files) in &copied.tombstones {
            let mut files: Vec<u64> = files.iter().filter_map(|file| ids.get(file).copied()).collect();
            files.sort_unstable();
            manifest.tombstones.push((predicate.clone(), files));
        }
        let taken = self.replace_files(&shard, &set, manifest).await;
        self.watch(taken)?;
        shard.wants_plan.set(true);
        self.note_schema_change();
        inner.background.raise();
        Ok(())
    }

    /// Takes what another node has and this one may lack, as [`begin_newer`](Self::begin_newer) gave it there; the file came in under
    /// its number there, and was checked. Durable when it answers.
    ///
    /// Its values have versions, and all that this node has of that time has them, too: the greater ones win. What was deleted since
    /// is deleted in the file.
    pub async fn take_newer(&self, shard: ShardRef, copied: &Manifest) -> Result<()> {
        let (inner, shard) = (&*self.0, self.shard_for_files(shard)?);
        let _inside = inner.structure.enter().await;
        let set = shard.file_set(&inner.disk, &inner.block_cache).await?;
        let mut manifest = (*set.manifest).clone();
        for file in &copied.files {
            let id = self.take_incoming(&shard, &mut manifest, file.id).await?;
            let floor = floor_of(&manifest.files);
            manifest.files.push(FileEntry { id, floor, ..*file });
            let since = file.versions.map(|(min, _)| min);
            for (predicate, files) in &mut manifest.tombstones {
                if predicate.before.is_some() && predicate.before > since {
                    files.push(id);
                    files.sort_unstable();
                }
            }
        }
        if copied.files.is_empty() {
            return Ok(());
        }
        self.watch(inner.disk.sync_dir(&shard.folder).await)?;
        let taken = self.replace_files(&shard, &set, manifest).await;
        self.watch(taken)?;
        shard.wants_plan.set(true);
        self.note_schema_change();
        inner.background.raise();
        Ok(())
    }

    /// Makes a file that came in one of the shard's, under a number of its own.
    async fn take_incoming(&self, shard: &Shard<D>, manifest: &mut Manifest, name: u64) -> Result<u64> {
        let (inner, path) = (&*self.0, shard.incoming_path(name));
        let incoming = inner.disk.open(&path, OpenMode::Write).await?;
        let synced = incoming.sync().await;
        incoming.close().await?;
        self.watch(synced)?;
        let id = self.next_id(shard, manifest);
        self.watch(inner.disk.rename(&path, &shard.path(id)).await)?;
        Ok(id)
    }

    /// Whether a file of the shard is this one. Footers hold the checksums of what holds all other checksums: they are the same
    /// where the files are.
    async fn has_same(
        &self,
        shard: &Shard<D>,
        set: &FileSet<D>,
        entry: &FileEntry,
        path: &str,
    ) -> Result<bool> {
        let alike = set.manifest.files.iter().filter(|file| {
            (file.bytes, file.rows, file.time_min) == (entry.bytes, entry.rows, entry.time_min)
        });
        for file in alike {
            if self.footer(&shard.path(file.id)).await? == self.footer(path).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn footer(&self, path: &str) -> Result<Vec<u8>> {
        let file = self.0.disk.open(path, OpenMode::Read).await?;
        let at = file.length().await?.saturating_sub(FOOTER_BYTES as u64);
        let footer = file.read_at(at, FOOTER_BYTES).await;
        file.close().await?;
        footer
    }

    pub(super) fn shard_for_files(&self, shard: ShardRef) -> Result<Rc<Shard<D>>> {
        let inner = &*self.0;
        if let Some(refusal) = self.refusal() {
            return Err(refusal);
        }
        if inner.is_closing.get() || inner.dropped.borrow().contains(&shard.shard) {
            return Err(Error::Closed);
        }
        Ok(self.shard(shard))
    }
}
