//! The field type authority. One core per shard group assigns field types and persists them in the journal
//! `data/<group>/fields`.
//!
//! The first type to arrive for a field wins. It changes only if another node's type replaces it. Each
//! journal record adds or replaces definitions, or removes a measurement or some of its fields:
//!
//!     u8 0 definitions: per field: varint length, measurement, u8 type, varint length, field
//!     u8 1 removal:     measurement (the rest of the record)
//!     u8 2 field drop:  varint field count; per field: varint length, field; then the measurement

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use tidemark_model::FieldType;
use tidemark_model::varint::{put_prefixed, take_prefixed};

use crate::compact::tombstone::take_byte;
use crate::data::binary::BinaryCodec;
use crate::data::{FieldSet, ShardGroupId};
use crate::disk::{Claim, Disk};
use crate::error::{Error, Result};
use crate::index::fields::{FieldDefinition, FieldTypes, GroupPin};
use crate::index::group_types::{GroupTypes, KnownType};
use crate::journal::{Corruption, Journal, JournalOptions, Replay, ReplayReport};
use crate::task::{LocalMutex, YieldBudget};

/// Maximum number of open journals. At the limit, the oldest group's journal is closed, because new fields
/// usually arrive for one group after another.
const JOURNALS_OPEN_MAX: usize = 32;

/// Approximate cost of replaying one byte of a journal.
const REPLAY_BYTE_NS: u64 = 10;

/// Assigns field types for the shard groups that this core is responsible for. One per core.
pub(crate) struct FieldTypeAuthority<D: Disk> {
    disk: D,
    /// This core's field type cache, which is shared with the write path.
    types: Rc<RefCell<FieldTypes>>,
    corruptions: CorruptionLog,
    journals: RefCell<BTreeMap<ShardGroupId, Rc<Journal<D>>>>,
    /// Always at least 1.
    journals_open_max: usize,
    /// Serializes type assignments, removals and the opening of journals.
    lock: LocalMutex,
}

/// Corruption found in field type journals.
pub(crate) type CorruptionLog = Rc<RefCell<Vec<Corruption>>>;

/// Maximum number of corruptions retained for reporting.
const CORRUPTIONS_MAX: usize = 1024;

pub(crate) fn journal_dir(group: ShardGroupId) -> String {
    format!("data/{group}/fields")
}

impl<D: Disk> FieldTypeAuthority<D> {
    /// Creates an authority that keeps at most `files_open_max` files open. Assigned types are added to
    /// `types`, the core's cache. Corruption found in the journals is added to `corruptions`.
    pub(crate) fn new(
        disk: D,
        types: Rc<RefCell<FieldTypes>>,
        corruptions: CorruptionLog,
        files_open_max: usize,
    ) -> Self {
        let journals_open_max = files_open_max.clamp(1, JOURNALS_OPEN_MAX);
        Self {
            disk,
            types,
            corruptions,
            journals: RefCell::default(),
            journals_open_max,
            lock: LocalMutex::new(),
        }
    }

    /// Assigns types to new fields and returns the effective definitions in request order. New definitions
    /// are durable when this returns. Fails with `Error::Closed` if the group was dropped.
    ///
    /// New fields are omitted if the types of the group already use `bytes_max`.
    pub(crate) async fn register(
        &self,
        group: ShardGroupId,
        requested: &[FieldDefinition],
        bytes_max: u64,
    ) -> Result<Vec<FieldDefinition>> {
        let _guard = self.lock.lock().await;
        let _pin = self.load_locked(group).await?;
        loop {
            let mut resolved = self.types.borrow().resolve(group, requested);
            if self.types.borrow().of_group(group).is_some_and(|types| types.bytes() as u64 >= bytes_max) {
                let types = self.types.borrow();
                resolved.retain(|it| types.field_type(group, &it.measurement, &it.field).is_some());
            }
            let new = resolved.iter().filter(|field| !self.types.borrow().is_journaled(group, field));
            let new: Vec<_> = new.cloned().collect();
            if new.is_empty() {
                return Ok(resolved);
            }
            let was_open = self.journals.borrow().contains_key(&group);
            let journal = self.journal(group).await?;
            // Opening the journal may have revealed the record of a canceled call.
            if was_open {
                journal.append(&definitions_to_bytes(&new)).await?;
                self.types.borrow_mut().insert_journaled(group, &new);
                return Ok(resolved);
            }
        }
    }

