//! A tool's work directory, which holds its temporary files and an import's state file. One process at a time
//! can use it.

use std::fs::{self, File, TryLockError};
use std::path::Path;

use tidemark_engine::data::binary;

use super::file_owner::{Owner, create_owned_dir, give_away};
use super::owned_dir::{Layout, Listing, OwnedDirectory, private_file};
use crate::{Result, failed_to};

pub(crate) const STATE_FILE: &str = "import.state";
const MARKER: &str = ".tidemark-work";
const LOCK: &str = "lock";

pub(crate) struct WorkDir {
    directory: OwnedDirectory,
    /// The intended owner of any files left behind.
    pub owner: Option<Owner>,
    _lock: File,
}

/// Every file that `import-influxdb` and `restore` create in a work directory, or created
/// in an earlier release, must be listed here, except for those in a `TempDir`.
fn layout() -> Layout {
    const ID: &str = "(0|[1-9][0-9]*)";
    // An import task's name. The time is 0 or has at least 8 digits, so a user's file named after a date
    // such as 2024-10-15 does not match.
    let task = format!("{ID}-{ID}-(0|[0-9a-f]{{8,16}})(-[0-9a-f]{{16}})?");
    let files = [
        r"lock|(offline-)?server\.log|server/socket|import\.state(\.tmp)?",
        // Only earlier releases wrote these, and the `cluster-ID` directories.
        &format!(r"{task}\.(skipped|index|wal{ID}|unpacked/{ID}/[^/]+\.(tsm|tombstone))"),
        &format!(r"({task}-|{ID}-{ID}-|whole-)?{ID}\.tsm(\.tmp)?"),
        &format!(r"({task}\.record|target(-names)?|paused(-durations)?|planned|import-incomplete)(\.tmp)?"),
        &format!(r"{task}\.txt|tidemark-catch-up-[0-9a-f]{{16}}(\.tmp)?"),
    ];
    Layout {
        description: "Tidemark work directory",
        marker: MARKER,
        files: format!(r"(cluster-{ID}/)?({})|cluster-{ID}/\{MARKER}", files.join("|")),
        directories: format!(r"server|cluster-{ID}|(cluster-{ID}/)?{task}\.unpacked(/{ID})?"),
        can_adopt: is_unmarked,
    }
}

/// Returns whether this is a work directory of release 0.1.1, which has no marker. That release first
/// created an empty lock file, and then recorded the id of the target cluster.
fn is_unmarked(path: &Path, listing: &Listing) -> bool {
    let has_lock = fs::metadata(path.join(LOCK)).is_ok_and(|lock| lock.is_file() && lock.len() == 0);
    let has_target =
        || fs::read(path.join("target")).is_ok_and(|it| binary::decode_exact::<u64>(&it).is_ok());
    has_lock && (listing.foreign.is_empty() || has_target())
}

impl WorkDir {
    /// Opens and locks a work directory. Fails if it is in use, or is a non-empty directory of another kind.
    pub(crate) fn open(dir: &Path) -> Result<Self> {
        dir.parent().map_or(Ok(()), create_owned_dir)?;
        let owner = Owner::for_dir(dir);
        let directory = OwnedDirectory::claim(dir, &layout())?;
        let path = dir.join(LOCK);
        let lock = private_file().create(true).open(&path).map_err(failed_to("open", &path))?;
        match lock.try_lock() {
            Ok(()) => {
                [dir, &dir.join(MARKER), &path].into_iter().try_for_each(|path| give_away(owner, path))?;
                Ok(Self { directory, owner, _lock: lock })
            }
            Err(TryLockError::WouldBlock) => {
                Err(format!("work directory {} is in use by another import or restore", dir.display()).into())
            }
            Err(TryLockError::Error(error)) => Err(failed_to("lock", &path)(error)),
        }
    }

    /// Returns the relative paths of the tools' files in `dir`, without changing it. Fails if [`Self::open`]
    /// would reject the directory.
    pub(crate) fn peek(dir: &Path) -> Result<Vec<String>> {
        Ok(OwnedDirectory::inspect(dir, &layout())?.files)
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Deletes the work files, except for the state file and those of a temporary server.
    pub(crate) fn clean(&self) -> Result<()> {
        let needed = [LOCK, STATE_FILE, "server", "server/socket", "offline-server.log"];
        self.directory.delete(|name| !needed.contains(&name))
    }

    /// Deletes all work files, and the directory itself if a tool created it.
    pub(crate) fn remove(self) -> Result<()> {
        self.directory.remove()
    }
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        // If this process is killed before it gets here, the owner can still read and replace the files.
        if let (Some(_), Ok(listing)) = (self.owner, self.directory.list()) {
            for name in listing.files.iter().chain(&listing.directories) {
                let _ = give_away(self.owner, &self.path().join(name));
            }
        }
    }
}
