//! Creates shard groups on the target that cover the source's time ranges.

use tidemark_meta::{ClusterMeta, Command};
use tidemark_model::TimeRange;

use super::admin_client::AdminClient;
use super::units::format_time;
use crate::Result;

/// A time range of a retention policy that shard groups must cover.
#[derive(Debug, Clone)]
pub(crate) struct RequiredRange {
    pub database: String,
    pub policy: String,
    pub time: TimeRange,
    /// How many shards its data needs. The target adapts this to its nodes and cores.
    pub shards: u32,
}

impl RequiredRange {
    pub(crate) fn new(database: &str, policy: &str, time: TimeRange) -> Self {
        Self { database: database.to_owned(), policy: policy.to_owned(), time, shards: 1 }
    }

    /// Returns the names of its database and retention policy.
    pub(crate) fn names(&self) -> (&str, &str) {
        (&self.database, &self.policy)
    }

    pub(crate) fn describe(&self) -> String {
        format!("{}.{} from {}", self.database, self.policy, format_time(self.time.start))
    }
}

/// Describes shard groups of one retention policy. They are in order of time, and there is at least one.
pub(crate) fn describe(groups: &[RequiredRange]) -> String {
    let end = format_time(groups[groups.len() - 1].time.end);
    format!("{} shard groups of {} to {end}", groups.len(), groups[0].describe())
}

/// Creates a shard group for each uncovered part of `ranges`. Returns metadata in which all of them are
/// covered.
pub(crate) fn ensure_shard_groups(target: &AdminClient, ranges: &[RequiredRange]) -> Result<ClusterMeta> {
    loop {
        let meta = target.metadata()?;
        let mut is_covered = true;
        for RequiredRange { database, policy, time, shards } in ranges {
            let policy_info = meta.retention_policy(database, policy);
            let policy_info = policy_info
                .ok_or_else(|| format!("retention policy {database}.{policy} no longer exists"))?;
            for time in subtract(*time, policy_info.groups_in(*time).map(|group| group.range())) {
                is_covered = false;
                let (database, retention_policy) = (database.clone(), policy.clone());
                target.propose(&Command::CreateShardGroupWithRange {
                    database,
                    retention_policy,
                    time,
                    shards_per_node: *shards,
                })?;
            }
        }
        if is_covered {
            return Ok(meta);
        }
    }
}

/// Returns the parts of `time` that are in none of the `covered` ranges.
pub(crate) fn subtract(time: TimeRange, covered: impl IntoIterator<Item = TimeRange>) -> Vec<TimeRange> {
    let mut covered: Vec<TimeRange> = covered.into_iter().filter(|range| range.overlaps(&time)).collect();
    covered.sort_by_key(|range| range.start);
    let (mut gaps, mut start) = (Vec::new(), time.start);
    for range in covered {
        if range.start > start {
            gaps.push(TimeRange::new(start, range.start));
        }
        start = start.max(range.end);
    }
    if start < time.end {
        gaps.push(TimeRange::new(start, time.end));
    }
    gaps
}
