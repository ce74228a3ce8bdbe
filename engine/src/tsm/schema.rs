//! The schema section lists a file's measurements, tag keys and fields, and locates its tag pages (the pages
//! of the inverted tag index). Queries use it in a more compact form; see `catalog.rs`.
//!
//! ```text
//! varint measurement count · each: varint length, name · varint tag key count · each: varint length, name
//! varint field count       · each: varint measurement · u8 type · varint length, name
//! varint tag page count    · each: varint shared prefix length · varint suffix length
//!                                  · suffix of first key · u64 offset · u32 length · u32 crc32c
//! ```
//! Fields are listed in order of first use, and a field's ID is its index in the list. Each field name is
//! therefore stored only once.

use std::cell::OnceCell;

use hashbrown::HashMap;
use tidemark_memory::Reservation;
use tidemark_model::FieldType;
use tidemark_model::varint::put_prefixed;

use super::key_compression::{put_key, take_key};
use super::tag_key::TagIndexKey;
use crate::codec::DecodeError;
use crate::codec::varint::{put_varint, take_byte, take_bytes, take_count, take_length, take_u32, take_u64};
use crate::data::versions::is_version_column;
use crate::index::fields::FieldDefinition;

const MALFORMED: DecodeError = DecodeError("invalid schema");

/// Identifies a field (measurement, name and type) within one file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FieldId(pub u32);

/// One measurement of a file.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MeasurementEntry {
    pub name: Vec<u8>,
    /// In order of first use. Tag pages identify a key by its index plus 1.
    pub tag_keys: Vec<Vec<u8>>,
}

/// One field of one measurement of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FieldEntry {
    /// Index into [`Schema::measurements`].
    pub measurement: u32,
    pub name: Vec<u8>,
    pub field_type: FieldType,
}

/// The directory entry of a tag page. See `tags.rs` for the page format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TagPageEntry {
    pub first_key: Vec<u8>,
    pub offset: u64,
    pub length: u32,
    pub crc: u32,
}

#[derive(Debug, Default)]
pub struct Schema {
    pub measurements: Vec<MeasurementEntry>,
    pub fields: Vec<FieldEntry>,
    pub tag_pages: Vec<TagPageEntry>,
    /// Maps each measurement name to its index in `measurements`.
    by_name: HashMap<Vec<u8>, u32>,
    /// Field IDs sorted by measurement. Built on first use, which must come after all fields have been added.
    by_measurement: OnceCell<Vec<u32>>,
    pub(super) charge: Option<Reservation>,
}

impl Schema {
    /// Returns the memory usage in bytes. Takes time proportional to the number of names.
    pub(crate) fn memory_bytes(&self) -> usize {
        let measurements = self.measurements.iter().map(|MeasurementEntry { name, tag_keys }| {
            let key_bytes: usize = tag_keys.iter().map(Vec::len).sum();
            2 * name.len() + tag_keys.capacity() * size_of::<Vec<u8>>() + key_bytes
        });
        let names: usize = measurements.chain(self.fields.iter().map(|field| field.name.len())).sum();
        names + self.table_bytes() + tag_pages_bytes(&self.tag_pages)
    }

    /// Returns the memory usage of the lists of measurements and fields, without their names.
    pub(super) fn table_bytes(&self) -> usize {
        self.measurements.capacity() * size_of::<MeasurementEntry>()
            + self.fields.capacity() * size_of::<FieldEntry>()
            + self.by_name.allocation_size()
    }

    /// Returns the fields, without the version columns.
    pub fn field_definitions(&self) -> Vec<FieldDefinition> {
        let fields = self.fields.iter().filter(|field| !is_version_column(&field.name));
        let definitions = fields.map(|field| FieldDefinition {
            measurement: self.measurements[field.measurement as usize].name.clone(),
            field: field.name.clone(),
            field_type: field.field_type,
        });
        definitions.collect()
    }

    /// Creates a schema with the same measurements, tag keys and IDs as `other`, but no fields or tag pages.
    pub(crate) fn with_measurements_of(other: &Self) -> Self {
        let (measurements, by_name) = (other.measurements.clone(), other.by_name.clone());
        Self { measurements, by_name, ..Self::default() }
    }

    /// Returns the ID of a measurement, adding it if it is new.
    pub(crate) fn add_measurement(&mut self, name: &[u8]) -> u32 {
        if let Some(&id) = self.by_name.get(name) {
            return id;
        }
        let id = self.measurements.len() as u32;
        self.measurements.push(MeasurementEntry { name: name.to_vec(), tag_keys: Vec::new() });
        self.by_name.insert(name.to_vec(), id);
        id
    }

    pub(crate) fn measurement_id(&self, name: &[u8]) -> Option<u32> {
        self.by_name.get(name).copied()
    }

    /// Returns whether the schema contains the measurement and tag key that `key` refers to.
    pub(crate) fn contains(&self, key: &TagIndexKey<'_>) -> bool {
        let entry = self.measurements.get(key.measurement as usize);
        entry.is_some_and(|entry| key.tag_key.is_none_or(|at| usize::from(at) < entry.tag_keys.len()))
    }

    /// Returns the measurement names in sorted order.
    pub fn measurement_names(&self) -> Vec<&[u8]> {
        let mut names: Vec<&[u8]> = self.measurements.iter().map(|entry| entry.name.as_slice()).collect();
        names.sort_unstable();
        names
    }

