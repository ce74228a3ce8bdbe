//! Decides which snapshots a prune keeps. It performs no I/O.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap, HashSet};

use chrono::{DateTime, Datelike, NaiveDate};
use tidemark_engine::data::{NodeId, RetentionPolicyId, ShardId};
use tidemark_model::TimeRange;

use crate::repository::coverage::Coverage;
use crate::repository::loss::{LossRecord, PossibleLoss};
use crate::repository::scope::{Scope, policies};
use crate::repository::snapshot::Snapshot;

const NAME_REUSED: &str =
    "the last one of a renamed or dropped database or policy; remove it with -snapshot if you do not need it";
const BEFORE_LOSS: &str = "it may have the last copy of lost points";
const AFTER_LOSS: &str = "it records a loss";
const AFTER_DROP: &str = "the first one after a drop";

/// The least time that a user gets to notice a drop. A week outlasts a weekend and public holidays.
const DROP_GRACE_NS: i64 = 7 * 86_400 * 1_000_000_000;

/// How many snapshots, days, weeks and months to keep.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct KeepRules {
    pub last: usize,
    pub daily: usize,
    pub weekly: usize,
    pub monthly: usize,
    /// Snapshots that are less than this many nanoseconds older than the newest one are all kept.
    pub within_ns: i64,
}

/// What the rules need to know about a snapshot.
#[derive(Debug, Clone)]
pub(super) struct Candidate {
    pub time: i64,
    pub cluster_id: u64,
    pub scope: Scope,
    pub coverage: Coverage,
    pub is_complete: bool,
    /// Each stored shard, and whether the server had lost files of it.
    pub shards: Vec<(ShardId, bool)>,
    pub loss: Option<LossRecord>,
    pub nodes: Vec<NodeId>,
    /// The qualified name of each retention policy.
    pub policies: BTreeMap<RetentionPolicyId, String>,
}

pub(super) type Reasons = Vec<Cow<'static, str>>;

/// A possible loss of data on the server. Snapshots are given by their positions.
pub(super) struct Loss<'a> {
    pub cause: &'a str,
    /// The first remaining snapshot that shows the loss.
    pub after: usize,
    /// The snapshots that may have the last copy of the lost points.
    pub before: Vec<usize>,
}

impl From<&Snapshot> for Candidate {
    fn from(snapshot: &Snapshot) -> Self {
        let shards = snapshot.shards.iter();
        Self {
            time: snapshot.time,
            cluster_id: snapshot.meta.cluster_id,
            scope: snapshot.scope.clone(),
            coverage: Coverage::new(snapshot),
            is_complete: snapshot.is_complete(),
            shards: shards.filter_map(|(id, it)| Some((*id, it.as_ref().ok()?.has_lost_files))).collect(),
            loss: snapshot.loss.clone(),
            nodes: snapshot.meta.nodes.iter().map(|node| node.id).collect(),
            policies: policies(&snapshot.meta)
                .map(|(database, policy)| (policy.id, format!("{}.{}", database.name, policy.name)))
                .collect(),
        }
    }
}

/// What the snapshots that are counted together have in common.
#[derive(PartialEq)]
enum Subject<'a> {
    Names((Option<&'a str>, Option<&'a str>)),
    Objects(&'a Coverage),
}

impl Candidate {
    fn date(&self) -> NaiveDate {
        DateTime::from_timestamp_nanos(self.time).date_naive()
    }

    /// Returns the nanoseconds until a `newer` snapshot. One that is dated after `now` adds no time.
    fn age_at(&self, newer: &Self, now: i64) -> i64 {
        newer.time.min(now).saturating_sub(self.time)
    }

    fn latest_loss(&self) -> Option<&PossibleLoss> {
        self.loss.as_ref()?.latest.as_ref()
    }

    fn names(&self) -> (Option<&str>, Option<&str>) {
        (self.scope.database.as_deref(), self.scope.policy.as_deref())
    }

