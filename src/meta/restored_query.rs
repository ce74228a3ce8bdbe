//! The starting point of a restored continuous query, and how a tool follows its progress.

use tidemark_model::TimeRange;

use crate::catch_up::{CatchUp, ExistingResults};
use crate::data::{ClusterMeta, ContinuousQueryRun};

/// A continuous query and its starting point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoredQuery {
    pub database: String,
    pub name: String,
    /// The `CREATE CONTINUOUS QUERY` statement.
    pub query: String,
    /// The source's last scheduled run, in Unix nanoseconds. If it is unknown, no run counts as missed.
    pub last_run: Option<i64>,
    /// Further ranges that the source had yet to compute.
    pub pending: Vec<TimeRange>,
    pub results: ExistingResults,
}

impl RestoredQuery {
    /// Returns a query that continues from `run`, its progress in the source.
    pub fn new(
        database: &str,
        name: &str,
        query: String,
        run: Option<&ContinuousQueryRun>,
        results: ExistingResults,
    ) -> Self {
        let mut pending = run.map_or(Vec::new(), |run| run.recompute.clone());
        // The versions of late rows mean nothing in another cluster.
        pending.extend(run.iter().flat_map(|run| &run.replica_ranges).map(|(range, _)| *range));
        // The lowest value stands for a query that has never run.
        let last_run = run.map(|run| run.last_run).filter(|time| *time != i64::MIN);
        Self { database: database.to_owned(), name: name.to_owned(), query, last_run, pending, results }
    }
}

impl ClusterMeta {
    /// Returns the state and the last error of a query, if it has missed windows.
    pub fn unfinished_catch_up(&self, database: &str, name: &str) -> Option<(&CatchUp, &str)> {
        let id = self.database(database)?.id;
        let run = self.continuous_query_runs.iter().find(|run| run.database == id && run.name == name)?;
        Some((run.catch_up.as_ref().filter(|it| !it.is_done())?, &run.error))
    }

    /// Returns the catch-ups that are neither done, held nor failing. They change as long as the leader
    /// computes missed windows.
    pub fn active_catch_ups(&self) -> impl Iterator<Item = &CatchUp> {
        let catch_ups = self.continuous_query_runs.iter().filter_map(|run| run.catch_up.as_ref());
        catch_ups.filter(|it| !it.is_done() && !it.is_held && it.failures == 0)
    }
}
