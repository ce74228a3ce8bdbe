//! Chooses the snapshots of one cluster that a command reads.
//!
//! The newest snapshot that has any of the requested points is the *primary* one. If it was limited to less
//! than the request, older snapshots supply the rest.

use std::collections::HashSet;
use std::path::Path;

use futures_lite::future::block_on;
use tidemark_engine::compact::offline::RowReader;
use tidemark_engine::data::{ShardId, ShardRef};
use tidemark_engine::disk::blocking::BlockingDisk;
use tidemark_meta::ShardGroupInfo;
use tidemark_model::TimeRange;

use super::identity::OtherNames;
use super::renames;
use crate::Result;
use crate::common::metadata::expiry::MONITOR_DATABASE;
use crate::common::shard_groups::subtract;
use crate::common::temp_dir::TempDir;
use crate::common::units::format_time;
use crate::repository::checkout::{Checkout, Verification};
use crate::repository::legacy::shard_dir;
use crate::repository::scope::{Group, Scope};
use crate::repository::snapshot::{Snapshot, StoredShard};
use crate::repository::{Entry, Repository};

const SECOND_NS: i64 = 1_000_000_000;

/// The data to read.
#[derive(Clone)]
pub(crate) struct Request {
    pub scope: Scope,
    pub measurement: Option<String>,
    /// A shard that the primary snapshot must have.
    pub shard: Option<ShardId>,
}

impl Request {
    /// Returns whether the request is for some points, and not for a whole database or policy.
    pub(crate) fn selects_points(&self) -> bool {
        self.measurement.is_some() || self.scope.time != TimeRange::ALL
    }

    pub(crate) fn describe(&self) -> String {
        match &self.measurement {
            Some(name) => format!("measurement {name} in {}", self.scope),
            None => self.scope.to_string(),
        }
    }
}

/// A time range of a shard group in a snapshot.
#[derive(Clone, Copy)]
pub(crate) struct Part<'s> {
    pub snapshot: &'s Snapshot,
    pub group: Group<'s>,
    pub time: TimeRange,
}

pub(crate) fn shard_refs(group: &ShardGroupInfo) -> impl Iterator<Item = ShardRef> {
    group.shards.iter().map(|shard| ShardRef { group: group.id, shard: shard.id })
}

/// What the snapshots of a cluster have of a request. The request has its `-shard` resolved.
pub(super) enum Found {
    /// Holds the reason.
    Nothing(String),
    /// The database or retention policy, without points.
    Metadata(Request, Vec<Snapshot>),
    Points(Request, Vec<Snapshot>),
}

impl Found {
    pub(super) fn rank(&self) -> u8 {
        match self {
            Self::Nothing(_) => 0,
            Self::Metadata(..) => 1,
            Self::Points(..) => 2,
        }
    }
}

pub(super) struct Selector<'a> {
    pub repository: &'a Repository,
    /// Oldest first.
    pub entries: Vec<Entry>,
    /// Snapshots from after this time are ignored.
    pub until: Option<i64>,
    pub temp_parent: &'a Path,
}

