//! Field types, tracked per shard group and measurement and shared by all shards of the group.
//!
//! [`FieldTypes`] is a per-core cache. It stores only types confirmed by the group's
//! [`FieldTypeAuthority`](super::type_authority::FieldTypeAuthority), the one core that assigns types to the
//! group's new fields. The first type to arrive there wins. A cached type is therefore final until the group
//! or the field is dropped, the measurement loses its last series, or another node's type replaces it.
//!
//! These types only determine which writes are accepted. Stored values retain their own types (see
//! `model/mixed_types.rs`).
//!
//! The least recently used groups are evicted. Two rules keep that from admitting a conflicting type:
//!
//! 1. A write holds a [`GroupPin`] from finding a field unknown until it has checked the batch. It pins one
//!    group at a time, so a request may span any number of them.
//! 2. The authority answers only for a group that is *loaded*, meaning that the cache has all types in its
//!    journal. It pins the group while it works, and loads it again after an eviction.
//!
//! A *row layout* is a measurement and the ordered list of fields that a row has.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

use hashbrown::{HashMap, HashSet};
use tidemark_memory::{Pool, Reservation};
use tidemark_model::FieldType;

pub use super::group_types::{FieldDefinition, GroupTypes, UnknownFields};
use super::group_types::{KnownType, MeasurementFields};
use crate::data::{Batch, FieldSet, IdSet, ShardGroupId};

/// The cache keeps this fraction of the index pool, which leaves most of it to the active series. Its largest
/// group does not count, so that one above the limit is not read again for every write. For the same reason,
/// *active* groups, which were needed again soon after an eviction, may fill the whole pool.
const POOL_DIVISOR: u64 = 4;

/// The number of evictions that are remembered. It exceeds the retention policies that most nodes write to.
const EVICTIONS_MAX: usize = 1024;

/// A field written with a type other than its existing one. Holds the details for InfluxDB's error message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FieldTypeConflict {
    pub measurement: Vec<u8>,
    pub field: Vec<u8>,
    /// The type in the rejected point.
    pub input_type: FieldType,
    /// The field's existing type.
    pub existing: FieldType,
}

/// A core's cache of field types. The default has no size limit.
#[derive(Debug, Default)]
pub struct FieldTypes {
    groups: HashMap<ShardGroupId, CachedGroup>,
    /// The groups that were deleted since startup. Late requests must not bring their types back.
    dropped_groups: IdSet<ShardGroupId>,
    /// The most recently evicted groups and their sizes, newest first.
    evictions: VecDeque<(ShardGroupId, u64)>,
    /// The total size of `groups`.
    bytes: u64,
    charge: Option<Reservation>,
    /// Counts the uses of groups, to order them for eviction.
    clock: Cell<u64>,
    /// Number of times that types were removed. See [`fetch_types`].
    removal_count: u64,
    /// Number of calls to [`invalidate`](Self::invalidate).
    invalidation_count: u64,
}

#[derive(Debug, Default)]
struct CachedGroup {
    types: GroupTypes,
    /// This group's part of [`FieldTypes::bytes`].
    bytes: u64,
    is_loaded: bool,
    /// See [`POOL_DIVISOR`].
    is_active: bool,
    pins: usize,
    last_used: Cell<u64>,
}

/// Keeps a group's types from being evicted.
pub struct GroupPin<'a> {
    types: &'a RefCell<FieldTypes>,
    group: ShardGroupId,
}

impl<'a> GroupPin<'a> {
    pub fn new(types: &'a RefCell<FieldTypes>, group: ShardGroupId) -> Self {
        types.borrow_mut().update(group, |cached| cached.pins += 1);
        Self { types, group }
    }

    /// Caches the types of all fields in `batches`. `fetch` requests types from the field type authority.
    /// Returns whether it refused any, because the group is full.
    pub async fn fetch_unknown<E, F: Future<Output = Result<Vec<FieldDefinition>, E>>>(
        &self,
        batches: &[&Batch],
        fetch: impl Fn(Vec<FieldDefinition>) -> F,
    ) -> Result<bool, E> {
        loop {
            let mut is_full = false;
            let invalidation_count = self.types.borrow().invalidation_count;
            let unknown = self.types.borrow().unknown_fields(self.group, batches);
            for requested in unknown {
                let resolved = fetch_types(self.types, || fetch(requested.clone())).await?;
                is_full |= resolved.len() < requested.len();
                self.types.borrow_mut().insert(self.group, &resolved);
            }
            if self.types.borrow().invalidation_count == invalidation_count {
                return Ok(is_full);
            }
        }
    }
}

