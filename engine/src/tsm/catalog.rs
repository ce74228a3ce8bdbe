//! A *catalog* is the form in which queries use a file's schema: its measurements, tag keys and fields, still
//! encoded (see `schema.rs`), with an index by name. It has no file offsets, so files can share one.

use std::hash::BuildHasher;

use hashbrown::{DefaultHashBuilder, HashTable};
use tidemark_model::FieldType;
use tidemark_model::varint::take_prefixed;

use super::schema::FieldId;
use super::tag_key::{KEY_PREFIX_BYTES, key_prefix};
use crate::codec::DecodeError;
use crate::codec::varint::{take_byte, take_bytes, take_count, take_length};
use crate::data::versions::is_version_column;

/// The size of an excerpt. Those of a year's daily files take about 1 MiB.
const EXCERPT_BYTES: usize = 3 << 10;

#[derive(Default)]
pub(crate) struct Catalog {
    bytes: Vec<u8>,
    /// Sorted by name.
    measurements: Vec<MeasurementRecord>,
    /// Sorted by measurement, then by ID.
    fields: Vec<FieldRecord>,
}

/// A field with its type, or a tag key.
pub(crate) type SchemaName<'a> = (&'a [u8], Option<FieldType>);

/// A range of `Catalog::bytes`.
type Span = (u32, u32);

struct MeasurementRecord {
    id: u32,
    name: Span,
    /// The length-prefixed keys.
    tag_keys: Span,
}

struct FieldRecord {
    measurement: u32,
    id: FieldId,
    field_type: FieldType,
    name: Span,
}

impl Catalog {
    /// Decodes a schema section up to the directory of tag pages, and advances `bytes` to it.
    pub(super) fn take(bytes: &mut &[u8]) -> Result<Self, DecodeError> {
        let section = *bytes;
        let offset = |rest: &[u8]| (section.len() - rest.len()) as u32;
        let take_name = |bytes: &mut &[u8]| -> Result<Span, DecodeError> {
            let length = take_length(bytes)?;
            take_bytes(bytes, length)?;
            Ok((offset(bytes) - length as u32, offset(bytes)))
        };
        let (mut measurements, mut fields) = (Vec::new(), Vec::new());
        for id in 0..take_length(bytes)? as u32 {
            let name = take_name(bytes)?;
            let count = take_length(bytes)?;
            let start = offset(bytes);
            for _ in 0..count {
                take_name(bytes)?;
            }
            measurements.push(MeasurementRecord { id, name, tag_keys: (start, offset(bytes)) });
        }
        for id in 0..take_length(bytes)? as u32 {
            let measurement = take_count(bytes, measurements.len().saturating_sub(1))? as u32;
            let field_type = FieldType::from_byte(take_byte(bytes)?).ok_or(DecodeError("invalid schema"))?;
            fields.push(FieldRecord { measurement, id: FieldId(id), field_type, name: take_name(bytes)? });
        }
        // The records are nearly in order, so the stable sorts take linear time.
        measurements.sort_by_key(|record| &section[record.name.0 as usize..record.name.1 as usize]);
        Ok(Self { bytes: section[..offset(bytes) as usize].to_vec(), measurements, fields }.finish())
    }

    fn finish(mut self) -> Self {
        self.fields.sort_by_key(|field| field.measurement);
        self.bytes.shrink_to_fit();
        self.measurements.shrink_to_fit();
        self.fields.shrink_to_fit();
        self
    }

