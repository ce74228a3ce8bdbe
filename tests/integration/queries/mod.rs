//! Query results, limits and cancellation.

mod advice;
mod cancellation;
mod hostile;
mod limits;
mod overload;
mod query;
