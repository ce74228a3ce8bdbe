//! Chooses the database and the retention policy of each bucket.
//!
//! A bucket takes the first of its 1.x addresses that is a valid name: its mappings, with defaults first, and
//! then InfluxDB's implicit one, which is `a.b` for the bucket `a/b` and `a.autogen` for `a`. If it has none,
//! it becomes `ID.autogen`. Its other addresses are stored with it, so each address still leads to one
//! bucket.

use std::collections::{BTreeMap, BTreeSet};

use tidemark_meta::apply::check_name;
use tidemark_meta::{BucketMapping, ImportedBucket};

use super::catalog::{Bucket, Catalog, Id, Mapping};
use crate::Result;

/// The policy in the implicit mapping of a plain name. It is also the only policy in a bucket's storage.
pub(super) const AUTOGEN: &str = "autogen";

/// A bucket under its names in Tidemark.
pub(super) struct Placement {
    pub database: String,
    pub policy: String,
    pub is_default: bool,
    pub bucket: ImportedBucket,
}

impl Placement {
    pub(super) fn id(&self) -> Id {
        Id(self.bucket.id)
    }

    /// Returns a note if queries can no longer use some addresses. They follow none to another database.
    pub(super) fn lost_addresses(&self) -> Option<String> {
        let Self { database, policy, bucket, .. } = self;
        let lost = bucket.mappings.iter().filter(|it| it.database != *database && !it.policy.is_empty());
        let lost = Vec::from_iter(lost.map(|it| format!("{}.{}", it.database, it.policy))).join(", ");
        (!lost.is_empty()).then(|| {
            format!(
                "queries of bucket {} must use {database}.{policy}; only writes can use {lost}",
                bucket.name
            )
        })
    }
}

/// A database and a retention policy.
type Address<'a> = (&'a str, &'a str);

/// Returns the addresses of `buckets`, with the preferred ones first, and whether each is a default. An
/// earlier one hides a later one of the same name.
fn addresses<'a>(buckets: &[&'a Bucket], mappings: &'a [Mapping]) -> Vec<(Address<'a>, bool, &'a Bucket)> {
    let by_id = BTreeMap::from_iter(buckets.iter().map(|it| (it.id, *it)));
    let explicit = mappings.iter().filter_map(|it| {
        Some(((it.database.as_str(), it.policy.as_str()), it.is_default, *by_id.get(&it.bucket)?))
    });
    let implicit = buckets.iter().map(|bucket| match bucket.name.split_once('/') {
        Some(address) => (address, false, *bucket),
        None => ((bucket.name.as_str(), AUTOGEN), true, *bucket),
    });
    let mut lists = [Vec::from_iter(explicit), Vec::from_iter(implicit)];
    lists.iter_mut().for_each(|list| list.sort_by_key(|(_, is_default, _)| !is_default));
    let is_complete = |(database, policy): Address<'_>| !database.is_empty() && !policy.is_empty();
    lists.into_iter().flatten().filter(|it| is_complete(it.0)).collect()
}

/// Returns a conflict for each bucket name or database that two organizations use. Tidemark has none, so it
/// could not tell their clients apart.
pub(super) fn collisions(buckets: &[&Bucket], catalog: &Catalog) -> Vec<String> {
    let databases = addresses(buckets, &catalog.mappings).into_iter().map(|(it, _, bucket)| (it.0, bucket));
    let mut users = BTreeMap::<_, BTreeSet<Id>>::new();
    for (name, bucket) in databases.chain(buckets.iter().map(|it| (it.name.as_str(), *it))) {
        users.entry(name).or_default().insert(bucket.organization);
    }
    let describe = |(name, ids): (&str, BTreeSet<Id>)| {
        let names = Vec::from_iter(ids.into_iter().map(|id| catalog.organization(id))).join(" and ");
        format!("the organizations {names} each have a bucket or database {name}; choose one with -org")
    };
    users.into_iter().filter(|(_, ids)| ids.len() > 1).map(describe).collect()
}

