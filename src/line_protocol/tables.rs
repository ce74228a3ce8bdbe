//! A cache of the series and row layouts seen in recent bodies, with IDs assigned in order of appearance.
//!
//! Series are looked up by raw key (the key exactly as sent), because clients repeat those bytes. A raw key
//! that is already canonical is stored once in the arena. For any other, the canonical form is stored too,
//! and all raw keys of a series map to the same series ID. If the cache is too large at the start of a body,
//! it is cleared.
//!
//! A row layout is a measurement plus the names and types of a line's fields, in order.

use hashbrown::HashTable;
use tidemark_model::{FieldType, series_key};

use super::pattern::{FieldPattern, RowLayoutPattern};
use super::reuse_sampler::ReuseSampler;

/// A distinct combination of a measurement and an ordered list of field names and types.
#[derive(Debug, Clone)]
pub struct RowLayout {
    /// The zero-based row layout ID.
    pub id: u32,
    /// The unescaped measurement name.
    pub measurement: Vec<u8>,
    pub(super) measurement_id: u32,
    /// The bytes that uniquely identify this row layout. See [`start_signature`].
    pub(super) signature: Vec<u8>,
    /// Type and unescaped name of each field.
    pub fields: Vec<(FieldType, Vec<u8>)>,
    /// The fast path's matcher, or `None` if the fast path cannot match this row layout.
    pub(super) pattern: Option<RowLayoutPattern>,
}

impl RowLayout {
    /// Returns the field types and names in the form that a batch expects.
    #[inline]
    pub fn field_refs(&self) -> impl ExactSizeIterator<Item = (FieldType, &[u8])> {
        self.fields.iter().map(|(field_type, name)| (*field_type, name.as_slice()))
    }

    /// Builds a row layout from a signature, without a fast path pattern.
    pub(super) fn from_signature(measurement: &[u8], measurement_id: u32, signature: &[u8]) -> Self {
        let (measurement, fields) = (measurement.to_vec(), decode_signature_fields(signature));
        Self { id: 0, measurement, measurement_id, signature: Vec::new(), fields, pattern: None }
    }
}

/// A byte range in the arena.
#[derive(Debug, Clone, Copy)]
struct Span {
    at: u32,
    length: u32,
}

/// A series key exactly as a client sent it.
#[derive(Debug, Clone, Copy)]
struct RawKey {
    hash: u64,
    raw: Span,
    series: u32,
    /// See [`ParseCache::is_predictable`].
    is_predictable: bool,
}

/// A cached series.
#[derive(Debug, Clone, Copy)]
pub(super) struct Series {
    /// The hash of the canonical key, which selects the shard.
    pub hash: u64,
    key: Span,
    pub measurement_id: u32,
}

/// The prediction for a raw key, based on the last time it was seen.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Prediction {
    /// The ID of the raw key on the following line, plus 1, or 0 if unknown.
    pub next: u32,
    /// The ID of its last row layout, plus 1, or 0 if unknown.
    pub layout: u32,
}

/// Interns raw keys, series, measurements and row layouts.
#[derive(Debug, Default)]
pub(super) struct ParseCache {
    raw_keys: Vec<RawKey>,
    /// Indexed by raw key ID.
    pub predictions: Vec<Prediction>,
    by_raw: HashTable<u32>,
    series: Vec<Series>,
    /// The bytes of all raw and canonical keys, concatenated.
    arena: Vec<u8>,
    measurements: Vec<Vec<u8>>,
    /// The total length of `measurements`.
    measurement_bytes: usize,
    by_measurement: HashTable<u32>,
    layouts: Vec<RowLayout>,
    by_layout: HashTable<u32>,
    /// The memory that the entries of `measurements` and `layouts` own.
    names_bytes: usize,
    /// Key lookup hits and misses since the cache last outgrew its size limit.
    hits: u32,
    misses: u32,
    /// Set while series are uncached, to detect when they start to repeat.
    reuse_sampler: Option<Box<ReuseSampler>>,
    /// The latest new key that is not valid UTF-8, for logging.
    pub non_utf8_key: Option<String>,
}

/// The cache is cleared at the start of a body if it exceeds this size. That fits a few tens of thousands of
/// series, and bounds memory use for clients that never repeat a series.
const CACHE_BYTES_MAX: usize = 4 << 20;
/// Series caching is disabled if the cache fills up with more than this many misses per hit.
pub(super) const MISSES_PER_HIT_MAX: u32 = 4;
/// The cache is also cleared if it holds more row layouts than this.
const CACHED_LAYOUTS_MAX: usize = 1_024;

