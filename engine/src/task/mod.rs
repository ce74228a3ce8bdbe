//! Helpers for cooperative tasks that do not depend on a runtime.

pub mod join;
pub mod notify;
pub mod sort;
pub mod yield_budget;
