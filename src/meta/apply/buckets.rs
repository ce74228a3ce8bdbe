//! Keeps the invariants of [`Bucket`].

use std::sync::Arc;

use super::access::policy_mut;
use crate::bucket::{Bucket, PLAIN_POLICY};
use crate::data::{ClusterMeta, DatabaseInfo};
use crate::error::MetaError;

pub(super) fn set(
    meta: &mut ClusterMeta,
    database: &str,
    policy: &str,
    bucket: &Bucket,
) -> Result<(), MetaError> {
    let id = policy_mut(meta, database, policy)?.id;
    let holder = match bucket {
        Bucket::Derived => None,
        Bucket::Plain => {
            meta.bucket_by_id(&format!("{database}/{PLAIN_POLICY}")).filter(|(_, it)| it.id != id)
        }
        Bucket::Imported(new) if !new.is_valid() => return Err(MetaError::InvalidBucket),
        Bucket::Imported(new) => {
            let mut others = meta.imported_buckets().filter(|((_, policy), _)| policy.id != id);
            let holder = others.find(|(_, other)| {
                other.id == new.id
                    || other.name == new.name
                    || other.mappings.iter().any(|it| new.mappings.contains(it))
            });
            holder.map(|(found, _)| found)
        }
    };
    if let Some((database, policy)) = holder {
        return Err(MetaError::BucketInUse { database: database.name.clone(), policy: policy.name.clone() });
    }
    policy_mut(meta, database, policy)?.bucket = bucket.clone();
    Ok(())
}

/// Called when a policy has got `name`. With the name [`PLAIN_POLICY`], it takes over the plain bucket's ID.
pub(super) fn take_name(database: &mut DatabaseInfo, name: &str) {
    let policies = database.retention_policies.iter_mut();
    for policy in policies.filter(|policy| name == PLAIN_POLICY && policy.bucket == Bucket::Plain) {
        Arc::make_mut(policy).bucket = Bucket::Derived;
    }
}