impl Drop for GroupPin<'_> {
    fn drop(&mut self) {
        self.types.borrow_mut().update(self.group, |cached| cached.pins -= 1);
    }
}

/// The result of checking a batch for field type conflicts.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct TypeCheck {
    /// Whether each row layout's rows are rejected, indexed by layout position. Empty if there is no
    /// conflict.
    pub rejected_layouts: Vec<bool>,
    /// The conflict in the first rejected row.
    pub conflict: Option<FieldTypeConflict>,
    /// Replaces `conflict` if that row has a field for which the group has no room.
    pub refused: Option<FieldDefinition>,
    /// The index of the first rejected row, and the number of rejected rows.
    pub first_rejected_row: u32,
    pub rejected_rows: u32,
    /// The indexes that the rows had before [`FieldTypes::remove_conflicts`] removed them, in order.
    pub removed_rows: Vec<u32>,
}

impl FieldTypes {
    /// Creates a cache that is charged to the index pool.
    pub(crate) fn new(pool: &Pool) -> Self {
        Self { charge: Some(pool.empty()), ..Self::default() }
    }

    /// Returns a group's types, and marks them as recently used.
    pub(crate) fn of_group(&self, group: ShardGroupId) -> Option<&GroupTypes> {
        let cached = self.groups.get(&group)?;
        cached.last_used.set(self.clock.replace(self.clock.get() + 1));
        Some(&cached.types)
    }

    pub(super) fn is_loaded(&self, group: ShardGroupId) -> bool {
        self.groups.get(&group).is_some_and(|cached| cached.is_loaded)
    }

    pub(crate) fn is_dropped(&self, group: ShardGroupId) -> bool {
        self.dropped_groups.contains(&group)
    }

    pub fn field_type(&self, group: ShardGroupId, measurement: &[u8], field: &[u8]) -> Option<FieldType> {
        Some(self.fields(group, measurement)?.get(field)?.field_type)
    }

    pub(super) fn is_journaled(&self, group: ShardGroupId, definition: &FieldDefinition) -> bool {
        let fields = self.fields(group, &definition.measurement);
        fields.and_then(|fields| fields.get(definition.field.as_slice())).is_some_and(|it| it.is_journaled)
    }

    /// Returns the fields of a measurement and their types, unsorted.
    pub(super) fn fields(&self, group: ShardGroupId, measurement: &[u8]) -> Option<&MeasurementFields> {
        self.of_group(group)?.get(measurement)
    }

    /// Returns whether all fields of a batch are cached with the batch's types, which is the usual case.
    pub fn accepts(&self, group: ShardGroupId, batch: &Batch) -> bool {
        let Some(group) = self.of_group(group) else { return false };
        (0..batch.layout_count() as u32).all(|at| {
            let layout = batch.layout(at);
            let Some(cached) = group.get(layout.measurement()) else { return false };
            layout.fields().all(|(input, name)| cached.get(name).is_some_and(|it| it.field_type == input))
        })
    }

