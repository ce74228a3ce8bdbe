//! Collects the first items of a listing that fit in memory, from items that arrive in any order.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use tidemark_memory::{QueryAccount, Reservation};

use super::{Item, ItemOrder, PageReply};
use crate::error::Result;
use crate::task::YieldBudget;

/// The allocator's rounding of an item.
const ROUNDING_BYTES: usize = 8;

/// Approximate cost in nanoseconds of moving an item to a reply.
const MOVE_NS: u64 = 50;

/// A range of a listing, with a value for each item. The end only moves down, so an item within the final
/// range has had all its updates. The end stays above the start.
pub struct ItemWindow<V = ()> {
    order: ItemOrder,
    start: Vec<u8>,
    /// Exclusive. `None` until an item is left out.
    end: Option<Vec<u8>>,
    /// Can still have items beyond the end.
    items: BTreeMap<Item, V>,
    bytes: u64,
    bytes_max: u64,
    charge: Reservation<QueryAccount>,
}

impl<V: Default> ItemWindow<V> {
    pub fn new(order: ItemOrder, start: Vec<u8>, bytes_max: u64, charge: Reservation<QueryAccount>) -> Self {
        Self { order, start, end: None, items: BTreeMap::new(), bytes: 0, bytes_max, charge }
    }

    pub fn end(&self) -> Option<&[u8]> {
        self.end.as_deref()
    }

    /// Returns whether an item is before, within or after the window.
    pub fn locate(&self, item: &[u8]) -> Ordering {
        match self.end() {
            Some(end) if self.order.compare(item, end).is_ge() => Ordering::Greater,
            _ => self.order.compare(item, &self.start).min(Ordering::Equal),
        }
    }

    /// Adds an item if it is within the window. Fails like a reservation of the query.
    pub fn add(&mut self, item: &[u8]) -> Result<()> {
        self.update(item, |_| {})
    }

    /// Works like [`add`](Self::add), and changes the item's value.
    pub fn update(&mut self, item: &[u8], change: impl FnOnce(&mut V)) -> Result<()> {
        if self.locate(item).is_ne() {
            return Ok(());
        }
        change(self.items.entry(Item { bytes: item.to_vec(), order: self.order }).or_insert_with(|| {
            self.bytes += Self::memory_bytes(item);
            V::default()
        }));
        while self.bytes > self.bytes_max
            && self.items.len() > 1
            && let Some((last, _)) = self.items.pop_last()
        {
            self.bytes -= Self::memory_bytes(&last.bytes);
            self.end_at(last.bytes);
        }
        Ok(self.charge.cover(self.bytes)?)
    }

    /// Lowers the end to `item`, unless that would leave nothing of the window.
    pub(crate) fn end_at(&mut self, item: Vec<u8>) {
        if self.locate(&item).is_eq() && item != self.start {
            self.end = Some(item);
        }
    }

    /// Removes and returns the smallest item within the window.
    pub fn pop(&mut self) -> Option<(Vec<u8>, V)> {
        let (item, value) = self.items.pop_first()?;
        self.locate(&item.bytes).is_eq().then_some((item.bytes, value))
    }

    pub async fn into_reply(mut self, yield_budget: &YieldBudget) -> PageReply {
        let mut items = Vec::with_capacity(self.items.len());
        while !self.items.is_empty() {
            items.extend(self.pop().map(|(item, _)| item));
            yield_budget.consume(MOVE_NS).await;
        }
        PageReply { items, next: self.end }
    }

    fn memory_bytes(item: &[u8]) -> u64 {
        // The nodes of a B-tree are about half full.
        (2 * size_of::<(Item, V)>() + ROUNDING_BYTES + item.len()) as u64
    }
}
