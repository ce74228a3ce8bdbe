//! The directory of a Parquet export. Files are staged, and get their names once all of them are on disk.
//!
//! ```text
//! PATH/_tidemark-export.partial/00017.partial                               while the export runs
//! PATH/_tidemark-export.partial/database/policy/measurement/00000.parquet   while it is being published
//! PATH/database/policy/measurement/00000.parquet                            after one rename per database
//! ```
//!
//! The export is finished if and only if the staging directory is gone. An export holds a lock on `PATH`, so
//! a staging directory in an unlocked `PATH` is abandoned.

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use flate2::Crc;

use crate::error::{Error, Result};

const STAGING: &str = "_tidemark-export.partial";
const PROBLEMS: &str = "_MISSING.txt";
/// Ends the name of a measurement's directory if rows or values may be missing.
const INCOMPLETE: &str = ".incomplete";

/// With a checksum and [`INCOMPLETE`], a name stays below the usual limit of 255 bytes.
const NAME_BYTES_MAX: usize = 200;

/// More files than this are synced together with their whole file system. That takes one flush of the disk
/// instead of one for each, but also waits for the data of other programs.
const SINGLE_SYNCS_MAX: usize = 8;

/// An export in progress. Dropping it before [`publish`](Self::publish) removes its files.
pub(super) struct ExportDirectory {
    root: PathBuf,
    /// The open directory, which has the lock.
    handle: File,
    staging: PathBuf,
    created_files: u64,
    /// The staged directory for a database's name, for that and a policy's, and for those and a
    /// measurement's.
    directories: HashMap<Vec<String>, PathBuf>,
    /// The current and the next path of each complete file.
    files: Vec<(PathBuf, PathBuf)>,
    is_publishing: bool,
}

/// Fails unless `root` is absent or has nothing but an abandoned export. Changes nothing.
pub(super) fn check(root: &Path) -> Result {
    let names = match fs::read_dir(root).and_then(|it| it.map(|entry| Ok(entry?.file_name())).collect()) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        names => names.map_err(|error| path_error(root, error))?,
    };
    let path = root.display();
    match names.iter().any(|name| name != STAGING && name != "lost+found") {
        false => Ok(()),
        true if names.iter().any(|name| name == STAGING) => Err(format!(
            "{path} has an export that was interrupted and is incomplete; remove {STAGING} and the exported \
             databases from it, or choose another directory"
        )
        .into()),
        true => Err(format!("{path} is not empty; choose a new or empty directory").into()),
    }
}

impl ExportDirectory {
    pub(super) fn create(root: &Path) -> Result<Self> {
        let created = DirBuilder::new().mode(0o700).recursive(true).create(root);
        let handle = created.and_then(|()| File::open(root)).map_err(|error| path_error(root, error))?;
        let is_locked = match handle.try_lock() {
            Err(TryLockError::WouldBlock) => {
                return Err(format!("another export is writing to {}", root.display()).into());
            }
            locked => locked.is_ok(),
        };
        check(root)?;
        let staging = root.join(STAGING);
        // On a file system without locks, nothing shows that the staging directory is abandoned.
        if is_locked && fs::symlink_metadata(&staging).is_ok_and(|it| it.is_dir()) {
            remove_staged(&staging, 0).map_err(|error| path_error(&staging, error))?;
        }
        create_directory(&staging).map_err(|error| path_error(&staging, error))?;
        let (root, directories, files) = (root.to_owned(), HashMap::new(), Vec::new());
        Ok(Self { root, handle, staging, created_files: 0, directories, files, is_publishing: false })
    }

    pub(super) fn create_file(&mut self) -> Result<(PathBuf, File)> {
        let path = self.staging.join(format!("{:05}.partial", self.created_files));
        self.created_files += 1;
        let file = create_file(&path).map_err(|error| path_error(&path, error))?;
        Ok((path, file))
    }

