//! Plans the IDs, names and mappings under which clients of InfluxDB 2 know retention policies.
//!
//! Invariant: an address that works on the target keeps leading to the same policy.

use std::collections::BTreeSet;
use std::sync::Arc;

use tidemark_influxql::quote_ident;
use tidemark_meta::{Bucket, ClusterMeta, Command, FoundPolicy, ImportedBucket, PLAIN_POLICY};

use super::containers::foresee_buckets;
use super::object::{Object, Objects};
use super::{Policy, Schema};
use crate::common::plan::{Line, Plan};

/// A bucket that the target cannot take gets a line of the kind `refusal`.
///
/// Create these after the grants. A policy with a bucket's ID counts as that bucket, so a rerun could
/// otherwise grant access to the points that the target had in it.
pub(crate) fn plan_buckets(schema: &Schema, target: &ClusterMeta, refusal: Line, plan: &mut Plan) -> Objects {
    let mut objects = Objects::default();
    // With a conflict, no policy is created, so none takes over a bucket.
    let foreseen = if refusal == Line::Conflict { None } else { foresee_buckets(schema, target) };
    for (database, policy) in schema.policies().filter(|(_, policy)| policy.bucket != Bucket::Derived) {
        let holder = |meta: &ClusterMeta| {
            Some(meta.bucket_by_id(&format!("{:016x}", policy.bucket.imported()?.id))?.1.id)
        };
        // A bucket that a new policy takes over is compared as it will be by then.
        let target = foreseen.as_ref().filter(|it| holder(it) != holder(target)).unwrap_or(target);
        let mut policy = policy.clone();
        let stored = target.retention_policy(database, &policy.name).and_then(|it| it.bucket.imported());
        let stored = stored.filter(|it| policy.bucket.imported().is_some_and(|new| new.id == it.id));
        if let Bucket::Imported(bucket) = &mut policy.bucket {
            let bucket = Arc::make_mut(bucket);
            // Only a first import can wait for the user to free a mapping.
            if stored.is_some() || !matches!(refusal, Line::Conflict) {
                leave_out_taken_mappings(bucket, (database, &policy.name), target, plan);
            }
            if let Some(stored) = stored {
                let mappings = BTreeSet::from_iter(bucket.mappings.iter().chain(&stored.mappings).cloned());
                let line = format!("bucket {} has the name {} on the target", bucket.name, stored.name);
                plan.extend(Line::Keep, (bucket.name != stored.name).then_some(line));
                *bucket = ImportedBucket { mappings: Vec::from_iter(mappings), ..stored.clone() };
            }
        }
        let (database, name, bucket) = (database.to_owned(), policy.name.clone(), policy.bucket.clone());
        let object =
            Object::Bucket { database: database.clone(), policy: name.clone(), bucket: bucket.clone() };
        if object.exists(target) {
            objects.0.push((object, None));
        } else if stored.is_some() {
            plan.push(Line::Create, format!("new mappings of {object}"));
            objects.0.push((object, Some(Command::SetBucket { database, policy: name, bucket })));
        } else if let Some(obstacle) = obstacle(schema, &database, &policy, target) {
            plan.push(refusal, format!("{object}, because {obstacle}"));
        } else {
            plan.push(Line::Create, object.to_string());
            objects.0.push((object, Some(Command::SetBucket { database, policy: name, bucket })));
        }
    }
    objects
}

/// Removes the mappings that lead to another policy than `own` on the target.
fn leave_out_taken_mappings(
    bucket: &mut ImportedBucket,
    own: (&str, &str),
    target: &ClusterMeta,
    plan: &mut Plan,
) {
    bucket.mappings.retain(|it| {
        let found = target.write_destination(&it.database, &it.policy);
        let other = found.map(|it| (it.0.name.as_str(), it.1.name.as_str())).filter(|it| *it != own);
        let Some((database, policy)) = other else { return true };
        let mapping = format!("the mapping db={}&rp={} of bucket {}", it.database, it.policy, bucket.name);
        plan.push(Line::LeftOut, format!("{mapping}, because it leads to {database}.{policy} on the target"));
        false
    });
}

