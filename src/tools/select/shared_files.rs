//! Finds the files of a damaged shard that an older snapshot has too.

use std::collections::BTreeSet;

use tidemark_engine::compact::manifest::{FileEntry, Manifest};

use crate::repository::snapshot::StoredShard;

/// Returns the numbers of the files of `intact` that `older` has too, and that a lost file may have
/// overwritten. `complete` lists the lost files as well, if they are known.
pub(super) fn shared_files(
    intact: &StoredShard,
    complete: Option<&Manifest>,
    older: &StoredShard,
    has_same_owners: bool,
) -> BTreeSet<u64> {
    let files = intact.manifest.files.iter().zip(&intact.files);
    // A new owner numbers its files from 1 again.
    let unchanged = files.clone().filter(|file| {
        has_same_owners && older.manifest.files.iter().zip(&older.files).any(|it| it == *file)
    });
    // Another replica has the same files first, under any numbers.
    let mut older_files = older.files.iter();
    let copied = files.take_while(|(_, file)| older_files.any(|it| it == *file));
    // A restore with `-replace` can add the same bytes again, over values that `older` still has.
    let winners = complete.map(|it| over_lost_files(&intact.manifest, it)).unwrap_or_default();
    unchanged.chain(copied).map(|(entry, _)| entry.id).filter(|id| !winners.contains(id)).collect()
}

/// Returns the numbers of the files of `intact` whose values are certain to win over all lost ones.
fn over_lost_files(intact: &Manifest, complete: &Manifest) -> BTreeSet<u64> {
    let is_intact = |file: &&FileEntry| intact.files.contains(file);
    let lost = complete.files.iter().filter(|file| !is_intact(file));
    let newest_lost = lost.filter_map(|file| Some(file.versions?.1)).max().unwrap_or_default();
    let last = complete.files.iter().rev().take_while(is_intact);
    last.filter(|file| file.versions.is_none() && file.floor >= newest_lost).map(|file| file.id).collect()
}

#[cfg(test)]
mod tests {
    use tidemark_engine::data::Version;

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
            shard.files.push(StoredFile { key: key.to_owned(), bytes: 1, checksum: None });
        }
        shard
    }

    /// Returns the shared files of a shard that has lost the files with the contents "lost".
    fn shared_in(complete: &StoredShard, older: &[(u64, &str)]) -> Vec<u64> {
        let mut intact = complete.clone();
        intact.retain_files(|_, file| file.key != "lost");
        Vec::from_iter(shared_files(&intact, Some(&complete.manifest), &shard(older), true))
    }

    fn shared(complete: &[(u64, &str)], older: &[(u64, &str)]) -> Vec<u64> {
        shared_in(&shard(complete), older)
    }

    #[test]
    fn file_with_the_same_number_and_bytes_is_shared_in_any_position() {
        let older = [(1, "a"), (2, "b"), (3, "c"), (4, "d")];
        assert_eq!(shared(&[(1, "a"), (3, "c"), (5, "lost")], &older), [1, 3]);
        let newer = [(6, "restored"), (1, "a"), (5, "merged"), (4, "d"), (7, "lost")];
        assert_eq!(shared(&newer, &older), [1, 4]);
    }

    #[test]
    fn equal_number_does_not_identify_a_file_after_the_owners_have_changed() {
        let (intact, older) = (shard(&[(1, "a"), (2, "b"), (5, "a")]), shard(&[(5, "a"), (6, "b")]));
        assert_eq!(Vec::from_iter(shared_files(&intact, None, &older, false)), [1, 2]);
    }

    #[test]
    fn bytes_that_were_added_again_after_all_lost_files_are_not_shared() {
        let older = [(1, "a"), (2, "b")];
        assert_eq!(shared(&[(1, "a"), (2, "b"), (3, "lost"), (4, "a")], &older), [1, 2]);
        assert_eq!(shared(&[(3, "lost"), (4, "a")], &older), [0; 0]);
    }

    #[test]
    fn equal_bytes_before_a_lost_file_are_shared_under_any_number() {
        assert_eq!(shared(&[(1, "a"), (2, "lost")], &[(25, "a"), (26, "b")]), [1]);
        assert_eq!(shared(&[(25, "a"), (26, "lost")], &[(1, "a"), (2, "b")]), [25]);
        assert_eq!(shared(&[(5, "lost"), (4, "a"), (3, "lost")], &[(1, "a"), (2, "b")]), [4]);
    }

    #[test]
    fn equal_bytes_are_shared_if_the_place_of_the_lost_file_is_unknown() {
        let shared = shared_files(&shard(&[(4, "a")]), None, &shard(&[(1, "a"), (2, "b")]), true);
        assert_eq!(Vec::from_iter(shared), [4]);
    }

    #[test]
    fn equal_bytes_after_a_lost_file_are_shared_if_its_versions_may_be_later() {
        let (mut complete, older) = (shard(&[(3, "lost"), (4, "a")]), [(1, "b"), (2, "a")]);
        let [early, late] = [5, 7].map(|time| Version::new(time, 0));
        complete.manifest.files[0].versions = Some((early, late));
        assert_eq!(shared_in(&complete, &older), [4]);
        complete.manifest.files[1].floor = late;
        assert_eq!(shared_in(&complete, &older), [0; 0]);
        complete.manifest.files[1].versions = Some((early, early));
        assert_eq!(shared_in(&complete, &older), [4]);
    }
}
