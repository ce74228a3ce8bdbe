//! A snapshot's scope in terms of ids, which unlike names are never changed or reused within a cluster.
//!
//! A snapshot lists only what is in its scope. The absence of an object therefore proves a drop only if the
//! scope would include the object under any name.

use std::collections::BTreeSet;

use tidemark_engine::data::{DatabaseId, RetentionPolicyId};

use super::scope::Scope;
use super::snapshot::Snapshot;

/// A field is `None` if the scope does not select by that kind of name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Coverage {
    database: Option<DatabaseId>,
    policies: Option<BTreeSet<RetentionPolicyId>>,
}

impl Coverage {
    pub(crate) fn new(snapshot: &Snapshot) -> Self {
        let (Scope { database, policy, .. }, meta) = (&snapshot.scope, &snapshot.meta);
        let policies = meta.databases.iter().flat_map(|it| &it.retention_policies).map(|it| it.id);
        Self {
            database: database.as_ref().map(|name| meta.database(name).map(|it| it.id).unwrap_or_default()),
            policies: policy.as_ref().map(|_| policies.collect()),
        }
    }

    /// Returns whether the snapshot has each object of an `older` one of its cluster, or proves its drop.
    pub(crate) fn includes(&self, older: &Self) -> bool {
        let has_policies = match (&self.policies, &older.policies) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(own), Some(older)) => own.is_superset(older),
        };
        has_policies && (self.database.is_none() || self.database == older.database)
    }
}
