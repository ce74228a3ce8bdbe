//! Selects the first N series in a given order, using memory only for those N. A *tag set* is the group of
//! series that have the same values for the `GROUP BY` tags.

use std::collections::BTreeMap;

use tidemark_model::series_key;

use super::budget::Budget;
use super::filter::{IntegerDivision, Program, SeriesMatch};
use super::request::{Expr, SeriesOrder};
use crate::data::TagNames;
use crate::error::Result;

/// Memory overhead per retained series, and per component of its sort key.
const ENTRY_BYTES: u64 = 96;
const PART_BYTES: u64 = 24;

/// The sort key of a series. Series with equal sort keys count as one, represented by the smallest series
/// key.
type SortKey = Vec<Vec<u8>>;

/// Collects the first `count_max` series in `order`.
pub(crate) struct TopSeries<'a> {
    order: &'a SeriesOrder,
    group_by_tags: TagNames,
    /// The row filter. A series is skipped if none of its rows can pass.
    row_filter: Option<Program>,
    count_max: usize,
    /// Maps each selected sort key to its series key.
    selected: BTreeMap<SortKey, Vec<u8>>,
    budget: &'a Budget,
}

impl<'a> TopSeries<'a> {
    pub(crate) fn new(
        order: &'a SeriesOrder,
        rows: Option<&Expr>,
        count_max: usize,
        budget: &'a Budget,
    ) -> Result<Self> {
        let names = match order {
            SeriesOrder::Tags => TagNames::new(std::iter::empty()),
            SeriesOrder::TagSets(names) => TagNames::new(names.iter().map(Vec::as_slice)),
        };
        let rows = rows.map(|rows| Program::compile(rows, IntegerDivision::Integer)).transpose()?;
        Ok(Self {
            order,
            group_by_tags: names,
            row_filter: rows,
            count_max,
            selected: BTreeMap::new(),
            budget,
        })
    }

    /// Returns whether no series of this measurement or a later one can enter the result.
    pub(crate) fn is_complete_before(&self, measurement: &[u8]) -> bool {
        *self.order == SeriesOrder::Tags
            && self.is_full()
            && self.selected.last_key_value().is_none_or(|(last, _)| last[0].as_slice() < measurement)
    }

    /// Returns the last selected key, if no series after it in the order of tags can enter the result.
    pub(crate) fn last_if_full(&self) -> Option<&[u8]> {
        let (_, key) = self.selected.last_key_value()?;
        (*self.order == SeriesOrder::Tags && self.is_full()).then_some(key.as_slice())
    }

    fn is_full(&self) -> bool {
        self.selected.len() >= self.count_max
    }

    /// Returns the sort key of a series if offering it would change the result.
    pub(crate) fn place_of(&self, key: &[u8]) -> Option<SortKey> {
        if let Some(rows) = &self.row_filter
            && matches!(rows.match_series(&|name| series_key::tag_value(key, name)), SeriesMatch::None)
        {
            return None;
        }
        let sort_key = self.sort_key(key);
        let is_past_limit =
            self.is_full() && self.selected.last_key_value().is_none_or(|(last, _)| *last < sort_key);
        let is_taken = || self.selected.get(&sort_key).is_some_and(|other| **other <= *key);
        (!is_past_limit && !is_taken()).then_some(sort_key)
    }

    /// Adds a series if it is among the first `count_max` so far, evicting the last one if necessary.
    pub(crate) fn offer(&mut self, key: Vec<u8>) -> Result<()> {
        let Some(sort_key) = self.place_of(&key) else { return Ok(()) };
        if let Some(other) = self.selected.get(&sort_key) {
            self.budget.release(entry_bytes(&sort_key, other));
        }
        self.budget.reserve(entry_bytes(&sort_key, &key))?;
        self.selected.insert(sort_key, key);
        if self.selected.len() > self.count_max
            && let Some((sort_key, key)) = self.selected.pop_last()
        {
            self.budget.release(entry_bytes(&sort_key, &key));
        }
        Ok(())
    }

    fn sort_key(&self, key: &[u8]) -> SortKey {
        match self.order {
            SeriesOrder::Tags => {
                let tags =
                    series_key::tags(key).flat_map(|(name, value)| [name.into_owned(), value.into_owned()]);
                std::iter::once(series_key::measurement(key).into_owned()).chain(tags).collect()
            }
            SeriesOrder::TagSets(names) => vec![tag_set_sort_key(names, &self.group_by_tags.values(key))],
        }
    }

