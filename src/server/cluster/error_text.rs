//! Derives the kinds of errors that other servers send only as text. No other module of the server reads a
//! message; `tests/tidy/errors.rs` checks that.
//!
//! Released nodes and InfluxDB send these words, so rewording a message does not make its old form obsolete.

use tidemark_line_protocol::find_complete_line_end;
use tidemark_net::mux::handshake::HandshakeError;

use super::health::kind::Kind;
use crate::error::ErrorKind;

/// The reason for rejecting a batch whose shard the node has yet to learn of.
pub(crate) const OUTDATED_METADATA: &str = "the node's cluster metadata is out of date";

/// Returns whether a replica rejected a write with [`OUTDATED_METADATA`].
pub(crate) fn is_outdated_metadata(reason: &str) -> bool {
    reason == OUTDATED_METADATA
}

/// Returns the kind of the only fault in the report of a node below feature level 5.
pub(crate) fn fault_kind(text: &str) -> Kind {
    match text {
        "shutting down" => Kind::Stopping,
        _ if text.contains("read-only") => Kind::DiskFailed,
        _ if text.contains("disk full") => Kind::DiskFull,
        _ => Kind::Overloaded,
    }
}

/// Returns the kind of the storage error that a reason quotes. The reasons of `MetaError::Unavailable` and of
/// the engine's `Invalid` travel between nodes as text.
pub(crate) fn quoted_storage_error(reason: &str) -> Option<ErrorKind> {
    let phrases = [
        ("disk full: ", ErrorKind::DiskFull),
        ("read-only: ", ErrorKind::ReadOnly),
        ("corrupted: ", ErrorKind::Corrupt),
    ];
    phrases.into_iter().find(|(phrase, _)| reason.contains(phrase)).map(|(_, kind)| kind)
}

/// Returns the kind of problem if a connection error comes from a process that is running.
pub(crate) fn rejection(error: &str) -> Option<Kind> {
    use HandshakeError::{Clock, Cluster, Node, Version};
    if is_any_of(error, &[Clock]) {
        return Some(Kind::ClockSkew);
    }
    let is_rejected = is_any_of(error, &[Cluster, Node, Version]) || is_about_credentials(error);
    is_rejected.then_some(Kind::ConnectionRejected)
}

/// Returns whether a connection has failed because of a secret or of TLS.
pub(crate) fn is_about_credentials(error: &str) -> bool {
    use HandshakeError::{MissingSecret, Secret, WrongProtocol};
    // These are the words of rustls.
    let is_tls = ["peer certificate", "fatal alert", "corrupt message"].iter().any(|it| error.contains(it));
    is_tls || is_any_of(error, &[MissingSecret, Secret, WrongProtocol])
}

fn is_any_of(error: &str, causes: &[HandshakeError]) -> bool {
    causes.iter().any(|cause| error.contains(&cause.to_string()))
}

/// Returns the `error` of a connection to the node `name` without its leading address, if that is the name.
pub(crate) fn without_name<'a>(name: &str, error: &'a str) -> &'a str {
    error.strip_prefix(name).and_then(|rest| rest.strip_prefix(": ")).unwrap_or(error)
}

/// Returns the count at the end of InfluxDB's message for a partial write. It omits lines that did not parse,
/// so 0 says nothing.
pub(crate) fn dropped_count(body: &[u8]) -> Option<u64> {
    let (_, end) = std::str::from_utf8(body).ok()?.rsplit_once(" dropped=")?;
    end.split(|it: char| !it.is_ascii_digit()).next()?.parse().ok().filter(|count| *count > 0)
}

/// What a server reports about a request of which it has rejected some lines.
pub(crate) struct PartialWrite {
    /// A lower bound, at least 1.
    pub rejected: u64,
    pub cause: PartialCause,
}

pub(crate) enum PartialCause {
    /// InfluxDB 3 has listed the invalid lines. It stores the others in one step.
    ListedLines,
    /// Lines were unparsable or outside the policy's time range, and so reached no shard. InfluxDB OSS and
    /// Tidemark report this only after every shard has succeeded.
    UnroutedLines,
    /// Another known fault of single lines, which does not affect the others in their shard.
    InvalidLines,
    /// InfluxDB 1 has counted the lines with a tag value too many. It also discards unrelated points.
    TagValueLimit,
    /// InfluxDB 1 has counted all lines of new series, even if some would fit. It also discards unrelated
    /// points.
    SeriesLimit,
    /// Anything else. InfluxDB 1 also reports a failed index or a shard that it is deleting in this way.
    Other,
}

/// Returns the partial write that the `message` of a response with this `body` reports, if any.
pub(crate) fn partial_write(message: &str, body: &str) -> Option<PartialWrite> {
    // InfluxDB continues "dropped " with "3 points outside retention policy".
    const ROUTING_FAULTS: [&str; 3] = ["unable to parse ", "points beyond retention policy", "dropped "];
    const LINE_FAULTS: [&str; 5] = [
        "field type conflict",
        "invalid field name",
        "invalid tag key",
        "key contains invalid unicode",
        "too many measurement and field names",
    ];
    let reason = without_v2_prefix(message).strip_prefix("partial write")?.trim_start_matches([':', ' ']);
    let listed = body.matches(r#""error_message":"#).count() as u64;
    let counted = unparsable_line_count(reason).saturating_add(dropped_count(reason.as_bytes()).unwrap_or(0));
    let cause = match listed {
        1.. => PartialCause::ListedLines,
        0 if ROUTING_FAULTS.iter().any(|it| reason.starts_with(it)) => PartialCause::UnroutedLines,
        0 if LINE_FAULTS.iter().any(|it| reason.starts_with(it)) => PartialCause::InvalidLines,
        0 if reason.starts_with("max-values-per-tag") => PartialCause::TagValueLimit,
        0 if reason.starts_with("max-series-per-database") => PartialCause::SeriesLimit,
        0 => PartialCause::Other,
    };
    Some(PartialWrite { rejected: counted.max(listed).max(1), cause })
}

/// Returns a lower bound of the lines that the `message` of a refused write calls invalid.
pub(crate) fn invalid_line_count(message: &str) -> u64 {
    let message = without_v2_prefix(message);
    let is_line_error = ["field type conflict", "parsing failed"].iter().any(|it| message.starts_with(it));
    unparsable_line_count(message).max(is_line_error.into())
}

fn without_v2_prefix(message: &str) -> &str {
    message.strip_prefix("failure writing points to database: ").unwrap_or(message)
}

/// Counts the parse errors with which `message` starts. Each quotes a line, which may hold newlines.
fn unparsable_line_count(message: &str) -> u64 {
    let (mut rest, mut count) = (message.as_bytes(), 0);
    while let Some(quoted) = rest.strip_prefix(b"unable to parse ") {
        count += 1;
        rest = find_complete_line_end(quoted).map_or(&[], |end| &quoted[end + 1..]);
    }
    count
}
