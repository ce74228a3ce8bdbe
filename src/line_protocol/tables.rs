//! A cache of the series and shapes seen in recent bodies, with IDs assigned in order of appearance.
//!
//! Series are looked up by raw key (the key exactly as sent), because clients repeat those bytes. A raw key
//! that is already canonical is stored once in the arena. For any other, the canonical form is stored too,
//! and all raw keys of a series map to the same series ID. If the cache is too large at the start of a body,
//! it is cleared.

use hashbrown::HashTable;
use tidemark_engine::model::{FieldType, series_key};

use super::reuse_sampler::Recurrence;

/// A distinct combination of a measurement and an ordered list of field names and types.
#[derive(Debug, Clone)]
pub struct Shape {
    /// The zero-based shape ID.
    pub id: u32,
    /// The unescaped measurement name.
    pub measurement: Vec<u8>,
    pub(super) measurement_id: u32,
    /// The bytes that uniquely identify this shape. See [`ParseCache::intern_shape`].
    pub(super) signature: Vec<u8>,
    /// Type and unescaped name of each field.
    pub fields: Vec<(FieldType, Vec<u8>)>,
    /// The fast path's matcher, or `None` if the fast path cannot match this shape.
    pub(super) pattern: Option<super::fast::Pattern>,
}

impl Shape {
    /// Returns the field types and names in the form that a batch expects.
    pub fn field_refs(&self) -> impl ExactSizeIterator<Item = (FieldType, &[u8])> {
        self.fields.iter().map(|(field_type, name)| (*field_type, name.as_slice()))
    }

    /// Builds a shape from a signature, without a fast path pattern.
    pub(super) fn unread(measurement: &[u8], measurement_id: u32, signature: &[u8]) -> Self {
        let (measurement, fields) = (measurement.to_vec(), fields_of_signature(signature));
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
struct Spelling {
    hash: u64,
    raw: Span,
    series: u32,
    /// See [`ParseCache::is_predictable`].
    may_be_guessed: bool,
}

/// A cached series.
#[derive(Debug, Clone, Copy)]
pub(super) struct Series {
    /// Placement hash.
    pub hash: u64,
    key: Span,
    pub measurement_id: u32,
}

/// The prediction for a raw key, based on the last time it was seen.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Habit {
    /// The ID of the raw key on the following line, plus 1, or 0 if unknown.
    pub next: u32,
    /// The ID of its last shape, plus 1, or 0 if unknown.
    pub shape: u32,
}

/// Interns raw keys, series, measurements and shapes.
#[derive(Debug, Default)]
pub(super) struct Tables {
    spellings: Vec<Spelling>,
    pub habits: Vec<Habit>,
    by_raw: HashTable<u32>,
    series: Vec<Series>,
    arena: Vec<u8>,
    measurements: Vec<Vec<u8>>,
    by_measurement: HashTable<u32>,
    shapes: Vec<Shape>,
    by_shape: HashTable<u32>,
    /// Key lookup hits and misses since the cache last outgrew its size limit.
    known: u32,
    new: u32,
    /// Set while series are uncached, to detect when they start to repeat.
    passing: Option<Recurrence>,
    /// The latest new key that is not valid UTF-8, for logging.
    pub not_utf8: Option<String>,
}

/// The cache is cleared at the start of a body if it exceeds this size. That fits a few tens of thousands of
/// series, and bounds memory use for clients that never repeat a series.
const KEPT_BYTES_MAX: usize = 4 << 20;
/// Series caching is disabled if the cache fills up with more than this many misses per hit.
pub(super) const KNOWN_PART_MIN: u32 = 4;
/// The cache is also cleared if it holds more shapes than this.
const KEPT_SHAPES_MAX: usize = 1_024;

impl Tables {
    /// Prepares for a new body. If this clears the cache, IDs restart at 0.
    pub fn begin_body(&mut self) {
        let bytes = self.bytes();
        if self.passing.as_mut().is_some_and(Recurrence::is_found) {
            self.passing = None;
        }
        if bytes > KEPT_BYTES_MAX {
            if self.known < self.new / KNOWN_PART_MIN {
                self.let_series_pass();
            }
            (self.known, self.new) = (0, 0);
        }
        if bytes > 4 * KEPT_BYTES_MAX {
            // Release the memory that an unusually large body allocated.
            *self = Self { passing: self.passing.take(), ..Self::default() };
        } else if bytes > KEPT_BYTES_MAX || self.shapes.len() > KEPT_SHAPES_MAX {
            self.spellings.clear();
            self.habits.clear();
            self.by_raw.clear();
            self.series.clear();
            self.arena.clear();
            self.measurements.clear();
            self.by_measurement.clear();
            self.shapes.clear();
            self.by_shape.clear();
        }
    }

    /// Stops caching series until enough of them repeat.
    pub fn let_series_pass(&mut self) {
        self.passing = Some(Recurrence::default());
    }

    /// Returns true while series are not being cached.
    #[inline]
    pub fn are_passing(&self) -> bool {
        self.passing.is_some()
    }

    /// Records a line of an uncached series, given its placement hash.
    #[inline]
    pub fn note_passed(&mut self, hash: u64) {
        if let Some(recurrence) = &mut self.passing {
            recurrence.note(hash);
        }
    }

    #[inline]
    pub fn note_known(&mut self) {
        self.known = self.known.wrapping_add(1);
    }

    #[inline]
    pub fn note_new(&mut self) {
        self.new = self.new.wrapping_add(1);
    }

