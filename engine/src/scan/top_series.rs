//! Selects the first N series in a given order, using memory only for those N.

use std::collections::BTreeMap;

use super::budget::Budget;
use super::filter::{Division, Program, Verdict};
use super::request::{Expr, SeriesOrder};
use crate::error::Result;
use crate::model::{TagNames, series_key};

/// Memory overhead per retained series, and per component of its sort key.
const HELD_BYTES: u64 = 96;
const PART_BYTES: u64 = 24;

/// The sort key of a series. Series with equal sort keys count as one, represented by the smallest series
/// key.
type Place = Vec<Vec<u8>>;

pub struct FirstSeries<'a> {
    order: &'a SeriesOrder,
    names: TagNames,
    /// The row filter. A series is skipped if none of its rows can pass.
    rows: Option<Program>,
    count_max: usize,
    found: BTreeMap<Place, Vec<u8>>,
    budget: &'a Budget,
}

impl<'a> FirstSeries<'a> {
    pub fn new(
        order: &'a SeriesOrder,
        rows: Option<&Expr>,
        count_max: usize,
        budget: &'a Budget,
    ) -> Result<Self> {
        let names = match order {
            SeriesOrder::Tags => TagNames::new(std::iter::empty()),
            SeriesOrder::TagSets(names) => TagNames::new(names.iter().map(Vec::as_slice)),
        };
        let rows = rows.map(|rows| Program::compile(rows, Division::Integer)).transpose()?;
        Ok(Self { order, names, rows, count_max, found: BTreeMap::new(), budget })
    }

    /// Returns whether `count_max` series have been collected.
    pub fn is_full(&self) -> bool {
        self.found.len() >= self.count_max
    }

    /// Considers a series. Series must be offered in key order.
    pub fn offer(&mut self, key: Vec<u8>) -> Result<()> {
        if let Some(rows) = &self.rows
            && matches!(rows.verdict(&|name| series_key::tag_value(&key, name)), Verdict::None)
        {
            return Ok(());
        }
        let place = self.place(&key);
        let is_late = self.is_full() && self.found.last_key_value().is_none_or(|(last, _)| *last <= place);
        if is_late || self.found.contains_key(&place) {
            return Ok(());
        }
        self.budget.take(bytes(&place, &key))?;
        self.found.insert(place, key);
        if self.found.len() > self.count_max
            && let Some((place, key)) = self.found.pop_last()
        {
            self.budget.give_back(bytes(&place, &key));
        }
        Ok(())
    }

    fn place(&self, key: &[u8]) -> Place {
        match self.order {
            SeriesOrder::Tags => {
                let tags =
                    series_key::tags(key).flat_map(|(name, value)| [name.into_owned(), value.into_owned()]);
                std::iter::once(series_key::measurement(key).into_owned()).chain(tags).collect()
            }
            SeriesOrder::TagSets(names) => vec![tag_set_place(names, &self.names.values(key))],
        }
    }

    /// Returns the keys of the selected series, sorted by series key.
    pub fn into_keys(self) -> Vec<Vec<u8>> {
        let mut keys: Vec<Vec<u8>> = self.found.into_values().collect();
        keys.sort_unstable();
        keys
    }
}

fn bytes(place: &Place, key: &[u8]) -> u64 {
    let texts: usize = place.iter().map(Vec::len).sum();
    HELD_BYTES + PART_BYTES * place.len() as u64 + (texts + key.len()) as u64
}

/// Returns the sort key of a tag set: the names of its non-empty tags and then their values, joined with `|`.
pub fn tag_set_place<N: AsRef<[u8]>>(names: &[N], values: &[Vec<u8>]) -> Vec<u8> {
    let there = || names.iter().zip(values).filter(|(_, value)| !value.is_empty());
    let names: Vec<&[u8]> = there().map(|(name, _)| name.as_ref()).collect();
    let values: Vec<&[u8]> = there().map(|(_, value)| value.as_slice()).collect();
    [names, values].concat().join(&b'|')
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Value;
    use crate::scan::request::BinaryOp;

    fn first(order: &SeriesOrder, rows: Option<&Expr>, count_max: usize, keys: &[&str]) -> Vec<String> {
        let budget = Budget::new(1_000, None);
        let mut first = FirstSeries::new(order, rows, count_max, &budget).expect("compiles");
        let mut keys: Vec<Vec<u8>> = keys.iter().map(|key| key.as_bytes().to_vec()).collect();
        keys.sort();
        for key in keys {
            first.offer(key).expect("retained series fit in the budget");
        }
        first.into_keys().into_iter().map(|key| String::from_utf8(key).expect("valid UTF-8")).collect()
    }

    #[test]
    fn the_first_of_many_take_the_memory_of_few() {
        let hosts: Vec<String> = (0..10_000).map(|at| format!("m,h={at:05}")).collect();
        let hosts: Vec<&str> = hosts.iter().map(String::as_str).collect();
        assert_eq!(first(&SeriesOrder::Tags, None, 2, &hosts), ["m,h=00000", "m,h=00001"]);
        // The raw keys sort in the opposite order.
        let keys = ["m,h=a!", "m,h=a,r=1"];
        assert_eq!(first(&SeriesOrder::Tags, None, 1, &keys), ["m,h=a,r=1"]);
    }

    #[test]
    fn of_a_tag_set_one_series_is_enough_and_those_that_cannot_pass_do_not_count() {
        let by_rack = SeriesOrder::TagSets(vec![b"r".to_vec()]);
        let keys = ["m,h=a,r=2", "m,h=b,r=1", "m,h=c,r=1", "m,h=d,r=3", "m,h=e"];
        assert_eq!(first(&by_rack, None, 2, &keys), ["m,h=b,r=1", "m,h=e"]);
        let is_not_b = Expr::Binary {
            op: BinaryOp::NotEqual,
            left: Box::new(Expr::Tag(b"h".to_vec())),
            right: Box::new(Expr::Literal(Value::String(b"b".to_vec()))),
        };
        assert_eq!(first(&by_rack, Some(&is_not_b), 2, &keys), ["m,h=c,r=1", "m,h=e"]);
    }

    #[test]
    fn tag_sets_that_have_more_of_the_first_tags_come_first() {
        let place = |dc: &str, host: &str| tag_set_place(&["dc", "host"], &[dc.into(), host.into()]);
        assert_eq!(place("x", "a"), b"dc|host|x|a");
        assert_eq!(place("", "a"), b"host|a");
        assert_eq!(place("", ""), b"");
        let mut places = [place("", "a"), place("x", ""), place("x", "b"), place("", "")];
        places.sort();
        assert_eq!(places, [place("", ""), place("x", "b"), place("x", ""), place("", "a")]);
    }
}
