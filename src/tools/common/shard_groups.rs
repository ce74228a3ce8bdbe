//! Creates shard groups on the target that cover the source's time ranges.

use tidemark_engine::model::TimeRange;
use tidemark_meta::{ClusterMeta, Command, RetentionPolicyInfo};

use super::admin_client::AdminClient;
use crate::Result;

/// A time range of a retention policy that shard groups must cover.
pub(crate) struct RequiredRange {
    pub database: String,
    pub policy: String,
    pub time: TimeRange,
}

/// Creates a shard group for each uncovered part of `ranges`. Returns metadata in which all of them are
/// covered.
pub(crate) fn ensure_shard_groups(target: &AdminClient, ranges: &[RequiredRange]) -> Result<ClusterMeta> {
    loop {
        let meta = target.metadata()?;
        let mut is_covered = true;
        for RequiredRange { database, policy, time } in ranges {
            let policy_info = meta.retention_policy(database, policy);
            let policy_info = policy_info
                .ok_or_else(|| format!("retention policy {database}.{policy} no longer exists"))?;
            for time in gaps(policy_info, *time) {
                is_covered = false;
                let (database, retention_policy) = (database.clone(), policy.clone());
                target.propose(&Command::CreateShardGroupWithRange {
                    database,
                    retention_policy,
                    time,
                    shards_per_node: 0,
                })?;
            }
        }
        if is_covered {
            return Ok(meta);
        }
    }
}

/// Returns the parts of `time` that no live shard group covers.
fn gaps(policy: &RetentionPolicyInfo, time: TimeRange) -> Vec<TimeRange> {
    let (mut gaps, mut start) = (Vec::new(), time.start);
    for group in policy.groups_in(time) {
        if group.start > start {
            gaps.push(TimeRange::new(start, group.start));
        }
        start = start.max(group.end);
    }
    if start < time.end {
        gaps.push(TimeRange::new(start, time.end));
    }
    gaps
}
