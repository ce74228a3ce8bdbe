//! Points out requested data that only older snapshots have, and that a restore leaves out.
//!
//! The newest snapshot may be from after the accident. It still has some of the requested points if, for
//! example, Telegraf has created the database again, or a new cluster has taken its first backup.

use std::collections::BTreeSet;

use tidemark_meta::ShardGroupInfo;

use super::select::{Request, has_files};
use crate::common::metadata::expiry::MONITOR_DATABASE;
use crate::common::units::now_ns;
use crate::repository::scope::Group;
use crate::repository::snapshot::Snapshot;

/// Returns a note for each of the `older` snapshots, given newest first, that is the newest with such data of
/// a retention policy.
pub(super) fn notes(
    selected: &[Snapshot],
    older: impl Iterator<Item = Snapshot>,
    request: &Request,
) -> Vec<String> {
    let (mut notes, mut reported) = (Vec::new(), BTreeSet::new());
    for other in older {
        let groups =
            request.scope.groups(&other.meta).filter(|group| group.database.name != MONITOR_DATABASE);
        let lost =
            groups.filter(|group| has_files(&other, group.info) && !is_restored(*group, &other, selected));
        let names = lost.map(|group| format!("{}.{}", group.database.name, group.policy.name));
        let names: Vec<String> = names.filter(|name| reported.insert(name.clone())).collect();
        if !names.is_empty() {
            notes.push(format!(
                "{} has points of {} that were dropped or lost later; to restore them, add -snapshot {}",
                other.describe(),
                names.join(", "),
                other.id
            ));
        } else if selected.iter().all(|used| used.time < other.time) {
            // The previous release can update its own backup after snapshots were added.
            notes.push(format!(
                "{} may be newer; to restore it, add -snapshot {}",
                other.describe(),
                other.id
            ));
        }
    }
    notes
}

/// Returns whether a selected snapshot has a later state of the shard group, or the group has expired.
fn is_restored(group: Group<'_>, source: &Snapshot, selected: &[Snapshot]) -> bool {
    let (database, policy) = (&group.database.name, &group.policy.name);
    // `DROP SHARD` replaces a shard with an empty one.
    let ids = |info: &ShardGroupInfo| Vec::from_iter(info.shards.iter().map(|shard| shard.id));
    for used in selected.iter().filter(|used| used.scope.has_policy(database, policy)) {
        let is_same = |id| used.meta.cluster_id == source.meta.cluster_id && id == group.policy.id;
        let Some(later) = used.meta.retention_policy(database, policy).filter(|it| is_same(it.id)) else {
            return false;
        };
        let mut groups = later.groups_in(group.info.range());
        if group.info.end < later.retention_cutoff(now_ns())
            || groups.any(|info| ids(info) == ids(group.info) && has_files(used, info))
        {
            return true;
        }
    }
    false
}