    /// Durably sets the types of these fields, whatever they were.
    pub(crate) async fn replace(&self, group: ShardGroupId, definitions: &[FieldDefinition]) -> Result<()> {
        let _guard = self.lock.lock().await;
        let _pin = self.load_locked(group).await?;
        self.journal(group).await?.append(&definitions_to_bytes(definitions)).await?;
        self.types.borrow_mut().replace(group, definitions);
        Ok(())
    }

    /// Loads a group's journaled types into the cache and pins them. Any core may call this.
    pub(crate) async fn load(&self, group: ShardGroupId) -> Result<GroupPin<'_>> {
        // Skip the lock if possible, so that a slow disk write cannot delay a lookup.
        if self.types.borrow().is_loaded(group) {
            return Ok(GroupPin::new(&self.types, group));
        }
        let _guard = self.lock.lock().await;
        self.load_locked(group).await
    }

    async fn load_locked(&self, group: ShardGroupId) -> Result<GroupPin<'_>> {
        let pin = GroupPin::new(&self.types, group);
        if !self.types.borrow().is_loaded(group) && !self.types.borrow().is_dropped(group) {
            // An open journal would supersede the record of a canceled append, which the replay may find.
            self.close_journal(group).await?;
            self.replay(group).await?;
        }
        Ok(pin)
    }

    /// Reads a group's journal to its end. The cache gets only the final state, because writes are checked
    /// against it in the meantime.
    async fn replay(&self, group: ShardGroupId) -> Result<Replay<D>> {
        let (dir, mut types, yield_budget) = (journal_dir(group), GroupTypes::default(), YieldBudget::new());
        let mut replay =
            Replay::open(self.disk.clone(), &dir, JournalOptions::without_preallocation()).await?;
        while let Some(record) = replay.next().await? {
            apply(&mut types, record.body).ok_or_else(|| malformed(&dir, record.sequence))?;
            yield_budget.consume(REPLAY_BYTE_NS * record.body.len() as u64).await;
        }
        record_corruptions(&self.corruptions, replay.report());
        self.types.borrow_mut().set_loaded(group, types);
        Ok(replay)
    }

    /// Returns the requested fields that already have a type, with that type.
    pub(crate) async fn existing_types(
        &self,
        group: ShardGroupId,
        mut requested: Vec<FieldDefinition>,
    ) -> Result<Vec<FieldDefinition>> {
        let _pin = self.load(group).await?;
        let types = self.types.borrow();
        requested.retain_mut(|field| {
            let existing_type = types.field_type(group, &field.measurement, &field.field);
            field.field_type = existing_type.unwrap_or(field.field_type);
            existing_type.is_some()
        });
        Ok(requested)
    }

    /// Durably removes a measurement's types.
    pub(crate) async fn remove_measurement(&self, group: ShardGroupId, measurement: &[u8]) -> Result<()> {
        let _guard = self.lock.lock().await;
        let _pin = self.load_locked(group).await?;
        if self.types.borrow().fields(group, measurement).is_some() {
            self.append_removal(group, &[&[1], measurement].concat()).await?;
        }
        self.types.borrow_mut().remove_measurement(group, measurement);
        Ok(())
    }

    /// Durably removes the types of some fields.
    pub(crate) async fn remove_fields(
        &self,
        group: ShardGroupId,
        measurement: &[u8],
        fields: &FieldSet,
    ) -> Result<()> {
        let _guard = self.lock.lock().await;
        let _pin = self.load_locked(group).await?;
        if fields
            .names()
            .iter()
            .any(|name| self.types.borrow().field_type(group, measurement, name).is_some())
        {
            let mut record = vec![2];
            fields.put(&mut record);
            record.extend_from_slice(measurement);
            self.append_removal(group, &record).await?;
        }
        self.types.borrow_mut().remove_fields(group, measurement, fields);
        Ok(())
    }

    async fn append_removal(&self, group: ShardGroupId, record: &[u8]) -> Result<()> {
        if !self.types.borrow().is_dropped(group) {
            let journal = match self.journal(group).await {
                Err(Error::DiskFull { .. }) => {
                    self.disk.with_claim(Some(Claim::Delete)).create_dir_all(&journal_dir(group)).await?;
                    self.journal(group).await?
                }
                journal => journal?,
            };
            journal.append_deletion(record).await?;
        }
        Ok(())
    }

    /// Returns a group's journal, opening and replaying it if necessary. The caller must hold `lock`, because
    /// two tasks that opened the same journal would overwrite each other's records.
    async fn journal(&self, group: ShardGroupId) -> Result<Rc<Journal<D>>> {
        if let Some(journal) = self.journals.borrow().get(&group) {
            return Ok(journal.clone());
        }
        if self.types.borrow().is_dropped(group) {
            return Err(Error::Closed);
        }
        let evicted = {
            let mut journals = self.journals.borrow_mut();
            if journals.len() >= self.journals_open_max { journals.pop_first() } else { None }
        };
        if let Some((_, journal)) = evicted {
            journal.close().await?;
        }
        let journal = Rc::new(self.replay(group).await?.finish(0).await?.0);
        self.journals.borrow_mut().insert(group, journal.clone());
        Ok(journal)
    }

    /// Removes a group's types from the cache, so that the next use loads or fetches them again.
    pub(crate) async fn evict(&self, group: ShardGroupId) -> Result<()> {
        let _guard = self.lock.lock().await;
        self.types.borrow_mut().invalidate(group);
        self.close_journal(group).await
    }

    /// Forgets a deleted group, and never opens its journal again.
    pub(crate) async fn drop_group(&self, group: ShardGroupId) -> Result<()> {
        let _guard = self.lock.lock().await;
        self.types.borrow_mut().drop_group(group);
        self.close_journal(group).await
    }

    pub(crate) fn open_groups(&self) -> Vec<ShardGroupId> {
        self.journals.borrow().keys().copied().collect()
    }

    async fn close_journal(&self, group: ShardGroupId) -> Result<()> {
        let Some(journal) = self.journals.borrow_mut().remove(&group) else { return Ok(()) };
        journal.close().await
    }

    /// Closes all journals.
    pub(crate) async fn close(&self) -> Result<()> {
        let _guard = self.lock.lock().await;
        for journal in self.journals.take().into_values() {
            journal.close().await?;
        }
        Ok(())
    }
}

