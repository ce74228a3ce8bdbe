//! User-specified output files. An existing file is replaced only if it is empty or is earlier output of the
//! same kind. This guards against a mistyped path, but still allows a command to be repeated.
//!
//! Earlier output is recognized by an extended attribute. Earlier releases did not set it, and some file
//! systems do not support it, so a file is also accepted if its content begins like the shell's output.
//!
//! A heading is a comment such as `# DDL` or `# DML` that describes the following lines of an import file.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use flate2::Crc;
use flate2::read::MultiGzDecoder;
use rustix::fs::{XattrFlags, fgetxattr, fsetxattr};

/// The extended attribute that marks output files. It holds the output kind, and the length and checksum of
/// the file's first bytes. The checksum detects a file that another program has overwritten, which keeps its
/// attributes.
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

/// An open output file. The first write to an empty file sets [`ATTRIBUTE`].
pub(crate) struct OutputFile {
    pub file: File,
    /// The kind to mark the file with on the first write. `None` unless it is an empty regular file.
    unmarked: Option<OutputKind>,
}

impl Write for OutputFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        if let Some(kind) = self.unmarked.take_if(|_| written > 0) {
            kind.mark(&self.file, &bytes[..written.min(HEAD_BYTES as usize)]);
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl OutputKind {
    /// Opens and truncates a file. Export and rejects files get mode 0600.
    pub(crate) fn create(self, path: &Path) -> io::Result<OutputFile> {
        let mut output = self.append(path)?;
        if output.file.metadata()?.is_file() {
            output.file.set_len(0)?;
            output.unmarked = Some(self);
        }
        Ok(output)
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
        Ok(OutputFile { file, unmarked: (metadata.is_file() && metadata.len() == 0).then_some(self) })
    }

    /// Fails if `path` is a file that this kind of output must not replace.
    pub(crate) fn check(self, path: &Path) -> io::Result<()> {
        // Devices and pipes have no content to lose.
        let has_content = fs::metadata(path).is_ok_and(|metadata| metadata.is_file() && metadata.len() > 0);
        if has_content && !self.is_earlier_output(&File::open(path)?)? {
            let message = "the file exists and is not earlier output of this command: remove it or choose \
                 another path";
            return Err(io::Error::new(ErrorKind::AlreadyExists, message));
        }
        Ok(())
    }

    /// Records that a file, which begins with `head`, is output of this kind.
    pub(crate) fn mark(self, file: &File, head: &[u8]) {
        // Best effort, because some file systems have no extended attributes.
        let _ = fsetxattr(file, ATTRIBUTE, self.attribute_value(head).as_bytes(), XattrFlags::empty());
    }

    fn attribute_value(self, head: &[u8]) -> String {
        let mut crc = Crc::new();
        crc.update(head);
        format!("{self:?} {} {:08x}", head.len(), crc.sum())
    }

    fn is_marked(self, file: &File, head: &[u8]) -> bool {
        let mut value = [0u8; 64];
        let Ok(length) = fgetxattr(file, ATTRIBUTE, &mut value[..]) else { return false };
        let value = String::from_utf8_lossy(&value[..length]);
        let marked = value.split(' ').nth(1).and_then(|length| head.get(..length.parse::<usize>().ok()?));
        marked.is_some_and(|marked| self.attribute_value(marked) == value)
    }

    fn is_earlier_output(self, file: &File) -> io::Result<bool> {
        let head = read_head(file)?;
        if self.is_marked(file, &head) {
            return Ok(true);
        }
        let text = String::from_utf8_lossy(&head);
        Ok(match self {
            Self::Export => is_export(decompress(head.as_slice().chain(file)).as_deref().unwrap_or(&text)),
            Self::Rejects => is_rejects(&text),
            Self::Results => is_results(&text),
        })
    }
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
    let is_csv = is_header(first) || first.strip_prefix("name,").is_some_and(is_header);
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
    ["name,name", "tagKey", "key", "count"].contains(&columns)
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
    const REASONS: [&str; 7] = [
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

/// Returns whether a file that begins with `head` is an export. A hand-written import file has the same
/// headings, but only an export is sure to define its retention policies, with all options, before any point.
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

/// Reads the bytes that identify a file.
pub(crate) fn read_head(file: &File) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    file.take(HEAD_BYTES).read_to_end(&mut head)?;
    Ok(head)
}

/// Returns the beginning of a gzip file's text, or `None` if the file is not gzip.
fn decompress(file: impl Read) -> Option<String> {
    let mut head = Vec::new();
    // A truncated gzip file yields some text before the error.
    let is_valid = MultiGzDecoder::new(file).take(HEAD_BYTES).read_to_end(&mut head).is_ok();
    (is_valid || !head.is_empty()).then(|| String::from_utf8_lossy(&head).into_owned())
}
