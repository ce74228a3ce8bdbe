//! Decides when each shard is checked. The cost of a step does not depend on the number of idle shards.
//!
//! A shard is *urgent* if it has changed recently, has imported data that has not been verified since an
//! owner started, or was not found equal by its last check. The others are *routine*. Each kind has its own
//! queue and limit, so neither can starve the other.

use std::collections::{BTreeMap, BTreeSet};

use tidemark_engine::data::{ShardId, ShardRef};

use super::compare::{History, Outcome};
use crate::cluster::replication::tracker::ReplicaActivity;

const SECOND_NS: u64 = 1_000_000_000;

/// The minimum time between the starts of two checks, which bounds the cost of many small shards.
const START_INTERVAL_NS: u64 = SECOND_NS;

/// The time from a change to its check, which lets the writes settle.
const CHANGE_DELAY_NS: u64 = 10 * SECOND_NS;

/// The time from one check of a shard to the next, if it is urgent and if it is routine.
const URGENT_INTERVAL_NS: u64 = 30 * SECOND_NS;
const ROUTINE_INTERVAL_NS: u64 = 86_400 * SECOND_NS;

/// The urgent interval doubles with each check that finds a difference, up to this many times, because the
/// repairs may be failing.
const DOUBLINGS_MAX: u32 = 7;

/// When an owner starts, a shard counts as recently changed if it has a write that is this recent.
const RECENT_NS: u64 = 3_600 * SECOND_NS;

/// The number of checks that may run at once: routine ones, and urgent ones.
const RUNNING_MAX: [usize; 2] = [1, 3];

/// A check in progress.
pub(super) struct Check {
    pub shard: ShardRef,
    pub history: History,
    is_urgent: bool,
}

struct Entry {
    replica: ReplicaActivity,
    /// Whether the shard is urgent and when it is due, or `None` while it is being checked.
    queued: Option<(bool, u64)>,
    has_changed_during_check: bool,
    /// The earliest time of the next check.
    not_before_ns: u64,
    /// The number of checks that have found a difference since the replicas were last equal.
    differences: u32,
    history: History,
}

#[derive(Default)]
pub(super) struct Schedule {
    entries: BTreeMap<ShardId, Entry>,
    /// The routine and the urgent shards by due time.
    queues: [BTreeSet<(u64, ShardId)>; 2],
    running: [usize; 2],
    next_start_ns: u64,
    was_last_urgent: bool,
}

impl Schedule {
    /// Schedules a check if the replica is new or has changed, or if one of its owners has restarted.
    pub(super) fn observe(&mut self, replica: ReplicaActivity, now_ns: u64, wall_ns: i64) {
        let (shard, due_ns) = (replica.shard.shard, now_ns + CHANGE_DELAY_NS);
        let is_urgent_at_start =
            replica.imports > 0 || replica.newest.saturating_add(RECENT_NS) > wall_ns as u64;
        let Some(entry) = self.entries.get_mut(&shard) else {
            let (queued, has_changed_during_check, not_before_ns, differences, history) = Default::default();
            let entry =
                Entry { replica, queued, has_changed_during_check, not_before_ns, differences, history };
            self.entries.insert(shard, entry);
            return self.enqueue(shard, is_urgent_at_start, due_ns);
        };
        let previous = std::mem::replace(&mut entry.replica, replica);
        if previous == replica {
            return;
        }
        let has_changed = previous != ReplicaActivity { started_ns: previous.started_ns, ..replica };
        match entry.queued {
            None => entry.has_changed_during_check = true,
            Some((true, _)) => {}
            Some((false, _)) => self.enqueue(shard, has_changed || is_urgent_at_start, due_ns),
        }
    }

    /// Returns a check that is due, if any. It must be passed to [`finish_check`](Self::finish_check).
    pub(super) fn start_check(&mut self, now_ns: u64) -> Option<Check> {
        let is_ready = |is_urgent: &bool| {
            let queue = usize::from(*is_urgent);
            self.running[queue] < RUNNING_MAX[queue]
                && self.queues[queue]
                    .first()
                    .is_some_and(|(due_ns, _)| self.next_start_ns.max(*due_ns) <= now_ns)
        };
        let is_urgent = [!self.was_last_urgent, self.was_last_urgent].into_iter().find(is_ready)?;
        let (_, shard) = self.queues[usize::from(is_urgent)].pop_first()?;
        let entry = self.entries.get_mut(&shard)?;
        (entry.queued, entry.has_changed_during_check) = (None, false);
        (self.next_start_ns, self.was_last_urgent) = (now_ns + START_INTERVAL_NS, is_urgent);
        self.running[usize::from(is_urgent)] += 1;
        Some(Check { shard: entry.replica.shard, history: std::mem::take(&mut entry.history), is_urgent })
    }

