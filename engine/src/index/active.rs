//! In-memory index of one shard's active series: those that have, or recently had, rows in the cache. It maps
//! each series key to a small integer, its *position*. It also stores the sorted order of the keys and the
//! row layouts of their rows.
//!
//! A *row layout* is a measurement and the ordered list of fields that a row has.
//!
//! Positions are assigned in order of arrival and stay valid for the life of the index; keys are never
//! removed. When most series have become idle, the shard builds a new index from the remaining ones. Existing
//! readers keep using the old index.
//!
//! Memory per series: 16 B (key location and hash) + 10 to 20 B (hash table) + 4 B (sorted order) + the key.

use std::cell::{OnceCell, RefCell};
use std::rc::Rc;

use hashbrown::HashMap;
use tidemark_memory::Reservation;
use tidemark_model::{FieldType, MARKER_FIELD, series_key};

use super::catalog::CatalogState;
use super::order::{Keys, sort_by_key, update_order};
use super::slots::Slots;
use crate::data::{Batch, Field, FieldSet, RowLayoutRef, SeriesTable};
use crate::limits::KEY_BYTES_MAX;
use crate::prefetch::prefetch;
use crate::task::YieldBudget;

/// Identifies a series within one [`ActiveIndex`].
pub type SeriesIndex = u32;
/// Identifies a row layout within one [`ActiveIndex`].
pub(crate) type RowLayoutPosition = u32;

/// A sentinel that is never assigned to a series.
pub(crate) const NO_POSITION: SeriesIndex = u32::MAX;
/// Number of lookups that are prefetched together. Slightly more than the number of cache misses that a CPU
/// core can have outstanding.
const LOOKUP_GROUP_SIZE: usize = 24;

/// A lookup in progress. `start..end` is the key's range in the key buffer, and `candidate` is the first
/// position that the hash table returned. The candidate's key has not been compared yet.
#[derive(Debug, Clone, Copy, Default)]
struct PendingLookup {
    hash: u64,
    start: usize,
    end: usize,
    candidate: Option<SeriesIndex>,
}

/// Memory usage of a row layout without its names and fields: itself, and its entries in two lists.
const LAYOUT_BYTES: usize = size_of::<RowLayout>() + 48;

/// Size of a key page. A longer key gets a page of its own.
const KEY_PAGE_BYTES: usize = 32 << 10;

/// A measurement and the fields of a row, in the order in which the row stores their values.
#[derive(Debug)]
pub(crate) struct RowLayout {
    pub measurement: Vec<u8>,
    pub fields: Vec<Field>,
}

impl RowLayout {
    /// Returns whether its only field is [`MARKER_FIELD`].
    pub(crate) fn is_marker(&self) -> bool {
        matches!(&self.fields[..], [field] if field.name == MARKER_FIELD)
    }

    pub(crate) fn field_refs(&self) -> impl Iterator<Item = (FieldType, &[u8])> {
        self.fields.iter().map(|field| (field.field_type, field.name.as_slice()))
    }
}

/// The active series of a shard that is receiving writes. Dropped when the shard goes cold.
#[derive(Debug, Default)]
pub struct ActiveIndex {
    /// Hash table from key hash to position.
    slots: Slots,
    /// Each series' hash and key location, indexed by position.
    entries: Vec<Entry>,
    /// The concatenated series keys.
    key_pages: Vec<Vec<u8>>,
    /// Total capacity of `pages`.
    key_bytes: u64,
    /// All positions below `sorted.len()`, ordered by key.
    sorted: Rc<Vec<SeriesIndex>>,
    /// Created by the first query. It has its own charge.
    pub(super) catalog: OnceCell<Rc<CatalogState>>,
    layouts: Vec<Rc<RowLayout>>,
    /// Maps the result of `layout_key` to the layout's index in `layouts`.
    layout_positions: HashMap<Vec<u8>, RowLayoutPosition>,
    layouts_by_measurement: HashMap<Vec<u8>, Vec<RowLayoutPosition>>,
    /// Memory used by the row layouts and by the keys and values of their maps.
    layout_bytes: u64,
    /// Bitmaps, indexed by position, of the series and row layouts that have received rows since the last
    /// delete.
    series_seen: Vec<u64>,
    layouts_seen: Vec<u64>,
    /// Takes the place of `series_seen` for markers, so that the first value after them counts as a change.
    marker_series_seen: Vec<u64>,
    /// Set once only readers keep the index alive.
    pub(crate) pinned_charge: Option<Reservation>,
}

