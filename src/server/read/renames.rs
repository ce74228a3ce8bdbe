//! Stops a statement whose database or retention policy is renamed while it runs.
//!
//! A statement looks up its names again for each scan. After a rename, it would find no shards and succeed
//! with part of the result, or continue in another database, for which it was not authorized.

use std::sync::Arc;

use tidemark_engine::{Error, Result};
use tidemark_meta::ClusterMeta;
use tidemark_query::source::PolicyName;

use super::FanOut;

impl FanOut {
    /// Fails if a rename has changed what `name` refers to since the statement began.
    pub(crate) fn refuse_if_renamed(&self, name: &PolicyName) -> Result<()> {
        match self.meta_before_rename(name) {
            None => Ok(()),
            Some(_) => Err(Error::Invalid(format!(
                "{}.{} was renamed during the statement; check the names and run it again",
                name.database, name.retention_policy
            ))),
        }
    }

    /// Returns the metadata from the start of the statement, if a rename has affected `name` since.
    pub(super) fn meta_before_rename(&self, name: &PolicyName) -> Option<Arc<ClusterMeta>> {
        let current = self.cores.view().current();
        let initial = self.initial_meta.as_ref().filter(|initial| initial.index != current.index)?;
        is_renamed(name, initial, &current).then(|| Arc::clone(initial))
    }
}

/// Returns whether the policy that had `name` now has another, or an existing policy has taken its place.
fn is_renamed(name: &PolicyName, before: &ClusterMeta, after: &ClusterMeta) -> bool {
    let [old, new] = [before, after]
        .map(|meta| meta.retention_policy(&name.database, &name.retention_policy).map(|policy| policy.id));
    let has_policy = |meta: &ClusterMeta, id| {
        meta.databases.iter().flat_map(|it| &it.retention_policies).any(|policy| Some(policy.id) == id)
    };
    old.is_some() && old != new && (has_policy(after, old) || has_policy(before, new))
}