    /// Returns the fields of `batches` that are not cached, in batch order. The caller must request their
    /// types from the field type authority.
    pub fn unknown_fields<'a>(&self, group: ShardGroupId, batches: &[&'a Batch]) -> UnknownFields<'a> {
        self.select_fields(group, batches, |cached, _| cached.is_none())
    }

    /// Returns the fields of `batches` that are cached with another type, each with its type in the batch.
    pub fn conflicting_fields<'a>(&self, group: ShardGroupId, batches: &[&'a Batch]) -> UnknownFields<'a> {
        self.select_fields(group, batches, |cached, input| cached.is_some_and(|cached| cached != input))
    }

    /// Returns the first occurrence of each field whose cached type and type in the batch are selected.
    fn select_fields<'a>(
        &self,
        group: ShardGroupId,
        batches: &[&'a Batch],
        is_selected: impl Fn(Option<FieldType>, FieldType) -> bool,
    ) -> UnknownFields<'a> {
        let group = self.of_group(group);
        let mut selected = Vec::new();
        let mut seen: HashSet<(&[u8], &[u8])> = HashSet::new();
        for &batch in batches {
            for at in 0..batch.layout_count() as u32 {
                let layout = batch.layout(at);
                let cached_fields = group.and_then(|group| group.get(layout.measurement()));
                for (field_type, name) in layout.fields() {
                    let cached = cached_fields.and_then(|fields| fields.get(name)).map(|it| it.field_type);
                    if is_selected(cached, field_type) && seen.insert((layout.measurement(), name)) {
                        selected.push((layout.measurement(), name, field_type));
                    }
                }
            }
        }
        UnknownFields(selected.into_iter())
    }

    /// Caches definitions confirmed by the field type authority.
    pub fn insert(&mut self, group: ShardGroupId, definitions: &[FieldDefinition]) {
        self.insert_as(group, definitions, false);
    }

    /// Caches definitions that this core has made durable.
    pub(super) fn insert_journaled(&mut self, group: ShardGroupId, definitions: &[FieldDefinition]) {
        self.insert_as(group, definitions, true);
    }

    /// Like [`insert_journaled`](Self::insert_journaled), for definitions that supersede earlier ones.
    pub(super) fn replace(&mut self, group: ShardGroupId, definitions: &[FieldDefinition]) {
        self.removal_count += 1;
        self.insert_journaled(group, definitions);
    }

    fn insert_as(&mut self, group: ShardGroupId, definitions: &[FieldDefinition], is_journaled: bool) {
        self.update(group, |cached| {
            for FieldDefinition { measurement, field, field_type } in definitions {
                cached.types.insert(measurement, field, KnownType { field_type: *field_type, is_journaled });
            }
        });
    }

    /// Adds all types in a group's journal.
    pub(super) fn set_loaded(&mut self, group: ShardGroupId, mut journaled: GroupTypes) {
        self.update(group, |cached| {
            journaled.fill_from(&cached.types);
            (cached.types, cached.is_loaded) = (journaled, true);
        });
    }

    /// Returns the effective definitions of the `requested` fields. The first type to arrive wins.
    ///
    /// The caller must make new definitions durable before inserting them.
    pub fn resolve(&self, group: ShardGroupId, requested: &[FieldDefinition]) -> Vec<FieldDefinition> {
        let mut resolved = Vec::with_capacity(requested.len());
        let mut pending: HashMap<&[u8], HashMap<&[u8], FieldType>> = HashMap::new();
        for definition in requested {
            let fields = self.fields(group, &definition.measurement);
            let new_fields = pending.entry(&definition.measurement).or_default();
            let existing = fields
                .and_then(|fields| Some(fields.get(definition.field.as_slice())?.field_type))
                .or_else(|| new_fields.get(definition.field.as_slice()).copied());
            if existing.is_none() {
                new_fields.insert(&definition.field, definition.field_type);
            }
            let field_type = existing.unwrap_or(definition.field_type);
            resolved.push(FieldDefinition { field_type, ..definition.clone() });
        }
        resolved
    }

    /// Finds the rows of a batch that have a type conflict, and describes the first conflict. Rejects nothing
    /// if the batch is already marked as checked.
    pub fn check(&self, group: ShardGroupId, batch: &Batch) -> TypeCheck {
        let mut check = TypeCheck::default();
        if batch.are_types_checked() {
            return check;
        }
        let group = self.of_group(group);
        let mut conflicts: Vec<Option<FieldTypeConflict>> = Vec::new();
        for at in 0..batch.layout_count() as u32 {
            let layout = batch.layout(at);
            let cached_fields = group.and_then(|group| group.get(layout.measurement()));
            let Some(cached_fields) = cached_fields else { continue };
            for (input_type, name) in layout.fields() {
                let Some(existing) = cached_fields.get(name).map(|it| it.field_type) else { continue };
                if existing == input_type {
                    continue;
                }
                conflicts.resize(batch.layout_count(), None);
                conflicts[at as usize] = Some(FieldTypeConflict {
                    measurement: layout.measurement().to_vec(),
                    field: name.to_vec(),
                    input_type,
                    existing,
                });
                break;
            }
        }
        if conflicts.is_empty() {
            return check;
        }
        check.rejected_layouts = conflicts.iter().map(Option::is_some).collect();
        for (row_at, row) in batch.rows().enumerate() {
            if let Some(conflict) = &conflicts[row.layout as usize] {
                if check.rejected_rows == 0 {
                    check.first_rejected_row = row_at as u32;
                    check.conflict = Some(conflict.clone());
                }
                check.rejected_rows += 1;
            }
        }
        check
    }

    /// Adds the rows that have an uncached field to `check`.
    #[cold]
    fn reject_unknown(&self, group: ShardGroupId, batch: &Batch, check: &mut TypeCheck) {
        let unknown_field = |at: u32| {
            let layout = batch.layout(at);
            let cached = self.fields(group, layout.measurement());
            let (field_type, name) =
                layout.fields().find(|(_, name)| !cached.is_some_and(|it| it.contains_key(*name)))?;
            Some(FieldDefinition {
                measurement: layout.measurement().to_vec(),
                field: name.to_vec(),
                field_type,
            })
        };
        check.rejected_layouts.resize(batch.layout_count(), false);
        for (at, is_rejected) in check.rejected_layouts.iter_mut().enumerate() {
            *is_rejected |= unknown_field(at as u32).is_some();
        }
        let mut rejected =
            batch.rows().enumerate().filter(|(_, row)| check.rejected_layouts[row.layout as usize]);
        if let Some((at, row)) = rejected.next() {
            (check.first_rejected_row, check.refused) = (at as u32, unknown_field(row.layout));
            check.rejected_rows = 1 + rejected.count() as u32;
        }
    }

    /// Removes the rows with a type conflict from a batch, and marks the batch as checked. If the group
    /// [`is_full`](GroupPin::fetch_unknown), also removes the rows with new fields.
    pub fn remove_conflicts(&self, group: ShardGroupId, batch: &mut Batch, is_full: bool) -> TypeCheck {
        let mut check = self.check(group, batch);
        if is_full && !batch.are_types_checked() {
            self.reject_unknown(group, batch, &mut check);
        }
        if check.rejected_rows > 0 {
            let rejected =
                batch.rows().zip(0..).filter(|(row, _)| check.rejected_layouts[row.layout as usize]);
            check.removed_rows = rejected.map(|(_, at)| at).collect();
            *batch = batch.without_layouts(&check.rejected_layouts);
        }
        batch.mark_types_checked();
        check
    }

    pub(crate) fn remove_fields(&mut self, group: ShardGroupId, measurement: &[u8], fields: &FieldSet) {
        self.removal_count += 1;
        self.update(group, |cached| cached.types.remove_fields(measurement, fields));
    }

    pub(crate) fn remove_measurement(&mut self, group: ShardGroupId, measurement: &[u8]) {
        self.removal_count += 1;
        self.update(group, |cached| cached.types.remove_measurement(measurement));
    }

    /// Forgets a group's types even if they are pinned, because they may be wrong.
    pub(super) fn invalidate(&mut self, group: ShardGroupId) {
        self.removal_count += 1;
        self.invalidation_count += 1;
        self.update(group, |cached| (cached.types, cached.is_loaded) = (GroupTypes::default(), false));
    }

    /// Forgets the types of a deleted group, as soon as they are not pinned.
    pub(super) fn drop_group(&mut self, group: ShardGroupId) {
        self.dropped_groups.insert(group);
        self.update(group, |_| {});
    }

    /// Changes a group and accounts for its new size. Every change goes through here.
    fn update(&mut self, group: ShardGroupId, change: impl FnOnce(&mut CachedGroup)) {
        let pool_bytes = self.charge.as_ref().map_or(u64::MAX, |charge| charge.account().limit());
        let cached = self.groups.entry(group).or_insert_with(|| {
            // The group is active if the pool would have had room to keep it.
            let age = self.evictions.iter().position(|(id, _)| *id == group);
            let evicted_since = age.map(|age| self.evictions.iter().take(age).map(|it| it.1).sum::<u64>());
            let is_active = evicted_since.is_some_and(|bytes| bytes <= pool_bytes);
            CachedGroup { is_active, ..CachedGroup::default() }
        });
        change(cached);
        cached.last_used.set(self.clock.replace(self.clock.get() + 1));
        self.bytes -= cached.bytes;
        let is_empty = cached.types.bytes() == 0 && !cached.is_loaded;
        if cached.pins == 0 && (is_empty || self.dropped_groups.contains(&group)) {
            self.groups.remove(&group);
        } else {
            // The table of groups may be half empty.
            cached.bytes = (cached.types.bytes() + 2 * size_of::<CachedGroup>()) as u64;
            self.bytes += cached.bytes;
        }
        self.evict(pool_bytes, group);
        if let Some(charge) = &mut self.charge {
            charge.set(self.bytes);
        }
    }

    /// Returns whether the selected groups, except for the largest, together exceed `bytes_max`.
    fn exceeds(&self, bytes_max: u64, is_selected: fn(&CachedGroup) -> bool) -> bool {
        let sizes =
            || self.groups.values().filter(move |cached| is_selected(cached)).map(|cached| cached.bytes);
        self.bytes > bytes_max && sizes().sum::<u64>() - sizes().max().unwrap_or(0) > bytes_max
    }

    /// Evicts the least recently used groups other than `in_use` until the cache is within its limits.
    fn evict(&mut self, pool_bytes: u64, in_use: ShardGroupId) {
        while self.exceeds(pool_bytes / POOL_DIVISOR, |it| !it.is_active)
            || self.exceeds(pool_bytes, |_| true)
        {
            let unused = self.groups.iter().filter(|(id, cached)| cached.pins == 0 && **id != in_use);
            let mut unused = Vec::from_iter(unused.map(|(id, cached)| (cached.last_used.get(), *id)));
            if unused.is_empty() {
                return;
            }
            // An eighth of the groups share the cost of one search.
            let last = unused.len() / 8;
            unused.select_nth_unstable(last);
            for (_, id) in &unused[..=last] {
                let bytes = self.groups.remove(id).map_or(0, |cached| cached.bytes);
                self.bytes -= bytes;
                self.evictions.truncate(EVICTIONS_MAX - 1);
                self.evictions.push_front((*id, bytes));
            }
        }
    }
}

