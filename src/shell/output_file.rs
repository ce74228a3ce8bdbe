//! User-specified output files. An existing file is replaced only if it is empty or is earlier output of the
//! same kind. This guards against a mistyped path, but still allows a command to be repeated.
//!
//! Earlier output is recognized by an extended attribute. Older releases did not set it, and some file
//! systems do not support it, so a file is also accepted if its content begins like the shell's output.
//!
//! That check can be wrong: a user's own data may look like query results, and users edit exports and rejects
//! files in place. Before a file is replaced, it is therefore copied to `FILE.1`, `FILE.2` and so on, unless
//! the attribute proves that the shell wrote every byte.
//!
//! A heading is a comment such as `# DDL` or `# DML` that describes the following lines of an import file.

use std::fs::{self, File, Permissions};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind, Read, Seek, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use flate2::Crc;
use flate2::read::MultiGzDecoder;
use rustix::fs::{XattrFlags, fgetxattr, fsetxattr};
use rustix::io::Errno;
use tidemark_cli::errln;

use super::export_file::resolve_regular_file;

/// The extended attribute that marks output files. It holds the output kind and the length and checksum of
/// the bytes written. The checksum is needed because the attribute survives when another program overwrites
/// the file.
const ATTRIBUTE: &str = "user.tidemark.output";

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

/// The length and checksum of a file's first bytes.
#[derive(Default)]
pub(crate) struct Digest {
    length: u64,
    crc: Crc,
}

impl Digest {
    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.length += bytes.len() as u64;
        self.crc.update(bytes);
    }

    pub(crate) fn length(&self) -> u64 {
        self.length
    }

    pub(crate) fn crc(&self) -> u32 {
        self.crc.sum()
    }
}

impl Clone for Digest {
    fn clone(&self) -> Self {
        let mut crc = Crc::new();
        crc.combine(&self.crc);
        Self { length: self.length, crc }
    }
}

impl Write for Digest {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// An open output file. Writes keep [`ATTRIBUTE`] up to date.
pub(crate) struct OutputFile {
    pub file: File,
    kind: OutputKind,
    /// The digest of the whole file. `None` unless it is a regular file that holds only our output.
    digest: Option<Digest>,
}

impl Write for OutputFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        if let Some(digest) = self.digest.as_mut().filter(|_| written > 0) {
            digest.update(&bytes[..written]);
            self.kind.set_attribute(&self.file, digest);
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl OutputFile {
    /// Empties a regular file.
    pub(crate) fn truncate(mut self) -> io::Result<Self> {
        if self.file.metadata()?.is_file() {
            self.file.set_len(0)?;
            self.digest = Some(Digest::default());
        }
        Ok(self)
    }
}

impl OutputKind {
    /// Opens and truncates a file. Export and rejects files get mode 0600.
    pub(crate) fn create(self, path: &Path) -> io::Result<OutputFile> {
        self.save_if_modified(path)?;
        self.append(path)?.truncate()
    }

    /// Like [`create`](Self::create), but renames a new file over the old one, so that a program that is
    /// reading the old one sees all of it. If the old file may be the source of the command's input, it is
    /// always copied, and is not truncated even if the rename fails.
    pub(crate) fn replace(self, path: &Path, may_be_input: bool) -> io::Result<OutputFile> {
        let Some(target) = resolve_regular_file(path)?.filter(|target| has_content(target)) else {
            return self.create(path);
        };
        let old = self.append(&target)?;
        if may_be_input || old.digest.is_none() {
            keep_copy(path)?;
        }
        match replace_with_empty_file(&target, &old.file.metadata()?) {
            Ok(()) => self.append(&target),
            Err(error) if may_be_input => Err(io::Error::new(
                error.kind(),
                format!("failed to replace the file: {error}; choose another path"),
            )),
            // The file is a mount point, or its directory is not writable.
            Err(_) => old.truncate(),
        }
    }

    /// Copies a file that is about to be replaced, unless it is unmodified output. Fails like
    /// [`check`](Self::check).
    pub(crate) fn save_if_modified(self, path: &Path) -> io::Result<()> {
        self.check(path)?;
        if !has_content(path) {
            return Ok(());
        }
        let file = File::open(path)?;
        let length = file.metadata()?.len();
        if self.verify_attribute(&file).is_some_and(|digest| digest.length == length) {
            return Ok(());
        }
        if self == Self::Export {
            // Exports are large and often scheduled, so a copy on every run would fill the disk.
            let lacks_attributes = fgetxattr(&file, ATTRIBUTE, &mut [0u8; 64][..]) == Err(Errno::NOTSUP);
            if lacks_attributes || decompress(File::open(path)?).is_some_and(|text| text.is_empty()) {
                return Ok(());
            }
        }
        keep_copy(path)
    }