/// Records the corruption found by a journal replay, skipping duplicates. Fields whose types were lost may be
/// assigned different types from now on; stored values are unaffected.
fn record_corruptions(corruptions: &CorruptionLog, report: &ReplayReport) {
    let mut recorded = corruptions.borrow_mut();
    for corruption in &report.corruptions {
        if recorded.len() < CORRUPTIONS_MAX && !recorded.contains(corruption) {
            recorded.push(corruption.clone());
        }
    }
}

fn malformed(dir: &str, sequence: u64) -> Error {
    let what = format!("record {sequence} is not a valid field type record");
    Error::Corrupted { file: dir.to_owned(), offset: 0, what }
}

fn definitions_to_bytes(definitions: &[FieldDefinition]) -> Vec<u8> {
    let mut bytes = vec![0];
    for definition in definitions {
        put_prefixed(&mut bytes, &definition.measurement);
        bytes.push(definition.field_type as u8);
        put_prefixed(&mut bytes, &definition.field);
    }
    bytes
}

/// Applies a journal record to `types`. Returns `None` if the record is malformed.
fn apply(types: &mut GroupTypes, mut record: &[u8]) -> Option<()> {
    match take_byte(&mut record)? {
        0 => {
            while !record.is_empty() {
                let measurement = take_prefixed(&mut record)?;
                let field_type = FieldType::from_byte(take_byte(&mut record)?)?;
                types.insert(
                    measurement,
                    take_prefixed(&mut record)?,
                    KnownType { field_type, is_journaled: true },
                );
            }
        }
        1 => types.remove_measurement(record),
        2 => {
            let fields = FieldSet::take(&mut record).ok()?;
            types.remove_fields(record, &fields);
        }
        _ => return None,
    }
    Some(())
}