/// Sets a bit. Returns true if it was previously clear.
fn set_bit(words: &mut Vec<u64>, at: u32) -> bool {
    let (word, bit) = (at as usize / 64, 1 << (at % 64));
    if words.len() <= word {
        words.resize(word + 1, 0);
    }
    let is_new = words[word] & bit == 0;
    words[word] |= bit;
    is_new
}

/// Returns whether `key` equals `prefix` followed by `suffix`. A `prefix` of `None` never matches.
#[inline(always)]
fn key_equals(key: &[u8], prefix: Option<&[u8]>, suffix: &[u8]) -> bool {
    let parts = prefix.and_then(|prefix| Some((key.split_at_checked(prefix.len())?, prefix)));
    parts.is_some_and(|((start, rest), prefix)| are_equal(start, prefix) && are_equal(rest, suffix))
}

/// Compares two slices, avoiding a `memcmp` call for the typical lengths of key fragments.
#[inline(always)]
pub(crate) fn are_equal(a: &[u8], b: &[u8]) -> bool {
    match a.len() {
        length if length != b.len() => false,
        8..16 => are_ends_equal::<8>(a, b),
        16..32 => are_ends_equal::<16>(a, b),
        32..=64 => are_ends_equal::<32>(a, b),
        _ => a == b,
    }
}

/// Compares the first and last `N` bytes, which covers every byte of slices of length `N` to `2 * N`.
#[inline(always)]
fn are_ends_equal<const N: usize>(a: &[u8], b: &[u8]) -> bool {
    a.first_chunk::<N>() == b.first_chunk::<N>() && a.last_chunk::<N>() == b.last_chunk::<N>()
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    hash: u64,
    page: u32,
    /// The key's offset in the page (upper 15 bits) and its length (lower 17 bits).
    location: u32,
}

const LENGTH_BITS: u32 = 17;
// `KEY_BYTES_MAX` is also the mask for the length.
const _: () = assert!(KEY_BYTES_MAX == (1 << LENGTH_BITS) - 1);
const _: () = assert!(KEY_PAGE_BYTES <= 1 << (32 - LENGTH_BITS));

impl ActiveIndex {
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an empty index that is expected to grow to `series` series.
    pub(crate) fn with_expected_len(series: usize) -> Self {
        Self { slots: Slots::with_expected_len(series), ..Self::default() }
    }

    /// Creates an index with no series that preserves the row layouts and their positions. Used when most of
    /// a shard's series have become idle.
    pub(crate) fn with_same_layouts(&self) -> Self {
        Self {
            layouts: self.layouts.clone(),
            layout_positions: self.layout_positions.clone(),
            layouts_by_measurement: self.layouts_by_measurement.clone(),
            layout_bytes: self.layout_bytes,
            ..Self::default()
        }
    }

    /// Returns the number of series. All positions are less than this.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of series that [`sorted_positions`] would have to sort.
    pub(crate) fn unsorted_count(&self) -> usize {
        self.len() - self.sorted.len()
    }

