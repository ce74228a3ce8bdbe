//! Records the history of deletes and drops, for continuous queries and to find rolled-back replicas.
//!
//! Replicas may receive a row long after it was written, or more than once. The leader uses this history to
//! keep such a row from recomputing a window that has lost points since. The history covers every database,
//! because a query that is created later may replace one that wrote results. A standalone node records
//! only those in databases that a query uses, for when its clock goes back.

use std::sync::Arc;

use tidemark_engine::data::{NodeId, ShardId, Version};
use tidemark_model::TimeRange;

use super::for_each_live_group;
use crate::command::{Command, DropTarget};
use crate::data::{ClusterMeta, DeleteTarget, Removal, RetentionPolicyInfo, ShardGroupInfo};
use crate::feature::Feature;

/// Limit on the removals per database. Beyond it, the two oldest are merged into one that covers both.
const REMOVALS_MAX: usize = 64;

impl Removal {
    /// Returns whether this is a delete that applied to a shard of `group`, which is in `database`.
    pub fn is_delete_in(&self, meta: &ClusterMeta, database: &str, group: &ShardGroupInfo) -> bool {
        group.shards.iter().any(|shard| self.last_shard >= Some(shard.id))
            && self.database == database
            && self.time.overlaps(&group.range())
            && self.retention_policy.as_ref().is_none_or(|name| {
                meta.retention_policy(database, name)
                    .is_some_and(|it| it.shard_groups.get(group.id).is_some())
            })
    }

    /// Extends this removal so that it also covers `other`, which is in the same database.
    fn merge(&mut self, other: Self) {
        self.retention_policy.take_if(|name| Some(&*name) != other.retention_policy.as_ref());
        self.measurement.take_if(|name| Some(&*name) != other.measurement.as_ref());
        self.time = TimeRange::new(self.time.start.min(other.time.start), self.time.end.max(other.time.end));
        (self.version, self.last_shard) = (self.version.max(other.version), None);
    }
}

/// Returns the removals that `command` records if it succeeds.
pub(super) fn of_command(meta: &ClusterMeta, command: &Command) -> Vec<Removal> {
    match command {
        Command::RecordRemovals { removals } => removals.clone(),
        _ if meta.nodes.len() > 1 => removed_by(meta, command),
        // A raise to a lower level, as in older logs, or from this level on, records nothing.
        Command::RaiseFeatureLevel { level }
            if !meta.supports(Feature::Rewinds) && *level >= Feature::Rewinds.level() =>
        {
            unrecorded(meta)
        }
        _ => Vec::new(),
    }
}

/// Returns removals that stand for whatever a standalone node deleted before it began to record them.
fn unrecorded(meta: &ClusterMeta) -> Vec<Removal> {
    let Some(end) = meta.continuous_query_runs.iter().map(|run| run.last_run).max() else {
        return Vec::new();
    };
    let used = policies(meta).filter(|(database, _)| meta.has_query_using(database));
    used.map(|(database, policy)| {
        of_drop(database, policy, TimeRange::new(i64::MIN, end), Version::new(1, 0))
    })
    .collect()
}

/// Returns the points that `command` removes if it succeeds.
fn removed_by(meta: &ClusterMeta, command: &Command) -> Vec<Removal> {
    match command {
        Command::StartDelete { version, target, .. } => Vec::from_iter(of_delete(meta, *version, target)),
        Command::StartNamedDelete { version, target, name, .. } => {
            let retention_policy = name.retention_policy.clone();
            let last_shard = target.removes_rows().then_some(ShardId(meta.last_shard_id));
            let removal = of_delete(meta, *version, target);
            Vec::from_iter(removal.map(|removal| Removal { retention_policy, last_shard, ..removal }))
        }
        Command::Drop { version, target } => match target {
            DropTarget::Database { name } => of_policies(meta, *version, |database, _| database == name),
            DropTarget::RetentionPolicy { database, name } => {
                of_policies(meta, *version, |owner, policy| owner == database && policy.name == *name)
            }
            DropTarget::Shard { id, .. } => Vec::from_iter(of_shard(meta, *version, *id)),
        },
        Command::Bound { names, command } => match command.resolve(names, meta) {
            Ok(Some(command)) => removed_by(meta, command),
            Ok(None) | Err(_) => Vec::new(),
        },
        Command::AbandonNode { id, version, .. } => of_only_replicas(meta, *version, *id),
        _ => Vec::new(),
    }
}

/// Adds the removals of a command that has been applied, and forgets those of dropped databases that no query
/// refers to.
pub(super) fn record(meta: &mut ClusterMeta, new_removals: Vec<Removal>) {
    if new_removals.is_empty() {
        return;
    }
    let mut removals = meta.removals.to_vec();
    new_removals.into_iter().for_each(|removal| insert(&mut removals, removal));
    removals.retain(|Removal { database, .. }| {
        meta.database(database).is_some() || meta.has_query_using(database)
    });
    meta.removals = Arc::new(removals);
}