/// Returns the placement of each of `buckets`, in the same order. Mappings of other buckets are ignored.
pub(super) fn place(buckets: &[&Bucket], mappings: &[Mapping]) -> Result<Vec<Placement>> {
    let (mut taken, mut owned) = (BTreeSet::new(), BTreeMap::<Id, Vec<Address<'_>>>::new());
    for (address, is_default, bucket) in addresses(buckets, mappings) {
        if taken.insert(address) {
            let own = owned.entry(bucket.id).or_default();
            own.push(address);
            own.extend(Some((address.0, "")).filter(|default| is_default && taken.insert(*default)));
        }
    }
    let place_bucket = |bucket: &&Bucket| -> Result<Placement> {
        let (own, id) = (owned.get(&bucket.id).map_or(&[][..], Vec::as_slice), bucket.id.to_string());
        let valid = own.iter().find(|it| check_name(it.0).and(check_name(it.1)).is_ok());
        if valid.is_none() && taken.iter().any(|it| it.0 == id) {
            let name = &bucket.name;
            return Err(format!("bucket {name} needs a valid and free name; rename it in InfluxDB").into());
        }
        let (database, policy) = valid.copied().unwrap_or((id.as_str(), AUTOGEN));
        let others = own.iter().filter(|it| it.0 != database || !(it.1.is_empty() || it.1 == policy));
        let mut mappings =
            Vec::from_iter(others.map(|it| BucketMapping { database: it.0.into(), policy: it.1.into() }));
        mappings.sort();
        let origin = BucketMapping { database: database.into(), policy: policy.into() };
        Ok(Placement {
            database: database.to_owned(),
            policy: policy.to_owned(),
            is_default: valid.is_none() || own.contains(&(database, "")),
            bucket: ImportedBucket { id: bucket.id.0, name: bucket.name.clone(), origin, mappings },
        })
    };
    buckets.iter().map(place_bucket).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A mapping is `database.policy=NUMBER`, with a `*` in front for a default. Buckets count from 0. Each
    /// result is a name, with a `*` for a default, and the remaining mappings.
    #[track_caller]
    fn check(names: &[&str], mappings: &[&str], expected: &[&str]) {
        let organization = Id(9);
        let buckets = Vec::from_iter((0..).zip(names).map(|(id, name)| Bucket {
            id: Id(id),
            organization,
            name: (*name).to_owned(),
            kind: 0,
            retention_period: 0,
            shard_group_duration: 0,
        }));
        let mappings = Vec::from_iter(mappings.iter().map(|text| {
            let (address, bucket) = text.trim_start_matches('*').split_once('=').unwrap();
            let (database, policy) = address.split_once('.').unwrap();
            let (database, policy, bucket) = (database.into(), policy.into(), Id(bucket.parse().unwrap()));
            Mapping { id: Id(0), database, policy, organization, bucket, is_default: text.starts_with('*') }
        }));
        let placed = place(&Vec::from_iter(&buckets), &mappings).unwrap();
        let described = placed.iter().map(|it| {
            let name = format!("{}{}.{}", if it.is_default { "*" } else { "" }, it.database, it.policy);
            it.bucket.mappings.iter().fold(name, |text, it| format!("{text} {}.{}", it.database, it.policy))
        });
        assert_eq!(Vec::from_iter(described), expected);
    }

    #[test]
    fn each_address_leads_to_the_same_bucket_as_in_influxdb() {
        check(&["a", "a/b", "c/d"], &[], &["*a.autogen", "a.b", "c.d"]);
        check(&["a/b"], &["*a.b=0"], &["*a.b"]);
        check(&["home"], &["x.y=0", "*ha.r=0"], &["*ha.r home. home.autogen x.y"]);
        check(&["a"], &["*a.raw=0"], &["*a.raw a.autogen"]);
        check(
            &["a", "x"],
            &["a.raw=0", "*b.r=1", "*a.autogen=1"],
            &["a.raw", "*b.r a. a.autogen x. x.autogen"],
        );
        check(&["a", "b"], &["*a.r=1"], &["a.autogen", "*a.r b. b.autogen"]);
        check(&["a"], &["*a.deleted=7"], &["*a.autogen"]);
    }

    #[test]
    fn bucket_without_a_valid_and_free_name_is_named_by_its_id() {
        check(&["a/autogen", "a"], &[], &["*0000000000000000.autogen", "*a.autogen"]);
        check(&["a/b/c", "d/"], &[], &["*0000000000000000.autogen a.b/c", "*0000000000000001.autogen"]);
        check(&["a", "b"], &["*a.autogen=1"], &["*0000000000000000.autogen", "*a.autogen b. b.autogen"]);
    }
}
