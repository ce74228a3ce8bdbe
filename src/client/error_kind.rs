//! Classifies error messages, for this client, the shell and the tools. No other code of theirs may search
//! the text of a message.
//!
//! InfluxDB and Tidemark up to 0.2.0 send only text, and so does every server for an error within a query
//! result. Later servers add [`KIND_HEADER`] to some responses. The texts below are those of released
//! programs, so they stay here even if the server's wording changes.

use std::collections::HashMap;

use ureq::http::HeaderMap;

/// The response header that names the kind of an error.
const KIND_HEADER: &str = "x-tidemark-error-kind";

const PARTIAL_WRITE: &str = "partial write";
const UNPARSABLE: &str = "unable to parse '";
/// Separates the line from the reason, after [`UNPARSABLE`].
const END_OF_QUOTE: &str = "': ";

/// The failures that some caller handles in a way of their own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// A file is corrupt.
    Corrupt,
    DiskFull,
    /// The server has stopped writing after a disk failure.
    ReadOnly,
    /// The server's release lacks a metadata command.
    UnknownCommand,
    /// The node cannot complete its startup without other nodes.
    WaitingForCluster,
    DatabaseNotFound,
    RetentionPolicyNotFound,
    AlreadyExists,
    /// Some points were stored, and the others were rejected permanently.
    PartialWrite,
    /// A write was rejected for the syntax or the field types of its lines.
    InvalidLines,
    /// The request is too large to ever succeed.
    TooLarge,
    /// The body was refused for its length, before any of it was stored.
    BodyRefused,
    /// The server is running too many queries.
    Busy,
    /// A query needs a shorter time range.
    TimeLimit,
    /// A query needs fewer series.
    SeriesLimit,
    /// A query needs smaller chunks or fewer series.
    MemoryLimit,
    /// The request was plain HTTP, but the server uses TLS.
    TlsRequired,
    /// The response to a TLS handshake was not TLS.
    TlsUnsupported,
    /// The server's certificate failed verification.
    BadCertificate,
    ConnectionRefused,
    /// The host name could not be resolved.
    UnknownHost,
    Other,
}

impl ErrorKind {
    /// Classifies an error response. `message` is the error that was read from `body`.
    pub fn of_response(status: u16, headers: &HeaderMap, body: &str, message: &str) -> Self {
        let named = headers.get(KIND_HEADER).and_then(|value| Self::from_header(value.as_bytes()));
        match status {
            // What became of the points matters more than why. These messages also quote arbitrary text.
            400 if message.starts_with(PARTIAL_WRITE) => Self::PartialWrite,
            400 if message.starts_with(UNPARSABLE) || message.starts_with("field type conflict") => {
                Self::InvalidLines
            }
            // InfluxDB and proxies use the standard phrase.
            413 if body.contains("Request Entity Too Large") => Self::BodyRefused,
            _ => match named.unwrap_or_else(|| Self::of_message(message)) {
                // Tidemark, InfluxDB and nginx all name the protocol in this response.
                Self::Other if status == 400 && message.contains("HTTPS") => Self::TlsRequired,
                kind => kind,
            },
        }
    }

    fn from_header(value: &[u8]) -> Option<Self> {
        Some(match value {
            b"corrupt" => Self::Corrupt,
            b"disk-full" => Self::DiskFull,
            b"read-only" => Self::ReadOnly,
            b"unknown-command" => Self::UnknownCommand,
            b"waiting-for-cluster" => Self::WaitingForCluster,
            _ => return None,
        })
    }

