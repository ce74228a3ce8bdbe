//! The field types of one shard group, and the memory that they use.

use hashbrown::HashMap;
use tidemark_model::FieldType;

use crate::data::FieldSet;
use crate::limits::{FIELD_REQUEST_BYTES_MAX, FIELD_REQUEST_FIELDS_MAX};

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
pub struct UnknownFields<'a>(pub(super) std::vec::IntoIter<(&'a [u8], &'a [u8], FieldType)>);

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

#[derive(Debug, Clone, Copy)]
pub(super) struct KnownType {
    pub field_type: FieldType,
    /// False if the type was only received from another core or node, so that an eviction may lose it.
    pub is_journaled: bool,
}

/// Maps the field names of a measurement to their types.
pub(super) type MeasurementFields = HashMap<Box<[u8]>, KnownType>;

/// Some or all field types of a shard group.
#[derive(Debug, Default, Clone)]
pub struct GroupTypes {
    measurements: HashMap<Box<[u8]>, MeasurementFields>,
    /// The size of all names and field tables.
    nested_bytes: usize,
}

/// Returns a name's size after rounding by the allocator.
fn name_bytes(name: &[u8]) -> usize {
    name.len().next_multiple_of(16)
}

impl GroupTypes {
    pub(super) fn bytes(&self) -> usize {
        self.measurements.allocation_size() + self.nested_bytes
    }

    #[inline]
    pub(super) fn get(&self, measurement: &[u8]) -> Option<&MeasurementFields> {
        self.measurements.get(measurement)
    }

    fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8], FieldType)> {
        self.measurements.iter().flat_map(|(measurement, fields)| {
            fields.iter().map(move |(name, known)| (&**measurement, &**name, known.field_type))
        })
    }

    /// Returns all fields, sorted and split into bounded requests.
    pub fn as_requests(&self) -> impl Iterator<Item = Vec<FieldDefinition>> {
        let mut all = Vec::from_iter(self.iter());
        all.sort_unstable();
        UnknownFields(all.into_iter())
    }

    pub(super) fn insert(&mut self, measurement: &[u8], field: &[u8], new: KnownType) {
        let fields = self.measurements.entry(measurement.into()).or_insert_with(|| {
            self.nested_bytes += name_bytes(measurement);
            MeasurementFields::new()
        });
        match fields.get_mut(field) {
            Some(known) if known.field_type == new.field_type => known.is_journaled |= new.is_journaled,
            Some(known) => *known = new,
            None => {
                self.nested_bytes -= fields.allocation_size();
                fields.insert(field.into(), new);
                self.nested_bytes += fields.allocation_size() + name_bytes(field);
            }
        }
    }

    /// Adds the fields that only `cached` has.
    pub(super) fn fill_from(&mut self, cached: &Self) {
        for (measurement, field, field_type) in cached.iter() {
            if !self.get(measurement).is_some_and(|fields| fields.contains_key(field)) {
                self.insert(measurement, field, KnownType { field_type, is_journaled: false });
            }
        }
    }

    pub(super) fn remove_fields(&mut self, measurement: &[u8], names: &FieldSet) {
        let Some(fields) = self.measurements.get_mut(measurement) else { return };
        for name in names.names() {
            self.nested_bytes -= fields.remove(name.as_slice()).map_or(0, |_| name_bytes(name));
        }
        self.nested_bytes -= fields.allocation_size();
        fields.shrink_to_fit();
        self.nested_bytes += fields.allocation_size();
    }

    pub(super) fn remove_measurement(&mut self, measurement: &[u8]) {
        let Some(fields) = self.measurements.remove(measurement) else { return };
        let names: usize = fields.keys().map(|name| name_bytes(name)).sum();
        self.nested_bytes -= name_bytes(measurement) + fields.allocation_size() + names;
        self.measurements.shrink_to(2 * self.measurements.len());
    }
}
