//! Stores the progress of an import in a file next to the input. The file is replaced atomically, so it
//! always holds a consistent position.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufReader, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::times::TimeSpan;
use crate::error::{Error, Result};

/// The size and modification time of the input file. An import resumes only if they are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct FileFingerprint {
    bytes: u64,
    modified_s: i64,
    modified_ns: i64,
}

/// The progress of an import, as stored in the resume file.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Position {
    pub identity: FileFingerprint,
    /// The offset, in decompressed UTF-8 text, up to which the server has acknowledged every line.
    pub offset: u64,
    /// The lines from `offset` up to this offset, if any, are in doubt: they may be stored, and some have no
    /// timestamp. They are never sent again.
    #[serde(default)]
    pub in_doubt_offset: u64,
    /// Number of lines before `offset`.
    pub acknowledged_lines: u64,
    /// Number of lines read. Unacknowledged lines are read again after a resume.
    #[serde(skip)]
    pub lines: u64,
    /// True in the `# DML` section.
    pub is_dml: bool,
    /// True once a line has shown that the file is an export.
    #[serde(default)]
    pub is_export: bool,
    pub database: String,
    pub retention_policy: String,
    /// The first `-database` flag that was given. Releases up to 0.2.0 do not save it.
    #[serde(default)]
    pub database_flag: Option<String>,
    /// The `-newdb` flag, which must not change, because later headings would lead elsewhere.
    #[serde(default)]
    pub newdb: String,
    /// The `-rp` flag, for the same reason.
    #[serde(default)]
    pub rp: String,
    /// For CSV, the digest of the plan by which its rows are converted.
    #[serde(default)]
    pub plan: Option<u64>,
    /// The times of the stored points.
    #[serde(default)]
    pub times: Option<TimeSpan>,
    /// The precision of the timestamps. Releases up to 0.2.0 do not save it.
    #[serde(default)]
    pub precision: Option<String>,
    /// Number of lines of InfluxQL statements that were run.
    pub commands: u64,
    #[serde(default)]
    pub failed_commands: u64,
    /// Number of points that the server accepted.
    pub inserted: u64,
    /// Number of points that the server rejected, or of which it is unknown whether they are stored.
    pub failed: u64,
}

impl Position {
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.in_doubt_offset > self.offset
    }

    /// Returns whether the server may have executed any line.
    pub(crate) fn has_begun(&self) -> bool {
        self.is_in_doubt() || self.inserted > 0 || self.failed > 0 || self.commands > 0
    }
}

pub(crate) fn identity(path: &Path) -> io::Result<FileFingerprint> {
    let metadata = fs::metadata(path)?;
    Ok(FileFingerprint {
        bytes: metadata.len(),
        modified_s: metadata.mtime(),
        modified_ns: metadata.mtime_nsec(),
    })
}

/// Returns the path of the resume file, `FILE.resume`.
pub(crate) fn path_for(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".resume");
    PathBuf::from(name)
}

/// Returns the error for flags that differ from those with which the import of `input` began.
pub(crate) fn mismatch(input: &Path, what: &str) -> Error {
    format!("the interrupted import had {what}, or delete {} to start over", path_for(input).display()).into()
}

/// Loads the saved position, or returns the start of the input if none is saved.
pub(crate) fn load(path: &Path, identity: &FileFingerprint) -> Result<Position> {
    let text = match fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Position::default()),
        Err(error) => return Err(format!("failed to read resume file {}: {error}", path.display()).into()),
    };
    let mut position: Position = serde_json::from_str(&text)
        .map_err(|error| format!("resume file {} is corrupt: {error}", path.display()))?;
    if position.identity != *identity {
        return Err(format!(
            "the import file has changed since resume file {} was written; delete the resume file to start \
             over",
            path.display()
        )
        .into());
    }
    position.lines = position.acknowledged_lines;
    Ok(position)
}

/// Replaces the saved position. Fails if `path` exists and is not a resume file.
pub(crate) fn save(path: &Path, position: &Position) -> io::Result<()> {
    match File::open(path).map(|file| serde_json::from_reader::<_, Position>(BufReader::new(file))) {
        Ok(Ok(_)) => {}
        Ok(Err(_)) => return Err(io::Error::other("the file exists and is not a resume file")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let temp_path = path.with_added_extension(format!("{:016x}", RandomState::new().hash_one(0)));
    let mut file = File::create_new(&temp_path)?;
    // Losing any other position in a crash only repeats lines that may be repeated.
    let sync = |file: &File| if position.is_in_doubt() { file.sync_all() } else { Ok(()) };
    let written = file.write_all(&serde_json::to_vec(position)?).and_then(|()| sync(&file));
    written.and_then(|()| fs::rename(&temp_path, path)).inspect_err(|_| _ = fs::remove_file(&temp_path))?;
    // Some file systems cannot sync a directory.
    let _ = File::open(path.with_file_name(".")).and_then(|directory| sync(&directory));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn position_is_rejected_if_the_input_changed() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("data");
        fs::write(&file, "x").unwrap();
        let path = path_for(&file);
        let original = identity(&file).unwrap();
        assert_eq!(load(&path, &original), Ok(Position::default()));
        let position = Position {
            identity: original.clone(),
            offset: 7,
            lines: 3,
            acknowledged_lines: 3,
            is_dml: true,
            ..Position::default()
        };
        save(&path, &position).unwrap();
        assert_eq!(load(&path, &original), Ok(position));
        fs::write(&file, "xy").unwrap();
        assert!(
            load(&path, &identity(&file).unwrap()).unwrap_err().message().contains("import file has changed")
        );
        fs::write(&path, "{").unwrap();
        assert!(load(&path, &original).unwrap_err().message().contains("is corrupt"));
    }
}