/// Returns the reason why the target cannot give `policy` its bucket, and what would remove it.
fn obstacle(schema: &Schema, database: &str, policy: &Policy, target: &ClusterMeta) -> Option<String> {
    if target.retention_policy(database, &policy.name).is_some_and(|it| it.bucket != Bucket::Derived) {
        return Some("that policy is another bucket on the target; rename or drop it".to_owned());
    }
    let taken = |address: &str, found: Option<FoundPolicy<'_>>| {
        let (database, policy) = found.filter(|it| !schema.has_policy(&it.0.name, &it.1.name))?;
        Some(format!(
            "{address} leads to {}.{} on the target; rename or drop that",
            database.name, policy.name
        ))
    };
    let Some(bucket) = policy.bucket.imported() else {
        let id = format!("{database}/{PLAIN_POLICY}");
        return taken(&id, target.bucket_by_id(&id));
    };
    if let Some((old, old_policy)) = target.bucket_by_id(&format!("{:016x}", bucket.id)) {
        let [old, old_policy, new, new_policy] =
            [&old.name, &old_policy.name, database, &policy.name].map(quote_ident);
        let renames = [
            (old_policy != new_policy)
                .then(|| format!("ALTER RETENTION POLICY {old_policy} ON {old} RENAME TO {new_policy}")),
            (old != new).then(|| format!("ALTER DATABASE {old} RENAME TO {new}")),
        ];
        let renames = Vec::from_iter(renames.into_iter().flatten()).join("; ");
        return Some(format!(
            "the target has that bucket as {old}.{old_policy}; to rename it, run: {renames}"
        ));
    }
    let mappings = bucket.mappings.iter().map(|it| (it.database.as_str(), it.policy.as_str()));
    taken(&format!("the bucket name {}", bucket.name), target.find_bucket(&bucket.name)).or_else(|| {
        mappings.chain([(database, policy.name.as_str())]).find_map(|(database, policy)| {
            taken(&format!("db={database}&rp={policy}"), target.write_destination(database, policy))
        })
    })
}

#[cfg(test)]
mod tests {
    use tidemark_meta::apply::apply;
    use tidemark_meta::{BucketMapping, ContainerName, Feature, RenamePlan};

    use super::*;
    use crate::common::metadata::{Database, plan_containers};

    fn schema(name: &str, bucket: Bucket) -> Schema {
        let policies = vec![Policy { name: "autogen".into(), bucket, ..Policy::default() }];
        let database =
            Database { name: name.into(), default_policy: "autogen".into(), policies, ..Database::default() };
        Schema { databases: vec![database], ..Schema::default() }
    }

    /// Returns `ha.autogen` as the bucket `home`, which also has the writes to `old`.
    fn home() -> Schema {
        let origin = BucketMapping { database: "ha".into(), policy: "autogen".into() };
        let mappings = vec![BucketMapping { database: "old".into(), policy: String::new() }];
        schema(
            "ha",
            Bucket::Imported(Arc::new(ImportedBucket { id: 1, name: "home".into(), origin, mappings })),
        )
    }

    /// Plans a restore, and carries it out unless it has a conflict.
    fn restore(schema: &Schema, target: &mut ClusterMeta) -> Plan {
        let mut plan = Plan::default();
        let mut objects = plan_containers(schema, target, &mut plan);
        objects.append(plan_buckets(schema, target, Line::LeftOut, &mut plan));
        if plan.texts(Line::Conflict).is_empty() {
            for command in objects.0.iter().filter_map(|it| it.1.as_ref()) {
                apply(target, command).unwrap();
            }
            assert!(objects.0.iter().all(|it| it.0.exists(target)));
        }
        plan
    }

    #[test]
    fn plan_says_that_a_restored_policy_takes_over_its_bucket() {
        let mut target = ClusterMeta::default();
        restore(&home(), &mut target);
        let from = ContainerName { database: "ha".into(), retention_policy: None };
        let plan = RenamePlan::new(&target, from, "broken").unwrap();
        apply(&mut target, &Command::Rename { plan }).unwrap();
        let plan = restore(&home(), &mut target);
        let note = "retention policy ha.autogen takes over the bucket home from broken.autogen";
        assert_eq!(plan.texts(Line::Note), [note]);
        assert!(plan.texts(Line::LeftOut).is_empty());
        assert_eq!(target.find_bucket("home").unwrap().0.name, "ha");
    }

    #[test]
    fn name_that_is_mapped_on_the_target_is_a_conflict() {
        let mut target = ClusterMeta::default();
        restore(&home(), &mut target);
        let plan = restore(&schema("old", Bucket::Derived), &mut target);
        let conflict = plan.texts(Line::Conflict).concat();
        assert!(conflict.contains("mapped to ha.autogen") && conflict.contains("-newdb"), "{conflict}");
    }

    #[test]
    fn only_stored_buckets_need_an_upgraded_target() {
        let unsupported = |bucket, feature_level| {
            let policies = vec![Policy { name: "r".into(), bucket, ..Policy::default() }];
            let databases = vec![Database { name: "d".into(), policies, ..Database::default() }];
            let schema = Schema { databases, ..Schema::default() };
            let target = ClusterMeta { feature_level, ..ClusterMeta::default() };
            plan_buckets(&schema, &target, Line::Conflict, &mut Plan::default()).first_unsupported(&target)
        };
        let level = Feature::Buckets.level();
        assert_eq!(unsupported(Bucket::Plain, level - 1).as_deref(), Some("the bucket name d for d.r"));
        assert_eq!(
            [unsupported(Bucket::Plain, level), unsupported(Bucket::Derived, level - 1)],
            [None, None]
        );
    }
}
