//! The destination of an export. A regular file is written under a temporary name in the same directory,
//! synced and renamed, so an export that fails leaves the previous one intact.
//!
//! Devices, pipes and open descriptors such as `/dev/stdout` are written in place. So is a regular file if
//! the user may not create a temporary file in its directory.
//!
//! A killed export leaves its temporary file behind. The next export to the same target removes that file
//! only if its name contains the checksum that `temporary_path` computes and no process has it locked. To
//! protect a temporary file from this cleanup, it is renamed to a name without the checksum.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use flate2::Crc;

use super::output_file::{Digest, OutputKind};

/// Linux follows at most this many symbolic links in one path.
const LINKS_MAX: usize = 40;

/// The beginning of a temporary file's name.
const PREFIX: &str = "tidemark-export-";

/// An export in progress. Dropping it before [`commit`](Self::commit) removes the temporary file.
pub enum ExportFile {
    InPlace(Box<dyn Write>),
    Staged(StagedFile),
}

/// A temporary file that will replace `target`.
pub struct StagedFile {
    file: File,
    path: PathBuf,
    target: PathBuf,
    /// The random part of the file's name.
    id: u64,
    /// The digest of everything written.
    digest: Digest,
    /// True if the file must not be removed on drop.
    keep_on_drop: bool,
}

impl ExportFile {
    pub fn stdout() -> Self {
        Self::InPlace(Box::new(io::stdout().lock()))
    }

    /// Starts an export to `path`. Fails if the file exists and is not an earlier export, or is not writable.
    pub fn create(path: &Path) -> io::Result<Self> {
        let in_place = || OutputKind::Export.create(path).map(|file| Self::InPlace(Box::new(file)));
        let Some(target) = resolve_regular_file(path)? else { return in_place() };
        let previous = match target.exists() {
            true => Some(OutputKind::Export.append(&target)?.file.metadata()?),
            false => None,
        };
        remove_abandoned_files(&target);
        let id = RandomState::new().hash_one(0);
        let path = temporary_path(&target, id);
        let file = match File::options().read(true).write(true).create_new(true).mode(0o600).open(&path) {
            Ok(file) => file,
            Err(error) if is_forbidden(&error) => return in_place(),
            Err(error) => return Err(error),
        };
        // The lock tells other exports that this file is in use. If the file system has no locks, they cannot
        // lock the file either, so they never remove it.
        let _ = file.try_lock();
        if let Some(previous) = previous {
            // Best effort: only root can give a file to another user.
            let _ = fchown(&file, Some(previous.uid()), Some(previous.gid()));
        }
        Ok(Self::Staged(StagedFile {
            file,
            path,
            target,
            id,
            digest: Digest::default(),
            keep_on_drop: false,
        }))
    }

    /// Moves the export to its destination. A regular file is durable when this returns.
    pub fn commit(mut self) -> io::Result<()> {
        self.flush()?;
        let Self::Staged(staged) = &mut self else { return Ok(()) };
        OutputKind::Export.set_attribute(&staged.file, &staged.digest);
        staged.file.sync_all()?;
        // Another program may have created or changed the target during the export.
        OutputKind::Export.save_if_modified(&staged.target)?;
        match fs::rename(&staged.path, &staged.target) {
            Ok(()) => staged.keep_on_drop = true,
            // The target is a mount point, or another user's file in a sticky directory.
            Err(error) if error.kind() == ErrorKind::ResourceBusy || is_forbidden(&error) => {
                return staged.copy_to_target();
            }
            Err(error) => return Err(error),
        }
        staged.sync_directory()
    }

    /// Commits an export that is missing data, unless it would replace an earlier export. In that case, keeps
    /// the incomplete export in a separate file in the same directory and returns that file's path.
    pub fn commit_incomplete(mut self) -> io::Result<Option<PathBuf>> {
        match &mut self {
            Self::Staged(staged) if fs::metadata(&staged.target).is_ok_and(|target| target.len() > 0) => {
                staged.file.sync_all()?;
                staged.keep()?;
                Ok(Some(staged.path.clone()))
            }
            _ => self.commit().map(|()| None),
        }
    }

    /// Returns the current end of the export, or `None` if written bytes cannot be taken back.
    pub(crate) fn mark(&self) -> Option<Digest> {
        if let Self::Staged(staged) = self { Some(staged.digest.clone()) } else { None }
    }