    /// Returns a key that is equal for the snapshots of what is probably one backup job. Objects that were
    /// backed up under several names are counted alone, because others may have had each of those names.
    fn series<'a>(&'a self, all: &[Self]) -> (u64, Subject<'a>, bool) {
        let is_renamed = all.iter().any(|it| {
            it.cluster_id == self.cluster_id && it.coverage == self.coverage && it.names() != self.names()
        });
        let subject =
            if is_renamed { Subject::Objects(&self.coverage) } else { Subject::Names(self.names()) };
        (self.cluster_id, subject, self.scope.time != TimeRange::ALL)
    }

    fn supersedes(&self, older: &Self) -> bool {
        // The previous release can update its own backup, which is always listed first.
        self.is_complete
            && self.time >= older.time
            && self.cluster_id == older.cluster_id
            && self.coverage.includes(&older.coverage)
            && self.scope.time.intersect(&older.scope.time) == older.scope.time
            // Release 0.1.2 does not carry the evidence of a loss forward.
            && (self.latest_loss().is_some() || older.latest_loss().is_none())
            // Without a loss record, nothing shows that a node has left its shards behind.
            && (self.loss.is_some() || older.nodes.iter().all(|node| self.nodes.contains(node)))
    }
}

/// Returns the reasons to keep each snapshot. One without a reason may be removed. Snapshots are given oldest
/// first. `now` is in Unix nanoseconds, and can only keep more of them.
pub(super) fn reasons_to_keep(snapshots: &[Candidate], rules: KeepRules, now: i64) -> Vec<Reasons> {
    // Each rule maps a snapshot's position to its period.
    let date = |at: usize| snapshots[at].date();
    let periods: [(&str, usize, &dyn Fn(usize) -> (i32, u32)); 4] = [
        ("last", rules.last, &|at| (0, at as u32)),
        ("daily", rules.daily, &|at| (date(at).year(), date(at).ordinal())),
        ("weekly", rules.weekly, &|at| (date(at).iso_week().year(), date(at).iso_week().week())),
        ("monthly", rules.monthly, &|at| (date(at).year(), date(at).month())),
    ];
    let series = Vec::from_iter(snapshots.iter().map(|it| it.series(snapshots)));
    let mut reasons = vec![Reasons::new(); snapshots.len()];
    for (at, snapshot) in snapshots.iter().enumerate().rev() {
        let newer = || at + 1..snapshots.len();
        // An incomplete snapshot ages like any other, but never displaces a complete one.
        let displaces = |other: usize| {
            series[other] == series[at] && (snapshots[other].is_complete || !snapshot.is_complete)
        };
        for (name, count, period) in periods {
            let kept = newer().filter(|it| reasons[*it].contains(&name.into()) && displaces(*it));
            let kept: HashSet<_> = kept.map(period).collect();
            if kept.len() < count && !kept.contains(&period(at)) {
                reasons[at].push(name.into());
            }
        }
        let newest = newer().rfind(|it| displaces(*it)).map_or(snapshot, |it| &snapshots[it]);
        if rules.within_ns > 0 && snapshot.age_at(newest, now) < rules.within_ns {
            reasons[at].push("within".into());
        }
        let is_superseded = newer().any(|it| !reasons[it].is_empty() && snapshots[it].supersedes(snapshot));
        if reasons[at].is_empty() && !is_superseded {
            let is_last = !newer()
                .any(|it| series[it] == series[at] && snapshots[it].coverage.includes(&snapshot.coverage));
            let reason = if is_last { NAME_REUSED } else { "no newer complete snapshot covers it" };
            reasons[at].push(reason.into());
        }
        if let Some((names, after)) = recent_drop(snapshots, at, &reasons, rules, now) {
            // Without that snapshot, each prune would take the drop for a more recent one.
            if reasons[at].is_empty() && reasons[after].is_empty() {
                reasons[after].push(AFTER_DROP.into());
            }
            reasons[at].push(format!("the last one before the drop of {names}").into());
        }
    }
    for Loss { before, after, .. } in losses(snapshots) {
        // A snapshot of release 0.1.2 may be the only evidence.
        let evidence = snapshots[after].loss.is_none().then_some((after, AFTER_LOSS));
        for (at, reason) in before.into_iter().map(|at| (at, BEFORE_LOSS)).chain(evidence) {
            if !reasons[at].contains(&reason.into()) {
                reasons[at].push(reason.into());
            }
        }
    }
    reasons
}

