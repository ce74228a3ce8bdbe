//! Time ranges in which a replica stored late rows, with the versions of those rows.

use tidemark_engine::data::Version;
use tidemark_model::TimeRange;

use super::late_points::RANGES_MAX;

/// A sorted list of time ranges, which may overlap. The rows that a range stands for are at least as new as
/// its version. Beyond [`RANGES_MAX`] ranges, the closest are merged and keep the older version.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct VersionedRanges(Vec<(TimeRange, Version)>);

impl VersionedRanges {
    /// Returns the list that [`Self::as_slice`] returned, without merging any ranges.
    pub(crate) fn restore(ranges: &[(TimeRange, Version)]) -> Self {
        Self(ranges.to_vec())
    }

    pub(crate) fn as_slice(&self) -> &[(TimeRange, Version)] {
        &self.0
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn add(&mut self, range: TimeRange, version: Version) {
        if range.is_empty() {
            return;
        }
        let at = self.0.partition_point(|(other, _)| (other.start, other.end) < (range.start, range.end));
        let neighbors = &self.0[at.saturating_sub(1)..self.0.len().min(at + 1)];
        let is_covered = neighbors.iter().any(|(other, _)| other.intersect(&range) == range);
        let is_full = self.0.len() >= RANGES_MAX;
        match self.0.get_mut(at) {
            Some((other, newest)) if *other == range => *newest = version.max(*newest),
            // The range would only be merged again.
            _ if is_covered && is_full => {}
            _ => self.0.insert(at, (range, version)),
        }
        while self.0.len() > RANGES_MAX {
            self.merge_closest();
        }
    }

    /// Subtracts `removed` from the ranges whose version `is_affected` selects.
    pub(crate) fn remove(&mut self, removed: TimeRange, is_affected: impl Fn(Version) -> bool) {
        if removed.is_empty() {
            return;
        }
        let is_cut = |entry: &mut (TimeRange, Version)| entry.0.overlaps(&removed) && is_affected(entry.1);
        let cut: Vec<_> = self.0.extract_if(.., is_cut).collect();
        let remaining = cut.into_iter().flat_map(|(range, version)| {
            [TimeRange::new(range.start, removed.start), TimeRange::new(removed.end, range.end)]
                .map(|part| (part, version))
        });
        // Do not merge here, because that could restore the removed range. The next `add` enforces the limit.
        self.0.extend(remaining.filter(|(range, _)| !range.is_empty()));
        self.0.sort_unstable_by_key(|(range, _)| (range.start, range.end));
    }

    fn merge_closest(&mut self) {
        let gap = |at: usize| i128::from(self.0[at + 1].0.start) - i128::from(self.0[at].0.end);
        if let Some(at) = (0..self.0.len() - 1).min_by_key(|at| gap(*at)) {
            let (next, next_version) = self.0.remove(at + 1);
            let (range, version) = &mut self.0[at];
            (range.end, *version) = (range.end.max(next.end), next_version.min(*version));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_keeps_its_newest_version() {
        let mut ranges = VersionedRanges::default();
        for (start, end, version) in [(0, 30, 1), (10, 20, 7), (10, 20, 2)] {
            ranges.add(TimeRange::new(start, end), Version::new(version, 0));
        }
        ranges.remove(TimeRange::new(10, 40), |version| version < Version::new(5, 0));
        assert_eq!(
            ranges.0,
            [(TimeRange::new(0, 10), Version::new(1, 0)), (TimeRange::new(10, 20), Version::new(7, 0))]
        );
    }

    #[test]
    fn merging_never_makes_a_row_newer() {
        let (mut ranges, rows) = (VersionedRanges::default(), (0..1_000).map(|at| (at * 10, at as u64 % 7)));
        rows.clone()
            .for_each(|(time, version)| ranges.add(TimeRange::new(time, time + 5), Version::new(version, 0)));
        assert_eq!(ranges.0.len(), RANGES_MAX);
        for (time, version) in rows {
            let found = ranges.0.iter().find(|(range, _)| range.contains(time));
            assert!(found.is_some_and(|(_, recorded)| recorded.timestamp <= version), "{time}");
        }
    }
}
