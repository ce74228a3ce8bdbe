//! Points out requested data that only older snapshots have, and that a restore leaves out.
//!
//! The newest snapshot may be from after the accident. It still has some of the requested points if, for
//! example, Telegraf has created the database again. All snapshots are from one cluster.

use std::collections::{BTreeMap, BTreeSet};

use tidemark_engine::data::ShardId;
use tidemark_meta::ShardGroupInfo;

use super::snapshots::{Request, has_files};
use crate::common::metadata::expiry::MONITOR_DATABASE;
use crate::repository::scope::{Group, Scope, policies};
use crate::repository::snapshot::Snapshot;

/// Returns a note for each of the `older` snapshots, given newest first, that is the newest with such data of
/// a retention policy.
pub(super) fn notes(
    selected: &[Snapshot],
    older: impl Iterator<Item = Snapshot>,
    request: &Request,
) -> Vec<String> {
    let (mut notes, mut reported) = (Vec::new(), BTreeSet::new());
    let mut lost_shards: BTreeSet<_> = selected.iter().flat_map(shards_with_lost_files).collect();
    let any_name = Scope { time: request.scope.time, ..Scope::ALL };
    let mut later_loss = selected.first().and_then(Snapshot::latest_loss).cloned();
    for other in older {
        if request.scope.groups(&other.meta).next().is_some()
            && let Some(loss) = std::mem::replace(&mut later_loss, other.latest_loss().cloned())
            && other.latest_loss() != Some(&loss)
        {
            let (id, cause) = (&other.id, loss.cause);
            notes.push(format!(
                "a possible loss ({cause}) follows snapshot {id}; to restore that one, add -snapshot {id}"
            ));
        }
        let mut names = Vec::new();
        for group in any_name.groups(&other.meta).filter(|it| it.database.name != MONITOR_DATABASE) {
            let (database, policy) = later_names(group, selected);
            if !request.scope.has_policy(database, policy)
                && !request.scope.has_policy(&group.database.name, &group.policy.name)
            {
                continue;
            }
            let has_points = |id: &ShardId| {
                other.shard(*id).is_ok_and(|shard| !shard.files.is_empty() && !shard.has_lost_files)
            };
            let shards: Vec<_> = group.info.shards.iter().map(|shard| shard.id).filter(has_points).collect();
            let is_lost = shards.iter().any(|id| lost_shards.contains(id));
            let (own, later) =
                (format!("{}.{}", group.database.name, group.policy.name), format!("{database}.{policy}"));
            let name = if own == later { own } else { format!("{later} (select it there as {own})") };
            if (is_lost || !shards.is_empty() && !is_restored(group, selected))
                && reported.insert((later, is_lost))
                && !names.contains(&name)
            {
                names.push(name);
            }
        }
        lost_shards.extend(shards_with_lost_files(&other));
        if !names.is_empty() {
            notes.push(format!(
                "{} has points of {} that were dropped or lost later; to restore them, add -snapshot {}",
                other.describe(),
                names.join(", "),
                other.id
            ));
        } else if selected.iter().all(|used| used.time < other.time) {
            // The previous release can update its own backup after snapshots were added.
            let id = &other.id;
            notes.push(format!("{} may be newer; to restore it, add -snapshot {id}", other.describe()));
        }
    }
    notes
}

/// Returns a note for each retention policy that a rename has moved out of `scope`. Snapshots are given
/// newest first.
pub(super) fn renamed(snapshots: impl Iterator<Item = Snapshot>, scope: &Scope) -> Vec<String> {
    if scope.database.is_none() && scope.policy.is_none() {
        return Vec::new();
    }
    // Each policy's newest name, if that is outside the scope and has not been reported.
    let (mut notes, mut newest) = (Vec::new(), BTreeMap::new());
    for snapshot in snapshots {
        for (database, policy) in policies(&snapshot.meta) {
            let is_requested = scope.has_policy(&database.name, &policy.name);
            let name = || format!("{}.{} in snapshot {}", database.name, policy.name, snapshot.id);
            let later = newest.entry(policy.id).or_insert_with(|| (!is_requested).then(name));
            if is_requested && let Some(later) = later.take() {
                notes.push(format!("{} is named {later}; select that name for its newest data", name()));
            }
        }
    }
    notes
}

/// Returns the names that the group's database and retention policy have in the selected snapshots.
fn later_names<'a>(group: Group<'a>, selected: &'a [Snapshot]) -> (&'a str, &'a str) {
    let mut databases = selected.iter().filter_map(|used| used.meta.database_by_id(group.database.id));
    let policy = databases.clone().flat_map(|it| &it.retention_policies).find(|it| it.id == group.policy.id);
    let database = databases.next().map_or(group.database.name.as_str(), |it| it.name.as_str());
    (database, policy.map_or(group.policy.name.as_str(), |it| it.name.as_str()))
}

/// Returns each shard of which the server had lost files.
fn shards_with_lost_files(snapshot: &Snapshot) -> impl Iterator<Item = ShardId> {
    let shards = snapshot.shards.iter().filter(|(_, it)| it.as_ref().is_ok_and(|shard| shard.has_lost_files));
    shards.map(|(id, _)| *id)
}

/// Returns whether a selected snapshot has a later state of the shard group, or is from after it expired.
fn is_restored(group: Group<'_>, selected: &[Snapshot]) -> bool {
    let (database, policy) = later_names(group, selected);
    // `DROP SHARD` replaces a shard with an empty one.
    let ids = |info: &ShardGroupInfo| Vec::from_iter(info.shards.iter().map(|shard| shard.id));
    for used in selected.iter().filter(|used| used.scope.has_policy(database, policy)) {
        let Some(later) = used.meta.retention_policy(database, policy).filter(|it| it.id == group.policy.id)
        else {
            return false;
        };
        let mut groups = later.groups_in(group.info.range());
        if group.info.end < later.retention_cutoff(used.time)
            || groups.any(|info| ids(info) == ids(group.info) && has_files(used, info))
        {
            return true;
        }
    }
    false
}
