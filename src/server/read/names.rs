//! Binds the names of a statement's databases and retention policies to ids.
//!
//! A statement resolves all names in one version of the metadata, the one in which it is authorized, so a
//! rename does not affect it. Shards are looked up by id in the current metadata, because they move.

use std::sync::Arc;

use tidemark_engine::{Error, Result};
use tidemark_meta::{ClusterMeta, RetentionPolicyInfo};
use tidemark_query::source::PolicyName;

use super::FanOut;

impl FanOut {
    /// Gives all names the meaning that they have now.
    pub(crate) fn bind_names(&mut self) {
        self.names = Some(self.cores.view().current());
    }

    /// Returns the metadata in which names are resolved.
    pub(crate) fn names(&self) -> Arc<ClusterMeta> {
        self.names.clone().unwrap_or_else(|| self.cores.view().current())
    }

    /// Returns the current state of the policy that `name` is bound to, if any. Fails if it was dropped.
    pub(super) fn bound_policy(&self, name: &PolicyName) -> Result<Option<Arc<RetentionPolicyInfo>>> {
        let (names, current) = (self.names(), self.cores.view().current());
        let PolicyName { database, retention_policy } = name;
        let Some(bound) = names.retention_policy(database, retention_policy) else { return Ok(None) };
        match current.policy_by_id(bound.id) {
            Some((_, policy)) => Ok(Some(Arc::clone(policy))),
            None => {
                Err(Error::Invalid(format!("{database}.{retention_policy} was dropped during the statement")))
            }
        }
    }

    /// Like [`Self::bound_policy`], but a dropped policy keeps its shard groups. Without any, the planner
    /// could skip the read that reports the drop.
    pub(super) fn policy_for_planning(&self, name: &PolicyName) -> Option<Arc<RetentionPolicyInfo>> {
        self.bound_policy(name).unwrap_or_else(|_| {
            self.names().retention_policy(&name.database, &name.retention_policy).cloned()
        })
    }
}