/// Calls `fetch` to get types from the field type authority, for insertion into `types`.
///
/// Retries once if a measurement was removed during the call, because the first response may contain one of
/// that measurement's old types. If cached, that type would cause valid writes to be rejected.
async fn fetch_types<T, E, F: Future<Output = Result<T, E>>>(
    types: &RefCell<FieldTypes>,
    fetch: impl Fn() -> F,
) -> Result<T, E> {
    let removal_count = types.borrow().removal_count;
    let mut is_first = true;
    loop {
        let response = fetch().await?;
        if !std::mem::take(&mut is_first) || types.borrow().removal_count == removal_count {
            return Ok(response);
        }
    }
}

#[cfg(test)]
mod tests {
    use tidemark_model::point::put_value;
    use tidemark_model::{SeriesKey, Value};

    use super::*;
    use crate::data::BatchBuilder;

    const GROUP: ShardGroupId = ShardGroupId(1);

    /// Builds a batch with one row per (field, value) pair.
    fn batch(rows: &[(&str, Value)]) -> Batch {
        let mut builder = BatchBuilder::new();
        let key = SeriesKey::build(b"m", &[]);
        let series = builder.add_series(key.hash(), &key.0);
        for (time, (field, value)) in rows.iter().enumerate() {
            let layout = builder.add_layout(b"m", [(value.field_type(), field.as_bytes())].into_iter());
            let mut values = Vec::new();
            put_value(&mut values, value);
            builder.add_row(series, layout, time as i64, &values);
        }
        builder.finish(1, 1)
    }