    /// Returns the keys of the series that are selected so far.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.selected.values().map(Vec::as_slice)
    }

    /// Returns the keys of the selected series, sorted by series key.
    pub(crate) fn into_keys(self) -> Vec<Vec<u8>> {
        let mut keys: Vec<Vec<u8>> = self.selected.into_values().collect();
        keys.sort_unstable();
        keys
    }
}

fn entry_bytes(sort_key: &SortKey, key: &[u8]) -> u64 {
    let part_bytes: usize = sort_key.iter().map(Vec::len).sum();
    ENTRY_BYTES + PART_BYTES * sort_key.len() as u64 + (part_bytes + key.len()) as u64
}

/// Returns the sort key of a tag set: the names of its non-empty tags and then their values, joined with `|`.
/// For example, `dc=x,host=a` gives `dc|host|x|a`.
pub fn tag_set_sort_key<N: AsRef<[u8]>>(names: &[N], values: &[Vec<u8>]) -> Vec<u8> {
    let present = || names.iter().zip(values).filter(|(_, value)| !value.is_empty());
    let names: Vec<&[u8]> = present().map(|(name, _)| name.as_ref()).collect();
    let values: Vec<&[u8]> = present().map(|(_, value)| value.as_slice()).collect();
    [names, values].concat().join(&b'|')
}

#[cfg(test)]
mod tests {
    use tidemark_model::Value;

    use super::*;
    use crate::scan::request::BinaryOp;

    fn top_keys(order: &SeriesOrder, rows: Option<&Expr>, count_max: usize, keys: &[&str]) -> Vec<String> {
        let budget = Budget::new(1_000, None);
        let mut top =
            TopSeries::new(order, rows, count_max, &budget).expect("failed to compile the row filter");
        let mut keys: Vec<Vec<u8>> = keys.iter().map(|key| key.as_bytes().to_vec()).collect();
        keys.sort();
        for key in keys {
            top.offer(key).expect("selected series exceeded the budget");
        }
        top.into_keys()
            .into_iter()
            .map(|key| String::from_utf8(key).expect("series key is not valid UTF-8"))
            .collect()
    }

    #[test]
    fn memory_depends_on_the_limit_not_the_series_count() {
        let hosts: Vec<String> = (0..10_000).map(|at| format!("m,h={at:05}")).collect();
        let hosts: Vec<&str> = hosts.iter().map(String::as_str).collect();
        assert_eq!(top_keys(&SeriesOrder::Tags, None, 2, &hosts), ["m,h=00000", "m,h=00001"]);
        // The raw keys sort in the opposite order.
        let keys = ["m,h=a!", "m,h=a,r=1"];
        assert_eq!(top_keys(&SeriesOrder::Tags, None, 1, &keys), ["m,h=a,r=1"]);
    }

    #[test]
    fn selects_one_matching_series_per_tag_set() {
        let by_rack = SeriesOrder::TagSets(vec![b"r".to_vec()]);
        let keys = ["m,h=a,r=2", "m,h=b,r=1", "m,h=c,r=1", "m,h=d,r=3", "m,h=e"];
        assert_eq!(top_keys(&by_rack, None, 2, &keys), ["m,h=b,r=1", "m,h=e"]);
        let is_not_b = Expr::Binary {
            op: BinaryOp::NotEqual,
            left: Box::new(Expr::Tag(b"h".to_vec())),
            right: Box::new(Expr::Literal(Value::String(b"b".to_vec()))),
        };
        assert_eq!(top_keys(&by_rack, Some(&is_not_b), 2, &keys), ["m,h=c,r=1", "m,h=e"]);
    }

    #[test]
    fn tag_sets_sort_by_tag_names_then_values() {
        let sort_key = |dc: &str, host: &str| tag_set_sort_key(&["dc", "host"], &[dc.into(), host.into()]);
        assert_eq!(sort_key("x", "a"), b"dc|host|x|a");
        assert_eq!(sort_key("", "a"), b"host|a");
        assert_eq!(sort_key("", ""), b"");
        let mut sort_keys = [sort_key("", "a"), sort_key("x", ""), sort_key("x", "b"), sort_key("", "")];
        sort_keys.sort();
        assert_eq!(sort_keys, [sort_key("", ""), sort_key("x", "b"), sort_key("x", ""), sort_key("", "a")]);
    }
}
