//! Refuses a restore into the source cluster if a rename has made its destination ambiguous.
//!
//! A restore writes only to the names in the backup, or to `-newdb` and `-newrp`. Ids are only a hint: an
//! object may have been renamed to keep it safe, and a disk rollback reuses ids. The check for a rename
//! ignores whether the old name is in use, so that a rerun gets the same answer.

use std::collections::BTreeMap;

use tidemark_meta::ClusterMeta;

use super::tasks::NewNames;
use crate::Result;
use crate::common::metadata::Schema;
use crate::repository::snapshot::Snapshot;

/// Fails if `target` has renamed a `selected` object, or replaced it with a renamed one, unless `names`
/// chooses the destination. `snapshots` are those to restore, newest first, and `later` is the metadata of
/// newer ones.
pub(super) fn check(
    snapshots: &[Snapshot],
    later: &[ClusterMeta],
    selected: &Schema,
    names: NewNames<'_>,
    target: &ClusterMeta,
) -> Result<()> {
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
    let was_promoted = |name: &str, dropped: u64, successor: u64| {
        let mut history = snapshots.iter().map(|it| &it.meta).chain(later);
        history.any(|it| it.cluster_id == target.cluster_id && had_other_name(it, name, dropped, successor))
    };
    for (name, (id, policies)) in databases {
        let Some(selected) = selected.databases.iter().find(|it| it.name == name) else { continue };
        let Some(current) = target.database_by_id(id) else {
            if names.database.is_none()
                && target.database(name).is_some_and(|it| was_promoted(name, id.0, it.id.0))
            {
                return Err(format!(
                    "another database seems to have been renamed to {name} after the backup; restore one \
                     -database at a time, and this one with -database {name} -newdb NAME"
                ));
            }
            continue;
        };
        if names.database.is_none() && current.name != name {
            return Err(format!(
                "database {name} seems to have been renamed to {0} after the backup; choose the target with \
                 -database {name} and either -newdb {name} or -newdb {0}",
                current.name
            ));
        }
        if names.policy.is_some() || names.database.is_some_and(|it| it != current.name) {
            continue;
        }
        for (policy, id) in policies {
            if !selected.policies.iter().any(|it| it.name == policy) {
                continue;
            }
            match current.retention_policies.iter().find(|it| it.id == id) {
                Some(renamed) if renamed.name != policy => {
                    return Err(format!(
                        "retention policy {name}.{policy} seems to have been renamed to {0} after the \
                         backup; choose the target with -database {name} -retention {policy} and either \
                         -newrp {policy} or -newrp {0}",
                        renamed.name
                    ));
                }
                None if current
                    .retention_policy(policy)
                    .is_some_and(|it| was_promoted(policy, id.0, it.id.0)) =>
                {
                    return Err(format!(
                        "another retention policy seems to have been renamed to {name}.{policy} after the \
                         backup; restore one -retention at a time, and this one with -database {name} \
                         -retention {policy} -newrp NAME"
                    ));
                }
                _ => {}
            }
        }
    }
    Ok(())
}

/// Returns whether `meta` shows that `successor`, which has taken `name` from `dropped`, once had another
/// name. Ids ascend, so this may be known even if it is outside the snapshot's scope.
fn had_other_name(meta: &ClusterMeta, name: &str, dropped: u64, successor: u64) -> bool {
    let mut objects = meta.databases.iter().flat_map(|database| {
        let policies = database.retention_policies.iter().map(|it| (it.id.0, it.name.as_str()));
        policies.chain([(database.id.0, database.name.as_str())])
    });
    objects.any(|(id, own)| match own == name {
        true => id == dropped && successor <= meta.last_id,
        false => id == successor,
    })
}

#[cfg(test)]
mod tests {
    use super::super::schema::collect;
    use super::{NewNames, check};
    use crate::repository::fixtures::{meta, snapshot};

    #[test]
    fn restore_after_a_rename_needs_an_explicit_target() {
        let mut snapshots = [snapshot("a.r a1.r2")];
        snapshots[0].meta.last_id = 4;
        let (schema, later) = (collect(&snapshots), [meta("a5.r6 t7.r8")]);
        for (target, database, policy, is_ok) in [
            ("b1.r2", None, None, false),
            ("b1.r2 a5.r6", None, None, false),
            ("b1.s2", Some("b"), None, false),
            ("b1.s2", Some("a"), None, true),
            ("a1.s2", None, Some("r"), true),
            ("a5.r6", None, None, true),
            ("a7.r8", None, None, false),
            ("a1.r9", None, None, true),
            ("a3.r4", None, None, false),
            ("a1.r3", None, None, false),
            ("a3.r4", Some("z"), None, true),
        ] {
            let checked = check(&snapshots, &later, &schema, NewNames { database, policy }, &meta(target));
            assert_eq!(checked.is_ok(), is_ok, "{target}");
        }
    }
}