    /// Returns the encoded form, which determines all names and IDs.
    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes.len() + size_of_val(self.measurements.as_slice()) + size_of_val(self.fields.as_slice())
    }

    /// Returns the measurement names in sorted order.
    pub(crate) fn names(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.measurements.iter().map(|record| self.text(record.name))
    }

    /// Returns the names that start with one of `prefixes`, in their order.
    pub(crate) fn names_with<'a>(&'a self, prefixes: &'a [Vec<u8>]) -> impl Iterator<Item = &'a [u8]> {
        prefixes.iter().flat_map(|prefix| {
            let names = self.records_from(prefix).iter().map(|record| self.text(record.name));
            names.take_while(|name| name.starts_with(prefix))
        })
    }

    fn text(&self, (start, end): Span) -> &[u8] {
        &self.bytes[start as usize..end as usize]
    }

    fn push_text(&mut self, text: &[u8]) -> Span {
        self.bytes.extend_from_slice(text);
        ((self.bytes.len() - text.len()) as u32, self.bytes.len() as u32)
    }

    /// Returns the measurements whose names are at least `name`.
    fn records_from(&self, name: &[u8]) -> &[MeasurementRecord] {
        &self.measurements[self.measurements.partition_point(|record| self.text(record.name) < name)..]
    }

    fn fields_of(&self, measurement: u32) -> &[FieldRecord] {
        let rest = &self.fields[self.fields.partition_point(|field| field.measurement < measurement)..];
        &rest[..rest.iter().take_while(|field| field.measurement == measurement).count()]
    }

    fn find(&self, name: &[u8]) -> Option<&MeasurementRecord> {
        self.records_from(name).first().filter(|record| self.text(record.name) == name)
    }

    /// Returns the tag keys and fields of a measurement.
    pub(crate) fn schema_names(&self, name: &[u8]) -> impl Iterator<Item = SchemaName<'_>> {
        let record = self.find(name);
        let (mut keys, fields) =
            record.map(|it| (self.text(it.tag_keys), self.fields_of(it.id))).unwrap_or_default();
        let fields = fields.iter().map(|field| (self.text(field.name), Some(field.field_type)));
        std::iter::from_fn(move || Some((take_prefixed(&mut keys)?, None)))
            .chain(fields.filter(|(name, _)| !is_version_column(name)))
    }

    pub(super) fn measurement(&self, name: &[u8]) -> FileMeasurement {
        let Some(record) = self.find(name) else {
            return FileMeasurement::new(name, None, &[], Box::default());
        };
        let columns = self.fields_of(record.id).iter().map(|field| FileColumn {
            id: field.id,
            field_type: field.field_type,
            name: self.text(field.name).to_vec(),
        });
        FileMeasurement::new(name, Some(record.id), self.text(record.tag_keys), columns.collect())
    }

    /// Copies the first measurements whose names are at least `from`.
    pub(super) fn excerpt(&self, from: &[u8]) -> CatalogExcerpt {
        let (mut catalog, mut records) = (Self::default(), self.records_from(from).iter());
        while catalog.memory_bytes() < EXCERPT_BYTES
            && let Some(record) = records.next()
        {
            let name = catalog.push_text(self.text(record.name));
            let tag_keys = catalog.push_text(self.text(record.tag_keys));
            catalog.measurements.push(MeasurementRecord { id: record.id, name, tag_keys });
            for field in self.fields_of(record.id) {
                let name = catalog.push_text(self.text(field.name));
                catalog.fields.push(FieldRecord { name, ..*field });
            }
        }
        let from = catalog.push_text(from);
        let until = records.next().map(|record| catalog.push_text(self.text(record.name)));
        CatalogExcerpt { catalog: catalog.finish(), from, until }
    }
}

/// The part of a catalog for a range of names. It serves a query that reads one measurement after another
/// from more files than the cache has room for.
pub(super) struct CatalogExcerpt {
    catalog: Catalog,
    from: Span,
    until: Option<Span>,
}

impl CatalogExcerpt {
    /// Returns `None` if the name is outside the range.
    pub(super) fn measurement(&self, name: &[u8]) -> Option<FileMeasurement> {
        let Self { catalog, from, until } = self;
        let is_covered = catalog.text(*from) <= name && until.is_none_or(|until| name < catalog.text(until));
        is_covered.then(|| catalog.measurement(name))
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.catalog.memory_bytes()
    }
}