impl ParseCache {
    /// Prepares for a new body. If this clears the cache, IDs restart at 0.
    pub(crate) fn begin_body(&mut self) {
        let bytes = self.bytes();
        if self.reuse_sampler.as_deref_mut().is_some_and(ReuseSampler::detect_reuse) {
            self.reuse_sampler = None;
        }
        if bytes > CACHE_BYTES_MAX {
            if self.hits < self.misses / MISSES_PER_HIT_MAX {
                self.disable_series_cache();
            }
            (self.hits, self.misses) = (0, 0);
        }
        if bytes > 4 * CACHE_BYTES_MAX {
            // Release the memory that an unusually large body allocated.
            *self = Self { reuse_sampler: self.reuse_sampler.take(), ..Self::default() };
        } else if bytes > CACHE_BYTES_MAX || self.layouts.len() > CACHED_LAYOUTS_MAX {
            self.raw_keys.clear();
            self.predictions.clear();
            self.by_raw.clear();
            self.series.clear();
            self.arena.clear();
            self.measurements.clear();
            self.measurement_bytes = 0;
            self.by_measurement.clear();
            self.layouts.clear();
            self.by_layout.clear();
            self.names_bytes = 0;
        }
    }

    pub(crate) fn reserve_key_bytes(&mut self, bytes: usize) {
        self.arena.reserve_exact(bytes);
    }

    /// Stops caching series until enough of them repeat.
    pub(crate) fn disable_series_cache(&mut self) {
        self.reuse_sampler = Some(Box::default());
    }

    /// Returns true while series are not being cached.
    #[inline]
    pub(crate) fn is_series_cache_disabled(&self) -> bool {
        self.reuse_sampler.is_some()
    }

    /// Passes the series hash of a line to the reuse sampler. Does nothing while the series cache is enabled.
    #[inline]
    pub(crate) fn record_uncached(&mut self, hash: u64) {
        if let Some(sampler) = &mut self.reuse_sampler {
            sampler.record(hash);
        }
    }

    #[inline]
    pub(crate) fn record_hit(&mut self) {
        self.hits = self.hits.wrapping_add(1);
    }

    #[inline]
    pub(crate) fn record_miss(&mut self) {
        self.misses = self.misses.wrapping_add(1);
    }

    /// Returns the memory in use, including spare capacity.
    pub(crate) fn allocated_bytes(&self) -> usize {
        /// An entry's share of its hash table.
        const SLOT_BYTES: usize = 10;
        self.arena.capacity()
            + self.names_bytes
            + self.raw_keys.capacity()
                * (size_of::<RawKey>() + size_of::<Prediction>() + size_of::<Series>() + SLOT_BYTES)
            + self.measurements.capacity() * (size_of::<Vec<u8>>() + SLOT_BYTES)
            + self.layouts.capacity() * (size_of::<RowLayout>() + 2 * SLOT_BYTES)
    }

    /// Returns the approximate memory usage, excluding row layouts.
    fn bytes(&self) -> usize {
        self.arena.len()
            + self.raw_keys.len() * (size_of::<RawKey>() + size_of::<Prediction>() + size_of::<Series>() + 8)
            + self.measurement_bytes
            + 32 * self.measurements.len()
    }

    #[inline]
    fn span(&self, span: Span) -> &[u8] {
        &self.arena[span.at as usize..span.at as usize + span.length as usize]
    }

    fn store(&mut self, bytes: &[u8]) -> Span {
        let span = Span { at: self.arena.len() as u32, length: bytes.len() as u32 };
        self.arena.extend_from_slice(bytes);
        span
    }

    /// Returns the bytes of a raw key.
    #[inline]
    pub(crate) fn raw(&self, raw_key_id: u32) -> &[u8] {
        self.span(self.raw_keys[raw_key_id as usize].raw)
    }

    /// Returns true if the fast path may recognize this raw key by checking that a line starts with it and a
    /// space. That is unsafe for a key with consecutive backslashes, because the scans for the end of the
    /// line and the end of the key interpret them differently.
    #[inline]
    pub(crate) fn is_predictable(&self, raw_key_id: u32) -> bool {
        self.raw_keys[raw_key_id as usize].is_predictable
    }

    #[inline]
    pub(crate) fn series_id(&self, raw_key_id: u32) -> u32 {
        self.raw_keys[raw_key_id as usize].series
    }

    #[inline]
    pub(crate) fn series(&self, series: u32) -> &Series {
        &self.series[series as usize]
    }

    /// Returns the canonical key of a series.
    #[inline]
    pub(crate) fn key(&self, series: u32) -> &[u8] {
        self.span(self.series[series as usize].key)
    }

    #[inline]
    pub(crate) fn layout(&self, layout: u32) -> &RowLayout {
        &self.layouts[layout as usize]
    }

    /// Returns the ID of the raw key `raw`, whose hash is `hash`.
    #[inline]
    pub(crate) fn find(&self, hash: u64, raw: &[u8]) -> Option<u32> {
        self.by_raw
            .find(hash, |&at| {
                let entry = &self.raw_keys[at as usize];
                entry.hash == hash && self.span(entry.raw) == raw
            })
            .copied()
    }