    /// Returns the memory usage in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        (self.entries.capacity() * size_of::<Entry>() + self.sorted.capacity() * 4) as u64
            + self.slots.bytes()
            + self.key_bytes
            + self.layout_bytes
            + (self.layout_positions.allocation_size() + self.layouts_by_measurement.allocation_size()) as u64
            + ((self.series_seen.capacity() + self.layouts_seen.capacity()) * 8) as u64
            + (self.marker_series_seen.capacity() * 8) as u64
    }

    #[inline]
    pub(crate) fn key(&self, position: SeriesIndex) -> &[u8] {
        let entry = self.entries[position as usize];
        let start = (entry.location >> LENGTH_BITS) as usize;
        let length = (entry.location & KEY_BYTES_MAX as u32) as usize;
        &self.key_pages[entry.page as usize][start..start + length]
    }

    /// Prefetches the entry that [`key`](Self::key) reads first.
    #[inline]
    pub(crate) fn prefetch_entry(&self, position: SeriesIndex) {
        prefetch(&self.entries, position as usize);
    }

    /// Prefetches the bytes of a key. Call [`prefetch_entry`](Self::prefetch_entry) first.
    #[inline]
    pub(crate) fn prefetch_key(&self, position: SeriesIndex) {
        if let Some(entry) = self.entries.get(position as usize) {
            self.prefetch_entry_key(entry);
        }
    }

    #[inline]
    fn prefetch_entry_key(&self, entry: &Entry) {
        let (page, start) = (&self.key_pages[entry.page as usize], (entry.location >> LENGTH_BITS) as usize);
        prefetch(page, start);
        prefetch(page, start + 64);
    }

    #[inline]
    pub(crate) fn hash(&self, position: SeriesIndex) -> u64 {
        self.entries[position as usize].hash
    }

    #[inline]
    pub(crate) fn find(&self, hash: u64, key: &[u8]) -> Option<SeriesIndex> {
        self.slots.find(hash, |at| self.entry_matches(at, hash, key))
    }

    #[inline]
    fn entry_matches(&self, position: SeriesIndex, hash: u64, key: &[u8]) -> bool {
        self.entries[position as usize].hash == hash && self.key(position) == key
    }

    /// Returns the position of each series in the batch, inserting new series. A key longer than
    /// [`KEY_BYTES_MAX`] gets [`NO_POSITION`].
    ///
    /// Clients tend to send series in the same order every time, so the fast path compares each key with the
    /// one at the next position, without a hash lookup. Other series are looked up in groups, so that their
    /// cache misses overlap.
    pub(crate) fn resolve_positions(&mut self, batch: &Batch) -> Vec<SeriesIndex> {
        let mut positions = Vec::with_capacity(batch.series_count());
        let mut table = batch.series();
        // Holds the previous key, followed by the keys of the current group.
        let mut keys: Vec<u8> = Vec::new();
        loop {
            let last =
                self.resolve_consecutive(&mut table, &mut positions).map(|position| self.key(position));
            if let Some(last) = last {
                keys.clear();
                keys.extend_from_slice(last);
            }
            if !self.resolve_group(&mut table, &mut keys, &mut positions) {
                return positions;
            }
        }
    }

    /// Consumes series from `table` as long as their positions are consecutive. Returns the last position
    /// consumed, if any.
    #[inline]
    fn resolve_consecutive(
        &self,
        table: &mut SeriesTable<'_>,
        positions: &mut Vec<SeriesIndex>,
    ) -> Option<SeriesIndex> {
        let mut previous = positions.last().copied().filter(|position| *position != NO_POSITION)?;
        let mut previous_key = self.key(previous);
        let mut last = None;
        while let Some(entry) = self.entries.get(previous as usize + 1) {
            let mut rest = table.clone();
            let Some((hash, shared, suffix)) = rest.next_entry() else { break };
            let key = self.key(previous + 1);
            if entry.hash != hash || !key_equals(key, previous_key.get(..shared), suffix) {
                break;
            }
            *table = rest;
            (previous, previous_key) = (previous + 1, key);
            positions.push(previous);
            last = Some(previous);
        }
        last
    }

    /// Consumes and looks up one group of series from `table`. Returns false if the table was already
    /// exhausted.
    ///
    /// On entry, `keys` holds the previous key. On return, it holds the last key of the group.
    fn resolve_group(
        &mut self,
        table: &mut SeriesTable<'_>,
        keys: &mut Vec<u8>,
        positions: &mut Vec<SeriesIndex>,
    ) -> bool {
        let mut group = [PendingLookup::default(); LOOKUP_GROUP_SIZE];
        let (mut count, mut previous_start) = (0, 0);
        while count < LOOKUP_GROUP_SIZE {
            let start = keys.len();
            let Some(hash) = table.next_into(keys, previous_start) else { break };
            previous_start = start;
            self.slots.prefetch(hash);
            group[count] = PendingLookup { hash, start, end: keys.len(), candidate: None };
            count += 1;
        }
        let group = &mut group[..count];
        for lookup in group.iter_mut() {
            lookup.candidate = self.slots.find(lookup.hash, |_| true);
            if let Some(candidate) = lookup.candidate {
                prefetch(&self.entries, candidate as usize);
            }
        }
        for entry in group.iter().filter_map(|lookup| self.entries.get(lookup.candidate? as usize)) {
            self.prefetch_entry_key(entry);
        }
        for lookup in group.iter() {
            let key = &keys[lookup.start..lookup.end];
            let position = match lookup.candidate {
                Some(candidate) if self.entry_matches(candidate, lookup.hash, key) => Some(candidate),
                _ => self.find_or_insert(lookup.hash, key),
            };
            positions.push(position.unwrap_or(NO_POSITION));
        }
        keys.drain(..previous_start);
        !group.is_empty()
    }

    /// Returns the position of a series, inserting the series if it is new. Returns `None` for a key longer
    /// than [`KEY_BYTES_MAX`].
    #[inline]
    pub fn find_or_insert(&mut self, hash: u64, key: &[u8]) -> Option<SeriesIndex> {
        if let Some(position) = self.find(hash, key) {
            return Some(position);
        }
        self.insert(hash, key)
    }

    fn insert(&mut self, hash: u64, key: &[u8]) -> Option<SeriesIndex> {
        if key.len() > KEY_BYTES_MAX {
            return None;
        }
        let position = u32::try_from(self.entries.len()).ok().filter(|at| *at < NO_POSITION - 1)?;
        let fits_in_page =
            self.key_pages.last().is_some_and(|page| page.len() + key.len() <= page.capacity());
        if !fits_in_page {
            // The first pages are smaller, so that small shards use little memory.
            let page = KEY_PAGE_BYTES.min(1024 << self.key_pages.len().min(5)).max(key.len());
            self.key_pages.push(Vec::with_capacity(page));
            self.key_bytes += page as u64;
        }
        let page_at = self.key_pages.len() - 1;
        let page = &mut self.key_pages[page_at];
        let start = page.len() as u32;
        page.extend_from_slice(key);
        if self.entries.len() == self.entries.capacity() {
            self.entries.reserve(self.slots.expected_remaining().max(1));
        }
        self.entries.push(Entry {
            hash,
            page: page_at as u32,
            location: start << LENGTH_BITS | key.len() as u32,
        });
        self.slots.insert(hash, position);
        Some(position)
    }

    /// Records that a series has values. Returns true if this is its first since the index was created or
    /// `clear_seen` was called.
    pub(crate) fn mark_series_seen(&mut self, position: SeriesIndex) -> bool {
        set_bit(&mut self.series_seen, position)
    }

    /// Like [`mark_series_seen`](Self::mark_series_seen) for a marker. Returns false after a value.
    pub(crate) fn mark_marker_series_seen(&mut self, position: SeriesIndex) -> bool {
        let word = self.series_seen.get(position as usize / 64);
        word.is_none_or(|word| word >> (position % 64) & 1 == 0)
            && set_bit(&mut self.marker_series_seen, position)
    }

    /// Records that a row layout has rows. Returns true if this is its first row since the index was created
    /// or `clear_seen` was called.
    pub(crate) fn mark_layout_seen(&mut self, position: RowLayoutPosition) -> bool {
        set_bit(&mut self.layouts_seen, position)
    }

    /// Forgets which series and row layouts have rows, because a delete may have left any of them empty.
    pub(crate) fn clear_seen(&mut self) {
        self.series_seen.fill(0);
        self.layouts_seen.fill(0);
        self.marker_series_seen.fill(0);
    }

    pub(crate) fn layouts(&self) -> &[Rc<RowLayout>] {
        &self.layouts
    }

    /// Returns the position of a row layout, inserting the layout if it is new.
    pub(crate) fn find_or_insert_layout(&mut self, layout: RowLayoutRef<'_>) -> RowLayoutPosition {
        self.find_or_insert_fields(layout.measurement(), layout.field_count(), || layout.fields())
    }

    /// Returns the position of the row layout that has the fields of `layout` except `dropped`, or `None` if
    /// no field remains.
    pub(crate) fn layout_without(
        &mut self,
        layout: &RowLayout,
        dropped: &FieldSet,
    ) -> Option<RowLayoutPosition> {
        let fields = || layout.field_refs().filter(|(_, name)| !dropped.contains(name));
        let count = fields().count();
        (count > 0).then(|| self.find_or_insert_fields(&layout.measurement, count, fields))
    }

    fn find_or_insert_fields<'a, I: Iterator<Item = (FieldType, &'a [u8])>>(
        &mut self,
        measurement: &[u8],
        field_count: usize,
        fields: impl Fn() -> I,
    ) -> RowLayoutPosition {
        let key = layout_key(measurement, field_count, fields());
        if let Some(&position) = self.layout_positions.get(&key) {
            return position;
        }
        let position = self.layouts.len() as RowLayoutPosition;
        let mut layout =
            RowLayout { measurement: measurement.to_vec(), fields: Vec::with_capacity(field_count) };
        layout.fields.extend(fields().map(|(field_type, name)| Field { name: name.to_vec(), field_type }));
        self.layouts.push(Rc::new(layout));
        self.layouts_by_measurement.entry_ref(measurement).or_default().push(position);
        let name_bytes = key.capacity() + key.len() + measurement.len();
        self.layout_bytes += (LAYOUT_BYTES + name_bytes + field_count * (size_of::<Field>() + 8)) as u64;
        self.layout_positions.insert(key, position);
        position
    }

    pub(crate) fn has_layouts_of(&self, measurement: &[u8]) -> bool {
        self.layouts_by_measurement.contains_key(measurement)
    }

    /// Returns the sorted, distinct field names and types of the measurement's row layouts that `include`
    /// accepts.
    pub(crate) fn fields_of(
        &self,
        measurement: &[u8],
        include: impl Fn(RowLayoutPosition) -> bool,
    ) -> Vec<(Vec<u8>, FieldType)> {
        let layouts = self.layouts_by_measurement.get(measurement).into_iter().flatten();
        let mut fields: Vec<_> = layouts
            .filter(|layout| include(**layout))
            .flat_map(|layout| &self.layouts[*layout as usize].fields)
            .map(|field| (field.name.clone(), field.field_type))
            .collect();
        fields.sort();
        fields.dedup();
        fields
    }

    /// Returns the series of one measurement in key order, given the result of [`sorted_positions`].
    pub(crate) fn measurement_series(&self, sorted: &[SeriesIndex], measurement: &[u8]) -> Vec<SeriesIndex> {
        let mut escaped = series_key::escape_measurement(measurement);
        // Other measurements such as `m!` can sort between `m` and `m,…`, so look up the key without tags
        // separately.
        let untagged_at = sorted.partition_point(|&at| self.key(at) < escaped.as_slice());
        let mut positions = Vec::new();
        if sorted.get(untagged_at).is_some_and(|&at| self.key(at) == escaped) {
            positions.push(sorted[untagged_at]);
        }
        escaped.push(b',');
        let start = sorted.partition_point(|&at| self.key(at) < escaped.as_slice());
        let length = sorted[start..].partition_point(|&at| self.key(at).starts_with(&escaped));
        positions.extend_from_slice(&sorted[start..start + length]);
        positions
    }
}