/// What a catalog lists for one measurement name.
#[derive(Debug)]
pub struct FileMeasurement {
    pub(crate) name: Box<[u8]>,
    /// `None` if the file does not have the measurement.
    id: Option<u32>,
    /// The length-prefixed keys, in the order of their IDs.
    tag_keys: Box<[u8]>,
    /// The fields and version columns, sorted by ID.
    pub(crate) columns: Box<[FileColumn]>,
    /// Indexes into `columns`.
    by_name: HashTable<u32>,
    hasher: DefaultHashBuilder,
    pub(crate) memory_bytes: usize,
}

#[derive(Debug, Clone)]
pub(crate) struct FileColumn {
    pub id: FieldId,
    pub field_type: FieldType,
    pub name: Vec<u8>,
}

impl FileMeasurement {
    fn new(name: &[u8], id: Option<u32>, tag_keys: &[u8], columns: Box<[FileColumn]>) -> Self {
        let (mut by_name, hasher) = (HashTable::with_capacity(columns.len()), DefaultHashBuilder::default());
        let hash = |at: &u32| hasher.hash_one(columns[*at as usize].name.as_slice());
        for at in 0..columns.len() as u32 {
            by_name.insert_unique(hash(&at), at, hash);
        }
        let column_bytes: usize = columns.iter().map(|column| size_of_val(column) + column.name.len()).sum();
        let memory_bytes =
            size_of::<Self>() + name.len() + tag_keys.len() + column_bytes + by_name.allocation_size();
        Self { name: name.into(), id, tag_keys: tag_keys.into(), columns, by_name, hasher, memory_bytes }
    }

    pub(crate) fn exists(&self) -> bool {
        self.id.is_some()
    }

    /// Returns a copy that has only the columns with these names.
    pub(crate) fn with_only(&self, names: &[Vec<u8>]) -> Self {
        let ids = self.sorted_ids(names);
        let columns = ids.iter().filter_map(|id| self.column(*id)).cloned().collect();
        Self::new(&self.name, self.id, &self.tag_keys, columns)
    }

    /// Returns the IDs of a field, which has one for each of its types.
    #[inline]
    pub(crate) fn ids(&self, name: &[u8]) -> impl Iterator<Item = FieldId> {
        let candidates = self.by_name.iter_hash(self.hasher.hash_one(name));
        let columns = candidates.map(|at| &self.columns[*at as usize]);
        columns.filter(move |column| column.name == name).map(|column| column.id)
    }

    pub(crate) fn sorted_ids(&self, names: &[Vec<u8>]) -> Vec<FieldId> {
        let mut ids = Vec::with_capacity(names.len().min(self.columns.len()));
        names.iter().for_each(|name| ids.extend(self.ids(name)));
        ids.sort_unstable();
        ids.dedup();
        ids
    }

    #[inline]
    pub(crate) fn column(&self, id: FieldId) -> Option<&FileColumn> {
        // The IDs of a measurement are usually consecutive.
        let guess = self.columns.get(id.0.wrapping_sub(self.columns.first()?.id.0) as usize);
        let search = || self.columns.get(self.columns.binary_search_by_key(&id, |column| column.id).ok()?);
        guess.filter(|column| column.id == id).or_else(search)
    }

    /// Returns the columns that are not version columns.
    pub(crate) fn fields(&self) -> impl Iterator<Item = &FileColumn> {
        self.columns.iter().filter(|column| !is_version_column(&column.name))
    }

    pub(crate) fn tag_keys(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &*self.tag_keys;
        std::iter::from_fn(move || take_prefixed(&mut rest))
    }

    /// Returns the key under which the tag pages list all series.
    pub(super) fn all_series_key(&self) -> Option<[u8; KEY_PREFIX_BYTES]> {
        Some(key_prefix(self.id?, None))
    }

    /// Returns the prefix that all values of a tag key have in the tag pages.
    pub(super) fn tag_prefix(&self, key: &[u8]) -> Option<[u8; KEY_PREFIX_BYTES]> {
        let at = self.tag_keys().position(|other| other == key)?;
        Some(key_prefix(self.id?, Some(at as u16)))
    }
}
