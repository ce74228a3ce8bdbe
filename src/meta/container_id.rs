//! Identifies a database or a retention policy across renames.
//!
//! A name is valid only in the version of the metadata in which it was looked up. Work that spans several
//! versions resolves its names once, and then uses the ids, which are never reused.

use std::sync::Arc;

use tidemark_engine::data::{DatabaseId, RetentionPolicyId};

use crate::data::{ClusterMeta, DatabaseInfo, RetentionPolicyInfo};

/// The id of a database, or of one of its retention policies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ContainerId {
    pub database: DatabaseId,
    pub retention_policy: Option<RetentionPolicyId>,
}

impl ClusterMeta {
    /// Returns the id of the named policy, or only that of its database if the policy does not exist.
    pub fn container_id(&self, database: &str, policy: &str) -> Option<ContainerId> {
        let database = self.database(database)?;
        let retention_policy = database.retention_policy(policy).map(|policy| policy.id);
        Some(ContainerId { database: database.id, retention_policy })
    }

    /// Returns a retention policy with its database.
    pub fn policy_by_id(&self, id: RetentionPolicyId) -> Option<(&DatabaseInfo, &Arc<RetentionPolicyInfo>)> {
        self.databases.iter().find_map(|database| Some((&**database, database.policy_by_id(id)?)))
    }
}

impl DatabaseInfo {
    #[inline]
    pub fn policy_by_id(&self, id: RetentionPolicyId) -> Option<&Arc<RetentionPolicyInfo>> {
        self.retention_policies.iter().find(|policy| policy.id == id)
    }
}
