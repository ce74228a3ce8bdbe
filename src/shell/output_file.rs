//! User-specified output files. An existing file is replaced only if it is empty or looks like earlier output
//! of the same kind. This guards against a mistyped path, but still allows a command to be repeated.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read, Seek};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use flate2::read::GzDecoder;

/// Number of bytes to inspect. This covers the first lines of an export or a rejects file, even with names of
/// the maximum length.
const HEAD_BYTES: u64 = 4096;

/// The purpose of an output file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OutputKind {
    /// `-export` and `inspect export`.
    Export,
    /// `-rejects`.
    Rejects,
    /// `\o`.
    Results,
}

impl OutputKind {
    /// Opens and truncates a file. Export and rejects files get mode 0600.
    pub(crate) fn create(self, path: &Path) -> io::Result<File> {
        let file = self.append(path)?;
        if file.metadata()?.is_file() {
            file.set_len(0)?;
        }
        Ok(file)
    }

    /// Opens a file like [`create`](Self::create), but without truncating it.
    pub(crate) fn append(self, path: &Path) -> io::Result<File> {
        self.check(path)?;
        let mode = if self == Self::Results { 0o666 } else { 0o600 };
        let file = File::options().create(true).append(true).mode(mode).open(path)?;
        if self != Self::Results && file.metadata()?.is_file() {
            // Best effort, because some file systems have no modes.
            let _ = file.set_permissions(Permissions::from_mode(mode));
        }
        Ok(file)
    }

    /// Fails if `path` is a file that this kind of output must not replace.
    pub(crate) fn check(self, path: &Path) -> io::Result<()> {
        // Devices and pipes have no content to lose.
        let has_content = fs::metadata(path).is_ok_and(|metadata| metadata.is_file() && metadata.len() > 0);
        if has_content && !self.matches_content(File::open(path)?)? {
            let message = "the file exists and is not earlier output of this command: remove it or choose \
                 another path";
            return Err(io::Error::new(ErrorKind::AlreadyExists, message));
        }
        Ok(())
    }

    /// Returns whether the file looks like output of this kind.
    fn matches_content(self, file: File) -> io::Result<bool> {
        Ok(match self {
            Self::Export => is_export(&head(file)?),
            Self::Rejects => {
                let (head, starts) =
                    (head(file)?, ["# DML", "# CONTEXT-DATABASE:", "# CONTEXT-RETENTION-POLICY:", "# "]);
                let mut lines = head.lines();
                starts.iter().all(|start| lines.next().is_some_and(|line| line.starts_with(start)))
            }
            Self::Results => {
                let mut head = Vec::new();
                file.take(HEAD_BYTES).read_to_end(&mut head)?;
                may_be_results(&head)
            }
        })
    }
}

/// Returns whether a file that begins with `head` may hold query results. CSV can be almost any text, so this
/// rules out only binary files, and those that begin with a comment, as exports and scripts do.
fn may_be_results(head: &[u8]) -> bool {
    // The head may end within a character.
    let is_utf8 = std::str::from_utf8(head).err().is_none_or(|error| error.error_len().is_none());
    // Later lines hold string values, which may contain NUL.
    let mut first_line = head.iter().take_while(|byte| **byte != b'\n');
    is_utf8 && !head.starts_with(b"#") && first_line.all(|byte| *byte != 0)
}

/// Returns whether a file that begins with `head` is an export. A hand-written import file has the same
/// headings, but only an export is sure to define its retention policies, with all options, before any point.
fn is_export(head: &str) -> bool {
    let Some(statements) = head.strip_prefix("# DDL\n") else { return head.is_empty() };
    let mut lines = statements.lines().skip_while(|line| line.starts_with("CREATE DATABASE "));
    match lines.next() {
        None | Some("# DML") => lines.next().is_none(),
        Some(line) => {
            [" RETENTION POLICY ", " REPLICATION ", " SHARD DURATION "].iter().all(|part| line.contains(part))
        }
    }
}

/// Returns the beginning of a file's text, decompressed if the file is gzip.
fn head(mut file: File) -> io::Result<String> {
    let mut head = Vec::new();
    // A truncated gzip file yields some text before the error. Read the file as plain text only if nothing
    // was decompressed.
    if GzDecoder::new(&file).take(HEAD_BYTES).read_to_end(&mut head).is_err() && head.is_empty() {
        file.rewind()?;
        file.take(HEAD_BYTES).read_to_end(&mut head)?;
    }
    Ok(String::from_utf8_lossy(&head).into_owned())
}
