//! Query results, limits and cancellation.

mod advice;
mod cancellation;
mod cardinality;
mod hostile;
mod into;
mod limits;
mod overload;
mod query;
mod sizes;
