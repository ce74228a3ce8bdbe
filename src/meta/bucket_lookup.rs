//! Finds a retention policy by the ID, the name or a mapping of its [`Bucket`].
//!
//! Commands name policies exactly. They never use these lookups to find their target.

use std::sync::Arc;

use crate::bucket::{Bucket, ImportedBucket, PLAIN_POLICY};
use crate::data::{ClusterMeta, DatabaseInfo, RetentionPolicyInfo};

/// The policy under which InfluxDB 2 offers a bucket with a plain name to InfluxQL.
const IMPLICIT_POLICY: &str = "autogen";

/// A retention policy with its database.
pub type FoundPolicy<'a> = (&'a DatabaseInfo, &'a Arc<RetentionPolicyInfo>);

impl RetentionPolicyInfo {
    /// Returns whether the policy has the ID `database/_bucket`.
    pub fn is_plain_bucket(&self) -> bool {
        self.name == PLAIN_POLICY || self.bucket == Bucket::Plain
    }
}

impl DatabaseInfo {
    /// Returns the plain bucket, which is the one named like the database, if `name` is an alias of it.
    fn plain_bucket_as(&self, name: &str) -> Option<&Arc<RetentionPolicyInfo>> {
        let created = || self.retention_policies.iter().find(|policy| policy.is_plain_bucket());
        let is_namesake = |bucket: &ImportedBucket| bucket.name == self.name;
        let imported =
            || self.retention_policies.iter().find(|it| it.bucket.imported().is_some_and(is_namesake));
        match name {
            PLAIN_POLICY => created(),
            IMPLICIT_POLICY => created().or_else(imported),
            _ => None,
        }
    }
}

impl ClusterMeta {
    /// Returns the policies that were imported as buckets.
    pub fn imported_buckets(&self) -> impl Iterator<Item = (FoundPolicy<'_>, &ImportedBucket)> {
        self.databases.iter().flat_map(|database| {
            let policies = database.retention_policies.iter();
            policies.filter_map(move |policy| Some(((&**database, policy), policy.bucket.imported()?)))
        })
    }

    fn find_imported(&self, matches: impl Fn(&ImportedBucket) -> bool) -> Option<FoundPolicy<'_>> {
        self.imported_buckets().find(|(_, bucket)| matches(bucket)).map(|(found, _)| found)
    }

    fn bucket_by_stored_id(&self, id: &str) -> Option<FoundPolicy<'_>> {
        let id = ImportedBucket::parse_id(id)?;
        self.find_imported(|bucket| bucket.id == id)
    }

    /// Returns the bucket with this listed ID, or with exactly this `database/policy`. It follows no name,
    /// mapping or default, so a request that drops the result cannot find another bucket when it is repeated.
    pub fn bucket_by_id(&self, id: &str) -> Option<FoundPolicy<'_>> {
        let Some((database, policy)) = id.split_once('/') else { return self.bucket_by_stored_id(id) };
        let database = &**self.database(database)?;
        let policy = match policy {
            "" => None,
            PLAIN_POLICY => database.plain_bucket_as(policy),
            _ => database.retention_policy(policy),
        };
        Some((database, policy?))
    }

    /// Returns the imported bucket with this ID, or else with this name.
    pub fn imported_bucket(&self, name_or_id: &str) -> Option<FoundPolicy<'_>> {
        self.bucket_by_stored_id(name_or_id)
            .or_else(|| self.find_imported(|bucket| bucket.name == name_or_id))
    }

    /// Returns the bucket that a client of InfluxDB 2 means: an imported one, or else the
    /// [destination](Self::write_destination) `database` or `database/policy`.
    pub fn find_bucket(&self, name_or_id: &str) -> Option<FoundPolicy<'_>> {
        let (database, policy) = name_or_id.split_once('/').unwrap_or((name_or_id, ""));
        self.imported_bucket(name_or_id).or_else(|| self.write_destination(database, policy))
    }

    /// Returns the policy that holds the points of `database` and `policy`: the one with these names, or else
    /// the one with such a mapping, or else the database's plain bucket if `policy` is an alias of it. An
    /// empty `policy` is the default. A mapping can lead to another database.
    pub fn write_destination(&self, database: &str, policy: &str) -> Option<FoundPolicy<'_>> {
        let named = self.database(database).map(Arc::as_ref);
        named
            .and_then(|it| Some((it, it.retention_policy(policy)?)))
            .or_else(|| self.find_imported(|bucket| bucket.has_mapping(database, policy)))
            .or_else(|| named.and_then(|it| Some((it, it.plain_bucket_as(policy)?))))
    }
}