    /// Opens a file like [`create`](Self::create), but without truncating it.
    pub(crate) fn append(self, path: &Path) -> io::Result<OutputFile> {
        self.check(path)?;
        let mode = if self == Self::Results { 0o666 } else { 0o600 };
        let file = File::options().create(true).append(true).mode(mode).open(path)?;
        let metadata = file.metadata()?;
        if self != Self::Results && metadata.is_file() {
            // Best effort, because some file systems have no modes.
            let _ = file.set_permissions(Permissions::from_mode(mode));
        }
        let digest = match metadata.len() {
            _ if !metadata.is_file() => None,
            0 => Some(Digest::default()),
            // Nothing appends to an export, so do not read it.
            _ if self == Self::Export => None,
            length => self.verify_attribute(&File::open(path)?).filter(|digest| digest.length == length),
        };
        Ok(OutputFile { file, kind: self, digest })
    }

    /// Fails if `path` is a file that this kind of output must not replace.
    pub(crate) fn check(self, path: &Path) -> io::Result<()> {
        if has_content(path) && !self.is_earlier_output(&File::open(path)?)? {
            let message = "the file exists and is not earlier output of this command: remove it or choose \
                 another path";
            return Err(io::Error::new(ErrorKind::AlreadyExists, message));
        }
        Ok(())
    }

    /// Records that a file whose content has this digest is output of this kind.
    pub(crate) fn set_attribute(self, file: &File, digest: &Digest) {
        // Best effort, because some file systems have no extended attributes.
        let _ = fsetxattr(file, ATTRIBUTE, self.attribute_value(digest).as_bytes(), XattrFlags::empty());
    }

    fn attribute_value(self, digest: &Digest) -> String {
        format!("{self:?} {} {:08x}", digest.length, digest.crc.sum())
    }

    /// Reads the bytes that the attribute covers. Returns their digest if they are output of this kind.
    fn verify_attribute(self, file: &File) -> Option<Digest> {
        let mut value = [0u8; 64];
        let length = fgetxattr(file, ATTRIBUTE, &mut value[..]).ok()?;
        let value = String::from_utf8_lossy(&value[..length]);
        let mut digest = Digest::default();
        io::copy(&mut file.take(value.split(' ').nth(1)?.parse().ok()?), &mut digest).ok()?;
        (self.attribute_value(&digest) == value).then_some(digest)
    }