    /// Returns the approximate memory usage, excluding shapes.
    fn bytes(&self) -> usize {
        self.arena.len()
            + self.spellings.len() * (size_of::<Spelling>() + size_of::<Habit>() + size_of::<Series>() + 8)
            + self.measurements.iter().map(|name| name.len() + 32).sum::<usize>()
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
    pub fn raw(&self, spelling: u32) -> &[u8] {
        self.span(self.spellings[spelling as usize].raw)
    }

    /// Returns true if any line that starts with this raw key and a space has exactly this key. That does not
    /// hold for keys with consecutive backslashes, which the line and key scanners interpret differently.
    #[inline]
    pub fn may_be_guessed(&self, spelling: u32) -> bool {
        self.spellings[spelling as usize].may_be_guessed
    }

    #[inline]
    pub fn series_of(&self, spelling: u32) -> u32 {
        self.spellings[spelling as usize].series
    }

    #[inline]
    pub fn series(&self, series: u32) -> &Series {
        &self.series[series as usize]
    }

    /// Returns the canonical key of a series.
    #[inline]
    pub fn key(&self, series: u32) -> &[u8] {
        self.span(self.series[series as usize].key)
    }

    #[inline]
    pub fn shape(&self, shape: u32) -> &Shape {
        &self.shapes[shape as usize]
    }

    /// Returns the ID of the raw key `raw`, whose hash is `hash`.
    #[inline]
    pub fn find(&self, hash: u64, raw: &[u8]) -> Option<u32> {
        self.by_raw
            .find(hash, |&at| {
                let spelling = &self.spellings[at as usize];
                spelling.hash == hash && self.span(spelling.raw) == raw
            })
            .copied()
    }

    /// Adds a series whose raw key is canonical, and returns the raw key ID.
    pub fn add_canonical(&mut self, raw: &[u8], hash: u64, measurement: &[u8]) -> u32 {
        let span = self.store(raw);
        let measurement_id = self.measurement_id(measurement);
        self.series.push(Series { hash, key: span, measurement_id });
        self.add_spelling(hash, span, self.series.len() as u32 - 1)
    }

    /// Adds `raw` as an alias for the canonical key `key`, adding the series if it is new. Returns the raw
    /// key ID.
    pub fn add_other(&mut self, raw: &[u8], hash: u64, key: &[u8], measurement: &[u8]) -> u32 {
        let key_hash = series_key::hash(key);
        let series = match self.find(key_hash, key) {
            Some(spelling) => self.series_of(spelling),
            None => {
                let spelling = self.add_canonical(key, key_hash, measurement);
                self.series_of(spelling)
            }
        };
        let span = self.store(raw);
        self.add_spelling(hash, span, series)
    }

    fn add_spelling(&mut self, hash: u64, raw: Span, series: u32) -> u32 {
        let at = self.spellings.len() as u32;
        let key = self.span(raw);
        let may_be_guessed = may_be_guessed(key);
        if !key.is_ascii() && std::str::from_utf8(key).is_err() {
            self.not_utf8 = Some(String::from_utf8_lossy(key).into_owned());
        }
        self.spellings.push(Spelling { hash, raw, series, may_be_guessed });
        self.habits.push(Habit::default());
        let spellings = &self.spellings;
        self.by_raw.insert_unique(hash, at, |&at| spellings[at as usize].hash);
        at
    }

    /// Returns the name of the measurement with this ID.
    pub fn measurement(&self, id: u32) -> &[u8] {
        &self.measurements[id as usize]
    }

    pub fn measurement_id(&mut self, name: &[u8]) -> u32 {
        let hash = series_key::hash(name);
        if let Some(&at) = self.by_measurement.find(hash, |&at| self.measurements[at as usize] == name) {
            return at;
        }
        let at = self.measurements.len() as u32;
        self.measurements.push(name.to_vec());
        let measurements = &self.measurements;
        self.by_measurement.insert_unique(hash, at, |&at| series_key::hash(&measurements[at as usize]));
        at
    }

    /// Returns the ID of the shape with this signature (see [`start_signature`]).
    pub fn find_shape(&self, signature: &[u8]) -> Option<u32> {
        let hash = series_key::hash(signature);
        self.by_shape.find(hash, |&at| self.shapes[at as usize].signature == signature).copied()
    }

    /// Returns the ID of the shape with this signature. If it is new, calls `make` and assigns the ID.
    pub fn shape_with(&mut self, signature: &[u8], make: impl FnOnce() -> Shape) -> u32 {
        if let Some(at) = self.find_shape(signature) {
            return at;
        }
        let hash = series_key::hash(signature);
        let id = self.shapes.len() as u32;
        self.shapes.push(Shape { id, signature: signature.to_vec(), ..make() });
        let shapes = &self.shapes;
        self.by_shape.insert_unique(hash, id, |&at| series_key::hash(&shapes[at as usize].signature));
        id
    }
}

fn may_be_guessed(raw: &[u8]) -> bool {
    let mut backslashes = memchr::memchr_iter(b'\\', raw);
    backslashes.all(|at| raw.get(at + 1) != Some(&b'\\'))
}

/// Starts a signature, the byte string that identifies a shape, with the measurement ID.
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
fn fields_of_signature(mut signature: &[u8]) -> Vec<(FieldType, Vec<u8>)> {
    let mut fields = Vec::new();
    signature = &signature[size_of::<u32>()..];
    while let [field_type, rest @ ..] = signature {
        let (length, rest) = rest.split_first_chunk().expect("BUG: truncated shape signature");
        let (name, rest) = rest.split_at(u32::from_le_bytes(*length) as usize);
        let field_type =
            FieldType::from_byte(*field_type).expect("BUG: invalid field type in shape signature");
        fields.push((field_type, name.to_vec()));
        signature = rest;
    }
    fields
}
