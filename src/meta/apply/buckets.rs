//! Keeps the invariants of [`Bucket`].

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::access::policy_mut;
use crate::bucket::{Bucket, ImportedBucket, PLAIN_POLICY};
use crate::bucket_lookup::FoundPolicy;
use crate::data::{ClusterMeta, DatabaseInfo, RetentionPolicyInfo};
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

/// Keeps each name of an imported bucket leading to one policy, after any command. A policy that got the
/// bucket's origin takes over the bucket, and one that got another of its names is an error. `before` has the
/// databases that preceded the command.
pub(super) fn settle_names(meta: &mut ClusterMeta, before: &[Arc<DatabaseInfo>]) -> Result<(), MetaError> {
    for at in 0..meta.databases.len() {
        // A drop moves the later databases up by one.
        let candidates = || before.iter().skip(at).take(2);
        if candidates().any(|it| Arc::ptr_eq(it, &meta.databases[at])) {
            continue;
        }
        let new = Arc::clone(&meta.databases[at]);
        let change = Change::between(candidates().find(|it| it.name == new.name).map(Arc::as_ref), &new);
        // A command may change every database, but gives names in only one.
        if change.given.is_empty() {
            continue;
        }
        let mut moves = HashMap::new();
        for (holder, bucket) in meta.imported_buckets() {
            let heir = change.heir(holder, bucket);
            let is_free =
                |heir: &RetentionPolicyInfo| heir.bucket == Bucket::Derived && !moves.contains_key(&heir.id);
            let keeper = heir.map_or(holder, |heir| (&*new, heir));
            if heir.is_some_and(|heir| !is_free(heir)) || change.diverts(keeper, bucket) {
                let (database, policy) = (holder.0.name.clone(), holder.1.name.clone());
                return Err(MetaError::BucketInUse { database, policy });
            }
            if let Some(heir) = heir {
                moves.extend([(holder.1.id, Bucket::Derived), (heir.id, holder.1.bucket.clone())]);
            }
        }
        for database in &mut meta.databases {
            for at in 0..database.retention_policies.len() {
                if let Some(bucket) = moves.remove(&database.retention_policies[at].id) {
                    Arc::make_mut(&mut Arc::make_mut(database).retention_policies[at]).bucket = bucket;
                }
            }
        }
    }
    Ok(())
}

/// Returns each policy with its name, and the default one again with an empty name.
fn named_policies(database: &DatabaseInfo) -> impl Iterator<Item = (&str, &Arc<RetentionPolicyInfo>)> {
    let named = database.retention_policies.iter().map(|policy| (policy.name.as_str(), policy));
    named.chain(database.retention_policy("").map(|policy| ("", policy)))
}

/// What a command has done to the names in one database.
struct Change<'a> {
    new: &'a DatabaseInfo,
    /// The names that did not lead to their policies before the command.
    given: HashMap<&'a str, &'a Arc<RetentionPolicyInfo>>,
}

impl<'a> Change<'a> {
    /// `old` is the database that had the name of `new` before the command.
    fn between(old: Option<&DatabaseInfo>, new: &'a DatabaseInfo) -> Self {
        let former: HashSet<_> =
            old.into_iter().flat_map(named_policies).map(|(name, it)| (name, it.id)).collect();
        Self {
            new,
            given: named_policies(new).filter(|(name, it)| !former.contains(&(*name, it.id))).collect(),
        }
    }