impl Selector<'_> {
    /// Returns the snapshots, newest first. One that cannot be read is an error, because it may be the right
    /// one.
    pub(super) fn newest_first(&self) -> impl Iterator<Item = Result<Snapshot>> {
        let load = |entry| {
            self.repository
                .load(entry)
                .map_err(|problem| problem.with_advice("choose another with -snapshot").into())
        };
        // A time in whole seconds, as `backup list` prints it, includes that whole second.
        let until = self
            .until
            .map(|time| if time % SECOND_NS == 0 { time.saturating_add(SECOND_NS - 1) } else { time });
        let is_late = move |snapshot: &Snapshot| until.is_some_and(|until| snapshot.time > until);
        self.entries.iter().rev().map(load).filter(move |loaded| !loaded.as_ref().is_ok_and(is_late))
    }

    /// Returns the readable snapshots that come before `primary`, newest first.
    pub(super) fn older_than(&self, primary: &Snapshot) -> impl Iterator<Item = Snapshot> {
        self.newest_first().flatten().skip_while(|snapshot| snapshot.id != primary.id).skip(1)
    }

    /// Returns the snapshots that the request needs, newest first.
    pub(super) fn search(&self, request: &Request) -> Result<Found> {
        let Some(shard) = request.shard else { return self.select(request) };
        for snapshot in self.newest_first() {
            if let Some(scope) = request.scope.narrow_to_shard(&snapshot?.meta, shard) {
                return self.select(&Request { scope, ..request.clone() });
            }
        }
        Ok(Found::Nothing(format!("the backup has no shard {shard} in {}", request.scope)))
    }

    fn select(&self, request: &Request) -> Result<Found> {
        let (mut snapshots, mut empty_shards) = (self.newest_first(), HashSet::new());
        // The first of `without_points` determines which objects the requested names stand for.
        let (mut without_points, mut other_names) = (Vec::<Snapshot>::new(), OtherNames::default());
        let scope = &request.scope;
        let primary = loop {
            let Some(snapshot) = snapshots.next().transpose()? else {
                // A database without points is still worth restoring.
                return match without_points.is_empty() || request.selects_points() {
                    true => Ok(Found::Nothing(self.not_found(request))),
                    false => Ok(Found::Metadata(request.clone(), without_points)),
                };
            };
            other_names.record(scope, &snapshot.meta);
            let snapshot = renames::follow(snapshot, &without_points)?;
            if request.shard.is_some_and(|id| !snapshot.shards.contains_key(&id))
                || without_points
                    .first()
                    .is_some_and(|it| other_names.is_unrelated(scope, &it.meta, &snapshot.meta))
            {
                continue;
            }
            if self.has_points(&snapshot, request, &mut empty_shards)? {
                break snapshot;
            }
            let is_part = snapshot.scope.time == TimeRange::ALL && !snapshot.scope.covers(scope);
            if scope.check_names(&snapshot.meta).is_ok()
                && (without_points.is_empty() || is_part && !is_covered(&without_points, &snapshot))
            {
                without_points.push(snapshot);
            }
        };
        // A newer snapshot of one database or policy takes precedence for it, even without points.
        let mut selected = without_points;
        selected.retain(|it: &Snapshot| {
            !request.selects_points()
                && it.scope.time == TimeRange::ALL
                && !it.scope.covers(&request.scope)
                && !it.scope.covers(&primary.scope)
        });
        selected.push(primary);
        while !selected.iter().any(|snapshot| snapshot.scope.covers(&request.scope)) {
            let Some(older) = snapshots.next().transpose()? else { break };
            let older = renames::follow(older, &selected)?;
            if !is_covered(&selected, &older) && !renames::is_displaced(&older, &selected) {
                selected.push(older);
            }
        }
        Ok(Found::Points(request.clone(), selected))
    }

    fn not_found(&self, request: &Request) -> String {
        let scope = &request.scope;
        let has = |scope: &Scope| self.newest_first().flatten().any(|it| scope.check_names(&it.meta).is_ok());
        match (&scope.database, &scope.policy, self.until) {
            (_, _, Some(until)) if !has(&Scope::ALL) => {
                format!("no snapshot is as old as {}", format_time(until))
            }
            (Some(name), ..) if !has(&Scope { policy: None, ..scope.clone() }) => {
                format!("the backup has no database {name:?}; if it was dropped, choose an earlier snapshot")
            }
            (_, Some(name), _) if !has(scope) => format!("the backup has no retention policy {name:?}"),
            _ if self.entries.len() > 1 => format!(
                "the backup has no points of {}; if their database or retention policy was renamed or \
                 replaced, choose an earlier snapshot with -snapshot",
                request.describe()
            ),
            _ => format!("the backup has no points of {}", request.describe()),
        }
    }

    /// Returns whether the snapshot has a requested point. A shard that cannot be read counts as having one,
    /// so that the restore reports it instead of falling back to older data. `empty_shards` caches results.
    fn has_points(
        &self,
        snapshot: &Snapshot,
        request: &Request,
        empty_shards: &mut HashSet<String>,
    ) -> Result<bool> {
        // Even a new cluster has statistics.
        let is_relevant = |group: &Group<'_>| {
            group.database.name != MONITOR_DATABASE
                || request.scope.database.is_some()
                || request.measurement.is_some()
        };
        let groups = request.scope.groups(&snapshot.meta).filter(is_relevant);
        for shard in groups.flat_map(|group| shard_refs(group.info)) {
            let (Ok(stored), None) = (snapshot.shard(shard.shard), snapshot.shortfall(shard.shard)) else {
                return Ok(true);
            };
            let content = format!("{:?}", (&stored.files, &stored.manifest.tombstones));
            if stored.files.is_empty() || empty_shards.contains(&content) {
                continue;
            }
            let is_whole = !request.selects_points() && stored.manifest.tombstones.is_empty();
            if is_whole || !self.is_empty((shard, stored), request)? {
                return Ok(true);
            }
            empty_shards.insert(content);
        }
        Ok(false)
    }

    /// Returns whether a shard is readable and has none of the requested points.
    fn is_empty(&self, shard: (ShardRef, &StoredShard), request: &Request) -> Result<bool> {
        let checkout = Checkout::new(TempDir::new_in(self.temp_parent)?);
        checkout.add_shard(self.repository, shard, Verification::Skipped)?;
        let dir = shard_dir(shard.0);
        let (disk, measurement) = (BlockingDisk::new(checkout.path()), request.measurement.as_ref());
        let first = block_on(async {
            let mut reader =
                RowReader::open(&disk, &dir, measurement.map(String::as_bytes), request.scope.time).await?;
            reader.next().await.map(|rows| rows.is_some())
        });
        Ok(first == Ok(false))
    }
}

