//! Write errors, with the status codes and messages that InfluxDB clients expect.
//!
//! A transient error is a 503 with `Retry-After`, and a permanent one is a 4xx, because of how Telegraf
//! reacts. Its `influxdb` output discards a batch on any 4xx, and on any status if the message contains one
//! of `DISCARD_PHRASES`. Its `influxdb_v2` output looks at the status only: it retries a 5xx, 401, 403 or
//! 429, splits the batch on a 413, and discards it on any other 4xx.

use std::fmt;

use tidemark_engine::Error;
use tidemark_meta::MetaError;

#[derive(Debug, Clone, PartialEq)]
pub enum WriteError {
    /// The request names no database.
    DatabaseRequired,
    DatabaseNotFound(String),
    RetentionPolicyNotFound(String),
    InvalidConsistency,
    InvalidPrecision(String),
    /// No line could be parsed, so nothing was written. Holds the parse errors.
    Unparsable(String),
    /// Some lines were rejected, and the others were written. `dropped` counts only well-formed points that
    /// were rejected, not parse errors.
    Partial {
        reason: String,
        dropped: u64,
        written: u64,
    },
    /// A batch exceeds a fixed limit. Smaller writes may succeed.
    TooLarge(String),
    /// Temporary overload, such as a full queue. A retry may succeed soon.
    Busy(String),
    /// The node is shutting down, or accepts no writes until an operator intervenes.
    Unavailable(String),
    /// The replicas did not respond in time. The data may have been stored.
    Timeout,
    /// Fewer replicas acknowledged the write than the consistency level requires. The write is not rolled
    /// back, and the other replicas receive it later.
    ConsistencyNotMet(String),
    /// Any other error, with its message.
    Failed(String),
}

/// `Retry-After` for errors that should clear soon.
const BUSY_RETRY_SECONDS: u32 = 1;
/// `Retry-After` for errors that need an operator.
const UNAVAILABLE_RETRY_SECONDS: u32 = 10;

/// Phrases on which Telegraf's `influxdb` output discards a batch (`plugins/outputs/influxdb/http.go`).
const DISCARD_PHRASES: [&str; 5] = [
    "partial write",
    "unable to parse",
    "points beyond retention policy",
    "retention policy not found",
    "hinted handoff queue not empty",
];

impl WriteError {
    /// Returns the error for a write that too few replicas acknowledged. The points may still be stored.
    /// `cause` names a replica that failed.
    pub(super) fn too_few_replicas(required: usize, cause: &str) -> Self {
        Self::ConsistencyNotMet(format!(
            "write failed: too few replicas responded for the consistency level, which needs {required}: \
             {cause}; other replicas may have stored the points; check `tidemarkd cluster status` and \
             retry, or use a lower level"
        ))
    }

    /// Returns the error for a shard that was dropped during the write. It is retryable, because a retry is
    /// routed with newer metadata.
    pub(super) fn shard_dropped() -> Self {
        Self::Busy("write failed: the shard was dropped".to_owned())
    }

    /// Returns the HTTP status code.
    pub fn status(&self) -> u16 {
        match self {
            Self::DatabaseNotFound(_) => 404,
            Self::TooLarge(_) => 413,
            Self::DatabaseRequired
            | Self::InvalidConsistency
            | Self::InvalidPrecision(_)
            | Self::Unparsable(_)
            | Self::Partial { .. } => 400,
            Self::Busy(_) | Self::Unavailable(_) | Self::Timeout | Self::ConsistencyNotMet(_) => 503,
            Self::RetentionPolicyNotFound(_) | Self::Failed(_) => 500,
        }
    }

    /// Returns the `Retry-After` value in seconds, if the response has one.
    pub fn retry_after(&self) -> Option<u32> {
        match self {
            Self::Busy(_) | Self::Timeout | Self::ConsistencyNotMet(_) => Some(BUSY_RETRY_SECONDS),
            Self::Unavailable(_) => Some(UNAVAILABLE_RETRY_SECONDS),
            _ => None,
        }
    }
}