    /// Classifies a server's message by its text alone. The first match decides.
    pub fn of_message(message: &str) -> Self {
        let has = |text: &str| message.contains(text);
        match message {
            // Only the start counts. After a "write failed:" prefix, the same words may come from a lagging
            // replica, and a retry can then succeed.
            _ if message.starts_with("database not found") => Self::DatabaseNotFound,
            _ if message.starts_with("retention policy not found") => Self::RetentionPolicyNotFound,
            _ if exceeds_size_limit(message) => Self::TooLarge,
            _ if message.ends_with("already exists") => Self::AlreadyExists,
            _ if message.ends_with("unknown command") => Self::UnknownCommand,
            _ if has("is waiting for its cluster") => Self::WaitingForCluster,
            _ if has("disk full: ") => Self::DiskFull,
            _ if has("read-only: ") => Self::ReadOnly,
            _ if has("corrupted: ") => Self::Corrupt,
            _ if has("max-concurrent-queries") || has("retry later") => Self::Busy,
            _ if has("max-select-point") || has("query-timeout") => Self::TimeLimit,
            _ if has("max-select-series") => Self::SeriesLimit,
            _ if has("bytes of memory") => Self::MemoryLimit,
            _ => Self::Other,
        }
    }

    /// Classifies the failure to reach a server, apart from its TLS errors.
    pub fn of_io_error(error: &std::io::Error) -> Self {
        match error.kind() {
            std::io::ErrorKind::ConnectionRefused => Self::ConnectionRefused,
            // The standard library has no kind for the errors of `getaddrinfo`.
            _ if error.to_string().contains("lookup") => Self::UnknownHost,
            _ => Self::Other,
        }
    }
}

/// Returns whether a message says that the request is too large to ever succeed. Older Tidemark servers
/// respond with 5xx instead of 413 if a body exceeds the WAL record limit or the whole request buffer pool.
fn exceeds_size_limit(message: &str) -> bool {
    let exceeds_body_pool = || {
        let (requested, limit) = match message.strip_prefix("request buffer pool is full: need ") {
            Some(sizes) => sizes.strip_suffix(" bytes")?.split_once(" bytes, limit ")?,
            // Released servers use this older wording.
            None => {
                let sizes = message.strip_prefix("no room for ")?;
                sizes.split_once(" bytes of a request body; the pool has ")?
            }
        };
        Some(requested.parse::<u64>().ok()? > limit.parse().ok()?)
    };
    message.starts_with("journal record exceeded") || exceeds_body_pool() == Some(true)
}

/// Returns the number of points that a partial write has dropped, if its message has one.
pub(crate) fn dropped_points(message: &str) -> Option<usize> {
    message.rsplit_once("dropped=")?.1.parse().ok()
}

/// What the message of a rejected write says about its lines.
pub struct LineErrors<'a> {
    /// The message without the prefix and the count of a partial write.
    pub text: &'a str,
    /// The number of valid points that were dropped, or `None` if the write was not partial.
    pub dropped: Option<usize>,
    /// The reason for each line that the message quotes.
    pub quotes: HashMap<&'a str, &'a str>,
    pub starts_with_quote: bool,
}

impl<'a> LineErrors<'a> {
    /// Returns `None` for a partial write without a count.
    pub fn parse(message: &'a str) -> Option<Self> {
        let partial = message.strip_prefix(PARTIAL_WRITE).and_then(|rest| rest.strip_prefix(": "));
        let (text, dropped) = match partial {
            Some(rest) => {
                let (text, dropped) = rest.rsplit_once(" dropped=")?;
                (text, Some(dropped.parse().ok()?))
            }
            None => (message, None),
        };
        let quotes = (text.split(UNPARSABLE).skip(1))
            .filter_map(|error| error.rsplit_once(END_OF_QUOTE))
            .map(|(line, reason)| (line.trim(), reason.trim_end()))
            .collect();
        Some(Self { text, dropped, quotes, starts_with_quote: text.starts_with(UNPARSABLE) })
    }

    /// Returns the reason for the last line that a message quotes.
    pub fn last_reason(message: &str) -> Option<&str> {
        message.rsplit_once(END_OF_QUOTE).map(|(_, reason)| reason)
    }
}

