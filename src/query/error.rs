//! Query errors. Messages match InfluxDB's where it has an equivalent.

use std::fmt;

use tidemark_engine::Error as EngineError;
use tidemark_influxql::display::rfc3339;
use tidemark_influxql::{ParseError, truncate_for_error};
use tidemark_meta::MetaError;

pub type Result<T, E = QueryError> = std::result::Result<T, E>;

/// Returns from the function with a [`QueryError::statement`]. Takes the arguments of `format!`.
macro_rules! bail {
    ($($message:tt)+) => {
        return Err($crate::error::QueryError::statement(format!($($message)+)))
    };
}
pub(crate) use bail;

/// An error that fails a statement. Its `Display` output becomes the `error` field of the result.
#[derive(Debug, Clone, PartialEq)]
pub enum QueryError {
    /// The statement is invalid. The text is InfluxDB's.
    Statement(String),
    /// The statement names a database, retention policy, user or other object that this node does not know.
    NotFound(String),
    /// A metadata command failed for another reason.
    Meta(MetaError),
    /// INTO has written all points but `dropped`. `reason` applies to one of those.
    PartialWrite { reason: String, dropped: u64 },
    /// INTO refuses to copy a measurement, because it would read a field in only one of its types.
    MixedTypes(String),
    /// `max-select-series` was exceeded.
    TooManySeries { requested: u64, max: u64 },
    /// `max-select-buckets` was exceeded.
    TooManyBuckets { requested: u64, max: u64 },
    /// `max-select-point` was exceeded.
    TooManyPoints { requested: u64, max: u64 },
    /// The per-query memory limit was exceeded.
    MemoryLimitExceeded { requested: u64, max: u64 },
    /// A pool or queue that the query needs is full, on this node or another.
    Overloaded,
    /// Canceled by `KILL QUERY`.
    Killed,
    /// `query-timeout` expired.
    Timeout,
    /// The client disconnected.
    Aborted,
    /// The server is shutting down.
    Shutdown,
    /// The storage engine failed.
    Engine(EngineError),
}

impl QueryError {
    pub fn statement(text: impl Into<String>) -> Self {
        Self::Statement(truncate_for_error(text.into()))
    }

    pub fn not_found(text: impl Into<String>) -> Self {
        Self::NotFound(truncate_for_error(text.into()))
    }

    /// Returns the error for a statement that needs a database when none was specified.
    pub fn database_required() -> Self {
        Self::statement("database name required")
    }
}

/// Returns the reason for dropping a point of INTO that would overwrite another of its points.
pub(crate) fn collision(time: i64) -> String {
    format!(
        "two points at {} would get the same tags; add * to GROUP BY, or combine them with a function",
        rfc3339(time)
    )
}

impl fmt::Display for QueryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Statement(text) | Self::NotFound(text) | Self::MixedTypes(text) => f.write_str(text),
            Self::Meta(error) => f.write_str(&truncate_for_error(error.to_string())),
            Self::PartialWrite { reason, dropped } => write!(f, "partial write: {reason} dropped={dropped}"),
            Self::TooManySeries { requested, max } => {
                write!(f, "max-select-series limit exceeded: ({requested}/{max})")
            }
            Self::TooManyBuckets { requested, max } => {
                write!(f, "max-select-buckets limit exceeded: ({requested}/{max})")
            }
            // The misspelling matches InfluxDB's message.
            Self::TooManyPoints { requested, max } => {
                write!(f, "max-select-point limit exceeed: ({requested}/{max})")
            }
            Self::MemoryLimitExceeded { requested, max } => write!(
                f,
                "query needs {requested} bytes of memory, {max} are allowed: narrow the time range, select \
                 fewer series, group by a longer interval or with fill(none), or raise [engine] memory"
            ),
            Self::Overloaded => f.write_str(
                "other queries or writes are using the memory; retry later, or raise [engine] memory",
            ),
            Self::Killed => f.write_str("query interrupted"),
            Self::Timeout => f.write_str("query-timeout limit exceeded"),
            Self::Aborted => f.write_str("query aborted"),
            Self::Shutdown => f.write_str("query engine shutdown"),
            Self::Engine(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for QueryError {}

impl From<ParseError> for QueryError {
    fn from(error: ParseError) -> Self {
        Self::statement(error.message())
    }
}

impl From<MetaError> for QueryError {
    fn from(error: MetaError) -> Self {
        match error {
            MetaError::DatabaseNotFound(_)
            | MetaError::RetentionPolicyNotFound(_)
            | MetaError::UserNotFound
            | MetaError::SubscriptionNotFound
            | MetaError::TokenNotFound
            | MetaError::NodeNotFound
            | MetaError::LossNotFound(_) => Self::not_found(error.to_string()),
            error => Self::Meta(error),
        }
    }
}

impl From<tidemark_memory::Error> for QueryError {
    fn from(error: tidemark_memory::Error) -> Self {
        EngineError::from(error).into()
    }
}

impl From<EngineError> for QueryError {
    fn from(error: EngineError) -> Self {
        match error {
            EngineError::Budget { requested, max } => Self::MemoryLimitExceeded { requested, max },
            EngineError::Limit { name, requested, max } if name == EngineError::SERIES_LIMIT => {
                Self::TooManySeries { requested, max }
            }
            EngineError::Cancelled => Self::Killed,
            EngineError::Full { .. } => Self::Overloaded,
            other => Self::Engine(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_errors_keep_their_kind_and_text() {
        let check = |error: MetaError, is_not_found: bool| {
            let converted = QueryError::from(error.clone());
            assert_eq!(matches!(converted, QueryError::NotFound(_)), is_not_found, "{error}");
            assert_eq!(converted.to_string(), truncate_for_error(error.to_string()));
        };
        check(MetaError::DatabaseNotFound("d".repeat(2_000)), true);
        check(MetaError::RetentionPolicyNotFound("r".into()), true);
        check(MetaError::UserNotFound, true);
        check(MetaError::SubscriptionNotFound, true);
        check(MetaError::NodeNotFound, true);
        check(MetaError::LossNotFound(1), true);
        check(MetaError::DatabaseExists("d".repeat(2_000)), false);
        check(MetaError::DatabaseExists("was not found".into()), false);
        check(MetaError::Unavailable("no leader".into()), false);
    }
}
