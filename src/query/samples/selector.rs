//! The series and the time range that a remote read asks for.
//!
//! The cores filter by stored tags. Where those [differ from the labels](label), the filters pass more
//! series, and the coordinator tests their labels.

use std::cell::RefCell;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use tidemark_engine::data::TagFilter;
use tidemark_engine::scan::label_set::{Labels, METRIC_NAME, edited_label};
use tidemark_engine::scan::request::MeasurementSchema;
use tidemark_influxql::MemoryBudget;
use tidemark_influxql::ast::Regex;
use tidemark_influxql::regex::Pattern;
use tidemark_memory::Reservation;
use tidemark_model::{TimeRange, label};

use crate::context::QueryContext;
use crate::error::{QueryError, Result};
use crate::tag_filter::{regex_filter, value_filter};

/// Estimated cost of testing a value against a matcher, in nanoseconds.
pub(super) const MATCH_NS: u64 = 100;

/// A Prometheus selector.
#[derive(Debug)]
pub struct Selector {
    pub time: TimeRange,
    /// Whether all nodes can group by label set and list the marker field, as of feature level 6.
    pub has_label_sets: bool,
    /// The matchers on the metric name.
    pub(super) name_matchers: Vec<Matcher>,
    /// One of those as a filter, with which the cores open only matching measurements.
    pub(super) name_filter: Option<TagFilter>,
    label_matchers: Vec<LabelMatcher>,
}

#[derive(Debug)]
pub struct Matcher {
    pub values: Values,
    pub is_negated: bool,
}

#[derive(Debug)]
pub enum Values {
    /// Sorted and distinct.
    Listed(Vec<Vec<u8>>),
    Pattern(Box<(Regex, Pattern)>),
}

impl Matcher {
    pub(super) fn matches(&self, value: &[u8]) -> bool {
        let is_included = match &self.values {
            Values::Listed(list) => list.binary_search_by(|listed| listed.as_slice().cmp(value)).is_ok(),
            Values::Pattern(pattern) => pattern.1.is_match(value),
        };
        is_included != self.is_negated
    }
}

#[derive(Debug)]
struct LabelMatcher {
    name: Vec<u8>,
    matcher: Matcher,
    /// The matcher applied to the stored tag. `None` for `_name`, which in a filter is the measurement, and
    /// for a tag that may hold edits instead of a label.
    filter: Option<TagFilter>,
}

impl LabelMatcher {
    fn new(name: Vec<u8>, matcher: Matcher) -> Self {
        let is_tag = name != TagFilter::MEASUREMENT && edited_label(&name).is_none();
        let filter = is_tag.then(|| match &matcher.values {
            Values::Pattern(pattern) => regex_filter(&pattern.0, name.clone(), matcher.is_negated),
            Values::Listed(values) => {
                let filters = values.iter().map(|value| listed_filter(&name, value, matcher.is_negated));
                match (Vec::from_iter(filters), matcher.is_negated) {
                    (mut only, _) if only.len() == 1 => only.remove(0),
                    (all, true) => TagFilter::And(all),
                    (any, false) => TagFilter::Or(any),
                }
            }
        });
        Self { name, matcher, filter }
    }

    /// Returns whether the filter can reject a series that matches once its edits are applied.
    fn may_miss_edited(&self) -> bool {
        self.matcher.is_negated || matches!(self.matcher.values, Values::Pattern(_))
    }
}

/// Tests labels against matchers, for one attempt at a query.
pub(super) struct LabelTester<'a> {
    selector: &'a Selector,
    context: &'a QueryContext,
    /// By matcher, its pattern with a `.` that also matches a line break, as in Prometheus. Only a value
    /// with edits can need it, so it is compiled on first use.
    multiline: RefCell<BTreeMap<usize, (Pattern, Reservation<QueryContext>)>>,
}

impl<'a> LabelTester<'a> {
    pub(super) fn new(selector: &'a Selector, context: &'a QueryContext) -> Self {
        Self { selector, context, multiline: RefCell::default() }
    }

