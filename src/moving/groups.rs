//! Groups of shards on the server for spans of time that another has them for.

use tidemark_engine::model::TimeRange;

use super::Result;
use super::target::Target;
use crate::meta::{Command, Data, RetentionPolicyInfo};

/// A span for which there has to be a group, or several.
pub struct Wanted {
    pub database: String,
    pub policy: String,
    pub time: TimeRange,
}

/// Makes the groups that are missing, with the very spans where there are none; the catalogue that has all.
pub fn cover(target: &Target, spans: &[Wanted]) -> Result<Data> {
    loop {
        let data = target.catalogue()?;
        let mut is_covered = true;
        for Wanted { database, policy, time } in spans {
            let known = data.retention_policy(database, policy);
            let known = known.ok_or_else(|| format!("{database}.{policy} is gone"))?;
            for time in gaps(known, *time) {
                is_covered = false;
                let (database, retention_policy) = (database.clone(), policy.clone());
                target.propose(&Command::CreateShardGroupOver {
                    database,
                    retention_policy,
                    time,
                    slices: 0,
                })?;
            }
        }
        if is_covered {
            return Ok(data);
        }
    }
}

/// The parts of `time` that no live group of the policy has.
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
