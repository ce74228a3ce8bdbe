//! Detects the rename of a database or retention policy that a restore or import addresses by name.

use std::collections::BTreeSet;

use tidemark_engine::binary_struct;
use tidemark_meta::ClusterMeta;

use super::metadata::Schema;
use crate::{Error, Result};

/// The ids of databases and retention policies, which share one sequence, with their earlier names.
#[derive(Clone, Default)]
pub(crate) struct PinnedNames {
    cluster_id: u64,
    names: Vec<(u64, String)>,
    /// The names of each pinned database and of its pinned policies. A database may have several entries.
    databases: Vec<(String, Vec<String>)>,
}

binary_struct!(PinnedNames { cluster_id, names, databases });

impl PinnedNames {
    /// Pins the objects of `schema` that `target` has.
    pub(crate) fn new(schema: &Schema, target: &ClusterMeta) -> Self {
        let (mut names, mut databases) = (Vec::new(), Vec::new());
        for database in &schema.databases {
            let Some(info) = target.database(&database.name) else { continue };
            let policies = database.policies.iter().filter_map(|it| info.retention_policy(&it.name));
            names.push((info.id.0, info.name.clone()));
            databases.push((info.name.clone(), policies.clone().map(|it| it.name.clone()).collect()));
            names.extend(policies.map(|it| (it.id.0, it.name.clone())));
        }
        Self { cluster_id: target.cluster_id, names, databases }
    }

    /// Adds the names that were pinned earlier in the same cluster.
    pub(crate) fn merge(&mut self, earlier: Self) {
        if earlier.cluster_id == self.cluster_id {
            self.names.extend(earlier.names);
            self.names.sort();
            self.names.dedup();
            self.databases.extend(earlier.databases);
            self.databases.sort();
            self.databases.dedup();
        }
    }

    /// Like [`check`](Self::check), for the objects whose pinned or current name is in `schema`.
    pub(crate) fn check_names_in(&self, schema: &Schema, target: &ClusterMeta) -> Result<()> {
        let (pinned, mut ids) = (BTreeSet::from_iter(self.names.iter().cloned()), BTreeSet::new());
        let is_named =
            |id: u64, current: &str, name: &str| current == name || pinned.contains(&(id, name.to_owned()));
        for info in &target.databases {
            for database in schema.databases.iter().filter(|it| is_named(info.id.0, &info.name, &it.name)) {
                ids.insert(info.id.0);
                for policy in &info.retention_policies {
                    if database.policies.iter().any(|it| is_named(policy.id.0, &policy.name, &it.name)) {
                        ids.insert(policy.id.0);
                    }
                }
            }
        }
        let names = pinned.into_iter().filter(|(id, _)| ids.contains(id)).collect();
        Self { cluster_id: self.cluster_id, names, databases: Vec::new() }.check(target)
    }

    /// Returns whether `database`, or its `policy` if one is given, was pinned.
    pub(crate) fn contains(&self, database: &str, policy: Option<&str>) -> bool {
        self.databases.iter().any(|(name, policies)| {
            name == database && policy.is_none_or(|policy| policies.iter().any(|it| it == policy))
        })
    }

    /// Fails if a pinned object has another name in `target`. A dropped object is not an error.
    pub(crate) fn check(&self, target: &ClusterMeta) -> Result<()> {
        let check = |kind: &str, id: u64, new: &str| {
            self.names.iter().find(|it| it.0 == id && it.1 != new).map_or(Ok(()), |(_, old)| {
                Err(Error::from(format!(
                    "{kind}{old} was renamed to {new} during the restore or import; rename it back and run \
                     the same command again"
                )))
            })
        };
        for database in target.databases.iter().filter(|_| target.cluster_id == self.cluster_id) {
            check("database ", database.id.0, &database.name)?;
            let kind = format!("retention policy {}.", database.name);
            database.retention_policies.iter().try_for_each(|it| check(&kind, it.id.0, &it.name))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::metadata::{Database, Policy};
    use crate::repository::fixtures::meta;

    #[test]
    fn import_does_not_resume_after_its_target_is_renamed() {
        let policies = vec![Policy { name: "r".into(), ..Policy::default() }];
        let databases = vec![Database { name: "a".into(), policies, ..Database::default() }];
        let schema = Schema { databases, ..Schema::default() };
        let pinned = PinnedNames::new(&schema, &meta("a1.r2 b3"));
        let check = |target: &str| pinned.check_names_in(&schema, &meta(target));
        assert!(check("b1.r2 a3").unwrap_err().message().starts_with("database a was renamed to b"));
        assert!(
            check("a1.s2.r4").unwrap_err().message().starts_with("retention policy a.r was renamed to s")
        );
        assert_eq!(check("a1.r2 c3"), Ok(()));
        assert_eq!(check("a4.r5"), Ok(()));
        assert_eq!(pinned.check_names_in(&schema, &ClusterMeta { cluster_id: 2, ..meta("b1") }), Ok(()));
    }
}