    /// Tests the [remaining matchers](Selector::remaining_matchers).
    pub(super) async fn matches(&self, labels: &Labels, remaining: &[usize]) -> Result<bool> {
        for &at in remaining {
            let LabelMatcher { name, matcher, .. } = &self.selector.label_matchers[at];
            let found = labels.binary_search_by(|(other, _)| other.cmp(name));
            let value = found.map_or(&[][..], |found| &labels[found].1);
            let is_match = match &matcher.values {
                Values::Pattern(pattern) if value.contains(&b'\n') && may_have_wildcard(&pattern.0) => {
                    self.context.yield_if_due().await?;
                    self.matches_lines(at, &pattern.0, value)? != matcher.is_negated
                }
                _ => matcher.matches(value),
            };
            if !is_match {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn matches_lines(&self, at: usize, regex: &Regex, value: &[u8]) -> Result<bool> {
        let mut multiline = self.multiline.borrow_mut();
        let (pattern, _) = match multiline.entry(at) {
            Entry::Occupied(compiled) => compiled.into_mut(),
            Entry::Vacant(slot) => {
                let mut budget = match self.context.limits().budget_bytes {
                    0 => MemoryBudget::UNLIMITED,
                    bytes => MemoryBudget::new(bytes as usize / 2, 0),
                };
                let regex = Regex { pattern: format!("(?s){}", regex.pattern) };
                let compiled = regex.compile_within(&mut budget);
                let compiled = compiled.map_err(|error| QueryError::statement(error.to_string()))?;
                let mut memory = Reservation::new(self.context);
                memory.grow(compiled.memory_bytes() as u64)?;
                slot.insert((compiled, memory))
            }
        };
        Ok(pattern.is_match(value))
    }
}

/// Returns whether a pattern has a `.` that is not escaped.
fn may_have_wildcard(regex: &Regex) -> bool {
    let mut is_escaped = false;
    regex.pattern.bytes().any(|byte| {
        let was_escaped = is_escaped;
        is_escaped = !was_escaped && byte == b'\\';
        !was_escaped && byte == b'.'
    })
}

/// Returns the filter for one listed value. Unless it is negated, it passes all series with that label.
fn listed_filter(name: &[u8], value: &[u8], is_negated: bool) -> TagFilter {
    if is_negated || label::is_storable(value) {
        return value_filter(value, name.to_vec(), is_negated);
    }
    TagFilter::And(vec![
        value_filter(label::stored_form(value), name.to_vec(), false),
        value_filter(label::edits(value), label::edits_key(name), false),
    ])
}

/// Returns the labels that have edits in some series of a measurement.
fn edited_labels(schema: &MeasurementSchema) -> BTreeSet<&[u8]> {
    schema.tag_keys.iter().filter_map(|key| edited_label(key)).collect()
}

impl Selector {
    /// Creates a selector of all series.
    pub fn new(time: TimeRange, has_label_sets: bool) -> Self {
        let (name_matchers, name_filter, label_matchers) = Default::default();
        Self { time, has_label_sets, name_matchers, name_filter, label_matchers }
    }

    pub fn add(&mut self, name: &[u8], matcher: Matcher) {
        if name != METRIC_NAME {
            return self.label_matchers.push(LabelMatcher::new(name.to_vec(), matcher));
        }
        if let (Values::Pattern(pattern), false) = (&matcher.values, matcher.is_negated) {
            self.name_filter = Some(regex_filter(&pattern.0, TagFilter::MEASUREMENT.to_vec(), false));
        }
        self.name_matchers.push(matcher);
    }

    /// Returns the only measurements that can match, if a matcher lists them.
    pub(super) fn listed_names(&self) -> Option<Vec<Vec<u8>>> {
        let lists = self.name_matchers.iter().filter_map(|matcher| match &matcher.values {
            Values::Listed(names) if !matcher.is_negated => Some(names),
            _ => None,
        });
        let names = lists.min_by_key(|names| names.len())?.iter();
        Some(names.filter(|name| !name.is_empty() && label::is_storable(name)).cloned().collect())
    }

    /// Returns filters that pass the matching series of a measurement, except those for which edits decide.
    pub(super) fn unedited_filters(&self, schema: &MeasurementSchema) -> Vec<TagFilter> {
        let edited = edited_labels(schema);
        let filters = self.label_matchers.iter().flat_map(|matcher| {
            let is_edited = edited.contains(matcher.name.as_slice());
            [
                matcher.filter.clone(),
                is_edited.then(|| value_filter("", label::edits_key(&matcher.name), false)),
            ]
        });
        filters.flatten().collect()
    }

    /// Returns filters that all matching series of a measurement pass.
    pub(super) fn scan_filters(&self, schema: &MeasurementSchema) -> Vec<TagFilter> {
        let edited = edited_labels(schema);
        let filters = self.label_matchers.iter().filter_map(|matcher| {
            let filter = matcher.filter.clone()?;
            Some(match matcher.may_miss_edited() && edited.contains(matcher.name.as_slice()) {
                true => TagFilter::Or(vec![filter, value_filter("", label::edits_key(&matcher.name), true)]),
                false => filter,
            })
        });
        filters.collect()
    }

    /// Returns the positions of the matchers that a series can fail although it passed the
    /// [filters](Self::scan_filters).
    pub(super) fn remaining_matchers(&self, schema: &MeasurementSchema) -> Vec<usize> {
        let edited = edited_labels(schema);
        let remains = |it: &LabelMatcher| it.filter.is_none() || edited.contains(it.name.as_slice());
        (0..self.label_matchers.len()).filter(|at| remains(&self.label_matchers[*at])).collect()
    }
}