    /// Assigns complete files to a measurement. Returns its directory, relative to the root.
    pub(super) fn add_measurement(
        &mut self,
        names: [&str; 3],
        files: Vec<PathBuf>,
        is_complete: bool,
    ) -> Result<PathBuf> {
        let (mut path, mut key) = (self.staging.clone(), Vec::new());
        for name in names {
            key.push(name.to_owned());
            if !self.directories.contains_key(&key) {
                let suffix = if key.len() == names.len() && !is_complete { INCOMPLETE } else { "" };
                let created = create_named(&path, name, suffix).map_err(|error| path_error(&path, error))?;
                self.directories.insert(key.clone(), created);
            }
            path.clone_from(&self.directories[&key]);
        }
        self.files.extend(files.into_iter().zip((0..).map(|it| path.join(format!("{it:05}.parquet")))));
        Ok(path.strip_prefix(&self.staging).unwrap_or(&path).to_owned())
    }

    /// Moves the export into place, with a list of its `problems`. It is durable when this returns.
    pub(super) fn publish(mut self, problems: &BTreeSet<String>) -> Result {
        self.move_into_place(problems).map_err(|error| path_error(&self.root, error))
    }

    fn move_into_place(&mut self, problems: &BTreeSet<String>) -> io::Result<()> {
        self.sync(self.files.iter().map(|(path, _)| path))?;
        self.files.iter().try_for_each(|(from, to)| fs::rename(from, to))?;
        self.sync(self.directories.values())?;
        // From here on, only the staging directory shows that the export is unfinished.
        self.is_publishing = true;
        if !problems.is_empty() {
            let mut file = create_file(&self.root.join(PROBLEMS))?;
            problems.iter().try_for_each(|problem| writeln!(file, "{problem}"))?;
            file.sync_all()?;
        }
        for (_, database) in self.directories.iter().filter(|(names, _)| names.len() == 1) {
            fs::rename(database, self.root.join(database.file_name().unwrap_or_default()))?;
        }
        sync_path(&self.root)?;
        fs::remove_dir(&self.staging)?;
        sync_path(&self.root)?;
        // The root may be new. Its parent need not be readable.
        sync_path(&self.root.join("..")).or_else(|error| ignore(error, ErrorKind::PermissionDenied))
    }

    fn sync<'a>(&self, mut paths: impl ExactSizeIterator<Item = &'a PathBuf>) -> io::Result<()> {
        match paths.len() {
            ..=SINGLE_SYNCS_MAX => paths.try_for_each(|path| sync_path(path)),
            _ => Ok(rustix::fs::syncfs(&self.handle)?),
        }
    }
}

impl Drop for ExportDirectory {
    fn drop(&mut self) {
        if !self.is_publishing {
            let _ = remove_staged(&self.staging, 0);
        }
    }
}

fn path_error(path: &Path, error: io::Error) -> Error {
    Error::other(error).context(format!("failed to write {}", path.display()))
}

fn ignore(error: io::Error, kind: ErrorKind) -> io::Result<()> {
    if error.kind() == kind { Ok(()) } else { Err(error) }
}

fn sync_path(path: &Path) -> io::Result<()> {
    // Some network file systems cannot sync a directory.
    File::open(path)?.sync_all().or_else(|error| ignore(error, ErrorKind::InvalidInput))
}

fn create_file(path: &Path) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(0o600).open(path)
}

fn create_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(path)
}

/// Creates the directory for a database, a policy or a measurement.
fn create_named(parent: &Path, name: &str, suffix: &str) -> io::Result<PathBuf> {
    let create = |needs_checksum| {
        let path = parent.join(directory_name(name, needs_checksum) + suffix);
        create_directory(&path).map(|()| path)
    };
    match create(false) {
        // The file system ignores case.
        Err(error) if error.kind() == ErrorKind::AlreadyExists => create(true),
        created => created,
    }
}

