//! The *tag catalog* of a write cache, which finds active series by measurement and by tag.
//!
//! Writes never touch it. A query builds the indexes that it needs, and a later one adds only the series that
//! have arrived since. Keys never leave an [`ActiveIndex`], so nothing is invalidated; the reader skips the
//! series that have no rows. Each step of an extension is complete in itself, so concurrent queries share the
//! work, and any of them can be canceled.
//!
//! The block cache is charged, so queries take no memory from writes. The index of measurements always
//! exists. The others are optional: where one does not fit, the caller tests the keys.

mod select;
mod terms;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use hashbrown::HashMap;
use tidemark_memory::Pool;
use tidemark_model::series_key;
use tidemark_model::varint::put_prefixed;
use xxhash_rust::xxh3::xxh3_64;

pub(crate) use self::terms::{TermCursor, TermId, TermIndex};
use super::active::{ActiveIndex, SeriesIndex};
use crate::task::YieldBudget;
use crate::tsm::BlockCache;

/// Testing this many keys costs no more than a lookup.
const FEW_SERIES: usize = 8;

/// The number of distinct hashes of a tag. It limits their terms to about 300 KiB.
const TAG_HASHES: u64 = 4096;

/// What a catalog may use for tags even if others have filled the pool: enough for the tag keys and the
/// hashes of two tags.
const BYTES_PER_SERIES_MIN: u64 = 16;

/// The number of indexes that are remembered as too large. The oldest is forgotten, and so tried again.
const OVERSIZED_MAX: usize = 32;

/// The memory of an index's entry in the map and of its reference counts, without the tag key.
const ENTRY_BYTES: usize = 160;

/// Approximate nanoseconds to add a series, besides one per byte of its key, and the length of a step.
const ADD_NS: u64 = 60;
const STEP_NS: u64 = 50_000;

/// What an index takes from a series key as its term. A missing tag has the empty value.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Facet {
    Measurement,
    /// The list of all tag keys.
    TagKeys,
    TagValue(Vec<u8>),
    /// A hash of the value, for equalities. It takes about 5 bytes per series, even if all values differ.
    TagHash(Vec<u8>),
}

impl Facet {
    fn put_term(&self, key: &[u8], out: &mut Vec<u8>) {
        let value = |name| series_key::tag_value(key, name).unwrap_or_default();
        match self {
            Self::Measurement => out.extend_from_slice(&series_key::measurement(key)),
            Self::TagKeys => series_key::tags(key).for_each(|(name, _)| put_prefixed(out, &name)),
            Self::TagValue(name) => out.extend_from_slice(&value(name)),
            Self::TagHash(name) => out.extend(hash_term(&value(name))),
        }
    }

    fn tag(&self) -> &[u8] {
        match self {
            Self::Measurement | Self::TagKeys => &[],
            Self::TagValue(name) | Self::TagHash(name) => name,
        }
    }
}

fn hash_term(value: &[u8]) -> [u8; 2] {
    ((xxh3_64(value) % TAG_HASHES) as u16).to_le_bytes()
}

/// The indexes that queries have built. It ends with its [`ActiveIndex`].
#[derive(Debug)]
pub(super) struct CatalogState {
    measurements: RefCell<TermIndex>,
    by_facet: RefCell<HashMap<(TermId, Facet), Rc<RefCell<TermIndex>>>>,
    /// The indexes that did not fit, identified by a hash, and the bytes at which each was refused. A
    /// collision only costs time.
    oversized: RefCell<VecDeque<(u64, u64)>>,
    /// The series that queries have sorted for themselves since one last updated the order of all keys.
    sorted_separately: Cell<usize>,
    /// Counts the memory of all its indexes.
    pool: Pool,
}

/// A query's access to the catalog of one cache.
pub(crate) struct TagCatalog<'a> {
    index: &'a RefCell<ActiveIndex>,
    state: Rc<CatalogState>,
    block_cache: &'a BlockCache,
    yield_budget: &'a YieldBudget,
}

impl<'a> TagCatalog<'a> {
    /// Returns a catalog that covers at least the series that `index` has at the time of the call.
    pub(crate) async fn open(
        index: &'a RefCell<ActiveIndex>,
        block_cache: &'a BlockCache,
        yield_budget: &'a YieldBudget,
    ) -> Self {
        let create = || {
            let pool = Pool::new("tag catalog", u64::MAX);
            let charges = [pool.empty(), block_cache.tag_catalogs.empty()];
            let measurements = TermIndex::new(charges, size_of::<CatalogState>()).into();
            let (by_facet, oversized, sorted_separately) = Default::default();
            Rc::new(CatalogState { measurements, by_facet, oversized, sorted_separately, pool })
        };
        let (state, count) = (index.borrow().catalog.get_or_init(create).clone(), index.borrow().len());
        let catalog = Self { index, state, block_cache, yield_budget };
        while catalog.measurements().borrow().series_count() < count {
            let spent_ns = catalog.extend_measurements();
            yield_budget.consume(spent_ns).await;
        }
        catalog
    }