#[cfg(all(test, feature = "sim"))]
#[allow(clippy::unwrap_used, reason = "a test may panic")]
mod tests {
    use futures_lite::future::{block_on, zip};

    use super::*;
    use crate::disk::sim::SimDisk;

    fn definition(measurement: &str, field: &str, field_type: FieldType) -> FieldDefinition {
        FieldDefinition { measurement: measurement.into(), field: field.into(), field_type }
    }

    #[test]
    fn assignments_and_removals_survive_power_loss() {
        block_on(async {
            let disk = SimDisk::new(7);
            let group = ShardGroupId(3);
            let open =
                |disk: &SimDisk| FieldTypeAuthority::new(disk.clone(), Rc::default(), Rc::default(), 1);
            let authority = open(&disk);
            let float = definition("m", "v", FieldType::Float);
            let other = definition("n", "v", FieldType::Integer);
            authority
                .register(group, &[float.clone(), other.clone()], u64::MAX)
                .await
                .expect("failed to register field types");

            let disk = disk.crash();
            let authority = open(&disk);
            let late = definition("m", "v", FieldType::String);
            assert_eq!(authority.register(group, &[late], u64::MAX).await, Ok(vec![float.clone()]));
            authority.remove_measurement(group, b"m").await.expect("failed to remove the measurement");

            let existing = open(&disk.crash()).existing_types(group, vec![float, other.clone()]).await;
            assert_eq!(existing, Ok(vec![other]));
        });
    }

    #[test]
    fn concurrent_lookup_does_not_lose_assignments() {
        for seed in 0..200 {
            let disk = SimDisk::new(seed);
            disk.set_max_delay_polls(20);
            let authority = FieldTypeAuthority::new(disk.clone(), Rc::default(), Rc::default(), 1);
            // Look up either the same group, or another group whose journal evicts this one's.
            let (group, lookup_group) = (ShardGroupId(1), ShardGroupId(1 + seed % 2));
            let fields = ["a", "b", "c"].map(|field| definition("m", field, FieldType::Float));
            let assignments = async {
                for field in fields.chunks(1) {
                    assert_eq!(
                        authority.register(group, field, u64::MAX).await,
                        Ok(field.to_vec()),
                        "seed {seed}"
                    );
                }
            };
            let (existing, ()) =
                block_on(zip(authority.existing_types(lookup_group, Vec::new()), assignments));
            assert_eq!(existing, Ok(Vec::new()), "seed {seed}");

            let authority = FieldTypeAuthority::new(disk.crash(), Rc::default(), Rc::default(), 1);
            assert_eq!(
                block_on(authority.existing_types(group, fields.to_vec())),
                Ok(fields.to_vec()),
                "seed {seed}"
            );
        }
    }

    #[test]
    fn truncated_or_corrupt_records_never_panic() {
        let bytes = definitions_to_bytes(&[definition("m", "field", FieldType::Boolean)]);
        for at in 0..bytes.len() {
            apply(&mut GroupTypes::default(), &bytes[..at]);
            for bit in 0..8 {
                let mut changed = bytes.clone();
                changed[at] ^= 1 << bit;
                apply(&mut GroupTypes::default(), &changed);
            }
        }
    }
}
