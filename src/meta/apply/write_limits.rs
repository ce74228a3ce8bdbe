//! Sets the write limits of a retention policy. An empty name selects the default policy.

use super::access::policy_mut;
use crate::data::ClusterMeta;
use crate::error::MetaError;
use crate::write_limits::WriteLimitsChange;

pub(super) fn set(
    meta: &mut ClusterMeta,
    database: &str,
    name: &str,
    limits: WriteLimitsChange,
) -> Result<(), MetaError> {
    let policy = policy_mut(meta, database, name)?;
    policy.write_limits = policy.write_limits.with(limits);
    Ok(())
}

/// Returns whether the policy exists with other limits.
pub(super) fn differ(meta: &ClusterMeta, database: &str, name: &str, limits: WriteLimitsChange) -> bool {
    meta.retention_policy(database, name).is_some_and(|it| it.write_limits.with(limits) != it.write_limits)
}