    /// Returns the index of all series by measurement name.
    pub(crate) fn measurements(&self) -> &RefCell<TermIndex> {
        &self.state.measurements
    }

    pub(crate) fn find_measurement(&self, name: &[u8]) -> Option<TermId> {
        self.measurements().borrow().find(name)
    }

    fn series_count(&self, measurement: TermId) -> usize {
        self.measurements().borrow().series(measurement).len()
    }

    /// Returns an index of a measurement's series, or `None` if they are few or the index does not fit.
    pub(crate) async fn index_by(&self, measurement: TermId, facet: Facet) -> Option<Rc<RefCell<TermIndex>>> {
        let (state, count) = (&*self.state, self.series_count(measurement));
        let id = xxh3_64(facet.tag())
            ^ (u64::from(measurement) << 1 | u64::from(matches!(facet, Facet::TagHash(_))));
        if count <= FEW_SERIES || self.is_oversized(id) {
            return None;
        }
        let create = || {
            let charges = [state.pool.empty(), self.block_cache.tag_catalogs.empty()];
            Rc::new(TermIndex::new(charges, ENTRY_BYTES + facet.tag().len()).into())
        };
        let terms =
            state.by_facet.borrow_mut().entry((measurement, facet.clone())).or_insert_with(create).clone();
        while terms.borrow().series_count() < count {
            let spent_ns = self.extend_facet(&mut terms.borrow_mut(), measurement, &facet);
            self.yield_budget.record(spent_ns);
            if !self.make_room(&facet) {
                state.by_facet.borrow_mut().remove(&(measurement, facet));
                state.oversized.borrow_mut().truncate(OVERSIZED_MAX - 1);
                state.oversized.borrow_mut().push_front((id, terms.borrow().bytes()));
                return None;
            }
            self.yield_budget.consume(0).await;
        }
        Some(terms)
    }

    /// Returns whether an index was refused, and the core's pool still has no room for the size it had then.
    /// An index is thus refused again only at a greater size.
    fn is_oversized(&self, id: u64) -> bool {
        let shared = &self.block_cache.tag_catalogs;
        let room = shared.limit().saturating_sub(shared.used());
        let mut oversized = self.state.oversized.borrow_mut();
        oversized.retain(|&(other, bytes)| other != id || bytes > room);
        oversized.iter().any(|&(other, _)| other == id)
    }

    fn extend_measurements(&self) -> u64 {
        let mut terms = self.measurements().borrow_mut();
        let added = terms.series_count() as SeriesIndex..self.index.borrow().len() as SeriesIndex;
        self.extend(&mut terms, &Facet::Measurement, added)
    }

    fn extend_facet(&self, terms: &mut TermIndex, measurement: TermId, facet: &Facet) -> u64 {
        let measurements = self.measurements().borrow();
        let added = &measurements.series(measurement)[terms.series_count()..];
        self.extend(terms, facet, added.iter().copied())
    }

    /// Adds as many series as one step allows. Returns the estimated nanoseconds.
    fn extend(
        &self,
        terms: &mut TermIndex,
        facet: &Facet,
        mut added: impl Iterator<Item = SeriesIndex>,
    ) -> u64 {
        let (index, mut text, mut spent_ns) = (self.index.borrow(), Vec::new(), 0);
        while spent_ns < STEP_NS
            && let Some(series) = added.next()
        {
            let key = index.key(series);
            text.clear();
            facet.put_term(key, &mut text);
            terms.push(&text, series);
            spent_ns += ADD_NS + key.len() as u64;
        }
        terms.update_charges();
        self.block_cache.make_room(0);
        spent_ns
    }

    /// Drops indexes that no query is using if the catalog is too large. Returns whether it then fits. Those
    /// of values are the largest, so they go first and never displace the others.
    fn make_room(&self, growing: &Facet) -> bool {
        let bytes_min =
            self.measurements().borrow().bytes() + BYTES_PER_SERIES_MIN * self.index.borrow().len() as u64;
        let shared = &self.block_cache.tag_catalogs;
        let fits = || shared.used() <= shared.limit() || self.state.pool.used() <= bytes_min;
        let has_values = |facet: &Facet| matches!(facet, Facet::TagValue(_));
        let fits_without = |is_dropped: &dyn Fn(&Facet) -> bool| {
            let mut by_facet = self.state.by_facet.borrow_mut();
            self.yield_budget.record(ADD_NS * by_facet.len() as u64);
            by_facet.retain(|(_, facet), terms| !is_dropped(facet) || Rc::strong_count(terms) > 1);
            by_facet.shrink_to_fit();
            fits()
        };
        fits() || fits_without(&has_values) || !has_values(growing) && fits_without(&|_| true)
    }
}
