//! Query results, limits and cancellation.

mod cancellation;
mod hostile;
mod limits;
mod overload;
mod query;