/// Records that no replica needs to apply a delete. Some may have, so it still counts as a removal.
pub(super) fn discard_delete(meta: &mut ClusterMeta, version: Version) {
    let removals = Arc::make_mut(&mut meta.removals).iter_mut();
    removals.filter(|removal| removal.version == version).for_each(|removal| removal.last_shard = None);
    let database =
        meta.removals.iter().find(|removal| removal.version == version).map(|it| it.database.clone());
    let (before, database) = (meta.clone(), database.unwrap_or_default());
    for_each_live_group(meta, |group| {
        if group.last_delete == version {
            let previous =
                before.removals.iter().rfind(|removal| removal.is_delete_in(&before, &database, group));
            Arc::make_mut(group).last_delete = previous.map_or(Version::default(), |removal| removal.version);
        }
    });
}

impl ClusterMeta {
    /// Returns the command that a standalone node must log before `command`, to record what that removes from
    /// the windows up to `now`.
    pub fn removal_record(&self, command: &Command, now: i64) -> Option<Command> {
        if self.nodes.len() > 1 || !self.supports(Feature::Rewinds) {
            return None;
        }
        let mut removals = removed_by(self, command);
        removals.retain_mut(|removal| {
            (removal.time.end, removal.last_shard) = (removal.time.end.min(now), None);
            !removal.time.is_empty() && self.has_query_using(&removal.database)
        });
        (!removals.is_empty()).then_some(Command::RecordRemovals { removals })
    }

    /// Returns whether a continuous query may use `database`. Searches their text, whose names are qualified,
    /// so that the state machine does not depend on the parser's version.
    pub fn has_query_using(&self, database: &str) -> bool {
        let is_escaped = database.contains(['"', '\\', '\n']);
        let mut queries = self.databases.iter().flat_map(|owner| &owner.continuous_queries);
        queries.any(|info| is_escaped || info.query.contains(database))
    }
}

/// Inserts `removal` into a list that is sorted by version.
fn insert(removals: &mut Vec<Removal>, removal: Removal) {
    let database = removal.database.clone();
    if !removals.contains(&removal) {
        removals.insert(removals.partition_point(|other| other.version <= removal.version), removal);
    }
    let indexes: Vec<_> = (0..removals.len()).filter(|at| removals[*at].database == database).collect();
    if indexes.len() > REMOVALS_MAX {
        let oldest = removals.remove(indexes[0]);
        removals[indexes[1] - 1].merge(oldest);
    }
}

fn of_delete(meta: &ClusterMeta, version: Version, target: &DeleteTarget) -> Option<Removal> {
    let database = meta.database_by_id(target.database)?.name.clone();
    let measurement = match target.measurements.as_deref() {
        Some([name]) => Some(name.clone()),
        // No measurement has this name, so the delete affects no continuous query.
        Some([]) if target.pattern.is_some() => Some(Vec::new()),
        _ => None,
    };
    let applies_to_all = target.removes_rows() && target.retention_policy.is_none();
    let last_shard = applies_to_all.then_some(ShardId(meta.last_shard_id));
    let removal =
        Removal { database, retention_policy: None, measurement, time: target.time, version, last_shard };
    (target.series != DeleteTarget::NO_SERIES).then_some(removal)
}

fn of_policies(
    meta: &ClusterMeta,
    version: Version,
    is_dropped: impl Fn(&str, &RetentionPolicyInfo) -> bool,
) -> Vec<Removal> {
    let dropped = policies(meta).filter(|(database, policy)| is_dropped(database, policy));
    let removals = dropped.filter_map(|(database, policy)| {
        let start = policy.shard_groups.iter().map(|group| group.range().start).min()?;
        let end = policy.shard_groups.iter().map(|group| group.range().end).max()?;
        Some(of_drop(database, policy, TimeRange::new(start, end), version))
    });
    removals.collect()
}

fn of_shard(meta: &ClusterMeta, version: Version, id: ShardId) -> Option<Removal> {
    policies(meta).find_map(|(database, policy)| {
        let group = policy.live_groups().find(|group| group.shards.iter().any(|shard| shard.id == id))?;
        Some(of_drop(database, policy, group.range(), version))
    })
}

fn of_only_replicas(meta: &ClusterMeta, version: Version, node: NodeId) -> Vec<Removal> {
    let removals = policies(meta).filter_map(|(database, policy)| {
        let groups =
            || policy.live_groups().filter(|group| group.shards.iter().any(|it| it.is_only_on(node)));
        let time = TimeRange::new(groups().next()?.start, groups().last()?.end);
        Some(of_drop(database, policy, time, version))
    });
    removals.collect()
}

fn of_drop(database: &str, policy: &RetentionPolicyInfo, time: TimeRange, version: Version) -> Removal {
    let retention_policy = Some(policy.name.clone());
    Removal {
        database: database.to_owned(),
        retention_policy,
        measurement: None,
        time,
        version,
        last_shard: None,
    }
}

