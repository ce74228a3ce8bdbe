//! The state of a restored continuous query, which has to compute the windows since its starting point.

use tidemark_model::TimeRange;

/// What happens to a result that the target already has for a missed window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExistingResults {
    /// It stays, because it may come from points that the backup lacks.
    Keep,
    /// It is computed again, because the target has all points and the source may not have had them.
    Recompute,
}

/// The missed windows of a restored query. The leader removes it some time after they are computed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CatchUp {
    /// The index of the command that created the query. It tells the query from an earlier one of its name.
    pub id: u64,
    /// Set until a leader has adopted the starting point, and has derived `missed` and `kept` from it.
    pub request: Option<ExistingResults>,
    /// The windows that are still to compute.
    pub missed: Vec<TimeRange>,
    /// The windows in which a statement only adds the results that the target lacks, unless `released`.
    pub kept: Vec<TimeRange>,
    pub released: Vec<TimeRange>,
    /// Whether the missed windows wait for a query whose results they read.
    pub is_held: bool,
    /// How many attempts in a row have failed, of this query or of one whose results it waits for.
    pub failures: u32,
}

impl CatchUp {
    /// Returns whether all missed windows are computed.
    pub fn is_done(&self) -> bool {
        self.request.is_none() && !self.is_held && self.missed.is_empty()
    }
}
