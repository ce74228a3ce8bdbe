//! Chooses which of a shard's files to compact next. The planner performs no I/O.
//!
//! Files are ordered by age, and for equal timestamps the later file wins. Only adjacent files can therefore
//! be merged, and the output takes their position. Levels limit write amplification: [`FAN_IN`] adjacent
//! files of one level become one file of the next, so a value is rewritten about once each time the shard
//! grows by a factor of [`FAN_IN`]. A cold shard is compacted into a single file.
//!
//! Every plan reduces `remaining_work`, which guarantees termination. A property test checks this.

use crate::limits::COMPACTION_FILES_MAX;

/// The number of adjacent files of one level that are merged into the next. A larger value means fewer
/// rewrites but more files per read.
pub(crate) const FAN_IN: usize = 8;
/// The level of files written by cache snapshots.
pub(crate) const LEVEL_SNAPSHOT: u8 = 1;
/// The highest level that partial compactions produce. Files at this level are merged only by a full
/// compaction.
pub(crate) const LEVEL_MAX: u8 = 4;
/// The level of a fully compacted file.
pub(crate) const LEVEL_FULL: u8 = 5;
/// A cold shard gets a full compaction when more than 1/N of its bytes are below [`LEVEL_FULL`].
pub(crate) const FULL_COMPACTION_DIVISOR: u64 = 8;
/// A file with more tombstones than this is rewritten even in a hot shard, because each tombstone costs every
/// scan one comparison per series.
pub(crate) const TOMBSTONES_MAX: usize = 64;

/// The planner's input for one file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileSummary {
    pub level: u8,
    pub bytes: u64,
    /// The number of tombstones that mask the file, plus one if it stores row versions that are no longer
    /// needed. A rewrite removes both.
    pub cleanup_count: usize,
}

/// Lower bound on `ShardSummary::files_max`, even when memory is short. With fewer files, a plan might not
/// reduce `remaining_work`.
pub(crate) const FILES_MIN: usize = 3;

/// The planner's input for the shard as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ShardSummary {
    /// True if the shard has been idle long enough to be considered for a full compaction.
    pub is_cold: bool,
    /// True if the shard has been cold for so long that it is fully compacted regardless of cost.
    pub is_overdue: bool,
    /// The current estimate of how many files fit in a compaction's memory.
    pub files_max: usize,
}

/// A decision to merge `count` files, starting at index `start`, into one file at `level`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Plan {
    pub start: usize,
    pub count: usize,
    pub level: u8,
}

/// Returns the next compaction to run, or `None` if none is needed.
pub(crate) fn plan(files: &[FileSummary], shard: ShardSummary) -> Option<Plan> {
    let files_max = shard.files_max.clamp(FILES_MIN, COMPACTION_FILES_MAX);
    if shard.is_cold
        && let Some(plan) = plan_full(files, shard.is_overdue, files_max)
    {
        return Some(plan);
    }
    plan_level(files, files_max).or_else(|| plan_tombstone_rewrite(files))
}

/// Returns the quantity that every plan reduces: the number of files, plus the number of files below
/// [`LEVEL_FULL`], plus the tombstones of each file.
#[cfg(test)]
pub(crate) fn remaining_work(files: &[FileSummary]) -> usize {
    let uncompacted = files.iter().filter(|file| file.level < LEVEL_FULL).count();
    files.len() + uncompacted + files.iter().map(|file| file.cleanup_count).sum::<usize>()
}

/// Plans a full compaction. If there are more than `files_max` files, it takes several rounds.
fn plan_full(files: &[FileSummary], is_overdue: bool, files_max: usize) -> Option<Plan> {
    let bytes: u64 = files.iter().map(|file| file.bytes).sum();
    let uncompacted: u64 = files.iter().filter(|file| file.level < LEVEL_FULL).map(|file| file.bytes).sum();
    let needs_cleanup = files.iter().any(|file| file.cleanup_count > 0);
    let is_due = needs_cleanup
        || uncompacted > bytes / FULL_COMPACTION_DIVISOR
        || (is_overdue && (uncompacted > 0 || files.len() > 1));
    if !is_due || files.is_empty() {
        return None;
    }
    if files.len() > files_max {
        // The newest files are the smallest, so merging them first rewrites the least data.
        let start = files.len() - files_max;
        return Some(Plan { start, count: files_max, level: LEVEL_MAX });
    }
    Some(Plan { start: 0, count: files.len(), level: LEVEL_FULL })
}