    /// Removes everything that was written after a [`mark`](Self::mark).
    pub(crate) fn truncate(&mut self, mark: Digest) -> io::Result<()> {
        let Self::Staged(staged) = self else { return Err(ErrorKind::NotSeekable.into()) };
        staged.file.set_len(mark.length())?;
        staged.file.seek(SeekFrom::Start(mark.length()))?;
        staged.digest = mark;
        Ok(())
    }

    fn writer(&mut self) -> &mut dyn Write {
        match self {
            Self::InPlace(out) => out,
            Self::Staged(staged) => &mut staged.file,
        }
    }
}

impl Write for ExportFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.writer().write(bytes)?;
        if let Self::Staged(staged) = self {
            staged.digest.update(&bytes[..written]);
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.writer().flush()
    }
}

impl StagedFile {
    /// Protects the temporary file from removal, by this export and by later ones.
    fn keep(&mut self) -> io::Result<()> {
        self.keep_on_drop = true;
        let path = self.path.with_file_name(format!("{PREFIX}{:016x}.partial", self.id));
        fs::rename(&self.path, &path)?;
        self.path = path;
        self.sync_directory()
    }

    /// Overwrites the target in place. If that fails, the temporary file is retained, because it is the only
    /// remaining export.
    fn copy_to_target(&mut self) -> io::Result<()> {
        self.file.rewind()?;
        self.keep()?;
        let copied = OutputKind::Export.append(&self.target).and_then(|target| {
            let mut target = target.truncate()?;
            io::copy(&mut self.file, &mut target).and_then(|_| target.file.sync_all())
        });
        self.keep_on_drop = copied.is_err();
        copied.map_err(|error| {
            io::Error::other(format!(
                "failed to copy the export: {error}; the export is in {}",
                self.path.display()
            ))
        })
    }

    fn sync_directory(&self) -> io::Result<()> {
        match File::open(self.path.with_file_name(".")).and_then(|directory| directory.sync_all()) {
            // A directory may be write-only, and some network file systems cannot sync one.
            Err(error) if is_forbidden(&error) || error.kind() == ErrorKind::InvalidInput => Ok(()),
            synced => synced,
        }
    }
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        if !self.keep_on_drop {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Returns `tidemark-export-<id>-<checksum of the id and the target's name>.partial`, next to the target.
fn temporary_path(target: &Path, id: u64) -> PathBuf {
    let mut crc = Crc::new();
    crc.update(&id.to_be_bytes());
    crc.update(target.file_name().unwrap_or_default().as_bytes());
    target.with_file_name(format!("{PREFIX}{id:016x}-{:08x}.partial", crc.sum()))
}

/// Removes the temporary files of killed exports to `target`. Ignores errors, which only waste space.
fn remove_abandoned_files(target: &Path) {
    for entry in fs::read_dir(target.with_file_name(".")).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let id = name.to_str().and_then(|name| name.strip_prefix(PREFIX)?.get(..16));
        let Some(id) = id.and_then(|id| u64::from_str_radix(id, 16).ok()) else { continue };
        let path = temporary_path(target, id);
        let is_ours = path.file_name() == Some(&name) && entry.file_type().is_ok_and(|kind| kind.is_file());
        if is_ours && File::options().write(true).open(&path).is_ok_and(|file| file.try_lock().is_ok()) {
            let _ = fs::remove_file(&path);
        }
    }
}

fn is_forbidden(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem)
}

/// Follows symbolic links to a regular file, which need not exist. Returns `None` for anything else.
pub(crate) fn resolve_regular_file(path: &Path) -> io::Result<Option<PathBuf>> {
    let mut path = std::path::absolute(path)?;
    for _ in 0..LINKS_MAX {
        let Some(directory) = path.parent() else { break };
        match fs::symlink_metadata(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Some(path)),
            Err(error) => return Err(error),
            Ok(metadata) if !metadata.is_symlink() => return Ok(metadata.is_file().then_some(path)),
            // The link refers to an open file descriptor, which would still point to the old file after a
            // rename.
            Ok(_) if fs::canonicalize(directory)?.starts_with("/proc") => break,
            Ok(_) => path = directory.join(fs::read_link(&path)?),
        }
    }
    Ok(None)
}