    #[test]
    fn first_type_wins_and_conflicts_are_reported() {
        let mut authority = FieldTypes::default();
        let mut cache = FieldTypes::default();
        let batch = batch(&[("v", Value::Float(1.0)), ("w", Value::Boolean(true)), ("v", Value::Integer(1))]);
        let unknown: Vec<_> = cache.unknown_fields(GROUP, &[&batch]).flatten().collect();
        assert_eq!(unknown.len(), 2, "each field is requested once, with its first type");
        let resolved = authority.resolve(GROUP, &unknown);
        assert_eq!(resolved.len(), 2);
        authority.insert(GROUP, &resolved);
        cache.insert(GROUP, &resolved);
        assert!(cache.unknown_fields(GROUP, &[&batch]).is_empty());
        let check = cache.check(GROUP, &batch);
        assert_eq!(check.rejected_layouts, [false, false, true]);
        assert_eq!((check.first_rejected_row, check.rejected_rows), (2, 1));
        assert_eq!(
            check.conflict,
            Some(FieldTypeConflict {
                measurement: b"m".to_vec(),
                field: b"v".to_vec(),
                input_type: FieldType::Integer,
                existing: FieldType::Float,
            })
        );
        // A later request gets the existing type.
        let late = FieldDefinition {
            measurement: b"m".to_vec(),
            field: b"v".to_vec(),
            field_type: FieldType::Integer,
        };
        let resolved = authority.resolve(GROUP, &[late]);
        assert_eq!(resolved[0].field_type, FieldType::Float);
    }

