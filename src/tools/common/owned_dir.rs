//! Directories in which a tool may replace and delete files: work and staging directories.
//!
//! Invariants:
//! - A directory is used only if it has the tool's marker file. It gets the marker only if it is new, empty,
//!   or accepted by [`Layout::can_adopt`].
//! - Only entries that the [`Layout`] names are deleted, one at a time. A directory is deleted only when it
//!   is empty, so files that a user adds later survive.
//! - Symbolic links inside the directory are not followed.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use regex::Regex;
use tidemark_engine::disk::file_system::sync_dir;

use crate::{Result, failed_to};

/// The marker's content if the tool also created the directory, and may therefore remove it.
const CREATED: &str = "tidemarkd created this directory.\n";
/// The marker's content if the directory already existed. The tool never removes such a directory.
const ADOPTED: &str = "tidemarkd uses this directory.\n";

/// The root of a new file system has this entry and still counts as empty.
const LOST_AND_FOUND: &str = "lost+found";
/// So does a directory in which the Finder of macOS has left this file.
pub(crate) const FINDER_FILE: &str = ".DS_Store";

/// The entries that a tool creates in one kind of directory.
pub(crate) struct Layout {
    /// The kind of directory, for error messages.
    pub description: &'static str,
    /// The name of the marker file.
    pub marker: &'static str,
    /// Regular expressions for the relative paths of the tool's files and subdirectories.
    pub files: String,
    pub directories: String,
    /// Returns whether a non-empty directory without a marker may be used. It must accept a directory only if
    /// every entry that matches this layout was written by an earlier release of the tool.
    pub can_adopt: fn(&Path, &Listing) -> bool,
}

/// The contents of a directory, as paths relative to it.
#[derive(Default)]
pub(crate) struct Listing {
    /// Files that match the layout.
    pub files: Vec<String>,
    /// Directories that match the layout. Each comes after its subdirectories.
    pub directories: Vec<String>,
    /// Entries that the layout does not name.
    pub foreign: Vec<String>,
}

/// A directory that has the marker of its layout.
pub(crate) struct OwnedDirectory {
    path: PathBuf,
    marker: &'static str,
    files: Regex,
    directories: Regex,
}

impl OwnedDirectory {
    fn new(path: &Path, layout: &Layout) -> Self {
        let [files, directories] = [&layout.files, &layout.directories]
            .map(|pattern| Regex::new(&format!("^(?:{pattern})$")).expect("BUG: invalid layout pattern"));
        Self { path: path.to_owned(), marker: layout.marker, files, directories }
    }

    fn has_marker(&self) -> bool {
        fs::symlink_metadata(self.path.join(self.marker)).is_ok_and(|metadata| metadata.is_file())
    }

    /// Lists a directory, which need not exist. Fails if it belongs to something else.
    pub(crate) fn inspect(path: &Path, layout: &Layout) -> Result<Listing> {
        let directory = Self::new(path, layout);
        let listing = if path.exists() { directory.list()? } else { Listing::default() };
        match listing.foreign.iter().chain(&listing.files).chain(&listing.directories).next() {
            Some(entry) if !directory.has_marker() && !(layout.can_adopt)(path, &listing) => Err(format!(
                "{} is not a {} and is not empty (it contains {entry}); choose a new or empty directory",
                path.display(),
                layout.description
            )
            .into()),
            _ => Ok(listing),
        }
    }