/// Plans a compaction of the first run of at least [`FAN_IN`] adjacent files, trying the lowest level first.
/// A run may include files of lower levels.
fn plan_level(files: &[FileSummary], files_max: usize) -> Option<Plan> {
    for level in LEVEL_SNAPSHOT..LEVEL_MAX {
        let mut start = 0;
        for at in 0..=files.len() {
            if at < files.len() && files[at].level <= level {
                continue;
            }
            if at - start >= FAN_IN {
                let count = (at - start).min(files_max);
                return Some(Plan { start, count, level: level + 1 });
            }
            start = at + 1;
        }
    }
    None
}

/// Plans the rewrite of a single file that has too many tombstones.
fn plan_tombstone_rewrite(files: &[FileSummary]) -> Option<Plan> {
    let start = files.iter().position(|file| file.cleanup_count > TOMBSTONES_MAX)?;
    Some(Plan { start, count: 1, level: files[start].level })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn file(level: u8, bytes: u64) -> FileSummary {
        FileSummary { level, bytes, cleanup_count: 0 }
    }

    const HOT: ShardSummary =
        ShardSummary { is_cold: false, is_overdue: false, files_max: COMPACTION_FILES_MAX };
    const COLD: ShardSummary = ShardSummary { is_cold: true, ..HOT };

    #[test]
    fn adjacent_files_merge_into_next_level() {
        let snapshots = vec![file(1, 10); FAN_IN];
        assert_eq!(plan(&snapshots, HOT), Some(Plan { start: 0, count: FAN_IN, level: 2 }));
        assert_eq!(plan(&snapshots[1..], HOT), None);
        let mut mixed = vec![file(3, 100), file(2, 50)];
        mixed.extend(snapshots);
        assert_eq!(plan(&mixed, HOT), Some(Plan { start: 2, count: FAN_IN, level: 2 }));
    }

    #[test]
    fn full_compaction_requires_enough_uncompacted_bytes() {
        assert_eq!(plan(&[file(1, 1)], COLD), Some(Plan { start: 0, count: 1, level: LEVEL_FULL }));
        assert_eq!(plan(&[file(LEVEL_FULL, 1)], COLD), None);
        assert_eq!(plan(&[file(LEVEL_FULL, 100), file(1, 5)], COLD), None);
        let overdue = ShardSummary { is_overdue: true, ..COLD };
        let full = Some(Plan { start: 0, count: 2, level: LEVEL_FULL });
        assert_eq!(plan(&[file(LEVEL_FULL, 100), file(1, 5)], overdue), full);
        assert_eq!(plan(&[file(LEVEL_FULL, 100), file(1, 50)], COLD), full);
        assert_eq!(plan(&[], COLD), None);
    }

    #[test]
    fn tombstones_are_applied_when_cold_or_over_limit() {
        let masked = FileSummary { level: LEVEL_FULL, bytes: 10, cleanup_count: 1 };
        assert_eq!(plan(&[masked], COLD), Some(Plan { start: 0, count: 1, level: LEVEL_FULL }));
        assert_eq!(plan(&[masked], HOT), None);
        let masked = FileSummary { cleanup_count: TOMBSTONES_MAX + 1, ..masked };
        assert_eq!(plan(&[file(1, 1), masked], HOT), Some(Plan { start: 1, count: 1, level: LEVEL_FULL }));
    }

    proptest! {
        /// For any set of files, each plan reduces the remaining work until no plan is left. A cold, overdue
        /// shard ends up as one file without tombstones.
        #[test]
        fn every_plan_reduces_remaining_work(
            files in prop::collection::vec((1u8..=LEVEL_FULL, 1u64..1000, 0usize..100), 0..80),
            is_cold: bool,
            is_overdue: bool,
            files_max in 0usize..20,
        ) {
            let shard = ShardSummary { is_cold, is_overdue, files_max };
            let mut files: Vec<FileSummary> = files
                .into_iter()
                .map(|(level, bytes, tombstones)| FileSummary { level, bytes, cleanup_count: tombstones })
                .collect();
            while let Some(plan) = plan(&files, shard) {
                let before = remaining_work(&files);
                prop_assert!(plan.count >= 1 && plan.count <= COMPACTION_FILES_MAX);
                let merged = &files[plan.start..plan.start + plan.count];
                let bytes = merged.iter().map(|file| file.bytes).sum();
                let merged = FileSummary { level: plan.level, bytes, cleanup_count: 0 };
                files.splice(plan.start..plan.start + plan.count, [merged]);
                prop_assert!(remaining_work(&files) < before, "{plan:?} {files:?}");
            }
            if is_cold && is_overdue && !files.is_empty() {
                prop_assert_eq!(files.len(), 1);
                prop_assert_eq!((files[0].level, files[0].cleanup_count), (LEVEL_FULL, 0));
            }
        }
    }
}
