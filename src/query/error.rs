//! Query errors. Messages match InfluxDB's where it has an equivalent.

use std::fmt;

use tidemark_engine::Error as EngineError;
use tidemark_influxql::display::rfc3339;
use tidemark_influxql::truncate_for_error;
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
    /// The statement is invalid or refers to something that does not exist. The text is InfluxDB's.
    Statement(String),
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

    /// Returns the error for a statement that needs a database when none was specified.
    pub fn database_required() -> Self {
        Self::statement("database name required")
    }

    /// Returns whether the error reports a database, retention policy or user that is unknown to this node.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Statement(text) if text.contains(" not found"))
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
            Self::Statement(text) | Self::MixedTypes(text) => f.write_str(text),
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
                 fewer series, or group by a longer interval"
            ),
            Self::Overloaded => f.write_str("other queries or writes are using the memory; retry later"),
            Self::Killed => f.write_str("query interrupted"),
            Self::Timeout => f.write_str("query-timeout limit exceeded"),
            Self::Aborted => f.write_str("query aborted"),
            Self::Shutdown => f.write_str("query engine shutdown"),
            Self::Engine(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for QueryError {}

impl From<MetaError> for QueryError {
    fn from(error: MetaError) -> Self {
        Self::statement(error.to_string())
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
