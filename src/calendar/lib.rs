//! Calendar arithmetic on timestamps, which are nanoseconds since the Unix epoch.
//!
//! The parser, the query layer and the storage engine share this crate. It depends on none of them.

pub mod arithmetic;
pub mod date_part;
pub mod months;
pub mod time_zone;

const SECOND: i64 = 1_000_000_000;
