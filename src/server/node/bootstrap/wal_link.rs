//! The symbolic link from the data directory to a WAL directory elsewhere (`data.wal-dir`).
//!
//! A copy of a data directory still links to the original's WAL. To tell which WAL belongs to which data
//! directory, every startup writes the same stamp into both: a new random number and the data directory's
//! path. Equal stamps show that both directories were last used by the same run of a server.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use futures_lite::future::block_on;
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_engine::journal::remove_journal;
use tidemark_meta::directory_kind::WAL_LABEL_PREFIX;
use tidemark_meta::known_shards;
use tidemark_runtime::{ErrorContext, PlainError};

use crate::cores::arrivals;

/// The stamp's file name in the data directory, and in the WAL directory.
const DATA_STAMP: &str = "wal-stamp";
const WAL_STAMP: &str = "tidemark-stamp";

/// Returns the ids of the WALs in a directory, in ascending order.
pub(crate) fn wal_ids(dir: &Path) -> Vec<u64> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    // Each core's WAL is a directory named after the core's index. Anything else, such as a copy named after
    // a date, is not replayed or emptied.
    let id_of = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let id: u16 = name.parse().ok()?;
        (id.to_string() == name && entry.path().is_dir()).then_some(id.into())
    };
    let mut ids: Vec<u64> = entries.filter_map(id_of).collect();
    ids.sort_unstable();
    ids
}

/// Points `link` at the directory `wal`. An existing link is changed only if the WAL was moved or copied
/// there, since the server would otherwise start without acknowledged writes. `is_new` means that the node
/// has no data yet.
pub(crate) fn link_wal(link: &Path, wal: &Path, is_new: bool) -> Result<(), PlainError> {
    let with_path = |error: io::Error| format!("cannot update the WAL link {}: {error}", link.display());
    let wal =
        fs::canonicalize(wal).context(format_args!("cannot resolve WAL directory {}", wal.display()))?;
    if fs::canonicalize(link).is_ok_and(|target| target == wal) {
        // The startup decision table handles a WAL directory that is empty.
        return Ok(());
    }
    let is_unexpectedly_empty = wal_ids(&wal).is_empty() && !is_new;
    let previous_wal = match fs::symlink_metadata(link) {
        Err(_) => None,
        Ok(metadata) if metadata.is_symlink() => Some(fs::read_link(link).map_err(with_path)?),
        Ok(_) => Some(link.to_owned()),
    };
    if let Some(previous_wal) = previous_wal {
        let is_link = previous_wal != link;
        if is_unexpectedly_empty || !(wal_ids(link).is_empty() || is_link && is_copy(link, &wal)) {
            let advice = match is_link {
                true => format!(
                    ". If this data directory is a copy, leave the original's WAL where it is: copy it \
                     to {}, and remove the link {}",
                    wal.display(),
                    link.display()
                ),
                false => String::new(),
            };
            return Err(format!(
                "data.wal-dir is {}, but the existing WAL is in {}: move its contents, or restore \
                 the previous setting{advice}",
                wal.display(),
                previous_wal.display()
            )
            .into());
        }
        if link.join(known_shards::WAL_ENTRY).is_dir() && !has_label(link) {
            // The label was moved without the list of shards, which would suggest an earlier release.
            let creation =
                block_on(known_shards::create_copy(&BlockingDisk::new(&wal), known_shards::WAL_ENTRY));
            creation.map_err(PlainError::new)?;
        }
        if is_link { fs::remove_file(link) } else { remove_vacated_dir(link) }.map_err(with_path)?;
    }
    std::os::unix::fs::symlink(&wal, link).map_err(|error| with_path(error).into())
}

fn has_label(dir: &Path) -> bool {
    let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.any(|entry| entry.file_name().as_bytes().starts_with(WAL_LABEL_PREFIX.as_bytes()))
}

/// Removes a directory whose WALs were moved elsewhere. Fails if it holds anything but the label and the
/// list of shards, which the server creates again in the new directory, and the record of [`arrivals`].
fn remove_vacated_dir(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        if [WAL_LABEL_PREFIX, arrivals::PREFIX].iter().any(|it| name.as_bytes().starts_with(it.as_bytes())) {
            fs::read_dir(entry.path())?.try_for_each(|mark| fs::remove_dir(mark?.path()))?;
            fs::remove_dir(entry.path())?;
        } else if name == known_shards::WAL_ENTRY {
            let removal = block_on(remove_journal(&BlockingDisk::new(dir), known_shards::WAL_ENTRY));
            removal.map_err(|error| io::Error::other(error.to_string()))?;
        }
    }
    fs::remove_dir(dir)
}

/// Returns whether `wal` is a copy of the WAL of the data directory that contains `link`.
fn is_copy(link: &Path, wal: &Path) -> bool {
    let read = |path| fs::read(path).ok().filter(|stamp| !stamp.is_empty());
    let stamps = [link.with_file_name(DATA_STAMP), wal.join(WAL_STAMP), link.join(WAL_STAMP)].map(read);
    // A copy that was made while the server was running has the right stamp but lacks later writes, so
    // contents are normally compared. That is impossible if another data directory has since used and
    // restamped the linked WAL. Only in that case is a matching stamp enough.
    if matches!(stamps, [Some(data), Some(copy), Some(linked)] if data == copy && data != linked) {
        return true;
    }
    let ids = wal_ids(link);
    let is_same = |id: &u64| same_content(&link.join(id.to_string()), &wal.join(id.to_string()));
    ids == wal_ids(wal) && ids.iter().all(|id| is_same(id).unwrap_or(false))
}

