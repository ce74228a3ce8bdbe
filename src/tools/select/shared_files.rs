//! Finds the intact files of a damaged shard that an older snapshot has too.

use std::collections::BTreeSet;

use crate::repository::snapshot::StoredShard;

/// Returns the numbers of the files of `intact` that the shard already had at the time of `older`. Equal
/// bytes do not show that, because a restore or a repeated write can add the same bytes again.
pub(super) fn shared_files(intact: &StoredShard, older: &StoredShard) -> BTreeSet<u64> {
    let files = intact.manifest.files.iter().zip(&intact.files);
    let unchanged = files.clone().filter(|(entry, file)| {
        older.manifest.files.iter().zip(&older.files).any(|it| it.0.id == entry.id && it.1 == *file)
    });
    // A replica that was copied since has the same files first, and counts them from 1 again.
    let mut older_files = older.files.iter();
    let copied = files
        .take_while(|(entry, file)| entry.id < older.manifest.next_file && older_files.any(|it| it == *file));
    unchanged.chain(copied).map(|(entry, _)| entry.id).collect()
}

#[cfg(test)]
mod tests {
    use tidemark_engine::compact::manifest::FileEntry;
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
            shard.manifest.next_file = shard.manifest.next_file.max(id + 1);
            shard.files.push(StoredFile { key: key.to_owned(), bytes: 1, checksum: None });
        }
        shard
    }

    fn shared(intact: &[(u64, &str)], older: &[(u64, &str)]) -> Vec<u64> {
        Vec::from_iter(shared_files(&shard(intact), &shard(older)))
    }

    #[test]
    fn file_with_the_same_number_and_bytes_is_shared_in_any_position() {
        let older = [(1, "a"), (2, "b"), (3, "c"), (4, "d")];
        assert_eq!(shared(&[(1, "a"), (3, "c"), (5, "e")], &older), [1, 3]);
        assert_eq!(shared(&[(6, "restored"), (1, "a"), (5, "merged"), (4, "d")], &older), [1, 4]);
    }

    #[test]
    fn bytes_that_were_added_again_are_not_shared() {
        assert_eq!(shared(&[(4, "a")], &[(1, "a"), (2, "b")]), [0; 0]);
        assert_eq!(shared(&[(3, "merged"), (4, "a")], &[(25, "a"), (26, "b")]), [0; 0]);
    }

    #[test]
    fn files_of_a_moved_shard_are_shared_despite_their_new_numbers() {
        assert_eq!(shared(&[(1, "a")], &[(25, "a"), (26, "b")]), [1]);
    }
}
