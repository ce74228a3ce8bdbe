//! Summarizes shards as the time ranges that they cover.

use std::collections::BTreeSet;

use tidemark_meta::admin::{AffectedRange, Problem};
use tidemark_model::TimeRange;

/// The most ranges in one problem. `SHOW REPLICATION` and `SHOW LOSS` list all of them.
const LISTED_RANGES_MAX: usize = 20;

/// The database, retention policy, start and end of some shard groups.
#[derive(Default)]
pub(super) struct Ranges<'a>(BTreeSet<(&'a str, &'a str, i64, i64)>);

impl<'a> Ranges<'a> {
    pub(super) fn add(&mut self, database: &'a str, policy: &'a str, time: TimeRange) {
        self.0.insert((database, policy, time.start, time.end));
    }

    /// Returns `problem` with these ranges, of which adjacent ones are merged.
    pub(super) fn attach_to(&self, problem: Problem) -> Problem {
        let mut merged: Vec<(&str, &str, i64, i64)> = Vec::new();
        for &(database, policy, start, end) in &self.0 {
            match merged.last_mut() {
                Some(last) if (last.0, last.1) == (database, policy) && start <= last.3 => {
                    last.3 = last.3.max(end);
                }
                _ => merged.push((database, policy, start, end)),
            }
        }
        let listed = merged.iter().take(LISTED_RANGES_MAX).map(|&(database, policy, start, end)| {
            AffectedRange { database: database.to_owned(), retention_policy: policy.to_owned(), start, end }
        });
        let omitted_ranges = merged.len().saturating_sub(LISTED_RANGES_MAX) as u64;
        Problem { ranges: listed.collect(), omitted_ranges, ..problem }
    }
}
