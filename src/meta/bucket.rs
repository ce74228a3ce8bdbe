//! The names under which clients of InfluxDB 2 know a retention policy.
//!
//! Invariants:
//! - A stored ID, name or mapping belongs to one policy, and stays with it through renames until another
//!   policy gets the bucket's [`origin`](ImportedBucket::origin). No command makes one lead to two policies.
//! - At most one policy of a database is named [`PLAIN_POLICY`] or is [`Bucket::Plain`].

use std::sync::Arc;

use tidemark_engine::binary_struct;
use tidemark_engine::data::binary::{BinaryCodec, Malformed, take_byte};

/// The longest name of a bucket, and of each part of a mapping. Every node keeps all of them in memory.
pub const BUCKET_NAME_BYTES_MAX: usize = 1024;
/// The most mappings of one bucket.
pub const BUCKET_MAPPINGS_MAX: usize = 256;

/// The policy of a bucket that was created with a plain name. It cannot be `autogen`, because clients know
/// those policies as `database/autogen`.
pub const PLAIN_POLICY: &str = "_bucket";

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
    /// The names that the policy was given. A policy that gets them later takes over the bucket.
    pub origin: BucketMapping,
    /// Sorted and unique, without `origin`.
    pub mappings: Vec<BucketMapping>,
}

/// A database and retention policy under which clients of the 1.x API reach a bucket.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct BucketMapping {
    pub database: String,
    /// Empty for requests that name no policy.
    pub policy: String,
}

binary_struct!(ImportedBucket { id, name, origin, mappings });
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
                .chain([&self.origin])
                .all(|it| is_name(&it.database) && it.policy.len() <= BUCKET_NAME_BYTES_MAX)
    }

    /// Returns the bucket with another name and origin. A plain name that differs from the database's gets a
    /// mapping, which keeps a new database from taking that name.
    pub fn renamed(&self, name: &str, origin: BucketMapping) -> Self {
        let mut mappings = self.mappings.clone();
        if name != self.name {
            // An imported default comes with a mapping that names a policy, and stays.
            if !mappings.iter().any(|it| it.database == self.name && !it.policy.is_empty()) {
                mappings.retain(|it| it.database != self.name);
            }
            if !name.contains('/') && name != origin.database && !self.has_mapping(name, "") {
                mappings.push(BucketMapping { database: name.to_owned(), policy: String::new() });
                mappings.sort();
            }
        }
        Self { id: self.id, name: name.to_owned(), origin, mappings }
    }

    pub fn has_mapping(&self, database: &str, policy: &str) -> bool {
        self.mappings.iter().any(|it| it.database == database && it.policy == policy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapping_of_a_plain_name_follows_renames() {
        let mapping =
            |database: &str, policy: &str| BucketMapping { database: database.into(), policy: policy.into() };
        let (origin, imported) = (mapping("db", "raw"), vec![mapping("home", ""), mapping("home", "p")]);
        let mut bucket =
            ImportedBucket { id: 1, name: "home".into(), origin: origin.clone(), mappings: imported.clone() };
        for (name, is_mapped) in [("a", true), ("a", true), ("b", true), ("db/raw", false), ("db", false)] {
            bucket = bucket.renamed(name, origin.clone());
            let expected = is_mapped.then(|| mapping(name, "")).into_iter().chain(imported.clone());
            assert_eq!(bucket.mappings, Vec::from_iter(expected), "{name}");
        }
    }
}
