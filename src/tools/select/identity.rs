//! Tells the object that `-database` or `-retention` names from others that once had its name.
//!
//! A name stands for the object that has it in the newest snapshot with that name. An earlier object with the
//! name is its predecessor, as after a drop, unless either of them is known to have had another name.

use std::collections::HashSet;

use tidemark_meta::ClusterMeta;

use crate::repository::scope::Scope;

/// The id of each object that was seen under another name than the requested one.
#[derive(Default)]
pub(super) struct OtherNames(HashSet<u64>);

impl OtherNames {
    /// Records the names in a snapshot, before later renames are applied to it.
    pub(super) fn record(&mut self, scope: &Scope, meta: &ClusterMeta) {
        for database in &meta.databases {
            if !scope.has_database(&database.name) {
                self.0.insert(database.id.0);
            }
            let policies = database.retention_policies.iter();
            let others = policies.filter(|it| scope.policy.as_ref().is_some_and(|name| *name != it.name));
            self.0.extend(others.map(|it| it.id.0));
        }
    }

    /// Returns whether `scope` names an object in `older` that is neither the one in `newest` nor its
    /// predecessor. Call it for each snapshot, newest first.
    pub(super) fn is_unrelated(&mut self, scope: &Scope, newest: &ClusterMeta, older: &ClusterMeta) -> bool {
        let Some(name) = &scope.database else { return false };
        let ids = |meta: &ClusterMeta| {
            let policy = scope.policy.as_ref().and_then(|policy| meta.retention_policy(name, policy));
            [meta.database(name).map(|it| it.id.0), policy.map(|it| it.id.0)]
        };
        let mut pairs = ids(newest).into_iter().zip(ids(older)).filter_map(|(own, other)| own.zip(other));
        let Some((own, other)) = pairs.find(|(own, other)| own != other) else { return false };
        // Ids ascend, so it existed while the other one had the name.
        if own <= older.last_id {
            self.0.insert(own);
        }
        self.0.contains(&own) || self.0.contains(&other)
    }
}

#[cfg(test)]
mod tests {
    use super::OtherNames;
    use crate::repository::fixtures::{meta, snapshot};

    #[test]
    fn only_a_dropped_object_is_a_predecessor() {
        for (newest, between, last_id, expected) in [
            ("a.* a3", "", 2, false),
            ("a.* a3", "", 3, true),
            ("a.* a3", "b3", 2, true),
            ("a.* a3", "b1", 2, true),
            ("a.* a1", "b1", 2, false),
            ("a.r a1.r3", "b1.r3", 2, false),
            ("a.r a1.r3", "a1.s3", 2, true),
        ] {
            let (newest, mut older, mut names) = (snapshot(newest), meta("a1.r2"), OtherNames::default());
            older.last_id = last_id;
            names.record(&newest.scope, &meta(between));
            assert_eq!(names.is_unrelated(&newest.scope, &newest.meta, &older), expected, "{between}");
        }
    }
}
