//! Keeps a restore from mixing the points of a renamed database or retention policy into the one that has
//! taken its name. An object that was dropped and created again is a valid target.

use tidemark_meta::ClusterMeta;

use super::plan::NewNames;
use super::renames::overrides;
use crate::Result;
use crate::repository::scope::Scope;
use crate::repository::snapshot::Snapshot;

/// Fails if `target` has an object of `source` under a new name and another object under the old one, unless
/// `names` chooses the destination. Ignores the objects for which a `newer` snapshot takes precedence.
pub(super) fn check(
    source: &Snapshot,
    newer: &[Snapshot],
    scope: &Scope,
    names: NewNames<'_>,
    target: &ClusterMeta,
) -> Result<()> {
    for (database, policy) in scope.policies(&source.meta) {
        if source.meta.cluster_id != target.cluster_id
            || newer.iter().any(|it| overrides(it, database, policy))
        {
            continue;
        }
        let Some(current) = target.database_by_id(database.id) else { continue };
        let Some(destination) = target.database(names.database.unwrap_or(&database.name)) else { continue };
        if names.database.is_none() && destination.id != current.id {
            return Err(format!(
                "database {0} was renamed to {1} after the backup, and another one has its name; choose the \
                 target with -database {0} and either -newdb {1} or -newdb {0}",
                database.name, current.name
            ));
        }
        if names.policy.is_none()
            && let Some(renamed) = destination.retention_policies.iter().find(|it| it.id == policy.id)
            && destination.retention_policy(&policy.name).is_some_and(|it| it.id != policy.id)
        {
            return Err(format!(
                "retention policy {0}.{1} was renamed to {2} after the backup, and another one has its \
                 name; choose the target with -database {0} -retention {1} and either -newrp {2} or \
                 -newrp {1}",
                database.name, policy.name, renamed.name
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{NewNames, Scope, check};
    use crate::repository::fixtures::{meta, snapshot};

    #[test]
    fn restore_into_a_reused_name_needs_an_explicit_target() {
        for (target, database, policy, is_ok) in [
            ("b1.r2 a3.r4", None, None, false),
            ("b1.r2 a3.r4", Some("a"), None, true),
            ("b1.s2.r3", Some("b"), None, false),
            ("a1.s2.r3", None, Some("s"), true),
            ("b1.r2", None, None, true),
            ("a3.r4", None, None, true),
        ] {
            let checked =
                check(&snapshot("*.* a1.r2"), &[], &Scope::ALL, NewNames { database, policy }, &meta(target));
            assert_eq!(checked.is_ok(), is_ok, "{target}");
        }
    }
}
