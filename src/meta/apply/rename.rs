//! Renames a database or a retention policy everywhere that the metadata names it.

use std::sync::Arc;

use super::access::{database_mut, grantees_mut, policy_mut};
use super::buckets;
use crate::data::{ClusterMeta, DeleteTarget};
use crate::error::MetaError;
use crate::loss::LostShard;
use crate::rename::{ContainerName, RenamePlan, hash_queries};

pub(super) fn rename(meta: &mut ClusterMeta, plan: &RenamePlan) -> Result<(), MetaError> {
    match &plan.from.retention_policy {
        None => rename_database(meta, &plan.from.database, &plan.to)?,
        Some(name) => rename_policy(meta, &plan.from.database, name, &plan.to)?,
    }
    if hash_queries(meta) != plan.basis {
        return Err(MetaError::Conflict);
    }
    let mut texts = plan.queries.iter();
    for database in &mut meta.databases {
        for at in 0..database.continuous_queries.len() {
            if let Some(Some(text)) = texts.next() {
                Arc::make_mut(database).continuous_queries[at].query.clone_from(text);
            }
        }
    }
    Ok(())
}

fn rename_database(meta: &mut ClusterMeta, old: &str, new: &str) -> Result<(), MetaError> {
    let is_taken = meta.database(new).is_some();
    new.clone_into(&mut database_mut(meta, old)?.name);
    if is_taken {
        return Err(MetaError::DatabaseExists(new.to_owned()));
    }
    for user in grantees_mut(meta, old) {
        replace(user.privileges.iter_mut().map(|grant| &mut grant.database), old, new);
    }
    // A dropped database may have had the new name. Replicas would wait forever for its deletes.
    let removals = Arc::make_mut(&mut meta.removals);
    removals.retain(|removal| removal.database != new);
    replace(removals.iter_mut().map(|removal| &mut removal.database), old, new);
    replace(lost_shards(meta).map(|shard| &mut shard.database), old, new);
    Ok(())
}

fn rename_policy(meta: &mut ClusterMeta, database: &str, old: &str, new: &str) -> Result<(), MetaError> {
    // An empty name would select the default policy.
    if old.is_empty() {
        return Err(MetaError::InvalidName);
    }
    let is_taken = meta.retention_policy(database, new).is_some();
    new.clone_into(&mut policy_mut(meta, database, old)?.name);
    if is_taken {
        return Err(MetaError::RetentionPolicyExists);
    }
    buckets::take_name(database_mut(meta, database)?, new);
    replace([&mut database_mut(meta, database)?.default_retention_policy], old, new);
    let removals = Arc::make_mut(&mut meta.removals);
    removals.retain(|it| it.database != database || it.retention_policy.as_deref() != Some(new));
    let removals = removals.iter_mut().filter(|removal| removal.database == database);
    replace(removals.filter_map(|removal| removal.retention_policy.as_mut()), old, new);
    let shards = lost_shards(meta).filter(|shard| shard.database == database);
    replace(shards.map(|shard| &mut shard.retention_policy), old, new);
    Ok(())
}

fn replace<'a>(names: impl IntoIterator<Item = &'a mut String>, old: &str, new: &str) {
    names.into_iter().filter(|name| *name == old).for_each(|name| new.clone_into(name));
}

fn lost_shards(meta: &mut ClusterMeta) -> impl Iterator<Item = &mut LostShard> {
    Arc::make_mut(&mut meta.losses).reports.iter_mut().flat_map(|report| &mut report.shards)
}

