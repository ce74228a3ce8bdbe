//! Gives the databases and retention policies of an older snapshot the names that they have in newer ones, so
//! that a restore can combine snapshots from before and after a rename. The repository is not changed.

use tidemark_meta::apply::apply;
use tidemark_meta::{ClusterMeta, Command, ContainerName, MetaError, RenamePlan};

use crate::Result;
use crate::repository::snapshot::Snapshot;

/// Applies the renames that `newer`, given newest first, show.
pub(super) fn follow(mut older: Snapshot, newer: &[Snapshot]) -> Result<Snapshot> {
    let (cluster_id, index) = (older.meta.cluster_id, older.meta.index);
    for newer in newer.iter().rev().filter(|newer| newer.meta.cluster_id == cluster_id) {
        follow_metadata(&mut older, &newer.meta)
            .map_err(|error| format!("failed to apply a later rename to snapshot {}: {error}", older.id))?;
    }
    older.meta.index = index;
    Ok(older)
}

fn follow_metadata(older: &mut Snapshot, newer: &ClusterMeta) -> std::result::Result<(), MetaError> {
    let pairs =
        older.meta.databases.iter().filter_map(|old| Some((old.clone(), newer.database_by_id(old.id)?)));
    let pairs = Vec::from_iter(pairs);
    let names = pairs.iter().map(|(old, new)| (&old.name, &new.name));
    rename_all(&mut older.meta, None, names.collect(), older.scope.database.as_mut())?;
    for (old, new) in &pairs {
        let names = old.retention_policies.iter().filter_map(|old| {
            Some((&old.name, &new.retention_policies.iter().find(|new| new.id == old.id)?.name))
        });
        let scope = older.scope.policy.as_mut().filter(|_| older.scope.database.is_some());
        rename_all(&mut older.meta, Some(&new.name), names.collect(), scope)?;
    }
    Ok(())
}

/// Renames the retention policies of `database`, or else databases, and updates the name in `scope`.
fn rename_all(
    meta: &mut ClusterMeta,
    database: Option<&str>,
    mut names: Vec<(&String, &String)>,
    scope: Option<&mut String>,
) -> std::result::Result<(), MetaError> {
    names.retain(|(old, new)| old != new);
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
        // As after a drop, an object is not restored if another one has taken its name.
        let name = (*new).clone();
        let drop = match database {
            None => Command::DropDatabase { name },
            Some(database) => Command::DropRetentionPolicy { database: database.to_owned(), name },
        };
        apply(meta, &drop)?;
        rename(meta, &temporary(at), new)?;
    }
    if let Some(scope) = scope
        && let Some((_, new)) = names.iter().find(|(old, _)| **old == *scope)
    {
        scope.clone_from(new);
    }
    Ok(())
}
