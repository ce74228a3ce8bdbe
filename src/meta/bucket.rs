//! The names under which clients of InfluxDB 2 know a retention policy, and the lookups that follow them.
//!
//! Invariants:
//! - A stored ID, name or mapping belongs to one policy, and stays with it through renames.
//! - At most one policy of a database is named [`PLAIN_POLICY`] or is [`Bucket::Plain`].
//!
//! Commands name policies exactly. They never use these lookups to find their target.

use std::sync::Arc;

use tidemark_engine::binary_struct;
use tidemark_engine::data::binary::{BinaryCodec, Malformed, take_byte};

use crate::data::{ClusterMeta, DatabaseInfo, RetentionPolicyInfo};

/// The longest name of a bucket, and of each part of a mapping. Every node keeps all of them in memory.
pub const BUCKET_NAME_BYTES_MAX: usize = 1024;
/// The most mappings of one bucket.
pub const BUCKET_MAPPINGS_MAX: usize = 256;

/// The policy of a bucket that was created with a plain name. It cannot be `autogen`, because clients know
/// those policies as `database/autogen`.
pub const PLAIN_POLICY: &str = "_bucket";
/// The policy under which InfluxDB 2 offers a bucket with a plain name to InfluxQL.
const IMPLICIT_POLICY: &str = "autogen";

/// The identity of a retention policy in the API of InfluxDB 2.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Bucket {
    /// The ID and the name follow from the names of the database and the policy.
    #[default]
    Derived,
    /// A mapping has renamed the policy from [`PLAIN_POLICY`]. It keeps the ID and the name that it had.
    Plain,
    Imported(Arc<ImportedBucket>),
}

/// A bucket as InfluxDB 2 knew it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportedBucket {
    /// Clients write it as 16 hexadecimal digits.
    pub id: u64,
    pub name: String,
    /// Sorted and unique, without the name that the policy was given.
    pub mappings: Vec<BucketMapping>,
}

/// Another database and retention policy under which clients of the 1.x API reach a bucket.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct BucketMapping {
    pub database: String,
    /// Empty for requests that name no policy.
    pub policy: String,
}

/// A retention policy with its database.
pub type FoundPolicy<'a> = (&'a DatabaseInfo, &'a Arc<RetentionPolicyInfo>);

binary_struct!(ImportedBucket { id, name, mappings });
binary_struct!(BucketMapping { database, policy });

impl BinaryCodec for Bucket {
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Self::Derived => out.push(0),
            Self::Plain => out.push(1),
            Self::Imported(bucket) => {
                out.push(2);
                bucket.put(out);
            }
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        match take_byte(bytes)? {
            0 => Ok(Self::Derived),
            1 => Ok(Self::Plain),
            2 => Ok(Self::Imported(BinaryCodec::take(bytes)?)),
            _ => Err(Malformed("unknown kind of bucket")),
        }
    }
}

impl Bucket {
    pub fn imported(&self) -> Option<&ImportedBucket> {
        match self {
            Self::Imported(bucket) => Some(bucket),
            Self::Derived | Self::Plain => None,
        }
    }
}

impl ImportedBucket {
    /// Returns the ID that `text` spells, if it has the form of one.
    pub fn parse_id(text: &str) -> Option<u64> {
        let is_id = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_id.then(|| u64::from_str_radix(text, 16).ok()).flatten()
    }

    pub(crate) fn is_valid(&self) -> bool {
        let is_name = |name: &str| (1..=BUCKET_NAME_BYTES_MAX).contains(&name.len());
        is_name(&self.name)
            && self.mappings.len() <= BUCKET_MAPPINGS_MAX
            && self
                .mappings
                .iter()
                .all(|it| is_name(&it.database) && it.policy.len() <= BUCKET_NAME_BYTES_MAX)
    }

    pub fn has_mapping(&self, database: &str, policy: &str) -> bool {
        self.mappings.iter().any(|it| it.database == database && it.policy == policy)
    }
}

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
