//! Field types, tracked per shard group and measurement and shared by all shards of the group.
//!
//! [`FieldTypes`] is a per-core cache. It stores only types confirmed by the group's
//! [`FieldTypeAuthority`](super::type_authority::FieldTypeAuthority), the one core that assigns types to the
//! group's new fields. The first type to arrive there wins. A cached type is therefore final until the group
//! or the field is dropped, or the measurement loses its last series.
//!
//! These types only determine which writes are accepted. Stored values retain their own types (see
//! `model/mixed_types.rs`).
//!
//! A *row layout* is a measurement and the ordered list of fields that a row has.

use std::cell::RefCell;

use hashbrown::{HashMap, HashSet};

use crate::limits::{FIELD_REQUEST_BYTES_MAX, FIELD_REQUEST_FIELDS_MAX, FIELDS_PER_MEASUREMENT_MAX};
use crate::model::{Batch, FieldSet, FieldType, ShardGroupId};

/// One field of one measurement.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FieldDefinition {
    pub measurement: Vec<u8>,
    pub field: Vec<u8>,
    pub field_type: FieldType,
}

crate::binary_struct!(FieldDefinition { measurement, field, field_type });

/// The fields of a batch whose types are unknown, split into bounded requests to the field type authority.
///
/// Every `FieldDefinition` holds a copy of its measurement's name, so the definitions for one batch can be
/// thousands of times larger than the batch. The iterator therefore builds only one request at a time.
pub struct UnknownFields<'a>(std::vec::IntoIter<(&'a [u8], &'a [u8], FieldType)>);

impl UnknownFields<'_> {
    pub fn is_empty(&self) -> bool {
        self.0.as_slice().is_empty()
    }
}

impl Iterator for UnknownFields<'_> {
    type Item = Vec<FieldDefinition>;

    fn next(&mut self) -> Option<Self::Item> {
        let (mut request, mut bytes) = (Vec::new(), 0);
        for (measurement, field, field_type) in self.0.by_ref().take(FIELD_REQUEST_FIELDS_MAX) {
            bytes += measurement.len() + field.len();
            let (measurement, field) = (measurement.to_vec(), field.to_vec());
            request.push(FieldDefinition { measurement, field, field_type });
            if bytes >= FIELD_REQUEST_BYTES_MAX {
                break;
            }
        }
        (!request.is_empty()).then_some(request)
    }
}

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

/// Maps the field names of a measurement to their types.
pub(crate) type MeasurementFields = HashMap<Vec<u8>, FieldType>;

/// A core's cache of field types for the shard groups that it has seen.
#[derive(Debug, Default)]
pub struct FieldTypes {
    /// Field types by shard group, then by measurement name.
    groups: HashMap<ShardGroupId, HashMap<Vec<u8>, MeasurementFields>>,
    /// Number of times that types were removed. See [`fetch_types`].
    removal_count: u64,
}

/// The result of checking a batch for field type conflicts.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct TypeCheck {
    /// Whether each row layout's rows are rejected, indexed by layout position. Empty if there is no
    /// conflict.
    pub rejected_layouts: Vec<bool>,
    /// The conflict in the first rejected row.
    pub conflict: Option<FieldTypeConflict>,
    /// The index of the first rejected row, and the number of rejected rows.
    pub first_rejected_row: u32,
    pub rejected_rows: u32,
}

impl FieldTypes {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    pub(crate) fn contains_group(&self, group: ShardGroupId) -> bool {
        self.groups.contains_key(&group)
    }

    pub fn field_type(&self, group: ShardGroupId, measurement: &[u8], field: &[u8]) -> Option<FieldType> {
        self.groups.get(&group)?.get(measurement)?.get(field).copied()
    }

    /// Returns the fields of a measurement and their types, unsorted.
    pub(crate) fn fields(&self, group: ShardGroupId, measurement: &[u8]) -> Option<&MeasurementFields> {
        self.groups.get(&group)?.get(measurement)
    }

