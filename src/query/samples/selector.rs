//! The series and the time range that a remote read asks for.

use std::collections::BTreeMap;

use tidemark_engine::data::TagFilter;
use tidemark_engine::scan::label_set::Labels;
use tidemark_influxql::regex::Pattern;
use tidemark_model::TimeRange;

/// Estimated cost of testing a value against a matcher, in nanoseconds.
const MATCH_NS: u64 = 100;

/// A Prometheus selector. Names and values are in their stored form.
#[derive(Debug)]
pub struct Selector {
    pub time: TimeRange,
    /// Whether all nodes can group by label set and list the marker field, as of feature level 6.
    pub has_label_sets: bool,
    /// The matchers on the metric name.
    pub name_matchers: Vec<Matcher>,
    /// One of those as a filter, with which the cores open only matching measurements.
    pub name_filter: Option<TagFilter>,
    /// The matchers on the label `_name`, which in a filter would stand for the measurement.
    pub name_tag_matchers: Vec<Matcher>,
    /// The matchers on all other labels.
    pub tags: Vec<TagFilter>,
    /// By label, the value of an equality matcher, if it differs from its stored form. All series have that
    /// label with the same value, so replacing it keeps their order.
    pub original_values: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// A matcher that the coordinator tests.
#[derive(Debug)]
pub struct Matcher {
    pub values: Values,
    pub is_negated: bool,
}

#[derive(Debug)]
pub enum Values {
    /// Sorted and distinct.
    Listed(Vec<Vec<u8>>),
    Pattern(Box<Pattern>),
}

impl Matcher {
    pub(super) fn matches(&self, value: &[u8]) -> bool {
        let is_included = match &self.values {
            Values::Listed(list) => list.binary_search_by(|listed| listed.as_slice().cmp(value)).is_ok(),
            Values::Pattern(pattern) => pattern.is_match(value),
        };
        is_included != self.is_negated
    }
}

impl Selector {
    /// Creates a selector of all series.
    pub fn new(time: TimeRange, has_label_sets: bool) -> Self {
        let (name_matchers, name_filter, name_tag_matchers, tags, original_values) = Default::default();
        Self { time, has_label_sets, name_matchers, name_filter, name_tag_matchers, tags, original_values }
    }

    /// Returns the only measurements that can match, if a matcher lists them.
    pub(super) fn listed_names(&self) -> Option<Vec<Vec<u8>>> {
        let lists = self.name_matchers.iter().filter_map(|matcher| match &matcher.values {
            Values::Listed(names) if !matcher.is_negated => Some(names),
            _ => None,
        });
        Some(lists.min_by_key(|names| names.len())?.iter().filter(|name| !name.is_empty()).cloned().collect())
    }

    /// Returns the estimated cost of testing a measurement or a series, in nanoseconds.
    pub(super) fn cost_ns(&self) -> u64 {
        MATCH_NS * (self.name_matchers.len() + self.name_tag_matchers.len()) as u64
    }

    /// Returns the labels to send for a series that the cores have selected, or `None` if it does not match.
    pub(super) fn finish_labels(&self, mut labels: Labels) -> Option<Labels> {
        let name_tag = labels.iter().find(|(name, _)| name == TagFilter::MEASUREMENT);
        let name_tag = name_tag.map_or(&[][..], |(_, value)| value);
        if !self.name_tag_matchers.iter().all(|matcher| matcher.matches(name_tag)) {
            return None;
        }
        for (name, value) in &mut labels {
            if let Some(original) = self.original_values.get(name) {
                value.clone_from(original);
            }
        }
        Some(labels)
    }
}
