//! Decides which database and retention policy of the target receive each restored one.
//!
//! `-newdb` and `-newrp` take precedence. Otherwise, in the source cluster, an object is restored into itself
//! under its current name. A dropped one goes by name, unless another object was renamed to that name.

use std::collections::BTreeMap;

use tidemark_meta::ClusterMeta;

use super::plan::NewNames;
use crate::Result;
use crate::common::metadata::{Renames, Schema};
use crate::repository::snapshot::Snapshot;

/// Returns the renames that `target` has made since the `snapshots`, which are given newest first, and a note
/// for each that redirects a `selected` object. Fails if a renamed object has replaced a selected one.
pub(super) fn resolve(
    snapshots: &[Snapshot],
    selected: &Schema,
    names: NewNames<'_>,
    target: &ClusterMeta,
) -> Result<(Renames, Vec<String>)> {
    let mut databases = BTreeMap::new();
    for snapshot in snapshots.iter().filter(|it| it.meta.cluster_id == target.cluster_id) {
        for database in &snapshot.meta.databases {
            let (id, policies) =
                databases.entry(database.name.as_str()).or_insert((database.id, BTreeMap::new()));
            for policy in database.retention_policies.iter().filter(|_| *id == database.id) {
                policies.entry(policy.name.as_str()).or_insert(policy.id);
            }
        }
    }
    let (mut renames, mut notes) = (Renames::default(), Vec::new());
    for (name, (id, policies)) in databases {
        let selected = selected.databases.iter().find(|it| it.name == name);
        let is_followed = selected.is_some() && names.database.is_none();
        let Some(current) = target.database_by_id(id) else {
            if is_followed && target.database(name).is_some_and(|it| was_promoted(snapshots, id.0, it.id.0)) {
                return Err(format!(
                    "database {name} was dropped after the backup, and another one was renamed to {name}; \
                     restore one -database at a time, and the dropped one with -database {name} -newdb NAME"
                ));
            }
            continue;
        };
        if current.name != name {
            renames.databases.insert(name.to_owned(), current.name.clone());
            notes.extend(is_followed.then(|| note(&format!("database {name}"), &current.name)));
        }
        // A copy has the policies of the backup.
        if selected.is_some() && names.database.is_some_and(|it| it != current.name) {
            continue;
        }
        for (policy, id) in policies {
            let is_followed = names.policy.is_none()
                && selected.is_some_and(|database| database.policies.iter().any(|it| it.name == policy));
            let is_replaced =
                current.retention_policy(policy).is_some_and(|it| was_promoted(snapshots, id.0, it.id.0));
            let subject = format!("retention policy {name}.{policy}");
            match current.retention_policies.iter().find(|it| it.id == id) {
                Some(renamed) if renamed.name != policy => {
                    renames.policies.insert((name.to_owned(), policy.to_owned()), renamed.name.clone());
                    notes.extend(is_followed.then(|| note(&subject, &renamed.name)));
                }
                None if is_followed && is_replaced => {
                    return Err(format!(
                        "{subject} was dropped after the backup, and another one was renamed to {policy}; \
                         restore one -retention at a time, and the dropped one with -database {name} \
                         -retention {policy} -newrp NAME"
                    ));
                }
                _ => {}
            }
        }
    }
    Ok((renames, notes))
}

fn note(subject: &str, new: &str) -> String {
    format!("{subject} was renamed to {new} after the backup; restoring into {new}")
}

/// Returns whether the snapshots show that `successor`, which has the name of `dropped` now, once had
/// another. Ids ascend, so this may be known even if it is outside their scopes.
fn was_promoted(snapshots: &[Snapshot], dropped: u64, successor: u64) -> bool {
    let has = |meta: &ClusterMeta, id: u64| {
        meta.databases.iter().any(|it| it.id.0 == id || it.retention_policies.iter().any(|it| it.id.0 == id))
    };
    snapshots
        .iter()
        .any(|it| has(&it.meta, successor) || has(&it.meta, dropped) && successor <= it.meta.last_id)
}

#[cfg(test)]
mod tests {
    use super::super::schema::collect;
    use super::{NewNames, resolve};
    use crate::repository::fixtures::{meta, snapshot};

    #[test]
    fn restore_follows_ids_and_spares_a_promoted_object() {
        let mut snapshots = [snapshot("a.r a1.r2")];
        snapshots[0].meta.last_id = 4;
        for (target, database, policy, expected) in [
            ("b1.s2.r5 a6.r7", None, None, Some("b.s")),
            ("b1.s2", Some("b"), None, Some("b.s")),
            ("b1.s2", Some("a"), None, Some("a.r")),
            ("b1.s2", None, Some("t"), Some("b.t")),
            ("a5.r6", None, None, Some("a.r")),
            ("a1.r5", None, None, Some("a.r")),
            ("a3.r4", None, None, None),
            ("a1.r3", None, None, None),
            ("a3.r4", Some("z"), None, Some("z.r")),
        ] {
            let mut schema = collect(&snapshots);
            let resolved = resolve(&snapshots, &schema, NewNames { database, policy }, &meta(target));
            let found = resolved.ok().map(|(renames, _)| {
                renames.apply(&mut schema);
                schema.rename(database, policy);
                format!("{}.{}", schema.databases[0].name, schema.databases[0].policies[0].name)
            });
            assert_eq!(found.as_deref(), expected, "{target}");
        }
    }
}
