//! The replicas that must not be read, because their node has yet to apply an acknowledged delete.
//!
//! The metadata lists those nodes with each delete, so every node derives the same replicas without a
//! message.

use std::collections::BTreeMap;
use std::time::Duration;

use tidemark_engine::data::{NodeId, ShardGroupId};
use tidemark_meta::ClusterMeta;
use tidemark_model::TimeRange;

/// A read that needs a replica with missed deletes fails once its node has applied none for this long.
pub(super) const DELETE_STALL_MAX: Duration = Duration::from_secs(4);

/// It also fails after this long in total, because it holds query memory. Grafana gives up at the same time.
const DELETE_WAIT_MAX: Duration = Duration::from_secs(30);

/// The missed deletes in one version of the metadata. It is empty in a healthy cluster.
#[derive(Default)]
pub(super) struct MissedDeletes {
    pub meta_index: u64,
    /// The replicas that a missed delete covers, each with its number of [awaited](Self::awaited) deletes.
    covered: BTreeMap<(NodeId, ShardGroupId), usize>,
}

impl MissedDeletes {
    /// Must cover the same groups as `DeleteTarget::groups`. The cost here follows the sum of the deletes and
    /// the groups, not their product.
    pub(super) fn new(meta: &ClusterMeta) -> Self {
        let mut missed = Self { meta_index: meta.index, ..Self::default() };
        let mut counts = BTreeMap::<NodeId, usize>::new();
        let mut scopes = BTreeMap::<_, (usize, Vec<TimeRange>)>::new();
        for delete in meta.pending_deletes.iter().filter(|delete| delete.is_acknowledged) {
            let target = &delete.target;
            for node in &delete.remaining {
                let count = counts.entry(*node).or_default();
                *count += 1;
                let (awaited, ranges) =
                    scopes.entry((*node, target.database, target.retention_policy)).or_default();
                *awaited = *count;
                ranges.push(target.time);
            }
        }
        for ((node, database, policy_id), (awaited, ranges)) in scopes {
            let Some(database) = meta.database_by_id(database) else { continue };
            let (policies, ranges) = (database.retention_policies.iter(), without_overlaps(ranges));
            for policy in policies.filter(|policy| policy_id.is_none_or(|id| id == policy.id)) {
                for group in ranges.iter().flat_map(|range| policy.groups_in(*range)) {
                    let known = missed.covered.entry((node, group.id)).or_default();
                    *known = awaited.max(*known);
                }
            }
        }
        missed
    }

    /// Returns whether `node` has missed a delete that covers part of `group`.
    pub(super) fn covers(&self, node: NodeId, group: ShardGroupId) -> bool {
        self.awaited(node, group).is_some()
    }

    /// Returns how many deletes `node` must apply before it serves `group`, or `None` if it has missed none
    /// there. It applies them in order, so those of other databases count only if they come earlier.
    pub(super) fn awaited(&self, node: NodeId, group: ShardGroupId) -> Option<usize> {
        self.covered.get(&(node, group)).copied()
    }
}

/// One read's wait for a node to apply its missed deletes.
#[derive(Default)]
pub(super) struct DeleteWait {
    started_ns: Option<u64>,
    /// The fewest deletes that were left, and since when. New deletes do not count as progress.
    fewest: Option<(usize, u64)>,
}

impl DeleteWait {
    pub(super) fn has_timed_out(&mut self, awaited: usize, now_ns: u64) -> bool {
        self.fewest.take_if(|(fewest, _)| awaited < *fewest);
        let (_, progress_ns) = *self.fewest.get_or_insert((awaited, now_ns));
        let elapsed = |since_ns: u64| Duration::from_nanos(now_ns - since_ns);
        elapsed(progress_ns) >= DELETE_STALL_MAX
            || elapsed(*self.started_ns.get_or_insert(now_ns)) >= DELETE_WAIT_MAX
    }
}

/// Returns disjoint ranges that cover the same times.
fn without_overlaps(mut ranges: Vec<TimeRange>) -> Vec<TimeRange> {
    ranges.sort_unstable_by_key(|range| range.start);
    ranges.dedup_by(|next, merged| {
        let overlaps = next.start < merged.end;
        if overlaps {
            merged.end = merged.end.max(next.end);
        }
        overlaps
    });
    ranges
}

#[cfg(test)]
mod tests {
    use tidemark_engine::data::{DatabaseId, Version};
    use tidemark_meta::{DeleteTarget, PendingDelete};

    use super::*;
    use crate::cluster::admin::tests::cluster;

    #[test]
    fn read_awaits_no_later_deletes_of_other_databases() {
        let awaited = |are_own: &[bool]| {
            let (mut meta, node) = ((*cluster("u", 1).meta).clone(), NodeId(1));
            let own = meta.databases[0].id;
            meta.pending_deletes.extend(are_own.iter().map(|is_own| PendingDelete {
                id: 1,
                version: Version::new(1, 1),
                coordinator: node,
                target: DeleteTarget {
                    database: if *is_own { own } else { DatabaseId(u64::MAX) },
                    retention_policy: None,
                    measurements: None,
                    series: None,
                    time: TimeRange::ALL,
                    drops_measurements: false,
                    pattern: None,
                    fields: None,
                },
                remaining: vec![node],
                is_acknowledged: true,
            }));
            let (group, _) = meta.live_shards().next().expect("no shard");
            MissedDeletes::new(&meta).awaited(node, group.id)
        };
        assert_eq!(awaited(&[false]), None);
        assert_eq!(awaited(&[true, false, false]), Some(1));
        assert_eq!(awaited(&[true, false, true, false]), Some(3));
    }

    #[test]
    fn wait_lasts_while_the_missed_deletes_become_fewer() {
        let timeout_second = |awaited: fn(u64) -> u64| {
            let mut wait = DeleteWait::default();
            (0..60).find(|second| wait.has_timed_out(awaited(*second) as usize, second * 1_000_000_000))
        };
        assert_eq!(timeout_second(|second| 500 + second), Some(4));
        assert_eq!(timeout_second(|second| 500 - second.min(10)), Some(14));
        assert_eq!(timeout_second(|second| 500 - second), Some(30));
    }

    #[test]
    fn merged_ranges_cover_the_same_times() {
        let ranges = |bounds: &[(i64, i64)]| {
            Vec::from_iter(bounds.iter().map(|(start, end)| TimeRange::new(*start, *end)))
        };
        let merged = without_overlaps(ranges(&[(20, 30), (0, 10), (2, 4), (9, 12), (20, 21)]));
        assert_eq!(merged, ranges(&[(0, 12), (20, 30)]));
    }
}
