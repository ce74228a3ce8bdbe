//! Statement execution, dispatched by statement type.
//!
//! [`execute`] runs every statement except SELECT and EXPLAIN, which use the read path.
//! [`crate::auth::privilege`] authorizes statements beforehand. Metadata commands and requests to cores go
//! through [`Environment`], so tests can run statements against in-memory metadata.

mod admission;
mod aliases;
pub(crate) mod cluster_queries;
mod ddl;
pub(crate) mod delete;
mod dispatch;
mod environment;
pub mod executor;
mod into;
pub(crate) mod node_environment;
pub(crate) mod node_status;
pub(crate) mod normalize;
mod policy_conflict;
mod statistics;
pub(crate) mod subscription;
mod token;
mod user;
pub(crate) mod user_usage;

#[cfg(test)]
mod tests;

pub(crate) use dispatch::{Context, execute};
pub(crate) use environment::Environment;
