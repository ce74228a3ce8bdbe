//! Chooses a condition that divides the series of a measurement, from the values of its tags.
//!
//! A filter and its opposite cover every series, also those that were not listed. So the listing decides only
//! how even the parts are.

use std::collections::BTreeMap;
use std::fmt;

use tidemark_influxql::quote_ident;

/// The most values that are kept for each tag.
const SAMPLE_VALUES_MAX: usize = 256;

/// Tests whether the value of a tag continues after `prefix` with `least` or a later character.
#[derive(Debug, Clone)]
pub(super) struct SeriesFilter {
    key: String,
    prefix: String,
    least: char,
    is_negated: bool,
}

impl SeriesFilter {
    /// Returns whether a series with this tag can pass.
    pub(super) fn allows(&self, key: &str, value: &str) -> bool {
        let next = value.strip_prefix(&self.prefix).and_then(|rest| rest.chars().next());
        key != self.key || (next >= Some(self.least)) != self.is_negated
    }

    /// Returns two opposite filters that each allow some of `values`, unless those are all equal.
    fn dividing(key: &str, mut values: Vec<&str>) -> Option<[Self; 2]> {
        values.sort_unstable();
        let (first, last) = (values.first()?, values.last()?);
        let prefix: String =
            first.chars().zip(last.chars()).map_while(|(a, b)| (a == b).then_some(a)).collect();
        let next = |value: &str| value[prefix.len()..].chars().next();
        let least = values[values.len() / 2..].iter().map(|it| next(it)).find(|it| *it > next(first))??;
        Some([true, false].map(|is_negated| Self {
            key: key.to_owned(),
            prefix: prefix.clone(),
            least,
            is_negated,
        }))
    }
}

/// Formats the filter as a term of a `WHERE` clause, with a leading `AND`.
impl fmt::Display for SeriesFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let escape = |it: char| match it.is_ascii_alphanumeric() {
            true => it.to_string(),
            false => format!(r"\x{{{:x}}}", u32::from(it)),
        };
        let (key, operator) = (quote_ident(&self.key), if self.is_negated { "!~" } else { "=~" });
        let (prefix, least) = (String::from_iter(self.prefix.chars().map(escape)), escape(self.least));
        write!(f, r" AND {key}::tag {operator} /^{prefix}[{least}-\x{{10ffff}}]/")
    }
}

/// An even sample of the values of each tag, among the series that pass some filters.
pub(super) struct TagSample<'a> {
    filters: &'a [SeriesFilter],
    tags: BTreeMap<String, Values>,
}

#[derive(Default)]
struct Values {
    count: usize,
    /// One of every `2^halvings` values.
    kept: Vec<String>,
    halvings: u32,
}

impl<'a> TagSample<'a> {
    pub(super) fn new(filters: &'a [SeriesFilter]) -> Self {
        Self { filters, tags: BTreeMap::new() }
    }

    /// Returns the filters as a `WHERE` clause with a leading space, or nothing if there are none.
    pub(super) fn condition(&self) -> String {
        // In `SHOW TAG VALUES`, `value` is a column of the result, so only `add` filters that tag.
        let filters = self.filters.iter().filter(|filter| filter.key != "value");
        String::from_iter(filters.map(SeriesFilter::to_string)).replacen(" AND", " WHERE", 1)
    }

    pub(super) fn add(&mut self, key: String, value: String) {
        // Splitting ends only if each filter removes values, whatever the server lists.
        if !self.allows(&key, &value) {
            return;
        }
        let values = self.tags.entry(key).or_default();
        if values.count.trailing_zeros() >= values.halvings {
            values.kept.push(value);
        }
        values.count += 1;
        if values.kept.len() > SAMPLE_VALUES_MAX {
            values.kept = values.kept.drain(..).step_by(2).collect();
            values.halvings += 1;
        }
    }

    fn allows(&self, key: &str, value: &str) -> bool {
        self.filters.iter().all(|filter| filter.allows(key, value))
    }

    /// Returns two opposite filters on the tag with the most values, or `None` if no tag divides the series.
    pub(super) fn split(&self) -> Option<[SeriesFilter; 2]> {
        let mut tags = Vec::from_iter(&self.tags);
        tags.sort_by_key(|(_, values)| std::cmp::Reverse(values.count));
        let by_value = tags.iter().find_map(|(key, values)| {
            SeriesFilter::dividing(key, values.kept.iter().map(String::as_str).collect())
        });
        // A series that lacks a tag has the empty value, which is never listed.
        by_value.or_else(|| {
            let mut optional = tags.iter().filter(|(key, _)| self.allows(key, ""));
            optional.find_map(|(key, values)| SeriesFilter::dividing(key, vec!["", values.kept.first()?]))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Splits until each part has one value, and returns the most filters that a part needs.
    fn depth(values: &[String], filters: &[SeriesFilter]) -> usize {
        let mut sample = TagSample::new(filters);
        let values = Vec::from_iter(values.iter().filter(|it| sample.allows("k", it)).cloned());
        if values.len() <= 1 {
            return filters.len();
        }
        values.iter().filter(|it| !it.is_empty()).for_each(|it| sample.add("k".to_owned(), it.clone()));
        assert!(sample.tags["k"].kept.len() <= SAMPLE_VALUES_MAX);
        let [low, high] = sample.split().unwrap().map(|it| depth(&values, &[filters, &[it]].concat()));
        low.max(high)
    }

    #[test]
    fn any_values_are_separated_by_few_filters() {
        let paths = Vec::from_iter((0..1000).map(|it| format!("/srv/{it}/var/log/syslog.txt")));
        assert!(depth(&paths, &[]) <= 14);
        assert!(depth(&["東京", "大阪", "京都", "札幌", "福岡"].map(String::from), &[]) <= 3);
        assert!(depth(&["", "a", "aa", "aaa", "A"].map(String::from), &[]) <= 4);
    }

    #[test]
    fn tag_called_value_is_filtered_locally() {
        let [_, high] = SeriesFilter::dividing("value", vec!["a", "b"]).unwrap();
        let filters = [high];
        let mut sample = TagSample::new(&filters);
        assert_eq!(sample.condition(), "");
        for value in ["a", "b", "c"] {
            sample.add("value".to_owned(), value.to_owned());
        }
        assert_eq!(sample.tags["value"].kept, ["b", "c"]);
    }

    #[test]
    fn filter_escapes_the_value() {
        let filters = SeriesFilter::dividing("k", vec!["a/é", "a/"]).unwrap();
        assert_eq!(
            TagSample::new(&filters).condition(),
            r" WHERE k::tag !~ /^a\x{2f}[\x{e9}-\x{10ffff}]/ AND k::tag =~ /^a\x{2f}[\x{e9}-\x{10ffff}]/"
        );
    }
}