    #[test]
    fn filtered_and_checked_batches_have_no_conflicts() {
        let mut types = FieldTypes::default();
        let (float, text) = (Value::Float(1.0), Value::String(b"x".to_vec()));
        let mixed = batch(&[("v", float.clone()), ("v", text), ("w", float)]);
        types.insert(GROUP, &types.unknown_fields(GROUP, &[&mixed]).next().unwrap());
        let check = types.check(GROUP, &mixed);
        assert_eq!((check.first_rejected_row, check.rejected_rows), (1, 1));
        let filtered = mixed.without_layouts(&check.rejected_layouts);
        assert_eq!(
            (filtered.row_count(), filtered.layout_count(), filtered.version()),
            (2, 2, mixed.version())
        );
        assert_eq!(filtered.rows().map(|row| row.timestamp).collect::<Vec<_>>(), [0, 2]);
        assert_eq!(types.check(GROUP, &filtered), TypeCheck::default());
        let empty_batch = mixed.without_layouts(&[true, true, true]);
        assert_eq!((empty_batch.row_count(), empty_batch.series_count()), (0, 0));

        let mut checked = mixed;
        checked.mark_types_checked();
        assert_eq!(types.check(GROUP, &checked), TypeCheck::default());
        let decoded = Batch::from_bytes(checked.as_bytes().to_vec()).expect("failed to decode the batch");
        assert!(decoded.are_types_checked() && !filtered.are_types_checked());
    }

    #[test]
    fn fields_are_resolved_once_per_measurement() {
        let authority = FieldTypes::default();
        let definition = |measurement: &str, field: &str, field_type| FieldDefinition {
            measurement: measurement.into(),
            field: field.into(),
            field_type,
        };
        let requested = [
            definition("m", "v", FieldType::Float),
            definition("n", "v", FieldType::Integer),
            definition("m", "v", FieldType::String),
            definition("n", "w", FieldType::Boolean),
        ];
        let resolved = authority.resolve(GROUP, &requested);
        let types: Vec<FieldType> = resolved.iter().map(|definition| definition.field_type).collect();
        assert_eq!(types, [FieldType::Float, FieldType::Integer, FieldType::Float, FieldType::Boolean]);
    }

    #[test]
    fn fetch_is_retried_once_if_a_measurement_is_removed() {
        for (drops, expected) in [(false, 1), (true, 2)] {
            let (types, calls) = (RefCell::new(FieldTypes::default()), std::cell::Cell::new(0));
            let fetch = || async {
                if drops {
                    types.borrow_mut().remove_measurement(GROUP, b"m");
                }
                calls.set(calls.get() + 1);
                Ok::<_, ()>(calls.get())
            };
            assert_eq!(futures_lite::future::block_on(fetch_types(&types, fetch)), Ok(expected));
        }
    }

    #[test]
    fn dropped_measurement_can_be_recreated_with_new_types() {
        let mut types = FieldTypes::default();
        let float = batch(&[("v", Value::Float(1.0))]);
        types.insert(GROUP, &types.unknown_fields(GROUP, &[&float]).next().unwrap());
        let integer = batch(&[("v", Value::Integer(1))]);
        assert_eq!(types.check(GROUP, &integer).rejected_rows, 1);
        types.remove_measurement(GROUP, b"m");
        assert!(types.fields(GROUP, b"m").is_none());
        assert_eq!(types.check(GROUP, &integer).rejected_rows, 0);
        types.insert(GROUP, &types.unknown_fields(GROUP, &[&integer]).next().unwrap());
        assert_eq!(types.field_type(GROUP, b"m", b"v"), Some(FieldType::Integer));
    }
}
