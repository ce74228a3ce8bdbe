//! Refuses a restore into the source cluster if a rename has made its destination ambiguous.
//!
//! A restore writes only to the names in the backup, or to `-newdb` and `-newrp`. Ids are only a hint: an
//! object may have been renamed to keep it safe, and a disk rollback reuses ids. The check for a rename
//! ignores whether the old name is in use, so that a rerun gets the same answer.

use std::collections::BTreeMap;

use tidemark_meta::ClusterMeta;

use super::tasks::NewNames;
use crate::Result;
use crate::common::metadata::{Database, Schema};
use crate::repository::snapshot::Snapshot;
use crate::select::combine;

/// The name of a database, and of one of its retention policies if that is the object.
type Name = (String, Option<String>);

/// What a backup shows about the identity of the target's objects. It is empty for another cluster's backup.
#[derive(Default)]
pub(crate) struct Identities {
    /// The id of each object, by its name in the backup.
    pub ids: BTreeMap<Name, u64>,
    /// The metadata of the selected snapshots and of newer ones.
    history: Vec<ClusterMeta>,
}

impl Identities {
    /// `snapshots` are those to restore, newest first, and `later` is the metadata of newer ones.
    pub(super) fn new(snapshots: &[Snapshot], later: impl IntoIterator<Item = ClusterMeta>) -> Self {
        let mut ids = BTreeMap::new();
        for database in &combine::objects(snapshots).databases {
            ids.insert((database.name.clone(), None), database.id.0);
            for policy in &database.retention_policies {
                ids.insert((database.name.clone(), Some(policy.name.clone())), policy.id.0);
            }
        }
        Self { ids, history: snapshots.iter().map(|it| it.meta.clone()).chain(later).collect() }
    }

    /// Fails if `target` has renamed a `selected` object, or replaced it with a renamed one, unless `names`
    /// chooses the destination.
    pub(crate) fn check(&self, selected: &Schema, names: NewNames<'_>, target: &ClusterMeta) -> Result<()> {
        for Database { name, policies, .. } in &selected.databases {
            let id = self.ids.get(&(name.clone(), None));
            let Some(current) = target.databases.iter().find(|it| Some(&it.id.0) == id) else {
                if names.database.is_none()
                    && target.database(name).is_some_and(|it| self.was_promoted(name, id, it.id.0))
                {
                    return Err(format!(
                        "another database seems to have been renamed to {name} after the backup; restore one \
                         -database at a time, and this one with -database {name} -newdb NAME"
                    )
                    .into());
                }
                continue;
            };
            if names.database.is_none() && current.name != *name {
                return Err(format!(
                    "database {name} seems to have been renamed to {0} after the backup; choose the target \
                     with -database {name} and either -newdb {name} or -newdb {0}",
                    current.name
                )
                .into());
            }
            if names.policy.is_some() || names.database.is_some_and(|it| it != current.name) {
                continue;
            }
            for policy in policies.iter().map(|it| &it.name) {
                let id = self.ids.get(&(name.clone(), Some(policy.clone())));
                let successor = current.retention_policy(policy);
                match current.retention_policies.iter().find(|it| Some(&it.id.0) == id) {
                    Some(renamed) if renamed.name != *policy => {
                        return Err(format!(
                            "retention policy {name}.{policy} seems to have been renamed to {0} after the \
                             backup; choose the target with -database {name} -retention {policy} and either \
                             -newrp {policy} or -newrp {0}",
                            renamed.name
                        )
                        .into());
                    }
                    None if successor.is_some_and(|it| self.was_promoted(policy, id, it.id.0)) => {
                        return Err(format!(
                            "another retention policy seems to have been renamed to {name}.{policy} after \
                             the backup; restore one -retention at a time, and this one with -database \
                             {name} -retention {policy} -newrp NAME"
                        )
                        .into());
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Returns whether `successor`, which has taken `name` from `dropped`, once had another name.
    fn was_promoted(&self, name: &str, dropped: Option<&u64>, successor: u64) -> bool {
        self.ids.values().any(|id| *id == successor)
            || dropped
                .is_some_and(|id| self.history.iter().any(|it| had_other_name(it, name, *id, successor)))
    }
}

/// Ids ascend, so `meta` may show this even if `successor` is outside its snapshot's scope.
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
    use super::{Identities, NewNames};
    use crate::repository::fixtures::{meta, snapshot};

    #[test]
    fn restore_after_a_rename_needs_an_explicit_target() {
        let mut snapshots = [snapshot("a.r a1.r2")];
        snapshots[0].meta.last_id = 4;
        let schema = collect(&snapshots);
        let identities = Identities::new(&snapshots, [meta("a5.r6 t7.r8")]);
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
            let checked = identities.check(&schema, NewNames { database, policy }, &meta(target));
            assert_eq!(checked.is_ok(), is_ok, "{target}");
        }
    }
}
