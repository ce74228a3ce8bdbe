//! The one definition of what is wrong with the cluster.
//!
//! ```text
//! faults ──► /ready, /health                        this node alone, without any RPC
//!   │
//!   ▼
//! each node's report ──► overview ──► problems ──► cluster status, SHOW PROBLEMS, the console
//!   ▲                                    │
//!   │                                    ▼
//! service problems                    monitor ──► metrics, the log
//! ```
//!
//! [`kind`] has the table of all problems. [`readiness`] decides when a restarted node becomes ready.

pub(crate) mod event_log;
pub(crate) mod faults;
pub(crate) mod kind;
mod links;
pub(crate) mod majority;
pub(crate) mod monitor;
mod moves;
pub(crate) mod names;
pub(crate) mod problems;
#[cfg(test)]
mod problems_tests;
mod ranges;
pub(crate) mod readiness;
pub(crate) mod shards;
#[cfg(test)]
mod tests;
