//! Gives the databases and retention policies of an older snapshot the names that they have in newer ones, so
//! that a restore can combine snapshots from before and after a rename. The repository is not changed.

use tidemark_meta::apply::apply;
use tidemark_meta::{
    ClusterMeta, Command, ContainerName, DatabaseInfo, MetaError, RenamePlan, RetentionPolicyInfo,
};

use crate::Result;
use crate::repository::snapshot::Snapshot;

/// Applies the renames that `newer`, given newest first, show.
pub(super) fn follow(mut older: Snapshot, newer: &[Snapshot]) -> Result<Snapshot> {
    let index = older.meta.index;
    let newer = Vec::from_iter(newer.iter().flat_map(|newer| &newer.meta.databases).map(|it| &**it));
    follow_databases(&mut older, &newer)
        .map_err(|error| format!("failed to apply a later rename to snapshot {}: {error}", older.id))?;
    older.meta.index = index;
    Ok(older)
}

/// Returns whether `newer` takes precedence for a policy of an older snapshot: it has the policy, proves its
/// drop, or has another object under its name.
pub(super) fn overrides(newer: &Snapshot, database: &DatabaseInfo, policy: &RetentionPolicyInfo) -> bool {
    match newer.meta.database(&database.name) {
        Some(it) => {
            it.id != database.id
                || newer.scope.policy.is_none()
                || it.retention_policy(&policy.name).is_some()
        }
        None => newer.scope.database.is_none(),
    }
}

/// Returns whether `older` is limited to an object whose name belongs to another one in a `newer` snapshot.
pub(super) fn is_displaced(older: &Snapshot, newer: &[Snapshot]) -> bool {
    let Some(name) = &older.scope.database else { return false };
    let Some(own) = older.meta.database(name) else { return true };
    let policy_id = |it: &DatabaseInfo| it.retention_policy(older.scope.policy.as_ref()?).map(|it| it.id);
    let databases = || newer.iter().filter_map(|it| it.meta.database(name)).map(|it| &**it);
    databases().next().is_some_and(|it| it.id != own.id)
        || databases().find_map(policy_id).is_some_and(|id| Some(id) != policy_id(own))
}

/// The id and the name of a database or a retention policy.
type NamedId<'a> = (u64, &'a String);

fn policy_names(database: &DatabaseInfo) -> Vec<NamedId<'_>> {
    database.retention_policies.iter().map(|it| (it.id.0, &it.name)).collect()
}

/// Applies all renames at once, because each half of a swap may be in another snapshot.
fn follow_databases(older: &mut Snapshot, newer: &[&DatabaseInfo]) -> std::result::Result<(), MetaError> {
    let databases = older.meta.databases.clone();
    let old = Vec::from_iter(databases.iter().map(|it| (it.id.0, &it.name)));
    let new = Vec::from_iter(newer.iter().map(|it| (it.id.0, &it.name)));
    rename_all(&mut older.meta, None, &old, &new, older.scope.database.as_mut())?;
    let renamed = older.meta.databases.clone();
    for database in &renamed {
        let new =
            Vec::from_iter(newer.iter().copied().filter(|it| it.id == database.id).flat_map(policy_names));
        let scope = older.scope.policy.as_mut().filter(|_| older.scope.database.is_some());
        rename_all(&mut older.meta, Some(&database.name), &policy_names(database), &new, scope)?;
    }
    Ok(())
}

/// Renames the retention policies of `database`, or else databases, and updates the name in `scope`. The
/// first entry in `newer` with an id or a name takes precedence.
fn rename_all(
    meta: &mut ClusterMeta,
    database: Option<&str>,
    older: &[NamedId<'_>],
    newer: &[NamedId<'_>],
    scope: Option<&mut String>,
) -> std::result::Result<(), MetaError> {
    // As after a drop, an object is not restored if another one has taken its name.
    let drop_command = |name: &str| match database {
        None => Command::DropDatabase { name: name.to_owned() },
        Some(database) => {
            Command::DropRetentionPolicy { database: database.to_owned(), name: name.to_owned() }
        }
    };
    let mut names: Vec<(&String, &String)> = Vec::new();
    for &(id, old) in older {
        let Some(&(_, new)) = newer.iter().find(|it| it.0 == id).filter(|it| it.1 != old) else { continue };
        if newer.iter().find(|it| it.1 == new).is_some_and(|it| it.0 == id) {
            names.push((old, new));
        } else {
            apply(meta, &drop_command(old))?;
        }
    }
    let rename = |meta: &mut ClusterMeta, old: &str, new: &str| {
        let retention_policy = database.map(|_| old.to_owned());
        let from = ContainerName { database: database.unwrap_or(old).to_owned(), retention_policy };
        apply(meta, &Command::Rename { plan: RenamePlan::new(meta, from, new)? })
    };
    // Temporary names let two objects swap theirs.
    let temporary = |at: usize| format!("being renamed {at}");
    for (at, (old, _)) in names.iter().enumerate() {
        rename(meta, old, &temporary(at))?;
    }
    for (at, (_, new)) in names.iter().enumerate() {
        apply(meta, &drop_command(new))?;
        rename(meta, &temporary(at), new)?;
    }
    if let Some(scope) = scope
        && let Some((_, new)) = names.iter().find(|(old, _)| **old == *scope)
    {
        scope.clone_from(new);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{follow, is_displaced, overrides};
    use crate::repository::fixtures::{meta, snapshot};

    #[test]
    fn renames_from_several_snapshots_apply_together() {
        for (older, newer, expected) in [
            ("*.* a1 b2", ["a.* a2", "b.* b1"], "b1 a2"),
            ("*.* a1.r2.s3", ["a.r a1.r3", "a.s a1.s2"], "a1.s2.r3"),
            ("*.* a1 b2", ["b.* b2", "b.* b1"], "b2"),
        ] {
            let followed = follow(snapshot(older), &newer.map(snapshot)).unwrap();
            assert_eq!(followed.meta.databases, meta(expected).databases);
        }
    }

    #[test]
    fn older_policy_yields_only_to_a_drop_or_a_reused_name() {
        let older = snapshot("a.r a1.r2");
        let database = &older.meta.databases[0];
        for (newer, expected) in [
            ("*.r a1 b3.r4", (false, false)),
            ("a.* a1", (true, false)),
            ("a.r a1.r2", (true, false)),
            ("a.r a1.r3", (true, true)),
            ("a.s a3.s4", (true, true)),
        ] {
            let is_overridden = overrides(&snapshot(newer), database, &database.retention_policies[0]);
            assert_eq!((is_overridden, is_displaced(&older, &[snapshot(newer)])), expected, "{newer}");
        }
    }
}