    /// Returns a measurement's fields and their IDs, sorted by name and then type.
    pub fn fields_of(&self, measurement: &[u8]) -> Vec<(FieldId, &[u8], FieldType)> {
        let mut columns = self.columns_of(measurement);
        columns.retain(|(_, name, _)| !is_version_column(name));
        columns
    }

    /// Returns a measurement's fields like [`Self::fields_of`], but includes the hidden columns that store
    /// each row's write version.
    pub(crate) fn columns_of(&self, measurement: &[u8]) -> Vec<(FieldId, &[u8], FieldType)> {
        let Some(id) = self.measurement_id(measurement) else { return Vec::new() };
        let measurement_of = |at: &u32| self.fields[*at as usize].measurement;
        let sorted_ids = self.by_measurement.get_or_init(|| {
            let mut sorted_ids: Vec<u32> = (0..self.fields.len() as u32).collect();
            sorted_ids.sort_by_key(measurement_of);
            sorted_ids
        });
        let start = sorted_ids.partition_point(|at| measurement_of(at) < id);
        let matching = sorted_ids[start..].iter().take_while(|at| measurement_of(at) == id);
        let mut fields: Vec<_> = matching
            .map(|&at| {
                let field = &self.fields[at as usize];
                (FieldId(at), field.name.as_slice(), field.field_type)
            })
            .collect();
        fields.sort_unstable_by(|a, b| (a.1, a.2).cmp(&(b.1, b.2)));
        fields
    }

    /// Returns a measurement's tag keys in sorted order.
    pub fn tag_keys_of(&self, measurement: &[u8]) -> Vec<&[u8]> {
        let Some(id) = self.measurement_id(measurement) else { return Vec::new() };
        let mut keys: Vec<&[u8]> =
            self.measurements[id as usize].tag_keys.iter().map(Vec::as_slice).collect();
        keys.sort_unstable();
        keys
    }

    pub fn field(&self, field: FieldId) -> Option<&FieldEntry> {
        self.fields.get(field.0 as usize)
    }

    pub fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.measurements.len() as u64);
        for measurement in &self.measurements {
            put_prefixed(out, &measurement.name);
            put_varint(out, measurement.tag_keys.len() as u64);
            measurement.tag_keys.iter().for_each(|key| put_prefixed(out, key));
        }
        put_varint(out, self.fields.len() as u64);
        for field in &self.fields {
            put_varint(out, u64::from(field.measurement));
            out.push(field.field_type as u8);
            put_prefixed(out, &field.name);
        }
        put_varint(out, self.tag_pages.len() as u64);
        let mut previous: &[u8] = &[];
        for page in &self.tag_pages {
            put_key(out, previous, &page.first_key);
            out.extend_from_slice(&page.offset.to_le_bytes());
            out.extend_from_slice(&page.length.to_le_bytes());
            out.extend_from_slice(&page.crc.to_le_bytes());
            previous = &page.first_key;
        }
    }

    /// Decodes the schema section. All tag pages must end at or before file offset `limit`.
    pub fn take(mut bytes: &[u8], limit: u64) -> Result<Self, DecodeError> {
        let bytes = &mut bytes;
        let take_name = |bytes: &mut &[u8]| -> Result<Vec<u8>, DecodeError> {
            let length = take_length(bytes)?;
            Ok(take_bytes(bytes, length)?.to_vec())
        };
        let mut schema = Self::default();
        for id in 0..take_length(bytes)? {
            let name = take_name(bytes)?;
            let mut tag_keys = Vec::new();
            for _ in 0..take_length(bytes)? {
                tag_keys.push(take_name(bytes)?);
            }
            schema.by_name.insert(name.clone(), id as u32);
            schema.measurements.push(MeasurementEntry { name, tag_keys });
        }
        for _ in 0..take_length(bytes)? {
            let measurement = take_count(bytes, schema.measurements.len().saturating_sub(1))? as u32;
            let field_type = FieldType::from_byte(take_byte(bytes)?).ok_or(MALFORMED)?;
            schema.fields.push(FieldEntry { measurement, field_type, name: take_name(bytes)? });
        }
        schema.tag_pages = take_tag_pages(bytes, limit)?;
        Ok(schema)
    }
}

/// Returns the memory usage of a directory of tag pages.
pub(super) fn tag_pages_bytes(pages: &[TagPageEntry]) -> usize {
    pages.iter().map(|page| size_of_val(page) + page.first_key.len()).sum()
}

/// Decodes the end of the schema section. All tag pages must end at or before file offset `limit`.
pub(super) fn take_tag_pages(mut bytes: &[u8], limit: u64) -> Result<Vec<TagPageEntry>, DecodeError> {
    let (bytes, mut key, mut pages) = (&mut bytes, Vec::new(), Vec::new());
    for _ in 0..take_length(bytes)? {
        take_key(bytes, &mut key)?;
        let (offset, length, crc) = (take_u64(bytes)?, take_u32(bytes)?, take_u32(bytes)?);
        if offset.checked_add(u64::from(length)).is_none_or(|end| end > limit) {
            return Err(MALFORMED);
        }
        pages.push(TagPageEntry { first_key: key.clone(), offset, length, crc });
    }
    pages.shrink_to_fit();
    if bytes.is_empty() { Ok(pages) } else { Err(MALFORMED) }
}