    fn is_earlier_output(self, mut file: &File) -> io::Result<bool> {
        let head = read_head(file)?;
        let text = String::from_utf8_lossy(&head);
        let resembles_output = match self {
            Self::Export => is_export(decompress(head.as_slice().chain(file)).as_deref().unwrap_or(&text)),
            Self::Rejects => {
                is_rejects(&text)
                    || text.trim_start_matches('\u{feff}').starts_with(tidemark_csv::REJECTS_HEADING)
            }
            Self::Results => is_results(&text),
        };
        file.rewind()?;
        Ok(resembles_output || self.verify_attribute(file).is_some())
    }
}

/// Returns whether `path` is a non-empty regular file. Devices and pipes have no content to lose.
fn has_content(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.is_file() && metadata.len() > 0)
}

/// Renames a new, empty file with mode 0600 and the previous owner over `target`.
fn replace_with_empty_file(target: &Path, previous: &fs::Metadata) -> io::Result<()> {
    let path = target.with_file_name(format!("tidemark-{:016x}.new", RandomState::new().hash_one(0)));
    let file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
    // Best effort: only root can give a file to another user.
    let _ = fchown(&file, Some(previous.uid()), Some(previous.gid()));
    fs::rename(&path, target).inspect_err(|_| _ = fs::remove_file(&path))
}

/// Copies a file that is about to be replaced, and tells the user where the copy is.
fn keep_copy(path: &Path) -> io::Result<()> {
    let copy = save_numbered_copy(path).map_err(|error| {
        let advice = "remove the file or choose another path";
        io::Error::new(error.kind(), format!("failed to copy the existing file: {error}; {advice}"))
    })?;
    errln!("note: the previous content of {} is now in {}", path.display(), copy.display());
    Ok(())
}

/// Copies a file durably to the first of `FILE.1`, `FILE.2` and so on that does not exist, and returns that
/// path. Renaming the file instead would break its links and lose its owner.
fn save_numbered_copy(path: &Path) -> io::Result<PathBuf> {
    let path = fs::canonicalize(path)?;
    let mut original = File::open(&path)?;
    let mode = original.metadata()?.permissions().mode() & 0o666;
    let mut number = 1u64;
    let (mut copy, copy_path) = loop {
        let candidate = path.with_added_extension(number.to_string());
        match File::options().write(true).create_new(true).mode(mode).open(&candidate) {
            Ok(copy) => break (copy, candidate),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
            Err(error) => return Err(error),
        }
    };
    let copied = io::copy(&mut original, &mut copy).and_then(|_| copy.sync_all());
    copied.inspect_err(|_| _ = fs::remove_file(&copy_path))?;
    // Best effort: a directory may be write-only, and some network file systems cannot sync one.
    let _ = File::open(path.with_file_name(".")).and_then(|directory| directory.sync_all());
    Ok(copy_path)
}

/// Returns whether `head` begins like one of the formats of query results.
fn is_results(head: &str) -> bool {
    let lines: Vec<&str> =
        head.lines().skip_while(|line| line.is_empty() || line.starts_with("warning: ")).take(4).collect();
    let Some(&first) = lines.first() else { return false };
    let is_rule =
        |line: &str, chars: &str| line.contains('-') && line.chars().all(|char| chars.contains(char));
    let json: String = lines.concat().split_whitespace().collect();
    let is_column = match lines[..] {
        [_, tags, _, rule] if tags.starts_with("tags: ") => {
            first.starts_with("name: ") && is_rule(rule, "- ")
        }
        [_, _, rule, ..] if first.starts_with("name: ") => is_rule(rule, "- ") && rule != "---",
        [_, rule, ..] => {
            is_rule(rule, "- ") && is_header(&first.split_whitespace().collect::<Vec<_>>().join(","))
        }
        _ => false,
    };
    let is_table = lines
        .windows(2)
        .take(2)
        .any(|pair| pair[0].starts_with(' ') && (is_rule(pair[1], "-+") || pair[1].starts_with('─')));
    let is_markdown = (first.starts_with("**") || first.starts_with("| "))
        && lines.iter().any(|line| line.starts_with("|---|"));
    let is_json = ["{\"results\":[{", "{\"error\":\""].iter().any(|start| json.starts_with(start));
    let is_ndjson =
        first.starts_with("{\"name\":\"") && (first.contains(",\"time\":") || !first.contains(','));
    // In `flatcsv`, tags come between the name and the time.
    let is_csv = is_header(first)
        || first.strip_prefix("name,").is_some_and(|it| is_header(it) || it.contains(",time,"));
    let is_vertical = first.starts_with("-[ 1 ]-");
    is_column || is_table || is_markdown || is_json || is_ndjson || is_csv || is_vertical || is_point(first)
}

/// Returns whether comma-separated column names begin like those of `SELECT` or a common `SHOW` statement.
fn is_header(columns: &str) -> bool {
    const STARTS: [&str; 11] = [
        "name,time,",
        "name,tags,",
        "name,duration,",
        "name,query",
        "name,key,value",
        "fieldKey,fieldType",
        "user,admin",
        "database,privilege",
        "qid,query,",
        "id,database,",
        "retention_policy,name,",
    ];
    ["name,name", "name,name_2", "tagKey", "key", "count"].contains(&columns)
        || STARTS.iter().any(|start| columns.starts_with(start))
}

/// Returns whether a line looks like line protocol with a timestamp.
fn is_point(line: &str) -> bool {
    let Some((point, time)) = line.rsplit_once(' ') else { return false };
    let line = point.replace("\\ ", "_");
    let field = line.split_once(' ').and_then(|(_, fields)| fields.split_once('='));
    line.starts_with(|first: char| first.is_alphanumeric() || first == '_')
        && time.parse::<i64>().is_ok()
        && field.is_some_and(|(key, _)| !key.is_empty() && !key.contains(' '))
}

/// Returns whether `head` begins like a rejects file. A hand-written import file has the same headings, but
/// they are not followed by one of the server's error messages.
fn is_rejects(head: &str) -> bool {
    const REASONS: [&str; 8] = [
        "error: ",
        // The files of earlier releases have the message alone.
        "partial write: ",
        "unable to parse ",
        "field type conflict",
        "database not found",
        "database is required",
        "retention policy not found",
        "Request Entity Too Large",
    ];
    let mut lines = head.lines();
    let mut next = |start: &str| lines.next().and_then(|line| line.strip_prefix(start));
    next("# DML") == Some("")
        && next("# CONTEXT-DATABASE:").is_some()
        && next("# CONTEXT-RETENTION-POLICY:").is_some()
        && next("# ").is_some_and(|reason| REASONS.iter().any(|start| reason.starts_with(start)))
}

/// Returns whether a file that begins with `head` is an export. A hand-written import file may also start
/// with `# DDL`, so this also requires that the first statement after `CREATE DATABASE` defines a retention
/// policy with `REPLICATION` and `SHARD DURATION`, as an export's does. An empty export is also accepted.
fn is_export(head: &str) -> bool {
    let Some(statements) = head.strip_prefix("# DDL\n") else { return head.is_empty() };
    let mut lines = statements.lines().skip_while(|line| line.starts_with("CREATE DATABASE "));
    match lines.next() {
        None | Some("# DML") => matches!(statements, "" | "# DML\n"),
        Some(line) => {
            [" RETENTION POLICY ", " REPLICATION ", " SHARD DURATION "].iter().all(|part| line.contains(part))
        }
    }
}

/// Reads up to [`HEAD_BYTES`] from the file's current position.
fn read_head(file: &File) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    file.take(HEAD_BYTES).read_to_end(&mut head)?;
    Ok(head)
}

/// Returns the beginning of a gzip file's text, or `None` if the file is not gzip.
fn decompress(file: impl Read) -> Option<String> {
    let mut head = Vec::new();
    // A truncated gzip file yields some text before the error.
    let is_valid = MultiGzDecoder::new(file).take(HEAD_BYTES).read_to_end(&mut head).is_ok();
    (is_valid || !head.is_empty()).then(|| String::from_utf8_lossy_owned(head))
}