/// Returns the names of the recently dropped retention policies whose last copy is in the snapshot at
/// position `at`, and the position of the first snapshot that proves their drop. `reasons` must be known for
/// all newer snapshots.
///
/// A drop is recent for [`DROP_GRACE_NS`], and until its day has left the daily rule. That rule counts days
/// with a snapshot, so neither a step of the clock nor a pause of the backups shortens it by more than one.
fn recent_drop(
    snapshots: &[Candidate],
    at: usize,
    reasons: &[Reasons],
    rules: KeepRules,
    now: i64,
) -> Option<(String, usize)> {
    let mut dropped = Vec::from_iter(&snapshots[at].policies);
    let successors = (at + 1..snapshots.len()).filter(|it| snapshots[*it].supersedes(&snapshots[at]));
    for kept in successors.clone().filter(|it| !reasons[*it].is_empty()) {
        dropped.retain(|(id, _)| !snapshots[kept].policies.contains_key(id));
    }
    if dropped.is_empty() {
        return None;
    }
    let has_any = |it: &usize| dropped.iter().any(|(id, _)| snapshots[*it].policies.contains_key(id));
    let since = Vec::from_iter(successors.skip_while(has_any));
    let (first, last) = (*since.first()?, *since.last()?);
    let days = HashSet::<_>::from_iter(since.iter().map(|it| snapshots[*it].date()));
    let is_recent =
        days.len() <= rules.daily || snapshots[first].age_at(&snapshots[last], now) < DROP_GRACE_NS;
    is_recent.then(|| (Vec::from_iter(dropped.iter().map(|(_, name)| name.as_str())).join(" and "), first))
}

/// Returns the recorded losses that an earlier snapshot may make up for.
pub(super) fn losses(snapshots: &[Candidate]) -> Vec<Loss<'_>> {
    let (mut intact, mut latest, mut losses) = (HashSet::new(), HashMap::new(), Vec::new());
    for (after, snapshot) in snapshots.iter().enumerate() {
        let new = snapshot.latest_loss().filter(|it| latest.insert(snapshot.cluster_id, *it) != Some(*it));
        let mut cause = new.map(|loss| loss.cause.as_str());
        for (shard, has_lost_files) in &snapshot.shards {
            let key = (snapshot.cluster_id, *shard);
            if !has_lost_files {
                intact.insert(key);
            } else if intact.remove(&key) && snapshot.loss.is_none() {
                cause = Some("lost files");
            }
        }
        let Some(cause) = cause else { continue };
        // A snapshot without a loss record may itself be from after the loss.
        let is_last_copy = |at: &usize| {
            let (older, between) = (&snapshots[*at], &snapshots[at + 1..after]);
            older.cluster_id == snapshot.cluster_id
                && !between.iter().any(|it| it.loss.is_some() && it.supersedes(older))
        };
        let before = Vec::from_iter((0..after).filter(is_last_copy));
        losses.extend((!before.is_empty()).then_some(Loss { cause, after, before }));
    }
    losses
}

