//! Uses a TSM file's tag postings (its inverted index) to find the series that match a tag filter. A series
//! is identified by its *position*: its index in the file's sorted list of series keys.
//!
//! A missing tag is treated as the empty string, so a condition that matches the empty string also matches
//! series without the tag.

use std::cell::OnceCell;
use std::future::Future;
use std::pin::Pin;

use crate::data::TagFilter;
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::index::tag_filter::{MatchCost, TagMatcher, match_measurement_name};
use crate::postings::{Positions, intersect, subtract, union};
use crate::task::{YieldBudget, sorted};
use crate::tsm::{FileMeasurement, TsmReader};

/// If more than `1 / DENSE_DIVISOR` of the series match, the postings result is discarded and the caller
/// tests every key, because one sequential scan of the keys is cheaper than that many lookups.
const DENSE_DIVISOR: usize = 8;

/// This many lookups are too cheap to ask first how many series there are.
const FEW_LOOKUPS: usize = 16;

/// Returns whether reading all of a measurement's series or values is cheaper than that many `lookups`.
pub(crate) async fn prefers_scan<D: Disk>(
    reader: &TsmReader<D>,
    measurement: &FileMeasurement,
    lookups: usize,
) -> Result<bool> {
    Ok(lookups > FEW_LOOKUPS && reader.series_count_of(measurement).await? <= lookups)
}

fn comparison_count(filter: &TagFilter) -> usize {
    match filter {
        TagFilter::And(parts) | TagFilter::Or(parts) => parts.iter().map(comparison_count).sum(),
        _ => 1,
    }
}

/// Returns the positions of the matching series in ascending order. Returns `None` if there is no filter, if
/// it lists more values than there are series, or if many series match; the caller must then scan and test
/// every key.
pub(crate) async fn matching_positions<D: Disk>(
    reader: &TsmReader<D>,
    measurement: &FileMeasurement,
    filter: Option<&TagFilter>,
    yield_budget: &YieldBudget,
) -> Result<Option<Positions>> {
    let Some(filter) = filter else { return Ok(None) };
    if prefers_scan(reader, measurement, comparison_count(filter)).await? {
        return Ok(None);
    }
    let evaluator = PostingsEvaluator { reader, measurement, all_positions: OnceCell::new(), yield_budget };
    let matching = evaluator.evaluate(filter).await?;
    let is_sparse =
        matching.len() < 64 || matching.len() <= reader.series_count_of(measurement).await? / DENSE_DIVISOR;
    Ok(is_sparse.then_some(matching))
}

/// Returns the positions of the matching series in ascending order, however many there are.
pub(crate) async fn all_matching_positions<D: Disk>(
    reader: &TsmReader<D>,
    measurement: &FileMeasurement,
    filter: &TagFilter,
    yield_budget: &YieldBudget,
) -> Result<Positions> {
    let evaluator = PostingsEvaluator { reader, measurement, all_positions: OnceCell::new(), yield_budget };
    evaluator.evaluate(filter).await
}

/// Number of positions that an `OR` accumulates before it sorts and deduplicates them.
const UNSORTED_MAX: usize = 16 << 10;

struct PostingsEvaluator<'a, D: Disk> {
    reader: &'a TsmReader<D>,
    measurement: &'a FileMeasurement,
    /// All series of the measurement. Loaded lazily, because a lookup by tag value does not need them.
    all_positions: OnceCell<Positions>,
    yield_budget: &'a YieldBudget,
}