    /// Opens the directory, creating and marking it if necessary. Fails without changing anything if it
    /// belongs to something else.
    pub(crate) fn claim(path: &Path, layout: &Layout) -> Result<Self> {
        let is_new = create_private_directory(path).map_err(failed_to("create directory", path))?;
        Self::inspect(path, layout)?;
        let (directory, marker) = (Self::new(path, layout), path.join(layout.marker));
        if directory.has_marker() {
            return Ok(directory);
        }
        let content = if is_new { CREATED } else { ADOPTED };
        let mut file = File::create_new(&marker).map_err(failed_to("create", &marker))?;
        file.write_all(content.as_bytes())
            .and_then(|()| sync_dir(path))
            .map_err(failed_to("write", &marker))?;
        Ok(directory)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Lists everything but the marker. Fails if a symbolic link has the name of one of the tool's entries.
    pub(crate) fn list(&self) -> Result<Listing> {
        let mut listing = Listing::default();
        self.walk("", &mut listing)?;
        Ok(listing)
    }

    fn walk(&self, subdir: &str, listing: &mut Listing) -> Result<()> {
        let path = self.path.join(subdir);
        for entry in fs::read_dir(&path).map_err(failed_to("list", &path))? {
            let entry = entry.map_err(failed_to("list", &path))?;
            let kind = entry.file_type().map_err(failed_to("stat", &path))?;
            let name = Path::new(subdir).join(entry.file_name()).to_string_lossy().into_owned();
            let (is_file, is_directory) = (self.files.is_match(&name), self.directories.is_match(&name));
            if kind.is_symlink() && (is_file || is_directory) {
                return Err(format!(
                    "{} is a symbolic link, which is not followed; remove it or choose another \
                     directory",
                    entry.path().display()
                )
                .into());
            } else if kind.is_dir() && is_directory {
                self.walk(&name, listing)?;
                listing.directories.push(name);
            } else if !kind.is_dir() && is_file {
                listing.files.push(name);
            } else if name != self.marker && name != FINDER_FILE && entry.file_name() != LOST_AND_FOUND {
                listing.foreign.push(name);
            }
        }
        Ok(())
    }

    /// Deletes the tool's entries whose relative paths `is_obsolete` selects.
    pub(crate) fn delete(&self, is_obsolete: impl Fn(&str) -> bool) -> Result<()> {
        let listing = self.list()?;
        for name in listing.files.iter().filter(|name| is_obsolete(name)) {
            let path = self.path.join(name);
            fs::remove_file(&path).map_err(failed_to("delete", &path))?;
        }
        let mut directories = listing.directories.iter().filter(|name| is_obsolete(name));
        directories.try_for_each(|name| remove_if_empty(&self.path.join(name)))
    }

    /// Deletes all of the tool's entries, and the directory itself if the tool created it. A directory that
    /// still has other entries keeps its marker, so that it can be used again.
    pub(crate) fn remove(&self) -> Result<()> {
        self.delete(|_| true)?;
        if !self.list()?.foreign.is_empty() {
            return Ok(());
        }
        let marker = self.path.join(self.marker);
        let was_created = fs::read(&marker).is_ok_and(|content| content == CREATED.as_bytes());
        fs::remove_file(&marker).map_err(failed_to("delete", &marker))?;
        if was_created { remove_if_empty(&self.path) } else { Ok(()) }
    }
}

fn remove_if_empty(path: &Path) -> Result<()> {
    match fs::remove_dir(path) {
        Err(error) if error.kind() != ErrorKind::DirectoryNotEmpty => Err(failed_to("delete", path)(error)),
        _ => Ok(()),
    }
}

/// Creates a directory with mode 0700, and its parents with the default mode. Returns whether it is new.
pub(crate) fn create_private_directory(path: &Path) -> io::Result<bool> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    match DirBuilder::new().mode(0o700).create(path) {
        Ok(()) => Ok(true),
        Err(_) if path.is_dir() => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns options for writing a file that, if it is new, only its owner can read.
pub(crate) fn private_file() -> OpenOptions {
    let mut options = File::options();
    options.write(true).mode(0o600).custom_flags(libc::O_NOFOLLOW);
    options
}

/// Writes a new file durably with mode 0600. Fails if it exists.
pub(crate) fn write_private(path: &Path, bytes: &[u8]) -> Result<()> {
    let mut file = private_file().create_new(true).open(path).map_err(failed_to("create", path))?;
    file.write_all(bytes).and_then(|()| file.sync_all()).map_err(failed_to("write", path))
}