/// Formats the error message of the HTTP response.
impl fmt::Display for WriteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DatabaseRequired => f.write_str("database is required"),
            Self::DatabaseNotFound(name) => write!(f, "database not found: \"{name}\""),
            Self::RetentionPolicyNotFound(name) => write!(f, "retention policy not found: {name}"),
            Self::InvalidConsistency => f.write_str("invalid consistency level"),
            Self::InvalidPrecision(token) => {
                write!(f, "invalid precision \"{token}\" (use n, u, ms, s, m or h)")
            }
            Self::Unparsable(text) | Self::TooLarge(text) => f.write_str(text),
            Self::Partial { reason, dropped, .. } => write!(f, "partial write: {reason} dropped={dropped}"),
            Self::Timeout => f.write_str("timeout"),
            Self::Busy(reason)
            | Self::Unavailable(reason)
            | Self::ConsistencyNotMet(reason)
            | Self::Failed(reason) => {
                // A reason may quote a path, a name or another node's error, and so contain one of
                // `DISCARD_PHRASES`. Hyphenate the phrase ("partial-write"), so that Telegraf still retries.
                let hyphenate = |text: String, phrase: &&str| text.replace(phrase, &phrase.replace(' ', "-"));
                f.write_str(&DISCARD_PHRASES.iter().fold(reason.clone(), hyphenate))
            }
        }
    }
}

impl std::error::Error for WriteError {}

impl From<Error> for WriteError {
    fn from(error: Error) -> Self {
        match error {
            Error::Full { .. } => Self::Busy(error.to_string()),
            Error::ReadOnly { .. } | Error::DiskFull { .. } | Error::Closed => {
                Self::Unavailable(error.to_string())
            }
            Error::Limit { ref name, .. } if name == Error::WRITE_POOL_LIMIT => Self::TooLarge(format!(
                "{error}; send smaller batches, or raise [engine] memory and [data] cache-max-memory-size"
            )),
            Error::Limit { .. } => Self::TooLarge(format!("{error}; send smaller batches")),
            Error::Cancelled => Self::Timeout,
            error => Self::Failed(error.to_string()),
        }
    }
}

