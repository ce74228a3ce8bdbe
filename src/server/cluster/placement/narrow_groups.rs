//! Warns while a current shard group is too narrow for its load. See decision 019.
//!
//! A group's shards get equal shares, so each node judges by its own, and needs no RPC. The load is what was
//! written between two checks, so an earlier surge or backfill does not count.

use std::collections::BTreeMap;

use tidemark_engine::data::{ShardGroupId, ShardId};
use tidemark_engine::stats::{ShardActivity, ShardLoad};
use tidemark_meta::width::Narrowness;

use crate::cores::service_problems::ServiceProblem;
use crate::cores::{CoreReply, CoreRequest, Cores};

/// Several of the intervals at which agents usually write.
const CHECK_INTERVAL_SECONDS: u64 = 30;

/// The warning lasts this many checks, or five minutes, so that it is steady under senders that pause.
const WARNING_CHECKS: u32 = 10;

/// A current group that would be too narrow for a high load.
struct NarrowGroup {
    id: ShardGroupId,
    narrowness: Narrowness,
    /// The shards on this node.
    shards: Vec<ShardId>,
    database: String,
    policy: String,
}

/// Runs on core 0. `is_width_fixed` is true if `[engine] shards-per-node` is set.
pub(crate) async fn run(cores: Cores, is_width_fixed: bool) {
    let runtime = cores.runtime();
    let (mut previous, mut previous_ns) = (BTreeMap::new(), runtime.monotonic_ns());
    // The number of checks for which each warning still lasts.
    let mut warnings = BTreeMap::<ShardGroupId, u32>::new();
    let mut problem = None;
    loop {
        runtime.housekeeping_tick().await;
        let seconds = (runtime.monotonic_ns() - previous_ns) / 1_000_000_000;
        if seconds < CHECK_INTERVAL_SECONDS {
            continue;
        }
        let (groups, shards_by_core) = narrow_groups(&cores, is_width_fixed);
        let current = activity(&cores, shards_by_core).await;
        let load = |shard: &ShardId| Some(load_between(previous.get(shard)?, current.get(shard)?, seconds));
        let earlier = std::mem::take(&mut warnings);
        for NarrowGroup { id, narrowness, shards, database, policy } in groups {
            if shards.iter().filter_map(load).any(|load| narrowness.is_exceeded_by(&load)) {
                warnings.insert(id, WARNING_CHECKS);
                if !earlier.contains_key(&id) {
                    tracing::warn!(database, policy, group = id.0, "shard group is too narrow for its load");
                }
            } else if let Some(checks @ 2..) = earlier.get(&id).copied() {
                warnings.insert(id, checks - 1);
            }
        }
        let cause = "a busy shard group uses at most half of the cluster's cores";
        let raise = || cores.service_problems().raise(ServiceProblem::NarrowShardGroup, cause.to_owned());
        problem = (!warnings.is_empty()).then(|| problem.take().unwrap_or_else(raise));
        (previous, previous_ns) = (current, runtime.monotonic_ns());
    }
}

/// Returns the narrow groups that have shards on this node, and those shards by core.
fn narrow_groups(cores: &Cores, is_width_fixed: bool) -> (Vec<NarrowGroup>, BTreeMap<usize, Vec<ShardId>>) {
    let (meta, now) = (cores.view().current(), cores.likely_time());
    let (mut groups, mut shards_by_core) = (Vec::new(), BTreeMap::<usize, Vec<ShardId>>::new());
    for database in &meta.databases {
        for policy in &database.retention_policies {
            let Some(group) = policy.group_at(now) else { continue };
            let Some(narrowness) = meta.narrowness(group, is_width_fixed) else { continue };
            let mut shards = Vec::new();
            for (core, shard) in group.shards.iter().filter_map(|it| Some((cores.core_of(it)?, it.id))) {
                shards_by_core.entry(core).or_default().push(shard);
                shards.push(shard);
            }
            if !shards.is_empty() {
                let (database, policy) = (database.name.clone(), policy.name.clone());
                groups.push(NarrowGroup { id: group.id, narrowness, shards, database, policy });
            }
        }
    }
    (groups, shards_by_core)
}

/// Omits the shards of a core that does not respond.
async fn activity(
    cores: &Cores,
    shards_by_core: BTreeMap<usize, Vec<ShardId>>,
) -> BTreeMap<ShardId, ShardActivity> {
    let mut all = BTreeMap::new();
    for (core, shards) in shards_by_core {
        if let Ok(CoreReply::ShardActivity(found)) =
            cores.call(core, CoreRequest::ShardActivity(shards)).await
        {
            all.extend(found);
        }
    }
    all
}

/// Series stay active for a while after their last point, so no more count than there were points.
fn load_between(before: &ShardActivity, after: &ShardActivity, seconds: u64) -> ShardLoad {
    let points = after.points_written.saturating_sub(before.points_written);
    ShardLoad { points_per_second: points / seconds, bytes_per_second: 0, series: after.series.min(points) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_counts_only_what_was_written_since_the_last_check() {
        let check = |points_written, series, expected| {
            let before = ShardActivity { points_written: 1_000_000, series };
            let load = load_between(&before, &ShardActivity { points_written, series }, 30);
            assert_eq!((load.points_per_second, load.series), expected);
        };
        check(1_030_000, 10_000, (1_000, 10_000));
        check(1_000_300, 10_000, (10, 300));
        check(0, 10_000, (0, 0));
    }
}