/// Compares two files or directory trees.
fn same_content(one: &Path, other: &Path) -> io::Result<bool> {
    if one.is_dir() {
        for entry in fs::read_dir(one)? {
            let name = entry?.file_name();
            if !same_content(&one.join(&name), &other.join(&name))? {
                return Ok(false);
            }
        }
        return Ok(fs::read_dir(one)?.count() == fs::read_dir(other)?.count());
    }
    let (mut one, mut other) = (BufReader::new(File::open(one)?), BufReader::new(File::open(other)?));
    loop {
        let (left, right) = (one.fill_buf()?, other.fill_buf()?);
        let length = left.len().min(right.len());
        if length == 0 || left[..length] != right[..length] {
            return Ok(left.is_empty() && right.is_empty());
        }
        one.consume(length);
        other.consume(length);
    }
}

/// Stamps the linked WAL for this run. Fails if another data directory still uses it, because this server
/// would delete segments that the other one needs.
pub(crate) fn claim_wal(link: &Path) -> Result<(), PlainError> {
    if !link.is_symlink() {
        return Ok(());
    }
    let describe = |error: io::Error| format!("cannot resolve the WAL link {}: {error}", link.display());
    let data = fs::canonicalize(link.with_file_name(".")).map_err(describe)?;
    if let Some(owner) = stamped_data_directory(link)
        && !same_inode(&owner, &data)
        && same_inode(&owner.join("wal"), link)
    {
        return Err(format!(
            "the WAL in {} belongs to the data directory {}: copy the WAL and set data.wal-dir to the \
             copy. If that data directory is no longer used, remove its link {}",
            fs::canonicalize(link).map_err(describe)?.display(),
            owner.display(),
            owner.join("wal").display()
        )
        .into());
    }
    // Only warn, because the server must be able to start on a full disk so that the operator can drop data.
    if let Err(error) = write_stamps(&data, link) {
        tracing::warn!(%error, "failed to write WAL stamps; copies of this node may need relinking");
    }
    Ok(())
}

/// Returns the data directory that last used this WAL, according to the WAL's stamp.
fn stamped_data_directory(wal: &Path) -> Option<PathBuf> {
    let stamp = fs::read(wal.join(WAL_STAMP)).ok()?;
    let path = stamp.splitn(2, |&byte| byte == b' ').nth(1)?;
    Some(std::ffi::OsStr::from_bytes(path).into())
}

fn same_inode(one: &Path, other: &Path) -> bool {
    let inode = |path| fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino())).ok();
    inode(one).is_some_and(|one| Some(one) == inode(other))
}

fn write_stamps(data: &Path, wal: &Path) -> io::Result<()> {
    let mut stamp = format!("{:016x} ", RandomState::new().hash_one(0)).into_bytes();
    stamp.extend_from_slice(data.as_os_str().as_bytes());
    // Stamp the data directory first, so that it stops matching old WAL copies even if the next write fails.
    for path in [data.join(DATA_STAMP), wal.join(WAL_STAMP)] {
        let mut file = File::create(path)?;
        file.write_all(&stamp)?;
        file.sync_all()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tidemark_engine::journal::{Journal, JournalOptions};

    use super::*;

    #[test]
    fn list_of_shards_is_created_only_beside_a_label_that_was_moved_away_from_it() {
        for is_label_moved in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let path = |name: &str| dir.path().join(name);
            let left_behind = if is_label_moved { "wal" } else { "wal/tidemark-node-01" };
            for name in ["new/0", "new/tidemark-node-01", known_shards::DIRS[1], left_behind] {
                fs::create_dir_all(path(name)).unwrap();
            }
            link_wal(&path("wal"), &path("new"), false).unwrap();
            assert_eq!(path(known_shards::DIRS[1]).is_dir(), is_label_moved);
        }
    }

    #[test]
    fn moved_wal_is_relinked() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let link = path("wal");
        for name in ["old/0", "new", "wal/0", "wal/tidemark-node-01", "wal/tidemark-arrival-7"] {
            fs::create_dir_all(path(name)).unwrap();
        }
        block_on(async {
            let (disk, options) = (BlockingDisk::new(dir.path()), JournalOptions::without_preallocation());
            let (journal, _) = Journal::open(disk, known_shards::DIRS[1], options, |_, _| Ok(())).await?;
            journal.append(b"any record").await
        })
        .unwrap();
        // Move the WAL from the data directory to another disk.
        assert!(link_wal(&link, &path("new"), false).unwrap_err().to_string().contains("move its contents"));
        fs::rename(link.join("0"), path("new/0")).unwrap();
        link_wal(&link, &path("new"), false).unwrap();
        assert_eq!(wal_ids(&link), [0]);
        // Move the whole WAL directory again.
        fs::remove_dir_all(path("old")).unwrap();
        fs::rename(path("new"), path("old")).unwrap();
        link_wal(&link, &path("old"), false).unwrap();
        assert_eq!(wal_ids(&link), [0]);
        // An unmounted disk must not be mistaken for an empty WAL.
        fs::rename(path("old"), path("unmounted")).unwrap();
        fs::create_dir(path("new")).unwrap();
        assert!(link_wal(&link, &path("new"), false).unwrap_err().to_string().contains("move its contents"));
    }

    #[test]
    fn without_stamps_only_an_identical_wal_is_a_copy() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        for (name, content) in [("original", "ab"), ("older", "a"), ("other", "ac"), ("copy", "ab")] {
            fs::create_dir_all(path(name).join("0")).unwrap();
            fs::write(path(name).join("0/segment"), content).unwrap();
        }
        link_wal(&path("wal"), &path("original"), true).unwrap();
        for name in ["older", "other"] {
            assert!(
                link_wal(&path("wal"), &path(name), false)
                    .unwrap_err()
                    .to_string()
                    .contains("remove the link")
            );
        }
        link_wal(&path("wal"), &path("copy"), false).unwrap();
    }
}