impl From<MetaError> for WriteError {
    fn from(error: MetaError) -> Self {
        match error {
            MetaError::DatabaseNotFound(name) => Self::DatabaseNotFound(name),
            MetaError::RetentionPolicyNotFound(name) => Self::RetentionPolicyNotFound(name),
            MetaError::Unavailable(reason) => Self::Unavailable(reason),
            error => Self::Failed(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients match on these statuses and messages, so they must be exact.
    #[test]
    fn errors_have_influxdb_statuses_and_messages() {
        let check = |error: WriteError, status: u16, text: &str| {
            assert_eq!((error.status(), error.to_string().as_str()), (status, text));
        };
        check(WriteError::DatabaseRequired, 400, "database is required");
        check(WriteError::DatabaseNotFound("nope".into()), 404, "database not found: \"nope\"");
        check(WriteError::RetentionPolicyNotFound("zz".into()), 500, "retention policy not found: zz");
        check(WriteError::InvalidConsistency, 400, "invalid consistency level");
        check(
            WriteError::InvalidPrecision("zz".into()),
            400,
            "invalid precision \"zz\" (use n, u, ms, s, m or h)",
        );
        check(
            WriteError::Unparsable("unable to parse 'm': missing fields".into()),
            400,
            "unable to parse 'm': missing fields",
        );
        let partial =
            |reason: &str, dropped| WriteError::Partial { reason: reason.into(), dropped, written: 1 };
        check(
            partial("unable to parse 'm v=1,': invalid field format", 0),
            400,
            "partial write: unable to parse 'm v=1,': invalid field format dropped=0",
        );
        check(
            partial("points beyond retention policy", 3),
            400,
            "partial write: points beyond retention policy dropped=3",
        );
        check(WriteError::Timeout, 503, "timeout");
    }

    /// Returns whether Telegraf's `influxdb` and `influxdb_v2` outputs keep a batch that got this response.
    fn telegraf_retries(status: u16, text: &str) -> (bool, bool) {
        let discard_phrases = [
            "retention policy not found",
            "hinted handoff queue not empty",
            "points beyond retention policy",
            "partial write",
            "unable to parse",
        ];
        let v1 = text.contains("database not found")
            || (status >= 500 && !discard_phrases.iter().any(|phrase| text.contains(phrase)));
        (v1, status >= 500 || matches!(status, 401 | 403 | 413 | 429))
    }

    /// Returns the expected result of `telegraf_retries`. The match is exhaustive, so that every new error
    /// variant must be classified.
    fn should_be_retried(error: &WriteError) -> (bool, bool) {
        use WriteError::*;
        match error {
            Busy(_) | Unavailable(_) | Timeout | ConsistencyNotMet(_) | Failed(_) => (true, true),
            DatabaseRequired | InvalidConsistency | InvalidPrecision(_) | Unparsable(_) | Partial { .. } => {
                (false, false)
            }
            // Only the `influxdb_v2` output can split a batch.
            TooLarge(_) => (false, true),
            // These two are InfluxDB's responses. The `influxdb` output creates a missing database.
            DatabaseNotFound(_) => (true, false),
            RetentionPolicyNotFound(_) => (false, true),
        }
    }

    #[test]
    fn telegraf_keeps_its_batch_on_every_retryable_error() {
        let text = || format!("node 2: {}", DISCARD_PHRASES.join(", "));
        let engine_errors = [
            Error::Corrupted { file: text(), offset: 0, what: text() },
            Error::Io { operation: tidemark_engine::disk::Operation::Write, path: text(), errno: libc::EIO },
            Error::ReadOnly { reason: text() },
            Error::DiskFull { free_bytes: 0 },
            Error::Full { what: text().into() },
            Error::Limit { name: text().into(), requested: 2, max: 1 },
            Error::Budget { requested: 2, max: 1 },
            Error::Cancelled,
            Error::Closed,
            Error::Invalid(text()),
        ];
        let meta_errors = [
            MetaError::Unavailable(text()),
            MetaError::NodeNotFound,
            MetaError::DatabaseNotFound("db".into()),
            MetaError::RetentionPolicyNotFound("rp".into()),
        ];
        let write_errors = [
            WriteError::DatabaseRequired,
            WriteError::InvalidConsistency,
            WriteError::InvalidPrecision("x".into()),
            WriteError::Unparsable(text()),
            WriteError::Partial { reason: text(), dropped: 1, written: 1 },
            WriteError::ConsistencyNotMet(text()),
            WriteError::too_few_replicas(2, &text()),
            WriteError::shard_dropped(),
        ];
        for error in engine_errors
            .map(WriteError::from)
            .into_iter()
            .chain(meta_errors.map(WriteError::from))
            .chain(write_errors)
        {
            let retries = telegraf_retries(error.status(), &error.to_string());
            assert_eq!(retries, should_be_retried(&error), "{} {error}", error.status());
        }
    }

    #[test]
    fn retryable_errors_set_retry_after() {
        let full = WriteError::from(Error::Full { what: "write pool".into() });
        assert_eq!((full.status(), full.retry_after()), (503, Some(1)));
        let read_only = WriteError::from(Error::ReadOnly { reason: "sync failed".into() });
        assert_eq!((read_only.status(), read_only.retry_after()), (503, Some(10)));
        let disk = WriteError::from(Error::DiskFull { free_bytes: 7 });
        assert_eq!((disk.status(), disk.to_string().as_str()), (503, "disk full: 7 bytes free"));
        assert_eq!(WriteError::InvalidConsistency.retry_after(), None);
    }
}