    /// Adds a series whose raw key is canonical, and returns the raw key ID.
    pub(crate) fn add_canonical(&mut self, raw: &[u8], hash: u64, measurement: &[u8]) -> u32 {
        let span = self.store(raw);
        let measurement_id = self.intern_measurement(measurement);
        self.series.push(Series { hash, key: span, measurement_id });
        self.add_raw_key(hash, span, self.series.len() as u32 - 1)
    }

    /// Adds `raw` as an alias for the canonical key `key`, adding the series if it is new. Returns the raw
    /// key ID.
    pub(crate) fn add_alias(&mut self, raw: &[u8], hash: u64, key: &[u8], measurement: &[u8]) -> u32 {
        let key_hash = series_key::hash(key);
        let canonical =
            self.find(key_hash, key).unwrap_or_else(|| self.add_canonical(key, key_hash, measurement));
        let series = self.series_id(canonical);
        let span = self.store(raw);
        self.add_raw_key(hash, span, series)
    }

    fn add_raw_key(&mut self, hash: u64, raw: Span, series: u32) -> u32 {
        let at = self.raw_keys.len() as u32;
        let key = self.span(raw);
        let is_predictable = has_no_double_backslash(key);
        if !key.is_ascii() && std::str::from_utf8(key).is_err() {
            self.non_utf8_key = Some(String::from_utf8_lossy(key).into_owned());
        }
        self.raw_keys.push(RawKey { hash, raw, series, is_predictable });
        self.predictions.push(Prediction::default());
        let raw_keys = &self.raw_keys;
        self.by_raw.insert_unique(hash, at, |&at| raw_keys[at as usize].hash);
        at
    }

    /// Returns the name of the measurement with this ID.
    #[inline]
    pub(crate) fn measurement(&self, id: u32) -> &[u8] {
        &self.measurements[id as usize]
    }

    /// Returns the ID of a measurement, adding it if it is new.
    pub(crate) fn intern_measurement(&mut self, name: &[u8]) -> u32 {
        let hash = series_key::hash(name);
        if let Some(&at) = self.by_measurement.find(hash, |&at| self.measurements[at as usize] == name) {
            return at;
        }
        let at = self.measurements.len() as u32;
        self.measurements.push(name.to_vec());
        self.measurement_bytes += name.len();
        self.names_bytes += name.len();
        let measurements = &self.measurements;
        self.by_measurement.insert_unique(hash, at, |&at| series_key::hash(&measurements[at as usize]));
        at
    }

    /// Returns the ID of the row layout with this signature (see [`start_signature`]).
    pub(crate) fn find_layout(&self, signature: &[u8]) -> Option<u32> {
        let hash = series_key::hash(signature);
        self.by_layout.find(hash, |&at| self.layouts[at as usize].signature == signature).copied()
    }

    /// Returns the ID of the row layout with this signature. If it is new, calls `make_layout` and assigns
    /// the ID.
    pub(crate) fn intern_layout(&mut self, signature: &[u8], make_layout: impl FnOnce() -> RowLayout) -> u32 {
        if let Some(at) = self.find_layout(signature) {
            return at;
        }
        let hash = series_key::hash(signature);
        let id = self.layouts.len() as u32;
        let layout = RowLayout { id, signature: signature.to_vec(), ..make_layout() };
        // The pattern has another copy of each name.
        self.names_bytes += 2 * layout.measurement.len()
            + 3 * signature.len()
            + layout.fields.capacity() * size_of::<(FieldType, Vec<u8>)>()
            + layout.fields.len() * size_of::<FieldPattern>();
        self.layouts.push(layout);
        let layouts = &self.layouts;
        self.by_layout.insert_unique(hash, id, |&at| series_key::hash(&layouts[at as usize].signature));
        id
    }
}

fn has_no_double_backslash(raw: &[u8]) -> bool {
    let mut backslashes = memchr::memchr_iter(b'\\', raw);
    backslashes.all(|at| raw.get(at + 1) != Some(&b'\\'))
}

/// Starts a signature, the byte string that identifies a row layout, with the measurement ID.
pub(super) fn start_signature(out: &mut Vec<u8>, measurement_id: u32) {
    out.extend_from_slice(&measurement_id.to_le_bytes());
}

/// Appends a field to a signature.
pub(super) fn extend_signature(out: &mut Vec<u8>, field_type: FieldType, name: &[u8]) {
    out.push(field_type as u8);
    out.extend_from_slice(&(name.len() as u32).to_le_bytes());
    out.extend_from_slice(name);
}

/// Decodes the field types and names from a signature.
fn decode_signature_fields(mut signature: &[u8]) -> Vec<(FieldType, Vec<u8>)> {
    let mut fields = Vec::new();
    signature = &signature[size_of::<u32>()..];
    while let [field_type, rest @ ..] = signature {
        let (length, rest) = rest.split_first_chunk().expect("BUG: truncated row layout signature");
        let (name, rest) = rest.split_at(u32::from_le_bytes(*length) as usize);
        let field_type =
            FieldType::from_byte(*field_type).expect("BUG: invalid field type in row layout signature");
        fields.push((field_type, name.to_vec()));
        signature = rest;
    }
    fields
}
