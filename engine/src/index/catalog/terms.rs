//! An append-only inverted index from *terms*, such as the values of one tag, to active series.

use std::cell::RefCell;
use std::rc::Rc;

use tidemark_memory::Reservation;
use xxhash_rust::xxh3::xxh3_64;

use crate::index::active::SeriesIndex;
use crate::index::order::{Keys, sort_by_key, update_order};
use crate::index::slots::Slots;
use crate::task::YieldBudget;

/// Identifies a term within one [`TermIndex`]. IDs are assigned in order of arrival.
pub(crate) type TermId = u32;

/// Marks a term with a single series, which needs no list.
const NO_LIST: u32 = u32::MAX;

#[derive(Debug)]
struct Term {
    /// Where its text ends, and that of the next term starts.
    end: usize,
    first_series: SeriesIndex,
    list: u32,
}

/// Each series has exactly one term.
#[derive(Debug)]
pub(crate) struct TermIndex {
    texts: Vec<u8>,
    terms: Vec<Term>,
    lists: Vec<Vec<SeriesIndex>>,
    slots: Slots,
    order: Rc<Vec<TermId>>,
    series_count: usize,
    /// The memory of the lists' contents, and of the owner's entry for this index.
    other_bytes: usize,
    /// The same bytes, in the catalog's pool and in the core's.
    charges: [Reservation; 2],
}

impl TermIndex {
    pub(super) fn new(charges: [Reservation; 2], entry_bytes: usize) -> Self {
        let (texts, terms, lists, slots, order) = Default::default();
        Self { texts, terms, lists, slots, order, series_count: 0, other_bytes: entry_bytes, charges }
    }

    pub(super) fn series_count(&self) -> usize {
        self.series_count
    }

    pub(super) fn find(&self, text: &[u8]) -> Option<TermId> {
        self.slots.find(xxh3_64(text), |term| self.key(term) == text)
    }

    /// Returns the series of a term in ascending order.
    pub(crate) fn series(&self, term: TermId) -> &[SeriesIndex] {
        match &self.terms[term as usize] {
            Term { first_series, list: NO_LIST, .. } => std::slice::from_ref(first_series),
            Term { list, .. } => &self.lists[*list as usize],
        }
    }

    /// Adds a series whose position is above all previous ones.
    pub(super) fn push(&mut self, text: &[u8], series: SeriesIndex) {
        self.series_count += 1;
        let Some(term) = self.find(text) else {
            self.slots.insert(xxh3_64(text), self.terms.len() as TermId);
            reserve(&mut self.texts, text.len());
            reserve(&mut self.terms, 1);
            self.texts.extend_from_slice(text);
            self.terms.push(Term { end: self.texts.len(), first_series: series, list: NO_LIST });
            return;
        };
        let term = &mut self.terms[term as usize];
        if term.list == NO_LIST {
            term.list = self.lists.len() as u32;
            self.lists.push(vec![term.first_series]);
            self.other_bytes += size_of::<SeriesIndex>();
        }
        let list = &mut self.lists[term.list as usize];
        self.other_bytes += reserve(list, 1);
        list.push(series);
    }

    pub(super) fn bytes(&self) -> u64 {
        // The order counts before it exists, so that sorting needs no further room.
        let terms = self.terms.capacity() * (size_of::<Term>() + size_of::<TermId>());
        let lists = self.lists.capacity() * size_of::<Vec<SeriesIndex>>();
        (size_of::<Self>() + self.texts.capacity() + terms + lists + self.other_bytes) as u64
            + self.slots.bytes()
    }

    pub(super) fn update_charges(&mut self) {
        let bytes = self.bytes();
        self.charges.iter_mut().for_each(|charge| charge.set(bytes));
    }
}

/// Makes room for `count` items, growing by a quarter instead of doubling. Returns the added bytes.
fn reserve<T>(list: &mut Vec<T>, count: usize) -> usize {
    let before = list.capacity();
    if before - list.len() < count {
        list.reserve_exact(count + 2 + before / 4);
    }
    (list.capacity() - before) * size_of::<T>()
}

impl Keys for TermIndex {
    #[inline]
    fn key(&self, term: TermId) -> &[u8] {
        let start = term.checked_sub(1).map_or(0, |previous| self.terms[previous as usize].end);
        &self.texts[start..self.terms[term as usize].end]
    }

    fn key_count(&self) -> usize {
        self.terms.len()
    }

    fn order(&self) -> &Rc<Vec<TermId>> {
        &self.order
    }

    fn set_order(&mut self, order: Rc<Vec<TermId>>) {
        self.order = order;
    }

    fn sort_run(&self, run: &mut [TermId]) {
        sort_by_key(self, run, 0);
    }
}

/// Iterates over terms in ascending order. The caller may await between them; later terms are omitted.
pub(crate) struct TermCursor<'a> {
    index: &'a RefCell<TermIndex>,
    order: Rc<Vec<TermId>>,
    at: usize,
    prefixes: &'a [Vec<u8>],
    text: Vec<u8>,
}

impl<'a> TermCursor<'a> {
    /// Selects the terms that start with any of the sorted `prefixes`.
    pub(crate) async fn new(
        index: &'a RefCell<TermIndex>,
        prefixes: &'a [Vec<u8>],
        yield_budget: &YieldBudget,
    ) -> Self {
        Self { index, order: update_order(index, yield_budget).await, at: 0, prefixes, text: Vec::new() }
    }

    /// Skips the terms for which `is_skipped` holds. They must precede all others.
    pub(crate) fn skip_leading(&mut self, is_skipped: impl Fn(&[u8]) -> bool) {
        let index = self.index.borrow();
        self.at += self.order[self.at..].partition_point(|term| is_skipped(index.key(*term)));
    }

    pub(crate) fn next(&mut self) -> Option<(TermId, &[u8])> {
        let index = self.index.borrow();
        loop {
            let (term, prefix) = (*self.order.get(self.at)?, self.prefixes.first()?.as_slice());
            let text = index.key(term);
            if text.starts_with(prefix) {
                self.at += 1;
                text.clone_into(&mut self.text);
                return Some((term, &self.text));
            } else if text < prefix {
                self.at += self.order[self.at..].partition_point(|term| index.key(*term) < prefix);
            } else {
                self.prefixes = &self.prefixes[1..];
            }
        }
    }
}