/// Percent-encodes a name. A long one is cut, and gets a checksum. The result depends on no other name, so
/// that all exports agree.
fn directory_name(name: &str, mut needs_checksum: bool) -> String {
    let lower = name.to_ascii_lowercase();
    let is_reserved = lower == STAGING || name.eq_ignore_ascii_case(PROBLEMS) || lower.ends_with(INCOMPLETE);
    let mut encoded = String::new();
    for (at, byte) in name.bytes().enumerate() {
        let is_inner_dot = byte == b'.' && at > 0 && at + 1 < name.len() && !is_reserved;
        let is_kept = byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'-' || is_inner_dot;
        let part = if is_kept { char::from(byte).to_string() } else { format!("%{byte:02X}") };
        if encoded.len() + part.len() > NAME_BYTES_MAX {
            needs_checksum = true;
            break;
        }
        encoded.push_str(&part);
    }
    let mut crc = Crc::new();
    crc.update(name.as_bytes());
    if needs_checksum { format!("{encoded}~{:08x}", crc.sum()) } else { encoded }
}

/// Removes a staging directory. Follows no links, and fails at anything that an export does not create.
fn remove_staged(directory: &Path, depth: u32) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let (path, name, kind) = (entry.path(), entry.file_name(), entry.file_type()?);
        let is_ours = match name.to_str().and_then(|name| name.split_once('.')) {
            Some((number, extension))
                if number.len() >= 5 && number.bytes().all(|it| it.is_ascii_digit()) =>
            {
                matches!((depth, extension), (0, "partial") | (3, "parquet"))
            }
            _ => false,
        };
        if kind.is_dir() && depth < 3 {
            remove_staged(&path, depth + 1)?;
        } else if kind.is_file() && is_ours {
            fs::remove_file(&path)?;
        } else {
            return Err(io::Error::other(format!("{} is not part of an export; move it", path.display())));
        }
    }
    fs::remove_dir(directory)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_safe_path_components() {
        let check = |name: &str, expected: &str| assert_eq!(directory_name(name, false), expected);
        check("Cpu_load-1.5", "Cpu_load-1.5");
        check("..", "%2E%2E");
        check("a/b=c~%", "a%2Fb%3Dc%7E%25");
        check("°C", "%C2%B0C");
        check("m.incomplete", "m%2Eincomplete");
        check(STAGING, "_tidemark-export%2Epartial");
        check(PROBLEMS, "_MISSING%2Etxt");
        let long = |end: &str| directory_name(&format!("{}{end}", "/".repeat(300)), false);
        assert!(long("a").starts_with(&format!("{}~", "%2F".repeat(66))) && long("a") != long("b"));
    }

    fn stage(root: &Path, databases: &[&str]) -> ExportDirectory {
        let mut directory = ExportDirectory::create(root).unwrap();
        for database in databases {
            let file = directory.create_file().unwrap().0;
            directory.add_measurement([database, "p", "m"], vec![file], true).unwrap();
        }
        directory
    }

    /// Leaves the files as a killed process would.
    fn abandon(mut directory: ExportDirectory) {
        directory.is_publishing = true;
    }

    fn refusal(root: &Path) -> String {
        ExportDirectory::create(root).err().unwrap().to_string()
    }

    #[test]
    fn abandoned_files_are_removed_unless_in_use_or_foreign() {
        let root = tempfile::tempdir().unwrap();
        let first = stage(root.path(), &["a", "b"]);
        fs::rename(&first.files[0].0, &first.files[0].1).unwrap();
        assert!(refusal(root.path()).starts_with("another export"));
        abandon(first);
        let foreign = root.path().join(STAGING).join("a/notes.parquet");
        fs::write(&foreign, "").unwrap();
        assert!(refusal(root.path()).contains("is not part of an export"));
        fs::remove_file(foreign).unwrap();
        stage(root.path(), &["c"]).publish(&BTreeSet::new()).unwrap();
        assert!(root.path().join("c/p/m/00000.parquet").is_file());
        assert_eq!(fs::read_dir(&root).unwrap().count(), 1);
        assert!(refusal(root.path()).contains("is not empty"));
    }

    #[test]
    fn export_that_ends_between_its_renames_is_called_incomplete_and_kept() {
        let root = tempfile::tempdir().unwrap();
        let directory = stage(root.path(), &["a", "b"]);
        fs::create_dir_all(root.path().join("b/obstacle")).unwrap();
        assert!(directory.publish(&BTreeSet::new()).is_err());
        assert!(refusal(root.path()).contains("interrupted and is incomplete"));
        assert!(root.path().join(STAGING).join("b/p/m/00000.parquet").is_file());
    }
}
