//! Output files that the user names. An existing file is replaced only if it is empty or holds earlier output
//! of the same kind, so a mistyped path destroys nothing and a repeated command still works.

use std::ffi::CStr;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read, Seek};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use flate2::read::GzDecoder;

/// Query results can have any format, so an extended attribute identifies them.
const RESULTS_ATTRIBUTE: &CStr = c"user.tidemark.results";

/// Enough for the first lines of an export or a rejects file with names of the maximum length.
const HEAD_BYTES: u64 = 4096;

/// What a file is written for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutputKind {
    /// `-export` and `inspect export`.
    Export,
    /// `-rejects`.
    Rejects,
    /// `\o`.
    Results,
}

impl OutputKind {
    /// Opens a file for writing from its start. Exports and rejects get mode 0600.
    pub fn create(self, path: &Path) -> io::Result<File> {
        let file = self.append(path)?;
        if file.metadata()?.is_file() {
            file.set_len(0)?;
        }
        Ok(file)
    }

    /// As [`create`](Self::create), but keeps earlier output.
    pub fn append(self, path: &Path) -> io::Result<File> {
        // Devices and pipes have no content to lose.
        let has_content = fs::metadata(path).is_ok_and(|metadata| metadata.is_file() && metadata.len() > 0);
        if has_content && !self.wrote(File::open(path)?)? {
            let message =
                "the file exists and is not earlier output of this command: remove it, or name another";
            return Err(io::Error::new(ErrorKind::AlreadyExists, message));
        }
        let mode = if self == Self::Results { 0o666 } else { 0o600 };
        let file = File::options().create(true).append(true).mode(mode).open(path)?;
        // Both are best effort, because some file systems have neither attributes nor modes.
        if self == Self::Results {
            // SAFETY: the descriptor is open, and the name and the one-byte value outlive the call.
            unsafe {
                libc::fsetxattr(file.as_raw_fd(), RESULTS_ATTRIBUTE.as_ptr(), c"1".as_ptr().cast(), 1, 0)
            };
        } else if file.metadata()?.is_file() {
            let _ = file.set_permissions(Permissions::from_mode(mode));
        }
        Ok(file)
    }

    /// Returns whether the file holds output of this kind.
    fn wrote(self, file: File) -> io::Result<bool> {
        Ok(match self {
            Self::Export => is_export(&head(file)?),
            Self::Rejects => {
                let (head, starts) =
                    (head(file)?, ["# DML", "# CONTEXT-DATABASE:", "# CONTEXT-RETENTION-POLICY:", "# "]);
                let mut lines = head.lines();
                starts.iter().all(|start| lines.next().is_some_and(|line| line.starts_with(start)))
            }
            // SAFETY: the descriptor is open, and a size of 0 asks only for the value's length.
            Self::Results => unsafe {
                libc::fgetxattr(file.as_raw_fd(), RESULTS_ATTRIBUTE.as_ptr(), std::ptr::null_mut(), 0) >= 0
            },
        })
    }
}

/// Returns whether a file that begins with `head` is an export. A hand-written import file has the same
/// headings, but an export lists every retention policy in full before any point.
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
    // An interrupted export ends in an error, after some text.
    if GzDecoder::new(&file).take(HEAD_BYTES).read_to_end(&mut head).is_err() && head.is_empty() {
        file.rewind()?;
        file.take(HEAD_BYTES).read_to_end(&mut head)?;
    }
    Ok(String::from_utf8_lossy(&head).into_owned())
}