/// Returns the one-based line and character of a syntax error, if the message ends with a position such as
/// `at line 1, char 8`.
pub fn syntax_error_position(message: &str) -> Option<(usize, usize)> {
    let (line, char) = message.rsplit_once(" at line ")?.1.split_once(", char ")?;
    let digits = char.trim_end_matches(|char: char| !char.is_ascii_digit());
    Some((line.parse().ok()?, digits.parse().ok()?))
}

/// Returns whether a message is a proxy's error page.
pub fn is_error_page(message: &str) -> bool {
    message.starts_with('<')
}

/// Returns whether a server's message names a file or a node. Responses have no field for that.
pub fn names_object(message: &str, name: &str) -> bool {
    message.contains(name)
}

/// Returns whether a note of an import says that its source has changed. Older releases saved only the note.
pub fn reports_changed_source(note: &str) -> bool {
    note.contains("the source changed")
}

#[cfg(test)]
mod tests {
    use super::ErrorKind::*;
    use super::*;

    fn classify(status: u16, header: Option<&str>, message: &str) -> ErrorKind {
        let mut headers = HeaderMap::new();
        if let Some(value) = header {
            headers.insert(KIND_HEADER, value.parse().unwrap());
        }
        ErrorKind::of_response(status, &headers, message, message)
    }

    #[test]
    fn text_decides_without_a_known_header() {
        for (status, message, expected) in [
            (500, "node 2: corrupted: 1/2/000000001.tsm at byte 7: checksum", Corrupt),
            (503, "write failed: disk full: 7 bytes free", DiskFull),
            (503, "read-only: sync wal: Input/output error", ReadOnly),
            (503, "read-only: corrupted: wal/0 at byte 7: checksum", ReadOnly),
            (400, "invalid request: unknown command", UnknownCommand),
            (503, "node a:8088 is waiting for its cluster: no leader", WaitingForCluster),
            (404, "database not found: \"d\"", DatabaseNotFound),
            (500, "retention policy not found: r", RetentionPolicyNotFound),
            (500, "write failed: retention policy not found: r", Other),
            (200, "retention policy already exists", AlreadyExists),
            (400, "partial write: unable to parse 'disk full: ': bad dropped=0", PartialWrite),
            (500, "partial write", Other),
            (400, "unable to parse 'HTTPS': missing fields", InvalidLines),
            (400, "field type conflict", InvalidLines),
            (500, "journal record exceeded: 9 requested, 8 allowed", TooLarge),
            (503, "request buffer pool is full: need 9 bytes, limit 8 bytes", TooLarge),
            (503, "request buffer pool is full: need 8 bytes, limit 8 bytes", Other),
            (503, "request buffer pool is full: need 8 bytes, limit 8 bytes; retry", Other),
            (503, "no room for 9 bytes of a request body; the pool has 8", TooLarge),
            (413, "<h1>413 Request Entity Too Large</h1>", BodyRefused),
            (200, "max-concurrent-queries limit exceeded(2, 2)", Busy),
            (200, "query-timeout limit exceeded", TimeLimit),
            (200, "query needs 9 bytes of memory, 8 are allowed", MemoryLimit),
            (400, "Client sent an HTTP request to an HTTPS server.", TlsRequired),
        ] {
            assert_eq!(classify(status, None, message), expected, "{message}");
            assert_eq!(classify(status, Some("from-a-later-release"), message), expected, "{message}");
        }
    }

    #[test]
    fn header_overrides_the_text() {
        for (header, expected) in [
            ("corrupt", Corrupt),
            ("disk-full", DiskFull),
            ("read-only", ReadOnly),
            ("unknown-command", UnknownCommand),
            ("waiting-for-cluster", WaitingForCluster),
        ] {
            assert_eq!(classify(503, Some(header), "reworded; retry later"), expected);
            assert_eq!(classify(400, Some(header), "partial write: x dropped=1"), PartialWrite);
        }
    }
}