/// Returns every retention policy with the name of its database.
fn policies(meta: &ClusterMeta) -> impl Iterator<Item = (&str, &RetentionPolicyInfo)> {
    meta.databases.iter().flat_map(|database| {
        database.retention_policies.iter().map(|policy| (database.name.as_str(), &**policy))
    })
}

#[cfg(test)]
mod tests {
    use tidemark_engine::data::NodeId;

    use super::*;
    use crate::apply::apply;
    use crate::codec::{decode_meta, encode_meta};

    fn run(meta: &mut ClusterMeta, command: Command) {
        apply(meta, &command).expect("failed to apply the command");
    }

    /// Returns a cluster with the databases `source` and `unread`, and a query in the second that reads the
    /// first.
    fn cluster() -> ClusterMeta {
        let mut meta = ClusterMeta::default();
        for id in [1, 2].map(NodeId) {
            let (http_address, tcp_address) = Default::default();
            let node =
                Command::SetNode { id, http_address, tcp_address, is_meta: true, is_data: true, cores: 1 };
            run(&mut meta, node);
        }
        for name in ["source", "unread"].map(str::to_owned) {
            run(&mut meta, Command::CreateDatabase { name, spec: None, autocreate: true });
        }
        let [database, name, query] = ["unread", "cq", "FROM source.autogen.m"].map(str::to_owned);
        run(&mut meta, Command::CreateContinuousQuery { database, name, query });
        meta
    }

    /// Returns a delete of the time `at` from the measurement `m<at>`, with the version `at`.
    fn delete(meta: &ClusterMeta, database: &str, at: u32) -> Command {
        let target = DeleteTarget {
            database: meta.database(database).expect("database not found").id,
            retention_policy: None,
            measurements: Some(vec![format!("m{at}").into_bytes()]),
            series: None,
            time: TimeRange::new(at.into(), i64::from(at) + 1),
            drops_measurements: false,
            pattern: None,
            fields: None,
        };
        Command::StartDelete { version: Version::new(at.into(), 1), coordinator: NodeId(1), target }
    }

    #[test]
    fn dropped_database_keeps_its_removals_only_for_a_query() {
        let mut meta = cluster();
        for (name, at) in [("unread", 1), ("source", 2)] {
            let (database, retention_policy) = (name.to_owned(), String::new());
            let (timestamp, shards_per_node, unreachable) = (0, 1, Vec::new());
            run(
                &mut meta,
                Command::CreateShardGroup {
                    database,
                    retention_policy,
                    timestamp,
                    shards_per_node,
                    unreachable,
                },
            );
            let command = delete(&meta, name, at);
            run(&mut meta, command);
        }
        let versions =
            |meta: &ClusterMeta| Vec::from_iter(meta.removals.iter().map(|found| found.version.timestamp));
        assert_eq!(versions(&meta), [1, 2]);
        assert_eq!(decode_meta(&encode_meta(&meta)), Ok(meta.clone()));
        let drop = |name: &str, at| Command::Drop {
            version: Version::new(at, 1),
            target: DropTarget::Database { name: name.to_owned() },
        };
        run(&mut meta, drop("source", 3));
        assert_eq!(versions(&meta), [1, 2, 3]);
        run(&mut meta, drop("unread", 4));
        assert!(meta.removals.is_empty());
    }

    #[test]
    fn standalone_node_records_what_its_queries_may_have_lost() {
        let mut meta = cluster();
        meta.nodes.truncate(1);
        let [past, future, unread] =
            [("source", 70), ("source", 90), ("unread", 70)].map(|(name, at)| delete(&meta, name, at));
        assert_eq!(meta.removal_record(&past, 80), None);
        let (name, recompute, replica_ranges, error, rewind) = Default::default();
        let (database, last_run) = (meta.databases[1].id, 60);
        meta.continuous_query_runs.push(crate::ContinuousQueryRun {
            database,
            name,
            last_run,
            recompute,
            replica_ranges,
            error,
            rewind,
            catch_up: None,
        });
        run(&mut meta, Command::RaiseFeatureLevel { level: Feature::Rewinds.level() });
        meta.feature_level = Feature::Rewinds.level();
        assert_eq!([future, unread].map(|command| meta.removal_record(&command, 80)), [None, None]);
        let record = meta.removal_record(&past, 80).expect("the delete is not recorded");
        run(&mut meta, record);
        let times = Vec::from_iter(meta.removals.iter().map(|removal| removal.time));
        assert_eq!(times, [TimeRange::new(i64::MIN, 60), TimeRange::new(70, 71)]);
    }

    #[test]
    fn oldest_removals_are_merged_without_losing_coverage() {
        let mut meta = cluster();
        for at in 0..REMOVALS_MAX as u32 + 2 {
            let command = delete(&meta, "source", at);
            run(&mut meta, command);
        }
        let oldest = &meta.removals[0];
        assert_eq!(
            (oldest.time, oldest.version, &oldest.measurement),
            (TimeRange::new(0, 3), Version::new(2, 1), &None)
        );
        assert_eq!(meta.removals.len(), REMOVALS_MAX);
    }
}
