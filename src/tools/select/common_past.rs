//! Finds the intact files of a damaged shard whose values an older snapshot may overwrite.
//!
//! A lost file may have overwritten values of intact ones, and the older snapshot may have those overwrites.
//! But an older value must not win over a newer one. So a file is left to the older snapshot only if that
//! snapshot has it too, and if all of its rows are older than those of the remaining files.

use tidemark_engine::compact::manifest::FileEntry;
use tidemark_engine::data::Version;

use crate::repository::snapshot::StoredShard;

/// Returns the first files of `intact` that can be read from `older` instead.
pub(super) fn common_past<'a>(intact: &'a StoredShard, older: &StoredShard) -> &'a [FileEntry] {
    let entries = &intact.manifest.files;
    // A restore or a repeated write can add the same bytes again, which shows in a number that `older` had
    // not yet used. A replica that was copied or emptied since counts from 1 again, so its bytes decide.
    let mut older_files = older.files.iter();
    let shared = (entries.iter().zip(&intact.files))
        .take_while(|(entry, file)| entry.id < older.manifest.next_file && older_files.any(|it| it == *file))
        .count();
    // A later file has older rows if a hint or a repair has delivered them late.
    let mut count = shared;
    let mut oldest_remaining = entries[count..].iter().filter_map(oldest_version).min();
    for (at, entry) in entries[..shared].iter().enumerate().rev() {
        if oldest_remaining.is_some_and(|it| it <= newest_version(entry)) {
            let remaining = entries[at..count].iter().filter_map(oldest_version);
            (oldest_remaining, count) = (remaining.chain(oldest_remaining).min(), at);
        }
    }
    &entries[..count]
}

fn oldest_version(file: &FileEntry) -> Option<Version> {
    file.versions.map(|(min, _)| min)
}

/// Returns the highest version that a row of the file may win against.
fn newest_version(file: &FileEntry) -> Version {
    file.versions.map_or(file.floor, |(_, max)| max.max(file.floor))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repository::files::StoredFile;

    /// Returns a shard with files of the given numbers and contents.
    fn shard(files: &[(u64, &str)]) -> StoredShard {
        let mut shard = StoredShard::default();
        for &(id, key) in files {
            let (versions, floor) = (None, Version::default());
            let entry =
                FileEntry { id, level: 1, bytes: 1, rows: 1, time_min: 0, time_max: 0, versions, floor };
            shard.manifest.files.push(entry);
            shard.manifest.next_file = shard.manifest.next_file.max(id + 1);
            shard.files.push(StoredFile { key: key.to_owned(), bytes: 1, checksum: None });
        }
        shard
    }

    fn with_versions(mut shard: StoredShard, ranges: &[(u64, u64)]) -> StoredShard {
        for (file, &(min, max)) in shard.manifest.files.iter_mut().zip(ranges) {
            file.versions = Some((Version::new(min, 0), Version::new(max, 0)));
        }
        shard
    }

    #[test]
    fn common_past_ends_at_the_first_file_that_the_older_snapshot_lacks() {
        let older = shard(&[(1, "a"), (2, "b"), (3, "c"), (4, "d")]);
        assert_eq!(common_past(&shard(&[(1, "a"), (3, "c"), (5, "e")]), &older).len(), 2);
        assert_eq!(common_past(&shard(&[(1, "a"), (5, "merged"), (4, "d")]), &older).len(), 1);
    }

    #[test]
    fn bytes_that_were_added_again_are_not_common() {
        assert_eq!(common_past(&shard(&[(4, "a")]), &shard(&[(1, "a"), (2, "b")])), []);
    }

    #[test]
    fn files_of_a_moved_shard_are_common_despite_their_new_numbers() {
        assert_eq!(common_past(&shard(&[(1, "a")]), &shard(&[(25, "a"), (26, "b")])).len(), 1);
    }

    #[test]
    fn file_is_not_common_if_a_remaining_one_has_older_rows() {
        let older = shard(&[(1, "a"), (2, "b"), (3, "c")]);
        let intact = shard(&[(1, "a"), (2, "b"), (3, "c"), (4, "late")]);
        for (ranges, expected) in [
            ([(1, 2), (3, 4), (5, 6), (7, 8)], 3),
            ([(1, 2), (3, 4), (6, 7), (5, 8)], 2),
            // The second file must then stay for the sake of the third.
            ([(1, 2), (3, 5), (4, 7), (6, 8)], 1),
            // The third file is old, but the second wins against the fourth.
            ([(1, 2), (6, 7), (3, 4), (5, 8)], 1),
        ] {
            assert_eq!(
                common_past(&with_versions(intact.clone(), &ranges), &older).len(),
                expected,
                "{ranges:?}"
            );
        }
    }

    #[test]
    fn rows_without_versions_win_against_those_up_to_their_floor() {
        let mut intact = with_versions(shard(&[(1, "a"), (2, "late")]), &[(0, 0), (5, 5)]);
        let older = shard(&[(1, "a")]);
        for (floor, expected) in [(4, 1), (5, 0)] {
            let first = &mut intact.manifest.files[0];
            (first.versions, first.floor) = (None, Version::new(floor, 0));
            assert_eq!(common_past(&intact, &older).len(), expected);
        }
    }
}
