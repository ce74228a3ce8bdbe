//! Narrows down the active series that can match a tag filter. The result may have other series too, so the
//! caller still tests their keys.

use std::pin::Pin;

use super::{FEW_SERIES, Facet, TAG_HASHES, TagCatalog, TermCursor, TermId, hash_term};
use crate::index::active::SeriesIndex;
use crate::index::order::{sort, update_order};
use crate::index::tag_filter::{MEASUREMENT, TagMatcher};
use crate::postings::{Positions, intersect};
use crate::task::sorted;

/// Testing or sorting one key takes about as long as passing over this many positions.
const POSITIONS_PER_KEY: usize = 32;

/// With more values than this, their hashes would select over 1/128 of the series by chance.
const HASHED_VALUES_MAX: usize = TAG_HASHES as usize / 128;

/// With at most this many candidates, testing their keys is cheaper than applying a further condition.
const FEW_CANDIDATES: usize = 16 * FEW_SERIES;

/// Approximate cost in nanoseconds of looking up a term.
const LOOKUP_NS: u64 = 100;

/// The number of positions to pass over between yields.
const STEP_POSITIONS: usize = 4096;

impl TagCatalog<'_> {
    /// Returns the series of a measurement that may match, in ascending order of position. Returns `None` if
    /// the catalog cannot rule out half of them.
    pub(crate) async fn candidates(&self, measurement: TermId, matcher: &TagMatcher) -> Option<Positions> {
        let count = Some(self.series_count(measurement)).filter(|count| *count > FEW_SERIES)?;
        self.narrow(measurement, matcher, count / 2).await
    }

    /// Returns exactly the matching series of a measurement, in ascending order of position, if `matcher` is
    /// a single pattern and the values of its tag have an index.
    pub(crate) async fn exact_matches(&self, measurement: TermId, matcher: &TagMatcher) -> Option<Positions> {
        match matcher {
            TagMatcher::Matches { .. } => self.narrow(measurement, matcher, usize::MAX).await,
            _ => None,
        }
    }

    /// Returns the series of a measurement that may match, in key order.
    pub(crate) async fn sorted_candidates(&self, name: &[u8], matcher: &TagMatcher) -> Vec<SeriesIndex> {
        let Some(measurement) = self.find_measurement(name) else { return Vec::new() };
        let (candidates, total) =
            (self.candidates(measurement, matcher).await, self.series_count(measurement));
        let count = candidates.as_ref().map_or(total, Vec::len);
        if count <= FEW_SERIES.max(total / POSITIONS_PER_KEY) || self.defers_full_sort(count) {
            let series =
                candidates.unwrap_or_else(|| self.measurements().borrow().series(measurement).to_vec());
            return sort(self.index, &series, self.yield_budget).await;
        }
        let order = update_order(self.index, self.yield_budget).await;
        let all = self.index.borrow().measurement_series(&order, name);
        let Some(candidates) = candidates else { return all };
        let (mut bitmap, mut selected) = (vec![0u64; order.len().div_ceil(64)], Vec::with_capacity(count));
        for step in candidates.chunks(STEP_POSITIONS) {
            step.iter().for_each(|at| bitmap[*at as usize / 64] |= 1 << (at % 64));
            self.yield_budget.consume(step.len() as u64).await;
        }
        for step in all.chunks(STEP_POSITIONS) {
            selected.extend(step.iter().filter(|at| bitmap[**at as usize / 64] >> (**at % 64) & 1 == 1));
            self.yield_budget.consume(2 * step.len() as u64).await;
        }
        selected
    }

    /// Returns whether a query should sort its `count` series itself. Queries do so until they have spent as
    /// much as it takes to update the order of all keys, which serves them all.
    fn defers_full_sort(&self, count: usize) -> bool {
        let spent = self.state.sorted_separately.get() + count;
        let defers = spent < self.index.borrow().unsorted_count();
        self.state.sorted_separately.set(if defers { spent } else { 0 });
        defers
    }

    /// Returns at most `max` candidates, or else `None`. The future is boxed because it is recursive.
    fn narrow<'f>(
        &'f self,
        measurement: TermId,
        matcher: &'f TagMatcher,
        max: usize,
    ) -> Pin<Box<dyn Future<Output = Option<Positions>> + 'f>> {
        Box::pin(async move {
            self.yield_budget.consume(LOOKUP_NS).await;
            let found = match matcher {
                TagMatcher::Constant(false) => Vec::new(),
                TagMatcher::Equal { name, value, negated: false } if name != MEASUREMENT => {
                    self.with_values(measurement, name, &[value], max).await?
                }
                TagMatcher::OneOf { name, values, negated: false }
                    if name != MEASUREMENT && values.len() <= max =>
                {
                    // The order of a hash set differs between runs, and the yields must not.
                    let values = sorted(values.iter().collect(), self.yield_budget).await;
                    self.with_values(measurement, name, &values, max).await?
                }
                TagMatcher::Matches { name, .. } if name != MEASUREMENT => {
                    self.with_matching_value(measurement, name, matcher, max).await?
                }
                TagMatcher::And(parts) => return self.narrow_by_all(measurement, parts, max).await,
                TagMatcher::Or(parts) => {
                    let mut found = Vec::new();
                    for part in parts {
                        found.extend(self.narrow(measurement, part, max - found.len()).await?);
                    }
                    found
                }
                _ => return None,
            };
            Some(sorted(found, self.yield_budget).await)
        })
    }

    async fn narrow_by_all(
        &self,
        measurement: TermId,
        parts: &[TagMatcher],
        max: usize,
    ) -> Option<Positions> {
        // A pattern may have to test every value, so the lookups come first.
        let (patterns, lookups): (Vec<_>, Vec<_>) =
            parts.iter().partition(|part| matches!(part, TagMatcher::Matches { .. }));
        let mut found: Option<Positions> = None;
        for part in lookups.into_iter().chain(patterns) {
            match &mut found {
                None => found = self.narrow(measurement, part, max).await,
                Some(found) if found.len() <= FEW_CANDIDATES => break,
                Some(found) => {
                    let max = max.min(POSITIONS_PER_KEY * found.len());
                    if let Some(other) = self.narrow(measurement, part, max).await {
                        *found = intersect(found, &other);
                    }
                }
            }
        }
        found
    }

    async fn with_values(
        &self,
        measurement: TermId,
        name: &[u8],
        values: &[&Vec<u8>],
        max: usize,
    ) -> Option<Vec<SeriesIndex>> {
        let (terms, is_hashed) = if values.len() > HASHED_VALUES_MAX
            && let Some(terms) = self.index_by(measurement, Facet::TagValue(name.to_vec())).await
        {
            (terms, false)
        } else {
            (self.index_by(measurement, Facet::TagHash(name.to_vec())).await?, true)
        };
        let mut found = Vec::new();
        for value in values {
            self.yield_budget.consume(LOOKUP_NS).await;
            let terms = terms.borrow();
            if let Some(term) = if is_hashed { terms.find(&hash_term(value)) } else { terms.find(value) } {
                append_within(&mut found, terms.series(term), max)?;
            }
        }
        Some(found)
    }

    async fn with_matching_value(
        &self,
        measurement: TermId,
        name: &[u8],
        matcher: &TagMatcher,
        max: usize,
    ) -> Option<Vec<SeriesIndex>> {
        let terms = self.index_by(measurement, Facet::TagValue(name.to_vec())).await?;
        let (prefixes, cost, mut found) = (matcher.prefixes(name), matcher.cost(), Vec::new());
        let mut cursor = TermCursor::new(&terms, &prefixes, self.yield_budget).await;
        while let Some((term, value)) = cursor.next() {
            if matcher.matches_value(name, value)? {
                append_within(&mut found, terms.borrow().series(term), max)?;
            }
            cost.charge(self.yield_budget, 0).await;
        }
        Some(found)
    }
}

fn append_within(found: &mut Vec<SeriesIndex>, series: &[SeriesIndex], max: usize) -> Option<()> {
    (found.len() + series.len() <= max).then(|| found.extend_from_slice(series))
}