fn is_covered(newer: &[Snapshot], older: &Snapshot) -> bool {
    newer.iter().filter(|newer| newer.scope.covers(&older.scope)).any(|newer| {
        older.meta.databases.iter().all(|database| {
            database.retention_policies.iter().all(|policy| renames::overrides(newer, database, policy))
        })
    })
}

/// Returns whether a shard group has files in the snapshot, or may have had some that are missing from it.
pub(super) fn has_files(snapshot: &Snapshot, group: &ShardGroupInfo) -> bool {
    let is_empty = |shard: &StoredShard| shard.files.is_empty() && !shard.is_stale && !shard.has_lost_files;
    !group.shards.iter().all(|shard| snapshot.shard(shard.id).is_ok_and(is_empty))
}

/// Returns what each of the selected snapshots supplies: the requested data that no newer one covers.
pub(super) fn parts<'s>(
    snapshots: &'s [Snapshot],
    scope: &Scope,
    has_data: impl Fn(&Snapshot, &ShardGroupInfo) -> bool,
) -> Vec<Part<'s>> {
    let mut parts = Vec::new();
    for (at, snapshot) in snapshots.iter().enumerate() {
        for group in scope.groups(&snapshot.meta) {
            let (database, policy) = (&group.database.name, &group.policy.name);
            let newer = snapshots[..at]
                .iter()
                .filter(|newer| renames::overrides(newer, group.database, group.policy));
            // The points of a policy that was dropped later stay dropped, even if it was created again.
            let has_same_policy = |newer: &Snapshot| {
                newer.meta.retention_policy(database, policy).is_some_and(|it| it.id == group.policy.id)
            };
            if !has_data(snapshot, group.info) || !newer.clone().all(has_same_policy) {
                continue;
            }
            // A snapshot has whole shard groups, which may reach beyond its time range.
            let covered = newer.flat_map(|newer| {
                let groups = newer.meta.retention_policy(database, policy).into_iter();
                let groups = groups.flat_map(|policy| policy.groups_in(group.info.range()));
                groups.map(|group| group.range()).chain([newer.scope.time])
            });
            let uncovered = subtract(group.info.range().intersect(&scope.time), covered);
            parts.extend(uncovered.into_iter().map(|time| Part { snapshot, group, time }));
        }
    }
    parts
}
