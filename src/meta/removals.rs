//! The history of deletes and drops in the databases that continuous queries read.
//!
//! Replicas may receive a row long after it was written, or more than once. The leader uses this history to
//! keep such a row from recomputing a window that has lost points since. A standalone node records nothing.

use tidemark_engine::binary_struct;
use tidemark_engine::model::{ShardId, TimeRange, Version};

use crate::{ClusterMeta, Command, DeleteTarget, RetentionPolicyInfo};

/// Limit on the removals per database. Beyond it, the two oldest are merged into one that covers both.
const REMOVALS_MAX: usize = 64;

/// The version of a drop, whose command has none. It counts as newer than every row.
const DROP_VERSION: Version = (u64::MAX, u64::MAX);

/// A delete or drop. It may have removed any matching point with a lower version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Removal {
    /// A name instead of an id, because a query also reads a database that is dropped and created again.
    pub database: String,
    /// `None` matches every retention policy.
    pub retention_policy: Option<String>,
    /// `None` matches every measurement.
    pub measurement: Option<Vec<u8>>,
    pub time: TimeRange,
    pub version: Version,
}

binary_struct!(Removal { database, retention_policy, measurement, time, version });

impl Removal {
    /// Extends this removal so that it also covers `other`, which is in the same database.
    fn merge(&mut self, other: Self) {
        self.retention_policy.take_if(|name| Some(&*name) != other.retention_policy.as_ref());
        self.measurement.take_if(|name| Some(&*name) != other.measurement.as_ref());
        self.time = TimeRange::new(self.time.start.min(other.time.start), self.time.end.max(other.time.end));
        self.version = self.version.max(other.version);
    }
}

/// Records the points that `command` is about to remove, if any.
pub(crate) fn record(meta: &mut ClusterMeta, command: &Command) {
    let new_removals = match command {
        _ if meta.nodes.len() < 2 => return,
        Command::StartDelete { version, target, .. } => Vec::from_iter(of_delete(meta, *version, target)),
        Command::DropDatabase { name } => of_policies(meta, |database, _| database == name),
        Command::DropRetentionPolicy { database, name } => {
            of_policies(meta, |owner, policy| owner == database && policy.name == *name)
        }
        Command::DropShard { id, .. } => Vec::from_iter(of_shard(meta, *id)),
        _ => return,
    };
    let mut removals = std::mem::take(&mut meta.removals);
    new_removals.into_iter().for_each(|removal| insert(&mut removals, removal));
    // The queries of a dropped database are dropped with it.
    let is_dropped = |owner: &str| matches!(command, Command::DropDatabase { name } if name == owner);
    let owners = meta.databases.iter().filter(|owner| !is_dropped(&owner.name));
    let queries: Vec<_> = owners.flat_map(|owner| &owner.continuous_queries).collect();
    removals.retain(|removal| queries.iter().any(|info| may_read(&info.query, &removal.database)));
    meta.removals = removals;
}

/// Returns whether a stored query, whose sources are qualified, may read `database`. Searches the text, so
/// that the state machine does not depend on the parser's version.
fn may_read(query: &str, database: &str) -> bool {
    let is_escaped = database.contains(['"', '\\', '\n']);
    is_escaped || query.contains(database)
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
        _ => None,
    };
    let removal = Removal { database, retention_policy: None, measurement, time: target.time, version };
    (target.series != DeleteTarget::NO_SERIES).then_some(removal)
}

fn of_policies(meta: &ClusterMeta, is_dropped: impl Fn(&str, &RetentionPolicyInfo) -> bool) -> Vec<Removal> {
    let dropped = policies(meta).filter(|(database, policy)| is_dropped(database, policy));
    let removals = dropped.filter_map(|(database, policy)| {
        let start = policy.shard_groups.iter().map(|group| group.range().start).min()?;
        let end = policy.shard_groups.iter().map(|group| group.range().end).max()?;
        Some(of_drop(database, policy, TimeRange::new(start, end)))
    });
    removals.collect()
}

fn of_shard(meta: &ClusterMeta, id: ShardId) -> Option<Removal> {
    policies(meta).find_map(|(database, policy)| {
        let group = policy.live_groups().find(|group| group.shards.iter().any(|shard| shard.id == id))?;
        Some(of_drop(database, policy, group.range()))
    })
}

fn of_drop(database: &str, policy: &RetentionPolicyInfo, time: TimeRange) -> Removal {
    let retention_policy = Some(policy.name.clone());
    Removal {
        database: database.to_owned(),
        retention_policy,
        measurement: None,
        time,
        version: DROP_VERSION,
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
    use tidemark_engine::model::NodeId;

    use super::*;
    use crate::apply::apply;
    use crate::codec::{decode_meta, encode_meta};

    fn run(meta: &mut ClusterMeta, command: Command) {
        apply(meta, &command).expect("failed to apply the command");
    }

    /// Returns a cluster with the databases `source` and `unread`, and a query that reads the first.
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
        let [database, name, query] = ["source", "cq", "FROM source.autogen.m"].map(str::to_owned);
        run(&mut meta, Command::CreateContinuousQuery { database, name, query });
        meta
    }

    /// Deletes the time `at` from the measurement `m<at>`, with the version `at`.
    fn delete(meta: &mut ClusterMeta, database: &str, at: u32) {
        let target = DeleteTarget {
            database: meta.database(database).expect("database not found").id,
            retention_policy: None,
            measurements: Some(vec![format!("m{at}").into_bytes()]),
            series: None,
            time: TimeRange::new(at.into(), i64::from(at) + 1),
            drops_measurements: false,
        };
        run(meta, Command::StartDelete { version: (at.into(), 1), coordinator: NodeId(1), target });
    }

    #[test]
    fn only_databases_that_a_query_reads_have_removals() {
        let mut meta = cluster();
        delete(&mut meta, "unread", 1);
        assert_eq!(meta.removals, []);
        delete(&mut meta, "source", 2);
        assert_eq!(meta.removals.len(), 1);
        assert_eq!(decode_meta(&encode_meta(&meta)), Ok(meta.clone()));
        run(&mut meta, Command::DropDatabase { name: "source".to_owned() });
        assert_eq!(meta.removals, []);
    }

    #[test]
    fn oldest_removals_are_merged_without_losing_coverage() {
        let mut meta = cluster();
        (0..REMOVALS_MAX as u32 + 2).for_each(|at| delete(&mut meta, "source", at));
        let oldest = &meta.removals[0];
        assert_eq!((oldest.time, oldest.version, &oldest.measurement), (TimeRange::new(0, 3), (2, 1), &None));
        assert_eq!(meta.removals.len(), REMOVALS_MAX);
    }
}
