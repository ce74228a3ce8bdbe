//! The crate's error type. Each caller converts it into an error with its own message.

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a reservation could not grow to `requested` bytes. `limit` is the most that it could ever have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Error {
    /// Others hold the memory, so a later attempt may succeed.
    Full { pool: &'static str, requested: u64, limit: u64 },
    /// Even an empty pool is too small.
    TooLarge { pool: &'static str, requested: u64, limit: u64 },
    /// The reservations of one query would exceed the limit for a query.
    QueryTooLarge { requested: u64, limit: u64 },
}
