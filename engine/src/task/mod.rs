//! Helpers for the cooperative tasks of one core. They work with any executor and spawn nothing.
//!
//! * [`yield_budget`] makes long-running work yield regularly.
//! * [`sort`] sorts, merges and drops long lists within such a budget.
//! * [`notify`] has a broadcast signal and an async mutex.
//! * [`join`] runs several futures concurrently within one task.

pub mod join;
pub mod notify;
pub mod sort;
pub mod yield_budget;

pub use join::join_all;
pub use notify::{LocalMutex, LocalMutexGuard, Signal};
pub use sort::{drop_gradually, sorted, union};
pub use yield_budget::{YieldBudget, set_preemption_check};
