//! Decides from the digests of a shard's replicas whether they differ, and how to repair them.
//!
//! Digests are not taken at one instant, so a write in flight makes them unequal. A time range therefore
//! *differs* only if two checks agree on its unequal digests, no replica was written in that range from the
//! start of the first to the end of the second, and every watermark had passed everything that the first
//! check saw before the second began. Each replica then had the same writes and deletes in the range.

use tidemark_engine::data::NodeId;
use tidemark_engine::store::{DIGEST_RANGES, Digest, RangeDigest};

use crate::cores::RepairRequest;

/// Each owner with its digest, in the order of the metadata.
pub(super) type Digests = Vec<(NodeId, Digest)>;

/// The result of a check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    /// All ranges are equal, and no write is in flight.
    Equal,
    /// The digests could not be compared, or some ranges are still changing.
    Postponed,
    /// Every unequal range is being written, and all replicas have the batches that the earlier check saw.
    Written,
    /// Some ranges differ. Lists the nodes to repair.
    Different(Vec<(NodeId, RepairRequest)>),
}

/// What a check needs to know about the earlier checks of its shard.
#[derive(Default)]
pub(super) struct History {
    /// The digests of an earlier check, if they were unequal.
    unequal: Option<Digests>,
    /// Whether the replicas are being merged. Those that are done may be a majority and still lack points.
    pub is_merging: bool,
    /// The ranges that were found to differ, and have not been equal since.
    unrepaired: [bool; DIGEST_RANGES],
}

impl History {
    /// Returns whether the digests were unequal when they were last compared.
    pub(super) fn is_suspect(&self) -> bool {
        self.unequal.is_some()
    }

    pub(super) fn has_unrepaired_range(&self) -> bool {
        self.unrepaired.contains(&true)
    }

    pub(super) fn compare(&mut self, digests: Digests) -> Outcome {
        let contexts = || digests.iter().flat_map(|(_, digest)| [&digest.before, &digest.after]);
        let Some(unequal) = unequal_ranges(&digests) else { return Outcome::Postponed };
        (0..DIGEST_RANGES).for_each(|range| self.unrepaired[range] &= unequal.contains(&range));
        if unequal.is_empty() {
            *self = Self::default();
            return if has_passed(&digests, &digests) { Outcome::Equal } else { Outcome::Postponed };
        }
        let Some(earlier) = self.unequal.take().filter(|earlier| has_same_replicas(earlier, &digests)) else {
            self.unequal = Some(digests);
            return Outcome::Postponed;
        };
        if !has_passed(&digests, &earlier) {
            self.unequal = Some(earlier);
            return Outcome::Postponed;
        }
        let are_all_written = unequal.iter().all(|range| was_written(&earlier, &digests, *range));
        let differing: Vec<usize> =
            unequal.into_iter().filter(|range| is_stable(&earlier, &digests, *range)).collect();
        if differing.is_empty() {
            self.unequal = Some(digests);
            return if are_all_written { Outcome::Written } else { Outcome::Postponed };
        }
        differing.iter().for_each(|range| self.unrepaired[*range] = true);
        let may_vote = !self.is_merging && !contexts().any(|context| context.has_untracked_rows);
        let rebuilds = rebuilds(&digests, &differing).filter(|_| may_vote);
        self.is_merging = rebuilds.is_none();
        let repairs = rebuilds.unwrap_or_else(|| merges(&digests, &differing));
        self.unequal = Some(digests);
        Outcome::Different(repairs)
    }
}

/// Returns whether the replicas are sound and have the same content.
pub(super) fn are_equal(digests: &Digests) -> bool {
    unequal_ranges(digests).is_some_and(|ranges| ranges.is_empty())
}

/// Returns `None` if the digests cannot be compared.
fn unequal_ranges(digests: &Digests) -> Option<Vec<usize>> {
    let contexts = || digests.iter().flat_map(|(_, digest)| [&digest.before, &digest.after]);
    let imports = contexts().map(|context| &context.imports).next();
    let is_complete = |digest: &Digest| digest.ranges.len() == DIGEST_RANGES;
    if contexts().any(|context| {
        context.is_unsound || imports.is_some_and(|first| !first.has_same_ids(&context.imports))
    }) || !digests.iter().all(|(_, digest)| is_complete(digest))
    {
        return None;
    }
    let is_unequal =
        |range: &usize| digests.windows(2).any(|pair| at(&pair[0], *range) != at(&pair[1], *range));
    Some((0..DIGEST_RANGES).filter(is_unequal).collect())
}

fn at((_, digest): &(NodeId, Digest), range: usize) -> RangeDigest {
    digest.ranges[range]
}

/// Returns whether the owners are the same, and none has imported a file in between.
fn has_same_replicas(earlier: &Digests, later: &Digests) -> bool {
    let replica = |(node, digest): &(NodeId, Digest)| (*node, digest.after.imports.clone());
    earlier.iter().map(replica).eq(later.iter().map(replica))
}

/// Returns whether, when `later` began, all replicas had everything that any had when `earlier` ended.
fn has_passed(later: &Digests, earlier: &Digests) -> bool {
    let end = earlier.iter().map(|(_, digest)| digest.after.coverage_end).max().unwrap_or(0);
    later.iter().all(|(_, digest)| digest.before.watermark >= end)
}