impl Keys for ActiveIndex {
    #[inline]
    fn key(&self, position: SeriesIndex) -> &[u8] {
        self.key(position)
    }

    fn key_count(&self) -> usize {
        self.len()
    }

    fn order(&self) -> &Rc<Vec<SeriesIndex>> {
        &self.sorted
    }

    fn set_order(&mut self, order: Rc<Vec<SeriesIndex>>) {
        self.sorted = order;
    }

    fn sort_run(&self, run: &mut [SeriesIndex]) {
        sort_by_key(self, run, 0);
    }
}

/// Returns all positions that exist at the time of the call, ordered by key.
pub async fn sorted_positions(
    index: &RefCell<ActiveIndex>,
    yield_budget: &YieldBudget,
) -> Rc<Vec<SeriesIndex>> {
    update_order(index, yield_budget).await
}

/// Encodes a row layout as a map key. Names are length-prefixed, so different layouts get different keys.
fn layout_key<'a>(
    measurement: &[u8],
    field_count: usize,
    fields: impl Iterator<Item = (FieldType, &'a [u8])>,
) -> Vec<u8> {
    let mut key = Vec::with_capacity(8 + measurement.len() + 16 * field_count);
    key.extend_from_slice(&(measurement.len() as u16).to_le_bytes());
    key.extend_from_slice(measurement);
    for (field_type, name) in fields {
        key.push(field_type as u8);
        key.extend_from_slice(&(name.len() as u16).to_le_bytes());
        key.extend_from_slice(name);
    }
    key
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::data::BatchBuilder;

    #[test]
    fn position_is_found_only_by_its_own_key() {
        let mut index = ActiveIndex::new();
        for n in 0..10_000u32 {
            let key = format!("cpu,host=h{n}");
            assert_eq!(index.find_or_insert(series_key::hash(key.as_bytes()), key.as_bytes()), Some(n));
        }
        // A different key with the same hash does not match.
        let hash = series_key::hash(b"cpu,host=h7");
        assert_eq!(index.find(hash, b"cpu,host=h7"), Some(7));
        assert_eq!(index.find(hash, b"cpu,host=h8"), None);
        assert_eq!(index.find_or_insert(hash, b"cpu,host=h7"), Some(7));
        assert_eq!(index.key(4321), b"cpu,host=h4321");
        assert_eq!(index.find_or_insert(1, &vec![b'x'; KEY_BYTES_MAX + 1]), None);
        let long = vec![b'x'; KEY_BYTES_MAX];
        let position = index.find_or_insert(1, &long).expect("a key of the maximum length was rejected");
        assert_eq!(index.key(position), long);
    }

    #[test]
    fn million_active_series_use_less_than_150_mb() {
        let mut index = ActiveIndex::new();
        for n in 0..1_000_000u32 {
            let key = format!("cpu,host=host_{n},region=eu-central-1,rack=12,service=3,team=LON");
            index.find_or_insert(series_key::hash(key.as_bytes()), key.as_bytes());
        }
        let per_series = index.bytes() as f64 / 1e6;
        assert!(per_series < 150.0, "{per_series} B per series");
    }

    proptest! {
        /// Covers batches that repeat an earlier order, repeat parts of it, or reorder it and add new series.
        #[test]
        fn batch_lookup_matches_individual_lookups(
            batches in prop::collection::vec(prop::collection::vec((0u32..200, 1u32..60), 1..6), 1..6),
        ) {
            let (mut batched, mut one_by_one) = (ActiveIndex::new(), ActiveIndex::new());
            for runs in batches {
                let mut builder = BatchBuilder::new();
                let mut expected = Vec::new();
                for series in runs.iter().flat_map(|&(first, count)| first..first + count) {
                    let key = format!("cpu,host=h{series:03}");
                    let hash = series_key::hash(key.as_bytes());
                    builder.add_series(hash, key.as_bytes());
                    let position = one_by_one.find_or_insert(hash, key.as_bytes());
                    expected.push(position.expect("failed to insert a series key"));
                }
                prop_assert_eq!(batched.resolve_positions(&builder.finish(1, 1)), expected);
            }
        }

        /// The order in which new series arrive must not affect the result.
        #[test]
        fn sorted_positions_are_in_key_order(
            keys in prop::collection::vec("(cpu|disk)?,[a\0]{0,20}[a-c]{0,3}", 1..200),
            parts in 1usize..5,
        ) {
            let index = RefCell::new(ActiveIndex::new());
            let yield_budget = YieldBudget::new();
            for part in keys.chunks(keys.len().div_ceil(parts)) {
                for key in part {
                    index.borrow_mut().find_or_insert(series_key::hash(key.as_bytes()), key.as_bytes());
                }
                let sorted = futures_lite::future::block_on(sorted_positions(&index, &yield_budget));
                let index = index.borrow();
                prop_assert_eq!(sorted.len(), index.len());
                prop_assert!(sorted.windows(2).all(|pair| index.key(pair[0]) < index.key(pair[1])));
            }
        }
    }
}
