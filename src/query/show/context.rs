//! What all SHOW statements share.

use tidemark_engine::task::yield_budget::YieldBudget;

use crate::error::{QueryError, Result};

/// The context of one statement.
#[derive(Debug, Clone, Copy)]
pub struct ShowContext<'a> {
    /// The database of the `ON` clause, or else the request's. Empty if there is none.
    pub database: &'a str,
    /// The retention policy of a statement without sources. Empty means the database's default.
    pub retention_policy: &'a str,
    /// The current time, in nanoseconds since the Unix epoch.
    pub now: i64,
    /// The memory limit for one schema query.
    pub budget_bytes: u64,
    pub yield_budget: &'a YieldBudget,
}

impl<'a> ShowContext<'a> {
    /// Returns the statement's database, or an error if there is none.
    pub fn required_database(&self) -> Result<&'a str> {
        if self.database.is_empty() { Err(QueryError::database_required()) } else { Ok(self.database) }
    }
}

/// The approximate cost in nanoseconds of producing and encoding one row.
pub(super) const ROW_NS: u64 = 300;