/// Returns the cause of the loss for which the snapshot at position `at` is kept, if any.
pub(super) fn loss_after<'a>(losses: &[Loss<'a>], at: usize) -> Option<&'a str> {
    losses.iter().find(|loss| loss.before.contains(&at)).map(|loss| loss.cause)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::units::parse_time;
    use crate::repository::fixtures::snapshot;

    const HOUR_NS: i64 = 3_600 * 1_000_000_000;

    fn on(date: &str) -> Candidate {
        let time = parse_time("time", &format!("{date}:00:00Z")).unwrap();
        Candidate {
            time,
            cluster_id: 1,
            scope: Scope::ALL,
            coverage: Coverage::default(),
            is_complete: true,
            shards: vec![(ShardId(1), false)],
            loss: Some(LossRecord::default()),
            nodes: Vec::new(),
            policies: BTreeMap::new(),
        }
    }

    /// `expected` has a `k` for each snapshot that is kept, and a `-` for each other.
    #[track_caller]
    fn check(snapshots: &[Candidate], [last, daily, weekly, monthly]: [usize; 4], expected: &str) {
        check_rules(snapshots, KeepRules { last, daily, weekly, monthly, within_ns: 0 }, i64::MAX, expected);
    }

    #[track_caller]
    fn check_rules(snapshots: &[Candidate], rules: KeepRules, now: i64, expected: &str) {
        let reasons = reasons_to_keep(snapshots, rules, now);
        assert_eq!(
            reasons.iter().map(|it| if it.is_empty() { '-' } else { 'k' }).collect::<String>(),
            expected
        );
    }

    #[test]
    fn each_rule_keeps_the_newest_snapshot_of_its_periods() {
        // 2025-12-28 is a Sunday, and the week after it belongs to 2026.
        let dates = ["2025-11-30T01", "2025-12-28T01", "2025-12-31T01", "2026-01-01T01", "2026-01-01T23"];
        let snapshots = dates.map(on);
        check(&snapshots, [2, 0, 0, 0], "---kk");
        check(&snapshots, [0, 2, 0, 0], "--k-k");
        check(&snapshots, [0, 0, 2, 0], "-k--k");
        check(&snapshots, [0, 0, 0, 9], "k-k-k");
        check(&snapshots, [2, 0, 2, 0], "-k-kk");
    }

    #[test]
    fn snapshot_with_a_later_time_than_its_successors_is_kept() {
        check(&[on("2026-01-02T01"), on("2026-01-01T01")], [1, 0, 0, 0], "kk");
    }

    #[test]
    fn incomplete_snapshots_do_not_displace_complete_ones() {
        let incomplete = |date| Candidate { is_complete: false, ..on(date) };
        let snapshots = [incomplete("2026-01-01T01"), on("2026-01-02T01"), incomplete("2026-01-03T01")];
        check(&snapshots, [1, 1, 0, 0], "-kk");
        check(&snapshots, [3, 0, 0, 0], "kkk");
        check(&snapshots, [0, 3, 0, 0], "kkk");
        check(&snapshots, [0, 2, 0, 0], "-kk");
    }

    #[test]
    fn last_snapshot_before_a_loss_is_kept() {
        // A digit names the latest loss. Release 0.1.2 wrote `o`, `O` and `F`.
        let candidate = |kind: char| {
            let mut it = on("2026-01-01T01");
            match kind {
                '1' | '2' => {
                    let loss = PossibleLoss { noticed_at: kind as i64, cause: String::new() };
                    it.loss.as_mut().unwrap().latest = Some(loss);
                }
                'F' => (it.loss, it.is_complete, it.shards[0].1) = (None, false, true),
                'i' => it.is_complete = false,
                'c' => it.cluster_id = 2,
                'o' => it.loss = None,
                'O' => (it.loss, it.nodes) = (None, vec![NodeId(2)]),
                _ => {}
            }
            it
        };
        let check = |kinds: &str, expected| {
            check(&Vec::from_iter(kinds.chars().map(candidate)), [1, 0, 0, 0], expected)
        };
        check("..FF..", "-kk--k");
        check("F.", "-k");
        check("oFoo", "kk-k");
        check("..111222", "-k--k--k");
        check(".2", "kk");
        check("11", "-k");
        check(".11oo", "k-k-k");
        check(".1o1", "k--k");
        check("i.i111", "-kk--k");
        check("cc11", "-k-k");
        check("oo111", "kk--k");
        check("oo.11", "--k-k");
        check("OOoo", "-k-k");
        check("OOo.", "---k");
    }

    #[test]
    fn other_clusters_and_databases_are_counted_separately() {
        let whole = on("2026-01-01T01");
        let database = Candidate { time: whole.time, ..Candidate::from(&snapshot("a.* a1")) };
        let other = Candidate { cluster_id: 2, ..whole.clone() };
        check(&[whole.clone(), whole, database.clone(), database, other], [1, 0, 0, 0], "-k-kk");
    }

    #[track_caller]
    fn check_last(count: usize, snapshots: &[&str], expected: &str) {
        let snapshots = Vec::from_iter(snapshots.iter().map(|it| Candidate::from(&snapshot(it))));
        check(&snapshots, [count, 0, 0, 0], expected);
    }

    #[test]
    fn last_snapshot_stays_if_its_name_is_reused() {
        check_last(1, &["a.* a1", "a.* a1", "a.* a2", "a.* a2"], "-k-k");
        check_last(1, &["a.r a1.r2", "a.r a1.r2", "a.r a1.r3"], "-kk");
        check_last(1, &["*.r a1.r2 b3.r4", "*.r a1.r2 b3"], "kk");
        check_last(1, &["a.r a1.r2", "a.* a3.r4", "a.r a3.r4"], "kkk");
    }

    #[test]
    fn wider_snapshot_proves_a_drop() {
        check_last(1, &["*.* a1", "*.* a2"], "-k");
        check_last(1, &["a.* a1", "*.* a2", "a.* a2"], "-kk");
        check_last(1, &["a.r a1.r2", "a.* a1.r3", "a.r a1.r3"], "kkk");
    }

    /// Parses a [`snapshot`] that was made this many hours after 1970.
    fn at_hour(hour: i64, text: &str) -> Candidate {
        Candidate { time: hour * HOUR_NS, ..Candidate::from(&snapshot(text)) }
    }

    #[test]
    fn within_keeps_every_snapshot_near_the_newest_of_its_series() {
        let check = |snapshots: &[Candidate], now, expected| {
            let rules = KeepRules { within_ns: 48 * HOUR_NS, ..KeepRules::default() };
            check_rules(snapshots, rules, now * HOUR_NS, expected);
        };
        let full = |hour| at_hour(hour, "*.* a1");
        check(&[0, 1, 2, 49].map(full), 9_000, "--kk");
        check(&[0, 48, 49, 9_000].map(full), 50, "-kkk");
        check(&[full(0), full(1), at_hour(100, "a.* a1")], 100, "kkk");
        check(&[full(0), full(1), Candidate { cluster_id: 2, ..full(100) }], 100, "kkk");
        check(&[full(0), full(1), Candidate { is_complete: false, ..full(100) }], 100, "kkk");
    }

    #[test]
    fn last_snapshot_before_a_drop_is_kept_with_the_first_after_it() {
        let (both, one) = ("*.* a1.r2 b3.r4", "*.* a1.r2");
        check_last(1, &[both, both, one, one, one], "-kk-k");
        check_last(1, &["*.* a1.r2", "*.* a3.r4"], "kk");
        check_last(1, &["a.* a1.r2.s3", "a.* a1.r2.s4"], "kk");
        check_last(1, &["*.* a1.r2", "*.* b1.s2"], "-k");
        check_last(1, &[both, both, one, one, "*.*"], "-kkkk");
        check_last(1, &["b.* b3.r4", both, "b.* b3.r4", one], "-kkk");
    }

    #[test]
    fn only_a_full_copy_replaces_the_last_one_before_a_drop() {
        let [before, after] = ["*.* a1.r2", "*.*"].map(|it| at_hour(1, it));
        for other in [
            Candidate { is_complete: false, ..before.clone() },
            Candidate { cluster_id: 2, ..before.clone() },
            Candidate { scope: Scope { time: TimeRange::new(0, 1), ..Scope::ALL }, ..before.clone() },
        ] {
            check(&[before.clone(), other, after.clone()], [1, 0, 0, 0], "kkk");
        }
    }

    #[test]
    fn drop_is_forgotten_after_a_week_and_the_daily_period() {
        // Backs up and prunes at each of the `hours`. Returns when the snapshot before the drop is removed.
        let removed_at = |[last, daily]: [usize; 2], hours: &[i64]| {
            let mut snapshots = vec![at_hour(0, "*.* a1.r2")];
            hours.iter().copied().find(|hour| {
                snapshots.push(at_hour(*hour, "*.*"));
                let rules = KeepRules { last, daily, ..KeepRules::default() };
                let mut reasons = reasons_to_keep(&snapshots, rules, i64::MAX).into_iter();
                snapshots.retain(|_| reasons.next().is_some_and(|it| !it.is_empty()));
                assert!(snapshots.len() <= last + daily + 2);
                snapshots[0].policies.is_empty()
            })
        };
        let hourly = Vec::from_iter(1..1_000);
        assert_eq!(removed_at([1, 0], &hourly), Some(1 + 7 * 24));
        assert_eq!(removed_at([0, 7], &hourly), Some(1 + 7 * 24));
        assert_eq!(removed_at([0, 30], &hourly), Some(30 * 24));
        // The week begins with the first backup after a pause.
        assert_eq!(removed_at([1, 0], &hourly[499..]), Some(500 + 7 * 24));
        // The clock steps ahead by a year.
        assert_eq!(removed_at([0, 7], &[1, 8_760, 8_761, 8_784]), None);
        // The clock is a year behind for one backup.
        assert_eq!(removed_at([1, 0], &[-8_760, 1, 2]), None);
    }

    #[test]
    fn counts_follow_renames_and_swaps() {
        check_last(1, &["a.* a1", "b.* b1"], "-k");
        check_last(1, &["a.r a1.r2", "b.s b1.s2"], "-k");
        check_last(2, &["a.* a1", "b.* b2", "b.* b1", "a.* a2", "a.* a2"], "k-kkk");
        check_last(2, &["a.* a1", "b.* b2", "a.* a1", "b.* b2", "a.* a2"], "k-kkk");
        check_last(2, &["a.* a1", "a.* a1", "s.* s2", "s.* s2", "a.* a2"], "kk-kk");
    }

    #[test]
    fn snapshot_stays_until_a_kept_one_covers_its_time_range() {
        let since = |start| Candidate {
            scope: Scope { time: TimeRange::new(start, TimeRange::ALL.end), ..Scope::ALL },
            ..on("2026-01-01T01")
        };
        check(&[on("2026-01-01T01"), since(1), since(2), since(2)], [1, 0, 0, 0], "kk-k");
        check(&[since(1), since(2), on("2026-01-01T01")], [1, 0, 0, 0], "-kk");
    }
}
