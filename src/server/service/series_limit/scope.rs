//! Selects the shard groups whose series are *active*.
//!
//! In each retention policy, those are the groups that overlap its *window*: the last day, or the last shard
//! group duration if that is longer. Other groups count while clients write much to them, as in a backfill or
//! with a wrong precision. Only the nodes that route those writes know of them, so a stop records the groups,
//! and all nodes count them until an expiry, which those nodes postpone.

use std::collections::{BTreeMap, BTreeSet};

use tidemark_engine::data::ShardGroupId;
use tidemark_meta::{DatabaseInfo, RetentionPolicyInfo, Stop};
use tidemark_model::TimeRange;
use tidemark_query::PolicyName;

use crate::cores::series_watch::WRITTEN_GROUPS_MAX;

/// The shortest window, in which the series of a daily job stay known.
const WINDOW_MIN_NS: i64 = 86_400_000_000_000;

/// How long a group outside the window counts after the last write to it.
const WRITTEN_FOR_NS: u64 = 3_600_000_000_000;

/// The groups that this node has recently written to, each with its points and the time of the last ones.
#[derive(Default)]
pub(super) struct WrittenGroups(BTreeMap<ShardGroupId, (u64, u64)>);

impl WrittenGroups {
    pub(super) fn update(&mut self, written: BTreeMap<ShardGroupId, u64>, now_ns: u64) {
        self.0.retain(|_, (_, last_ns)| now_ns < *last_ns + WRITTEN_FOR_NS);
        for (group, points) in written {
            if self.0.len() < WRITTEN_GROUPS_MAX || self.0.contains_key(&group) {
                let entry = self.0.entry(group).or_default();
                *entry = (entry.0 + points, now_ns);
            }
        }
    }
}

#[derive(Default, PartialEq)]
pub(super) struct Scope {
    /// Everything that a census lists.
    pub ranges: Vec<(PolicyName, TimeRange)>,
    /// The groups outside the windows that count because of this node's writes.
    pub written_groups: Vec<ShardGroupId>,
}

impl Scope {
    pub(super) fn new(database: &DatabaseInfo, written: &WrittenGroups, now: i64) -> Self {
        let name = |policy: &RetentionPolicyInfo| PolicyName {
            database: database.name.clone(),
            retention_policy: policy.name.clone(),
        };
        let mut scope = Self::default();
        for policy in &database.retention_policies {
            let groups = Vec::from_iter(policy.groups_in(window(policy, now)));
            let (Some(first), Some(last)) = (groups.first(), groups.last()) else { continue };
            scope.ranges.push((name(policy), TimeRange::new(first.start, last.end)));
        }
        let outside_window = |id: ShardGroupId| {
            database.retention_policies.iter().find_map(|policy| {
                let range = policy.shard_groups.get(id).filter(|group| group.deleted_at.is_none())?.range();
                (!range.overlaps(&window(policy, now))).then(|| (name(policy), range))
            })
        };
        // A few late points must not make all series of an old group count.
        let outside = || written.0.iter().filter(|(id, _)| outside_window(**id).is_some());
        if outside().map(|(_, (points, _))| points).sum::<u64>() > database.series_limit.max / 10 {
            scope.written_groups = outside().map(|(id, _)| *id).collect();
        }
        let of_stops = database.series_limit.stops.iter().filter(|stop| now < stop.groups_until);
        let of_stops = of_stops.flat_map(|stop| &stop.groups);
        let others = BTreeSet::from_iter(of_stops.chain(&scope.written_groups).copied());
        scope.ranges.extend(others.into_iter().filter_map(outside_window));
        scope
    }

    /// Makes all nodes count the groups that this one writes to.
    pub(super) fn record_in(&self, stop: &mut Stop, now: i64) {
        if !self.written_groups.is_empty() {
            stop.groups.clone_from(&self.written_groups);
            stop.groups_until = now.saturating_add(WRITTEN_FOR_NS as i64);
        }
    }

    /// Returns `stop` with a later expiry, if it is half over and this node still writes to its groups.
    pub(super) fn renewed(&self, stop: &Stop, now: i64) -> Option<Stop> {
        let groups_until = now.saturating_add(WRITTEN_FOR_NS as i64);
        let is_due = groups_until.saturating_sub(stop.groups_until) > WRITTEN_FOR_NS as i64 / 2;
        (is_due && stop.groups.iter().any(|group| self.written_groups.contains(group)))
            .then(|| Stop { groups_until, ..stop.clone() })
    }
}

fn window(policy: &RetentionPolicyInfo, now: i64) -> TimeRange {
    TimeRange::new(now.saturating_sub(policy.shard_group_duration.max(WINDOW_MIN_NS)), now.saturating_add(1))
}

#[cfg(test)]
mod tests {
    use super::super::census::tests::limit;
    use super::*;
    use crate::service::precreate::tests::{HOUR, meta_with_group};

    #[test]
    fn group_counts_while_it_is_recent_or_written_or_part_of_a_stop() {
        let (meta, group) = meta_with_group(24 * HOUR, 1_000 * HOUR);
        let (mut database, mut written) = (DatabaseInfo::clone(&meta.databases[0]), WrittenGroups::default());
        database.series_limit = limit(&["m"]);
        let counts = |database: &DatabaseInfo, written: &WrittenGroups, hour: i64| {
            Scope::new(database, written, hour * HOUR).ranges.len()
        };
        let by_hour = [999, 1_000, 1_024, 1_025].map(|hour| counts(&database, &written, hour));
        assert_eq!(by_hour, [0, 1, 1, 0]);
        for (points, now_ns, expected) in [(100, 0, 0), (1, 0, 1), (1, WRITTEN_FOR_NS, 0)] {
            written.update([(group.id, points)].into(), now_ns);
            assert_eq!(counts(&database, &written, 2_000), expected);
        }
        let (backfill, stop) = (
            Scope { written_groups: vec![group.id], ..Scope::default() },
            &mut database.series_limit.stops[0],
        );
        backfill.record_in(stop, 2_000 * HOUR);
        let renewal =
            |scope: &Scope, hour: i64| scope.renewed(stop, hour * HOUR).map(|it| it.groups_until / HOUR);
        assert_eq!([2_000, 2_001].map(|hour| renewal(&backfill, hour)), [None, Some(2_002)]);
        assert_eq!(renewal(&Scope::default(), 2_001), None);
        assert_eq!([2_000, 2_001].map(|hour| counts(&database, &written, hour)), [1, 0]);
    }
}