/// Fails unless `name` still refers to the target of a delete.
pub(super) fn check_target(
    meta: &ClusterMeta,
    name: &ContainerName,
    target: &DeleteTarget,
) -> Result<(), MetaError> {
    let database = meta.database(&name.database).filter(|database| database.id == target.database);
    let changed = || MetaError::NameChanged(name.to_string());
    let database = database.ok_or_else(changed)?;
    match &name.retention_policy {
        Some(name) if database.retention_policy(name).map(|policy| policy.id) != target.retention_policy => {
            Err(changed())
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use tidemark_engine::data::{FieldSet, NodeId, Version};
    use tidemark_model::TimeRange;

    use super::*;
    use crate::apply::apply;
    use crate::codec::{decode_command, decode_meta, encode_backup_meta, encode_command, encode_meta};
    use crate::{Command, RetentionPolicySpec, WriteLimitsChange};

    /// Applies a command, and checks that it and the result can be decoded.
    fn run(meta: &mut ClusterMeta, command: &Command) {
        assert_eq!(decode_command(&encode_command(command)).as_ref(), Ok(command));
        apply(meta, command).expect("failed to apply the command");
        assert_eq!(decode_meta(&encode_meta(meta)).as_ref(), Ok(&*meta));
    }

    /// Returns two nodes with the databases `a` and `b`, whose policies `r` and `s` have a shard group each.
    fn cluster() -> ClusterMeta {
        let mut meta = ClusterMeta::default();
        for id in [1, 2].map(NodeId) {
            let (http_address, tcp_address) = Default::default();
            run(
                &mut meta,
                &Command::SetNode { id, http_address, tcp_address, is_meta: true, is_data: true, cores: 1 },
            );
        }
        for (database, policy) in [("a", "r"), ("a", "s"), ("b", "r"), ("b", "s")] {
            let spec = RetentionPolicySpec { name: policy.into(), ..Default::default() };
            let limits = WriteLimitsChange { future: Some(5), past: None };
            for command in [
                Command::CreateDatabase { name: database.into(), spec: None, autocreate: false },
                Command::CreatePolicyWithLimits {
                    database: database.into(),
                    spec,
                    make_default: false,
                    limits,
                },
                Command::CreateShardGroupWithRange {
                    database: database.into(),
                    retention_policy: policy.into(),
                    time: TimeRange::new(0, 10),
                    shards_per_node: 1,
                },
            ] {
                run(&mut meta, &command);
            }
        }
        meta
    }

    fn name(database: &str, policy: Option<&str>) -> ContainerName {
        ContainerName { database: database.into(), retention_policy: policy.map(Into::into) }
    }

    fn run_rename(meta: &mut ClusterMeta, from: ContainerName, to: &str) {
        let plan = RenamePlan::new(meta, from, to).expect("failed to plan the rename");
        run(meta, &Command::Rename { plan });
    }

    /// Returns a delete in the policy `r`.
    fn delete(meta: &ClusterMeta, database: &str, version: Version) -> Command {
        let target = DeleteTarget {
            database: meta.database(database).expect("database not found").id,
            retention_policy: meta.retention_policy(database, "r").map(|policy| policy.id),
            measurements: Some(vec![b"m".to_vec()]),
            series: None,
            time: TimeRange::ALL,
            drops_measurements: false,
            pattern: None,
            fields: Some(FieldSet::from_iter([b"f".to_vec()])),
        };
        Command::StartNamedDelete { version, coordinator: NodeId(1), target, name: name(database, Some("r")) }
    }

    #[test]
    fn renamed_shards_expect_only_their_own_deletes() {
        let mut meta = cluster();
        for command in [delete(&meta, "a", Version::new(1, 1)), delete(&meta, "b", Version::new(2, 1))] {
            run(&mut meta, &command);
        }
        run(&mut meta, &Command::DropDatabase { name: "b".into() });
        run_rename(&mut meta, name("a", None), "b");
        run_rename(&mut meta, name("b", Some("r")), "t");
        for (policy, expected) in [("t", vec![Version::new(1, 1)]), ("s", Vec::new())] {
            let group = meta.retention_policy("b", policy).and_then(|it| it.group_at(0)).expect("no group");
            assert_eq!(meta.deletes_of("b", group, group.shards[0].id, 0).1, expected, "{policy}");
        }
    }

    #[test]
    fn delete_fails_if_its_name_was_given_to_another_object() {
        let mut meta = cluster();
        let outdated = delete(&meta, "a", Version::new(1, 1));
        run_rename(&mut meta, name("a", Some("r")), "t");
        run_rename(&mut meta, name("a", Some("s")), "r");
        assert_eq!(apply(&mut meta, &outdated), Err(MetaError::NameChanged("a.r".into())));
        run_rename(&mut meta, name("a", None), "c");
        run_rename(&mut meta, name("b", None), "a");
        assert_eq!(apply(&mut meta, &outdated), Err(MetaError::NameChanged("a.r".into())));
    }

    #[test]
    fn rename_fails_if_a_query_was_created_after_its_plan() {
        let mut meta = cluster();
        let plan = RenamePlan::new(&meta, name("a", None), "c").expect("failed to plan the rename");
        let [database, name, query] = ["b", "q", "text"].map(str::to_owned);
        run(&mut meta, &Command::CreateContinuousQuery { database, name, query });
        assert_eq!(apply(&mut meta, &Command::Rename { plan }), Err(MetaError::Conflict));
    }

    #[test]
    fn write_limits_survive_a_rename_and_a_backup() {
        let mut meta = cluster();
        run_rename(&mut meta, name("a", None), "c");
        let restored = decode_meta(&encode_backup_meta(&meta)).expect("failed to decode the metadata");
        assert_eq!(restored.retention_policy("c", "s").map(|policy| policy.write_limits.future), Some(5));
    }
}