    /// Schedules the next check of a shard, or forgets the shard if there is no outcome.
    pub(super) fn finish_check(&mut self, check: Check, outcome: Option<&Outcome>, now_ns: u64) {
        self.running[usize::from(check.is_urgent)] -= 1;
        let shard = check.shard.shard;
        let (Some(entry), Some(outcome)) = (self.entries.get_mut(&shard), outcome) else {
            self.entries.remove(&shard);
            return;
        };
        entry.history = check.history;
        entry.not_before_ns = now_ns + (URGENT_INTERVAL_NS << entry.differences.min(DOUBLINGS_MAX));
        match outcome {
            Outcome::Equal => entry.differences = 0,
            Outcome::Postponed | Outcome::Written => {}
            Outcome::Different(_) => entry.differences = entry.differences.saturating_add(1),
        }
        // While a node is down, its idle shards must not crowd out the shards that change.
        let is_unverified = check.is_urgent && *outcome != Outcome::Equal || entry.history.is_suspect();
        let is_urgent = entry.has_changed_during_check || is_unverified;
        let is_done = !is_urgent && *outcome == Outcome::Equal;
        self.enqueue(shard, is_urgent, if is_done { now_ns + ROUTINE_INTERVAL_NS } else { now_ns });
    }

    pub(super) fn forget(&mut self, shard: ShardId) {
        if let Some((is_urgent, due_ns)) = self.entries.remove(&shard).and_then(|entry| entry.queued) {
            self.queues[usize::from(is_urgent)].remove(&(due_ns, shard));
        }
    }

    fn enqueue(&mut self, shard: ShardId, is_urgent: bool, due_ns: u64) {
        let Some(entry) = self.entries.get_mut(&shard) else { return };
        let due_ns = due_ns.max(entry.not_before_ns);
        if let Some((was_urgent, due_ns)) = entry.queued.replace((is_urgent, due_ns)) {
            self.queues[usize::from(was_urgent)].remove(&(due_ns, shard));
        }
        self.queues[usize::from(is_urgent)].insert((due_ns, shard));
    }
}

#[cfg(test)]
mod tests {
    use tidemark_engine::data::ShardGroupId;

    use super::*;

    const WALL_NS: i64 = 2 * RECENT_NS as i64;

    fn replica(id: u64, newest: u64, imports: usize) -> ReplicaActivity {
        ReplicaActivity {
            shard: ShardRef { shard: ShardId(id), group: ShardGroupId(id) },
            epoch: 0,
            started_ns: 0,
            newest,
            imports,
        }
    }

    /// Runs ten steps per second, and returns the shards that were checked.
    fn run(schedule: &mut Schedule, seconds: std::ops::Range<u64>) -> Vec<u64> {
        let steps = (seconds.start * 10..seconds.end * 10).map(|step| step * SECOND_NS / 10);
        let check = |now_ns| {
            let check = schedule.start_check(now_ns)?;
            let shard = check.shard.shard.0;
            schedule.finish_check(check, Some(&Outcome::Equal), now_ns);
            Some(shard)
        };
        steps.filter_map(check).collect()
    }

    #[test]
    fn changed_and_imported_shards_come_first_and_all_are_checked_again() {
        let mut schedule = Schedule::default();
        (0..100).for_each(|id| schedule.observe(replica(id, 0, usize::from(id == 90)), 0, WALL_NS));
        schedule.observe(replica(95, 1, 0), 0, WALL_NS);
        assert_eq!(run(&mut schedule, 0..15), [90, 0, 95, 1, 2]);
        assert_eq!(run(&mut schedule, 15..1_000).len(), 95);
        assert_eq!(run(&mut schedule, 86_400..87_000).len(), 100);
    }
}