fn was_written(earlier: &Digests, later: &Digests, range: usize) -> bool {
    let mut pairs = earlier.iter().zip(later);
    pairs.any(|((_, earlier), (_, later))| earlier.before.writes.get(range) != later.after.writes.get(range))
}

fn is_stable(earlier: &Digests, later: &Digests, range: usize) -> bool {
    !was_written(earlier, later, range)
        && earlier.iter().zip(later).all(|(a, b)| at(a, range) == at(b, range))
}

fn count_differences(a: &(NodeId, Digest), b: &(NodeId, Digest), ranges: &[usize]) -> u64 {
    ranges.iter().filter(|range| at(a, **range) != at(b, **range)).count() as u64
}

/// Returns the rebuilds from a replica that is in the majority in all `ranges`, if there is one. A rebuild
/// replaces the whole shard, so any other source would spread its own faults.
fn rebuilds(digests: &Digests, ranges: &[usize]) -> Option<Vec<(NodeId, RepairRequest)>> {
    let source = digests.iter().find(|replica| {
        let votes =
            |range: usize| digests.iter().filter(|other| at(other, range) == at(replica, range)).count();
        ranges.iter().all(|range| 2 * votes(*range) > digests.len())
    })?;
    let requests = digests.iter().map(|replica| {
        let ranges = count_differences(replica, source, ranges);
        (replica.0, RepairRequest { source: source.0, ranges, is_outvoted: true })
    });
    Some(requests.filter(|(_, request)| request.ranges > 0).collect())
}

/// Has each replica merge with the next one that differs from it. Repeating this gives all the same union.
fn merges(digests: &Digests, ranges: &[usize]) -> Vec<(NodeId, RepairRequest)> {
    let merge = |(position, replica): (usize, &(NodeId, Digest))| {
        let mut others = digests[position..].iter().chain(&digests[..position]);
        let source = others.find(|other| count_differences(replica, other, ranges) > 0)?;
        let ranges = count_differences(replica, source, ranges);
        Some((replica.0, RepairRequest { source: source.0, ranges, is_outvoted: false }))
    };
    digests.iter().enumerate().filter_map(merge).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds the digests of nodes 0, 1, … from one string each, which has a character per range.
    fn digests(contents: &[&str]) -> Digests {
        let digest = |content: &str| {
            let mut digest =
                Digest { ranges: vec![RangeDigest::default(); DIGEST_RANGES], ..Digest::default() };
            digest.ranges.iter_mut().zip(content.bytes()).for_each(|(range, byte)| range.sum = byte.into());
            digest
        };
        (0..).map(NodeId).zip(contents.iter().map(|content| digest(content))).collect()
    }

    /// Describes repairs as `1<0` if node 1 is rebuilt from node 0, and as `1+0` if it merges with it.
    fn describe(outcome: Outcome) -> String {
        let Outcome::Different(repairs) = outcome else { return format!("{outcome:?}") };
        let describe = |(node, request): &(NodeId, RepairRequest)| {
            format!("{}{}{}", node.0, if request.is_outvoted { '<' } else { '+' }, request.source.0)
        };
        repairs.iter().map(describe).collect::<Vec<_>>().join(" ")
    }

    /// Runs two checks. `change` edits the digest of node 0 in each.
    #[track_caller]
    fn check(contents: &[&str], change: fn(&mut Digest, &mut Digest), expected: &str) {
        let (mut history, mut first, mut second) = (History::default(), digests(contents), digests(contents));
        change(&mut first[0].1, &mut second[0].1);
        assert!(!matches!(history.compare(first), Outcome::Different(_)));
        assert_eq!(describe(history.compare(second)), expected);
    }

    #[test]
    fn majority_wins_and_anything_else_is_merged() {
        check(&["aa", "aa", "aa"], |_, _| {}, "Equal");
        check(&["xa", "aa", "aa"], |_, _| {}, "0<1");
        check(&["xa", "ax", "aa"], |_, _| {}, "0<2 1<2");
        check(&["xaa", "axa", "aax"], |_, _| {}, "0+1 1+2 2+0");
        check(&["a", "b"], |_, _| {}, "0+1 1+0");
        check(&["a", "a", "b"], |_, second| second.after.has_untracked_rows = true, "0+2 1+2 2+0");
    }

    #[test]
    fn changes_in_flight_are_not_differences() {
        check(&["a", "b"], |first, _| first.ranges[0].sum = 7, "Postponed");
        check(&["a", "b"], |_, second| second.after.writes = vec![1], "Written");
        check(&["a", "b"], |first, _| first.after.coverage_end = 1, "Postponed");
        check(&["a", "b"], |_, second| second.after.imports.add(1), "Postponed");
        check(&["a", "b"], |_, second| second.before.is_unsound = true, "Postponed");
        check(&["ca", "cb"], |_, second| second.after.writes = vec![1], "0+1 1+0");
    }

    #[test]
    fn partly_merged_replicas_do_not_outvote_the_rest() {
        let mut history = History::default();
        let checks = [["a", "b", "c"], ["a", "b", "c"], ["d", "d", "c"], ["d", "d", "c"]];
        let outcomes = checks.map(|contents| describe(history.compare(digests(&contents))));
        assert_eq!(outcomes[3], "0+2 1+2 2+0");
    }
}
