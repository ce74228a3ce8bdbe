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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::apply;
    use crate::codec::{
        FORMAT, decode_command, decode_meta, encode_backup_meta, encode_command, encode_meta, encode_meta_for,
    };
    use crate::{
        BucketMapping, Command, ContainerName, FoundPolicy, ImportedBucket, RenamePlan, RetentionPolicySpec,
    };

    /// Applies a command like the state machine, and checks that it and the result survive encoding.
    fn run(meta: &mut ClusterMeta, command: Command) -> Result<(), MetaError> {
        assert_eq!(decode_command(&encode_command(&command)).as_ref(), Ok(&command));
        let mut next = meta.clone();
        apply(&mut next, &command)?;
        assert_eq!(decode_meta(&encode_meta(&next)).as_ref(), Ok(&next));
        *meta = next;
        Ok(())
    }

    fn split(name: &str) -> (String, String) {
        name.split_once('.').map(|(database, policy)| (database.into(), policy.into())).unwrap()
    }

    /// The first policy of a database becomes its default.
    fn create(meta: &mut ClusterMeta, name: &str) {
        let (database, name) = split(name);
        let make_default = meta.database(&database).is_none();
        run(meta, Command::CreateDatabase { name: database.clone(), spec: None, autocreate: false }).unwrap();
        let spec = RetentionPolicySpec { name, ..Default::default() };
        run(meta, Command::CreateRetentionPolicy { database, spec, make_default }).unwrap();
    }

    fn set(meta: &mut ClusterMeta, name: &str, bucket: Bucket) -> Result<(), MetaError> {
        let (database, policy) = split(name);
        run(meta, Command::SetBucket { database, policy, bucket })
    }

    fn rename(meta: &mut ClusterMeta, database: &str, policy: Option<&str>, to: &str) {
        let from = ContainerName { database: database.into(), retention_policy: policy.map(str::to_owned) };
        let plan = RenamePlan::new(meta, from, to).unwrap();
        run(meta, Command::Rename { plan }).unwrap();
    }

    fn imported(id: u64, name: &str, mappings: &[&str]) -> Bucket {
        let mappings =
            mappings.iter().copied().map(split).map(|(database, policy)| BucketMapping { database, policy });
        Bucket::Imported(Arc::new(ImportedBucket { id, name: name.into(), mappings: mappings.collect() }))
    }

    fn example() -> ClusterMeta {
        let mut meta = ClusterMeta::default();
        for (name, bucket) in [
            ("garden._bucket", Bucket::Derived),
            ("yard.named", Bucket::Plain),
            ("ha.autogen", imported(0xab, "home", &["a.autogen", "old.", "old.p"])),
            ("a.raw", imported(2, "a", &[])),
            ("b.day", Bucket::Derived),
            ("b.raw", imported(3, "b", &[])),
        ] {
            create(&mut meta, name);
            set(&mut meta, name, bucket).unwrap();
        }
        meta
    }

    fn name_of(found: Option<FoundPolicy<'_>>) -> String {
        found.map(|(database, policy)| format!("{}.{}", database.name, policy.name)).unwrap_or_default()
    }

    #[test]
    fn names_follow_mappings_and_aliases_but_ids_do_not() {
        let meta = example();
        for (name, expected, is_id) in [
            ("garden", "garden._bucket", false),
            ("garden/autogen", "garden._bucket", false),
            ("garden/_bucket", "garden._bucket", true),
            ("garden/", "garden._bucket", false),
            ("garden/other", "", false),
            ("yard/_bucket", "yard.named", true),
            ("yard/autogen", "yard.named", false),
            ("00000000000000ab", "ha.autogen", true),
            ("+0000000000000ab", "", false),
            ("home", "ha.autogen", false),
            ("ha/autogen", "ha.autogen", true),
            ("old", "ha.autogen", false),
            ("old/p", "ha.autogen", false),
            ("a/autogen", "ha.autogen", false),
            ("b", "b.raw", false),
            ("b/autogen", "b.raw", false),
            ("b/_bucket", "", false),
        ] {
            assert_eq!(name_of(meta.find_bucket(name)), expected, "{name}");
            assert_eq!(name_of(meta.bucket_by_id(name)), if is_id { expected } else { "" }, "{name}");
        }
    }

    #[test]
    fn id_name_and_mapping_belong_to_one_policy() {
        let mut meta = example();
        let in_use =
            |name| Err(split(name)).map_err(|(database, policy)| MetaError::BucketInUse { database, policy });
        create(&mut meta, "garden.other");
        for (bucket, expected) in [
            (imported(0xab, "new", &[]), in_use("ha.autogen")),
            (imported(9, "home", &[]), in_use("ha.autogen")),
            (imported(9, "new", &["old.p"]), in_use("ha.autogen")),
            (Bucket::Plain, in_use("garden._bucket")),
            (imported(9, "", &[]), Err(MetaError::InvalidBucket)),
            (imported(9, "new", &["x.y"; 257]), Err(MetaError::InvalidBucket)),
            (imported(9, "new", &["x.y"]), Ok(())),
            (imported(9, "new", &["x.y"]), Ok(())),
        ] {
            assert_eq!(set(&mut meta, "garden.other", bucket.clone()), expected, "{bucket:?}");
        }
    }

    #[test]
    fn stored_names_follow_renames() {
        let mut meta = example();
        rename(&mut meta, "ha", Some("autogen"), "p");
        rename(&mut meta, "ha", None, "new");
        for name in ["home", "00000000000000ab", "old/p"] {
            assert_eq!(name_of(meta.find_bucket(name)), "new.p", "{name}");
        }
    }

    #[test]
    fn policy_that_gets_the_plain_name_takes_the_id() {
        let (mut created, mut renamed) = (example(), example());
        create(&mut created, "yard._bucket");
        create(&mut renamed, "yard.other");
        rename(&mut renamed, "yard", Some("other"), PLAIN_POLICY);
        for meta in [created, renamed] {
            assert_eq!(meta.retention_policy("yard", "named").unwrap().bucket, Bucket::Derived);
        }
    }

    #[test]
    fn buckets_are_backed_up_and_hidden_from_earlier_releases() {
        let meta = example();
        assert_eq!(decode_meta(&encode_backup_meta(&meta)).unwrap().databases, meta.databases);
        let earlier = decode_meta(&encode_meta_for(&meta, FORMAT.into(), 5)).unwrap();
        assert!(earlier.policies().all(|policy| policy.bucket == Bucket::Derived));
        assert!(encode_backup_meta(&earlier)[0] < FORMAT);
    }
}