    /// Returns the fields of a batch that are not cached, in batch order. The caller must request their types
    /// from the field type authority.
    pub fn unknown_fields<'a>(&self, group: ShardGroupId, batch: &'a Batch) -> UnknownFields<'a> {
        let group = self.groups.get(&group);
        let mut unknown = Vec::new();
        let mut seen: HashSet<(&[u8], &[u8])> = HashSet::new();
        for at in 0..batch.layout_count() as u32 {
            let layout = batch.layout(at);
            let cached_fields = group.and_then(|group| group.get(layout.measurement()));
            for (field_type, name) in layout.fields() {
                if cached_fields.is_some_and(|cached_fields| cached_fields.contains_key(name)) {
                    continue;
                }
                if seen.insert((layout.measurement(), name)) {
                    unknown.push((layout.measurement(), name, field_type));
                }
            }
        }
        UnknownFields(unknown.into_iter())
    }

    /// Returns a copy that has only the types of `group`.
    pub(crate) fn of_group(&self, group: ShardGroupId) -> Self {
        Self {
            groups: self.groups.get(&group).map(|it| (group, it.clone())).into_iter().collect(),
            ..Self::new()
        }
    }

    /// Returns all fields of a group, sorted and split into bounded requests.
    pub fn as_requests(&self, group: ShardGroupId) -> impl Iterator<Item = Vec<FieldDefinition>> {
        let mut all = Vec::new();
        for (measurement, fields) in self.groups.get(&group).into_iter().flatten() {
            all.extend(fields.iter().map(|(name, field_type)| (&measurement[..], &name[..], *field_type)));
        }
        all.sort_unstable();
        UnknownFields(all.into_iter())
    }

    /// Caches definitions confirmed by the field type authority.
    pub fn insert(&mut self, group: ShardGroupId, definitions: &[FieldDefinition]) {
        let measurements = self.groups.entry(group).or_default();
        for definition in definitions {
            let fields = measurements.entry_ref(definition.measurement.as_slice()).or_default();
            fields.insert(definition.field.clone(), definition.field_type);
        }
    }

    /// Resolves the types of the `requested` fields. The first type to arrive wins.
    ///
    /// Returns the effective definitions and the subset that is new. Fields beyond the per-measurement limit
    /// are omitted. The caller must make the new definitions durable before inserting them.
    pub fn resolve(
        &self,
        group: ShardGroupId,
        requested: &[FieldDefinition],
    ) -> (Vec<FieldDefinition>, Vec<FieldDefinition>) {
        let mut resolved = Vec::with_capacity(requested.len());
        let mut new: Vec<FieldDefinition> = Vec::new();
        let mut pending: HashMap<&[u8], HashMap<&[u8], FieldType>> = HashMap::new();
        for definition in requested {
            let fields = self.fields(group, &definition.measurement);
            let new_fields = pending.entry(&definition.measurement).or_default();
            let existing = fields
                .and_then(|fields| fields.get(&definition.field))
                .or_else(|| new_fields.get(definition.field.as_slice()))
                .copied();
            if existing.is_none() {
                if fields.map_or(0, HashMap::len) + new_fields.len() >= FIELDS_PER_MEASUREMENT_MAX {
                    continue;
                }
                new_fields.insert(&definition.field, definition.field_type);
                new.push(definition.clone());
            }
            let field_type = existing.unwrap_or(definition.field_type);
            resolved.push(FieldDefinition { field_type, ..definition.clone() });
        }
        (resolved, new)
    }

    /// Finds the rows of a batch that have a type conflict, and describes the first conflict. Rejects nothing
    /// if the batch is already marked as checked.
    pub fn check(&self, group: ShardGroupId, batch: &Batch) -> TypeCheck {
        let mut check = TypeCheck::default();
        if batch.are_types_checked() {
            return check;
        }
        let group = self.groups.get(&group);
        let mut conflicts: Vec<Option<FieldTypeConflict>> = Vec::new();
        for at in 0..batch.layout_count() as u32 {
            let layout = batch.layout(at);
            let cached_fields = group.and_then(|group| group.get(layout.measurement()));
            let Some(cached_fields) = cached_fields else { continue };
            for (input_type, name) in layout.fields() {
                let Some(&existing) = cached_fields.get(name) else { continue };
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

    /// Removes the rows with a type conflict from a batch, and marks the batch as checked.
    pub fn remove_conflicts(&self, group: ShardGroupId, batch: &mut Batch) -> TypeCheck {
        let check = self.check(group, batch);
        if check.rejected_rows > 0 {
            *batch = batch.without_layouts(&check.rejected_layouts);
        }
        batch.mark_types_checked();
        check
    }

    pub(crate) fn remove_fields(&mut self, group: ShardGroupId, measurement: &[u8], fields: &FieldSet) {
        self.removal_count += 1;
        let Some(types) = self.groups.get_mut(&group).and_then(|group| group.get_mut(measurement)) else {
            return;
        };
        for name in fields.names() {
            types.remove(name);
        }
    }

    pub(crate) fn remove_group(&mut self, group: ShardGroupId) {
        self.removal_count += 1;
        self.groups.remove(&group);
    }

    pub(crate) fn remove_measurement(&mut self, group: ShardGroupId, measurement: &[u8]) {
        self.removal_count += 1;
        if let Some(measurements) = self.groups.get_mut(&group) {
            measurements.remove(measurement);
        }
    }
}

/// Calls `fetch` to get types from the field type authority, for insertion into `types`.
///
/// Retries once if a measurement was removed during the call, because the first response may contain one of
/// that measurement's old types. If cached, that type would cause valid writes to be rejected.
pub async fn fetch_types<T, E, F: Future<Output = Result<T, E>>>(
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
    use super::*;
    use crate::model::batch::put_value;
    use crate::model::{BatchBuilder, SeriesKey, Value};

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
        let mut authority = FieldTypes::new();
        let mut cache = FieldTypes::new();
        let batch = batch(&[("v", Value::Float(1.0)), ("w", Value::Boolean(true)), ("v", Value::Integer(1))]);
        let unknown: Vec<_> = cache.unknown_fields(GROUP, &batch).flatten().collect();
        assert_eq!(unknown.len(), 2, "each field is requested once, with its first type");
        let (resolved, new) = authority.resolve(GROUP, &unknown);
        assert_eq!((resolved.len(), new.len()), (2, 2));
        authority.insert(GROUP, &new);
        cache.insert(GROUP, &resolved);
        assert!(cache.unknown_fields(GROUP, &batch).is_empty());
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
        let (resolved, new) = authority.resolve(GROUP, &[late]);
        assert_eq!((resolved[0].field_type, new.len()), (FieldType::Float, 0));
    }

    #[test]
    fn filtered_and_checked_batches_have_no_conflicts() {
        let mut types = FieldTypes::new();
        let (float, text) = (Value::Float(1.0), Value::String(b"x".to_vec()));
        let mixed = batch(&[("v", float.clone()), ("v", text), ("w", float)]);
        types.insert(GROUP, &types.unknown_fields(GROUP, &mixed).next().unwrap());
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
        let authority = FieldTypes::new();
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
        let (resolved, new) = authority.resolve(GROUP, &requested);
        let types: Vec<FieldType> = resolved.iter().map(|definition| definition.field_type).collect();
        assert_eq!(types, [FieldType::Float, FieldType::Integer, FieldType::Float, FieldType::Boolean]);
        assert_eq!(new, [requested[0].clone(), requested[1].clone(), requested[3].clone()]);
    }

    #[test]
    fn fetch_is_retried_once_if_a_measurement_is_removed() {
        for (drops, expected) in [(false, 1), (true, 2)] {
            let (types, calls) = (RefCell::new(FieldTypes::new()), std::cell::Cell::new(0));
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
        let mut types = FieldTypes::new();
        let float = batch(&[("v", Value::Float(1.0))]);
        types.insert(GROUP, &types.unknown_fields(GROUP, &float).next().unwrap());
        let integer = batch(&[("v", Value::Integer(1))]);
        assert_eq!(types.check(GROUP, &integer).rejected_rows, 1);
        types.remove_measurement(GROUP, b"m");
        assert!(types.fields(GROUP, b"m").is_none());
        assert_eq!(types.check(GROUP, &integer).rejected_rows, 0);
        types.insert(GROUP, &types.unknown_fields(GROUP, &integer).next().unwrap());
        assert_eq!(types.field_type(GROUP, b"m", b"v"), Some(FieldType::Integer));
    }
}
