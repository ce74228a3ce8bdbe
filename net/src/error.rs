//! The crate's error type.

use std::{fmt, io};

use crate::mux::handshake::HandshakeError;

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a connection or a body ended early.
#[derive(Debug)]
pub enum Error {
    /// The peer or the kernel closed the connection.
    Io(io::Error),
    /// The peer violated the protocol, or the response could not be written.
    Protocol(String),
    /// One side of an RPC connection rejected the other.
    Handshake(HandshakeError),
    /// The peer was inactive for too long. The string names the phase.
    Timeout(&'static str),
    /// The peer stopped reading a response, and was disconnected. The string names the limit.
    StalledReader(&'static str),
    /// A body exceeds the size limit, before or after decompression.
    TooLarge { bytes_max: u64 },
    /// A request needs more than the `limit` bytes of memory that one may have.
    ExceedsMemory { limit: u64 },
    /// The memory pool for request bodies is full, and the peer may try again. `requested` is the total size
    /// that the body needs and `limit` is the pool's capacity, both in bytes.
    PoolFull { requested: u64, limit: u64 },
    /// A body failed to decompress. The message matches that of Go's gzip reader.
    Gzip(&'static str),
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(error) => write!(f, "{error}"),
            Self::Protocol(message) => f.write_str(message),
            Self::Handshake(error) => write!(f, "{error}"),
            Self::Timeout(phase) => write!(f, "timed out: {phase}"),
            Self::StalledReader(cause) => write!(f, "the client stopped reading: {cause}"),
            Self::TooLarge { bytes_max } => write!(f, "body of more than {bytes_max} bytes"),
            Self::ExceedsMemory { limit } => write!(f, "the request needs more than {limit} bytes of memory"),
            Self::PoolFull { requested, limit } if requested <= limit => {
                write!(f, "request buffer pool is full: other requests are using its {limit} bytes")
            }
            Self::PoolFull { requested, limit } => {
                // The client library parses this message in `src/client/error_kind.rs`.
                write!(f, "request buffer pool is full: need {requested} bytes, limit {limit} bytes")
            }
            Self::Gzip(message) => f.write_str(message),
        }
    }
}

impl std::error::Error for Error {}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl From<tidemark_memory::Error> for Error {
    fn from(error: tidemark_memory::Error) -> Self {
        use tidemark_memory::Error::{Full, QueryTooLarge, TooLarge};
        match error {
            Full { requested, limit, .. } => Self::PoolFull { requested, limit },
            TooLarge { limit, .. } | QueryTooLarge { limit, .. } => Self::ExceedsMemory { limit },
        }
    }
}

impl From<hyper::Error> for Error {
    fn from(error: hyper::Error) -> Self {
        Self::Protocol(error.to_string())
    }
}