    /// Returns the policy to which the command gave these names, unless it is `holder`.
    fn taker(
        &self,
        database: &str,
        policy: &str,
        holder: FoundPolicy<'_>,
    ) -> Option<&'a Arc<RetentionPolicyInfo>> {
        self.given.get(policy).copied().filter(|it| self.new.name == database && it.id != holder.1.id)
    }

    /// Like [`Self::taker`], for a bucket's name. As in InfluxDB 2, a database may have another default than
    /// the bucket that is named like it.
    fn taker_of_name(&self, name: &str, holder: FoundPolicy<'_>) -> Option<&'a Arc<RetentionPolicyInfo>> {
        let (database, policy) = name.split_once('/').unwrap_or((name, ""));
        self.taker(database, policy, holder).filter(|_| !policy.is_empty() || holder.0.id != self.new.id)
    }

    /// Returns the policy that replaces `holder` in the database of the bucket's origin.
    fn heir(&self, holder: FoundPolicy<'_>, bucket: &ImportedBucket) -> Option<&'a Arc<RetentionPolicyInfo>> {
        let origin = Some(&bucket.origin).filter(|it| it.database == self.new.name)?;
        self.taker(&origin.database, &origin.policy, holder)
            .or_else(|| self.taker_of_name(&bucket.name, holder))
    }

    /// Returns whether the command gave the name or a mapping of `bucket` to another policy than `holder`.
    /// A plain name alone is no claim on the default of that database, which may be another bucket.
    fn diverts(&self, holder: FoundPolicy<'_>, bucket: &ImportedBucket) -> bool {
        (bucket.name.contains('/') && self.taker_of_name(&bucket.name, holder).is_some())
            || bucket.mappings.iter().any(|it| self.taker(&it.database, &it.policy, holder).is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::apply;
    use crate::codec::{
        FORMAT, decode_command, decode_meta, encode_backup_meta, encode_command, encode_meta, encode_meta_for,
    };
    use crate::{BucketMapping, Command, ContainerName, RenamePlan, RetentionPolicySpec};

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
        let mut bucket = bucket;
        if let Bucket::Imported(it) = &mut bucket {
            Arc::make_mut(it).origin = BucketMapping { database: database.clone(), policy: policy.clone() };
        }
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
        let origin = BucketMapping { database: String::new(), policy: String::new() };
        Bucket::Imported(Arc::new(ImportedBucket {
            id,
            name: name.into(),
            origin,
            mappings: mappings.collect(),
        }))
    }

    fn example() -> ClusterMeta {
        let mut meta = ClusterMeta::default();
        for (name, bucket) in [
            ("garden._bucket", Bucket::Derived),
            ("yard.named", Bucket::Plain),
            ("ha.autogen", imported(0xab, "home", &["a.autogen", "home.", "old.", "old.p"])),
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
    fn policy_that_gets_the_origin_takes_the_bucket() {
        let mut meta = example();
        create(&mut meta, "copy.autogen");
        rename(&mut meta, "ha", None, "broken");
        rename(&mut meta, "copy", None, "ha");
        for name in ["home", "00000000000000ab", "old/p", "ha"] {
            assert_eq!(name_of(meta.find_bucket(name)), "ha.autogen", "{name}");
        }
        assert_eq!(meta.retention_policy("broken", "autogen").unwrap().bucket, Bucket::Derived);
        rename(&mut meta, "b", Some("raw"), "archive");
        create(&mut meta, "b.raw");
        assert_eq!(name_of(meta.find_bucket("b")), "b.raw");
        rename(&mut meta, "b", None, "b_2025");
        create(&mut meta, "b.other");
        assert_eq!(name_of(meta.find_bucket("0000000000000003")), "b.other");
    }

    #[test]
    fn no_other_name_of_a_bucket_can_be_taken() {
        let mut meta = example();
        let refusal = Err(MetaError::BucketInUse { database: "ha".into(), policy: "autogen".into() });
        for (database, policy, to) in [("b", None, "old"), ("b", None, "home"), ("a", Some("raw"), "autogen")]
        {
            let from = ContainerName { database: database.into(), retention_policy: policy.map(Into::into) };
            let plan = RenamePlan::new(&meta, from, to).unwrap();
            assert_eq!(run(&mut meta, Command::Rename { plan }), refusal, "{to}");
        }
        let command = Command::CreateDatabase { name: "old".into(), spec: None, autocreate: true };
        assert_eq!(run(&mut meta, command), refusal);
        rename(&mut meta, "ha", None, "home");
    }

    #[test]
    fn plain_name_leaves_a_default_that_is_not_mapped_to_the_bucket() {
        let mut meta = ClusterMeta::default();
        for (name, bucket) in [("b.x", imported(1, "c", &[])), ("ha.raw", imported(2, "b", &["b.autogen"]))] {
            create(&mut meta, name);
            set(&mut meta, name, bucket).unwrap();
        }
        rename(&mut meta, "b", None, "away");
        rename(&mut meta, "away", None, "b");
        run(&mut meta, Command::DropDatabase { name: "b".into() }).unwrap();
        create(&mut meta, "b.x");
        assert_eq!(name_of(meta.write_destination("b", "")), "b.x");
        assert_eq!(name_of(meta.find_bucket("b")), "ha.raw");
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
