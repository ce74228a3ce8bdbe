//! Client-visible errors, each with an HTTP status and a message that matches InfluxDB's.

use std::fmt;

use tidemark_engine::Error as EngineError;
use tidemark_net::Error as NetError;

/// An error response to an API request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ApiError {
    pub status: u16,
    pub text: String,
    /// If set, the client may retry the request after this many seconds.
    pub retry_after_seconds: Option<u32>,
    pub kind: Option<ErrorKind>,
}

/// A cause that the tools act on, and that the status does not reveal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorKind {
    Corrupt,
    DiskFull,
    ReadOnly,
    UnknownCommand,
    WaitingForCluster,
}

impl ErrorKind {
    /// Returns the value of the `X-Tidemark-Error-Kind` header.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Corrupt => "corrupt",
            Self::DiskFull => "disk-full",
            Self::ReadOnly => "read-only",
            Self::UnknownCommand => "unknown-command",
            Self::WaitingForCluster => "waiting-for-cluster",
        }
    }
}

/// The retry delay when a pool or queue is full. Snapshots and slow readers free space in about a second.
const RETRY_AFTER_SECONDS: u32 = 1;

impl ApiError {
    pub(crate) fn new(status: u16, text: impl Into<String>) -> Self {
        Self { status, text: text.into(), retry_after_seconds: None, kind: None }
    }

    pub(crate) fn with_kind(self, kind: Option<ErrorKind>) -> Self {
        Self { kind, ..self }
    }

    pub(crate) fn bad_request(text: impl Into<String>) -> Self {
        Self::new(400, text)
    }

    pub(crate) fn unauthorized(text: impl Into<String>) -> Self {
        Self::new(401, text)
    }

    pub(crate) fn forbidden(text: impl Into<String>) -> Self {
        Self::new(403, text)
    }

    pub(crate) fn not_found(text: impl Into<String>) -> Self {
        Self::new(404, text)
    }

    pub(crate) fn internal(text: impl Into<String>) -> Self {
        Self::new(500, text)
    }

    /// Creates a retryable 503 error. Telegraf retries on this status, but drops its data on any 4xx.
    pub(crate) fn overload(text: impl Into<String>) -> Self {
        Self { retry_after_seconds: Some(RETRY_AFTER_SECONDS), ..Self::new(503, text) }
    }

    pub(crate) fn body_too_large() -> Self {
        Self::new(413, "Request Entity Too Large")
    }

    /// Creates the error for a request that needs more than `limit` bytes of memory. Clients recognize its
    /// first words, and then split their batch.
    pub(crate) fn exceeds_memory(limit: u64) -> Self {
        let reason = NetError::ExceedsMemory { limit };
        Self::new(413, format!("{}: {reason}; split it or raise [engine] memory", Self::body_too_large()))
    }
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for ApiError {}

impl From<NetError> for ApiError {
    fn from(error: NetError) -> Self {
        match error {
            NetError::TooLarge { .. } => Self::body_too_large(),
            NetError::ExceedsMemory { limit } => Self::exceeds_memory(limit),
            NetError::PoolFull { .. } => Self::overload(format!("{error}; retry, or raise [engine] memory")),
            NetError::Gzip(text) => Self::bad_request(text),
            NetError::Io(_)
            | NetError::Protocol(_)
            | NetError::Handshake(_)
            | NetError::Timeout(_)
            | NetError::StalledReader(_) => Self::bad_request(error.to_string()),
        }
    }
}

/// Converts an error from one of the pools for requests.
impl From<tidemark_memory::Error> for ApiError {
    fn from(error: tidemark_memory::Error) -> Self {
        NetError::from(error).into()
    }
}

/// Converts a storage engine error from a write.
impl From<EngineError> for ApiError {
    fn from(error: EngineError) -> Self {
        match &error {
            EngineError::Full { .. } => Self::overload(format!("engine: {error}, try again")),
            EngineError::DiskFull { .. } | EngineError::ReadOnly { .. } => Self::overload(error.to_string()),
            EngineError::Closed => Self::new(503, "server is shutting down"),
            EngineError::Cancelled => Self::internal("timeout"),
            EngineError::Corrupted { .. }
            | EngineError::Io { .. }
            | EngineError::Limit { .. }
            | EngineError::Budget { .. }
            | EngineError::StaleReplica
            | EngineError::Invalid(_) => Self::internal(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overload_returns_503_with_retry_after() {
        for error in [
            ApiError::from(EngineError::Full { what: "write pool".into() }),
            ApiError::from(NetError::PoolFull { requested: 1, limit: 0 }),
            ApiError::from(EngineError::DiskFull { free_bytes: 10 }),
        ] {
            assert_eq!((error.status, error.retry_after_seconds), (503, Some(1)), "{error}");
        }
        let full = ApiError::from(NetError::PoolFull { requested: 1, limit: 2 });
        assert!(
            full.text.ends_with("other requests are using its 2 bytes; retry, or raise [engine] memory"),
            "{full}"
        );
        assert_eq!(ApiError::from(NetError::Gzip("unexpected EOF")).text, "unexpected EOF");
    }
}