impl<D: Disk> PostingsEvaluator<'_, D> {
    async fn all_positions(&self) -> Result<&[u32]> {
        if self.all_positions.get().is_none() {
            // Evaluation is sequential, so the cell cannot be set during this await.
            let all = self.reader.positions_of(self.measurement).await?;
            let _ = self.all_positions.set(all);
        }
        Ok(self.all_positions.get().map_or(&[], Vec::as_slice))
    }

    /// Returns the positions that match `filter`. The future is boxed because the function is recursive.
    fn evaluate<'f>(
        &'f self,
        filter: &'f TagFilter,
    ) -> Pin<Box<dyn Future<Output = Result<Positions>> + 'f>> {
        Box::pin(async move {
            if let Some(is_match) = match_measurement_name(filter, &self.measurement.name)? {
                return Ok(if is_match { self.all_positions().await?.to_vec() } else { Vec::new() });
            }
            Ok(match filter {
                TagFilter::Constant(true) => self.all_positions().await?.to_vec(),
                TagFilter::Constant(false) => Vec::new(),
                TagFilter::Equal { name, value } => self.positions_equal_to(name, value).await?,
                TagFilter::NotEqual { name, value } => {
                    subtract(self.all_positions().await?, &self.positions_equal_to(name, value).await?)
                }
                TagFilter::Matches { name, .. } => self.positions_matching(name, filter).await?,
                TagFilter::NotMatches { name, pattern } => {
                    let positive = TagFilter::Matches { name: name.clone(), pattern: pattern.clone() };
                    subtract(self.all_positions().await?, &self.positions_matching(name, &positive).await?)
                }
                TagFilter::And(parts) => {
                    // Evaluate equalities first. Each needs only one lookup, and an empty result ends the
                    // loop early.
                    let (mut parts, others): (Vec<&TagFilter>, Vec<_>) =
                        parts.iter().partition(|part| matches!(part, TagFilter::Equal { .. }));
                    parts.extend(others);
                    let mut result: Option<Positions> = None;
                    for part in parts {
                        if result.as_ref().is_some_and(Vec::is_empty) {
                            break;
                        }
                        let positions = self.evaluate(part).await?;
                        result = Some(match result {
                            None => positions,
                            Some(before) => intersect(&before, &positions),
                        });
                    }
                    match result {
                        Some(result) => result,
                        None => self.all_positions().await?.to_vec(),
                    }
                }
                TagFilter::Or(parts) => {
                    let mut result = Vec::new();
                    // Deduplicate periodically, so that overlapping operands do not accumulate. Sorting after
                    // each of thousands of operands would be too slow.
                    let mut sort_at = UNSORTED_MAX;
                    for part in parts {
                        let positions = self.evaluate(part).await?;
                        self.yield_budget.consume(1_000 + 10 * positions.len() as u64).await;
                        result.extend(positions);
                        if result.len() >= sort_at {
                            result.sort_unstable();
                            result.dedup();
                            sort_at = UNSORTED_MAX + 2 * result.len();
                        }
                    }
                    result.sort_unstable();
                    result.dedup();
                    result
                }
            })
        })
    }

    async fn positions_equal_to(&self, name: &[u8], value: &[u8]) -> Result<Positions> {
        if value.is_empty() {
            return self.without_tag(name).await;
        }
        self.reader.tag_positions_of(self.measurement, name, value).await
    }

    /// Returns the series that do not have the tag.
    async fn without_tag(&self, name: &[u8]) -> Result<Positions> {
        let with_tag = self.positions_where(name, b"", MatchCost::default(), |_| true).await?;
        Ok(subtract(self.all_positions().await?, &with_tag))
    }

    async fn positions_matching(&self, name: &[u8], filter: &TagFilter) -> Result<Positions> {
        let matcher = TagMatcher::new(filter)?;
        // The first use compiles the pattern, also if the tag has no values.
        matcher.cost().charge(self.yield_budget, 0).await;
        let is_match = |value: &[u8]| matcher.matches_value(name, value).unwrap_or(false);
        let prefix = if let TagMatcher::Matches { prefix, .. } = &matcher { prefix.as_slice() } else { &[] };
        let matching = self.positions_where(name, prefix, matcher.cost(), is_match).await?;
        if !is_match(b"") {
            return Ok(matching);
        }
        Ok(union(&matching, &self.without_tag(name).await?))
    }

    /// Returns the series whose value of the tag starts with `prefix` and satisfies `predicate`. `cost` is
    /// the CPU cost of one `predicate` call, which is charged to the yield budget.
    async fn positions_where(
        &self,
        name: &[u8],
        prefix: &[u8],
        cost: MatchCost,
        predicate: impl Fn(&[u8]) -> bool,
    ) -> Result<Positions> {
        let mut positions = Vec::new();
        let mut values = self.reader.tag_values_of(self.measurement, name).await?.starting_with(prefix);
        while let Some(value) = values.next().await? {
            let before = positions.len();
            if predicate(value) {
                values.positions(&mut positions)?;
            }
            cost.charge(self.yield_budget, 100 + 10 * (positions.len() - before) as u64).await;
        }
        if positions.len() > self.reader.meta().series as usize {
            return Err(Error::Invalid(format!(
                "BUG: tag postings list more series than there are in {}",
                self.reader.path()
            )));
        }
        if positions.len() > UNSORTED_MAX {
            return Ok(sorted(positions, self.yield_budget).await);
        }
        // A series has one value per tag, so there are no duplicates to remove.
        positions.sort_unstable();
        Ok(positions)
    }
}
