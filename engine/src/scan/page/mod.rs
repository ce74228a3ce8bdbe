//! Pages of a listing that is too large to hold in memory.
//!
//! A listing is a sorted set of byte strings, its *items*. A *page* is all its items from a given one up to
//! another, at which the next page starts. Cores keep nothing between pages, so any replica can serve the
//! next one. `schema_query/page/` reads a page from shards.

mod order;
pub mod tuple;
mod window;

use tidemark_model::series_key;

pub use self::order::{Item, ItemOrder};
pub use self::window::ItemWindow;

#[derive(Debug, Clone, PartialEq)]
pub struct PageRequest {
    pub kind: ItemKind,
    /// Smaller items are omitted. Empty for the first page.
    pub from: Vec<u8>,
    /// The memory for the page. One item may exceed it.
    pub bytes_max: u64,
}

/// One core's part of a page. It can be empty without being the last.
#[derive(Debug, Clone, PartialEq)]
pub struct PageReply {
    /// Sorted and distinct.
    pub items: Vec<Vec<u8>>,
    /// The exclusive end of the page, or `None` if no items follow.
    pub next: Option<Vec<u8>>,
}

/// What the items of a listing are.
#[derive(Debug, Clone, PartialEq)]
pub enum ItemKind {
    /// Series keys.
    Series(ItemOrder),
    /// A [`tuple`](mod@tuple) of measurement, tag key and value, for each value of these sorted tag keys. If
    /// `merges_keys` is set, the tag key is left empty, so that a value of several keys is one item.
    TagValues { keys: Vec<Vec<u8>>, merges_keys: bool },
}

impl ItemKind {
    pub fn order(&self) -> ItemOrder {
        match self {
            Self::Series(order) => *order,
            Self::TagValues { .. } => ItemOrder::Bytes,
        }
    }

    /// Returns the item for a tag value.
    pub fn tag_value_item(&self, measurement: &[u8], key: &[u8], value: &[u8]) -> Vec<u8> {
        let key = if matches!(self, Self::TagValues { merges_keys: true, .. }) { &[] } else { key };
        tuple::encode(&[measurement, key], value)
    }

    /// Returns the items that a series adds to the listing.
    pub fn items_of(&self, key: &[u8]) -> Vec<Vec<u8>> {
        let Self::TagValues { keys, .. } = self else { return vec![key.to_vec()] };
        let measurement = series_key::measurement(key);
        series_key::tags(key)
            .filter(|(tag, _)| keys.binary_search_by(|listed| listed.as_slice().cmp(tag)).is_ok())
            .map(|(tag, value)| self.tag_value_item(&measurement, &tag, &value))
            .collect()
    }
}
