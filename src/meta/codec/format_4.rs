//! The section that format 4 appends to the metadata of format 3, and the arguments of its commands.
//!
//! **This is a legacy format, and it is frozen.** Add no field and no enum value, because released nodes and
//! tools could not decode it. New metadata goes into `format_5.rs`. `golden/format4.meta` pins the bytes.

use std::sync::Arc;

use hashbrown::HashMap;
use tidemark_engine::data::binary::{BinaryCodec, Malformed};
use tidemark_engine::data::{NodeId, RetentionPolicyId, ShardGroupId, Version};
use tidemark_engine::{binary_enum, binary_struct};
use tidemark_model::TimeRange;

use crate::catch_up::{CatchUp, ExistingResults};
use crate::command::{DropTarget, RunProgress};
use crate::data::{ClusterMeta, ContinuousQueryRun, FormerName, Removal, RepositoryPlace, Rewind};
use crate::loss::{LossCause, LossReport, Losses, LostShard};
use crate::recovery::Recovery;
use crate::restored_query::RestoredQuery;
use crate::topology::Topology;
use crate::write_limits::WriteLimits;

pub(super) struct Additions {
    feature_level: u32,
    /// The incarnation, feature level and superseded incarnations of each member, in order.
    members: Vec<((u64, u32), Vec<u64>)>,
    /// The groups that have a `last_delete`.
    last_deletes: Vec<(ShardGroupId, Version)>,
    losses: Arc<Losses>,
    removals: Arc<Vec<Removal>>,
    /// The `replica_ranges` of each continuous query run, in order.
    replica_ranges: Vec<Vec<(TimeRange, Version)>>,
    last_backup: i64,
    tail: Tail,
}

/// The end of the metadata. Trailing fields are omitted while they have their defaults, so that nodes with a
/// lower feature level can read it.
struct Tail {
    /// The `created_at` of each continuous query, in order.
    creation_times: Vec<Option<i64>>,
    topology: Topology,
    recoveries: Vec<Recovery>,
    /// The retention policies that have limits.
    write_limits: Vec<(RetentionPolicyId, WriteLimits)>,
    unconfirmed_types: Vec<(NodeId, ShardGroupId)>,
    last_type_resets: Vec<(NodeId, u64)>,
    /// The `rewind` of each continuous query run, in order.
    rewinds: Vec<Option<Rewind>>,
    repositories: Vec<RepositoryPlace>,
    /// The `catch_up` of each continuous query run, in order.
    catch_ups: Vec<Option<CatchUp>>,
    former_names: Arc<Vec<FormerName>>,
}

impl BinaryCodec for Tail {
    fn put(&self, out: &mut Vec<u8>) {
        let has_names = !self.former_names.is_empty();
        let has_catch_ups = self.catch_ups.iter().any(Option::is_some) || has_names;
        let has_repositories = !self.repositories.is_empty() || has_catch_ups;
        let has_rewinds = self.rewinds.iter().any(Option::is_some) || has_repositories;
        let has_types =
            !self.unconfirmed_types.is_empty() || !self.last_type_resets.is_empty() || has_rewinds;
        let has_limits = !self.write_limits.is_empty() || has_types;
        let has_recoveries = !self.recoveries.is_empty() || has_limits;
        let has_topology = self.topology != Topology::default() || has_recoveries;
        if has_topology || self.creation_times.iter().any(Option::is_some) {
            self.creation_times.put(out);
        }
        if has_topology {
            self.topology.put(out);
        }
        if has_recoveries {
            self.recoveries.put(out);
        }
        if has_limits {
            self.write_limits.put(out);
        }
        if has_types {
            self.unconfirmed_types.put(out);
            self.last_type_resets.put(out);
        }
        if has_rewinds {
            self.rewinds.put(out);
        }
        if has_repositories {
            self.repositories.put(out);
        }
        if has_catch_ups {
            self.catch_ups.put(out);
        }
        if has_names {
            self.former_names.put(out);
        }
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(Self {
            creation_times: take_if_present(bytes)?,
            topology: take_if_present(bytes)?,
            recoveries: take_if_present(bytes)?,
            write_limits: take_if_present(bytes)?,
            unconfirmed_types: take_if_present(bytes)?,
            last_type_resets: take_if_present(bytes)?,
            rewinds: take_if_present(bytes)?,
            repositories: take_if_present(bytes)?,
            catch_ups: take_if_present(bytes)?,
            former_names: take_if_present(bytes)?,
        })
    }
}

fn take_if_present<T: BinaryCodec + Default>(bytes: &mut &[u8]) -> Result<T, Malformed> {
    if bytes.is_empty() { Ok(T::default()) } else { T::take(bytes) }
}

binary_struct!(Topology { zones, decommissioning, is_rebalancing_paused, draining, decommissioned });
binary_struct!(Additions {
    feature_level,
    members,
    last_deletes,
    losses,
    removals,
    replica_ranges,
    last_backup,
    tail
});
binary_struct!(Removal { database, retention_policy, measurement, time, version, last_shard });
binary_struct!(Rewind { last_run, expired_before, released });
binary_struct!(CatchUp { id, request, missed, kept, released, is_held, failures });
binary_struct!(RestoredQuery { database, name, query, last_run, pending, results });
binary_enum!(ExistingResults { 0 => Keep, 1 => Recompute });
binary_struct!(RepositoryPlace { path, mount_point });
binary_struct!(Losses { reports, unlisted_shards, last_id });
binary_struct!(LossReport { id, node, cause, detected_at, shards });
binary_struct!(LostShard { id, database, retention_policy, time });
binary_enum!(LossCause {
    0 => LostDataDirectory,
    1 => LostWal,
    2 => CorruptWal,
    3 => RolledBack,
    4 => RemovedNode,
    5 => DroppedHints,
    6 => CorruptFile,
    7 => LostShard,
    8 => MisdirectedWrites,
    9 => WrongClock,
});

binary_enum!(DropTarget {
    0 => Database { name },
    1 => RetentionPolicy { database, name },
    2 => Shard { id, now },
});

impl BinaryCodec for RunProgress {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.0.replica_ranges.put(out);
    }

    fn take(bytes: &mut &[u8]) -> Result<Self, Malformed> {
        let (run, replica_ranges): (ContinuousQueryRun, _) = BinaryCodec::take(bytes)?;
        Ok(Self(ContinuousQueryRun { replica_ranges, ..run }))
    }
}

fn write_limits(meta: &ClusterMeta) -> Vec<(RetentionPolicyId, WriteLimits)> {
    meta.policies().filter(|it| it.write_limits.is_set()).map(|it| (it.id, it.write_limits)).collect()
}

impl Additions {
    /// Returns a section with only the write limits, if there are any.
    pub(super) fn of_write_limits(meta: &ClusterMeta) -> Option<Self> {
        let mut additions = Self::of(&ClusterMeta::default());
        additions.tail.write_limits = write_limits(meta);
        (!additions.tail.write_limits.is_empty()).then_some(additions)
    }

    pub(super) fn of(meta: &ClusterMeta) -> Self {
        let groups = meta.policies().flat_map(|policy| policy.shard_groups.iter());
        let last_deletes = groups.map(|group| (group.id, group.last_delete));
        let queries = meta.databases.iter().flat_map(|database| &database.continuous_queries);
        Self {
            feature_level: meta.feature_level,
            members: meta
                .members
                .iter()
                .map(|info| ((info.incarnation, info.feature_level), info.superseded.clone()))
                .collect(),
            last_deletes: last_deletes.filter(|(_, version)| *version != Version::default()).collect(),
            losses: Arc::clone(&meta.losses),
            removals: Arc::clone(&meta.removals),
            replica_ranges: meta.continuous_query_runs.iter().map(|run| run.replica_ranges.clone()).collect(),
            last_backup: meta.last_backup,
            tail: Tail {
                creation_times: queries.map(|query| query.created_at).collect(),
                topology: meta.topology.clone(),
                recoveries: meta.recoveries.to_vec(),
                write_limits: write_limits(meta),
                unconfirmed_types: meta.unconfirmed_types.iter().copied().collect(),
                last_type_resets: meta.last_type_resets.clone().into_iter().collect(),
                rewinds: meta.continuous_query_runs.iter().map(|run| run.rewind.clone()).collect(),
                repositories: meta.repositories.clone(),
                catch_ups: meta.continuous_query_runs.iter().map(|run| run.catch_up.clone()).collect(),
                former_names: Arc::clone(&meta.former_names),
            },
        }
    }

    pub(super) fn add_to(self, mut meta: ClusterMeta) -> ClusterMeta {
        (meta.feature_level, meta.losses, meta.removals) = (self.feature_level, self.losses, self.removals);
        (meta.last_backup, meta.topology) = (self.last_backup, self.tail.topology);
        (meta.recoveries, meta.repositories) = (Arc::new(self.tail.recoveries), self.tail.repositories);
        Arc::make_mut(&mut meta.unconfirmed_types).extend(self.tail.unconfirmed_types);
        meta.former_names = self.tail.former_names;
        meta.last_type_resets.extend(self.tail.last_type_resets);
        for (info, added) in meta.members.iter_mut().zip(self.members) {
            ((info.incarnation, info.feature_level), info.superseded) = added;
        }
        for (run, ranges) in meta.continuous_query_runs.iter_mut().zip(self.replica_ranges) {
            run.replica_ranges = ranges;
        }
        for (run, rewind) in meta.continuous_query_runs.iter_mut().zip(self.tail.rewinds) {
            run.rewind = rewind;
        }
        for (run, catch_up) in meta.continuous_query_runs.iter_mut().zip(self.tail.catch_ups) {
            run.catch_up = catch_up;
        }
        let queries = meta.databases.iter_mut().flat_map(|it| &mut Arc::make_mut(it).continuous_queries);
        for (query, created_at) in queries.zip(self.tail.creation_times) {
            query.created_at = created_at;
        }
        let last_deletes: HashMap<ShardGroupId, Version> = self.last_deletes.into_iter().collect();
        let policies =
            meta.databases.iter_mut().flat_map(|database| &mut Arc::make_mut(database).retention_policies);
        let write_limits: HashMap<_, _> = self.tail.write_limits.into_iter().collect();
        for policy in policies.map(Arc::make_mut) {
            policy.write_limits = write_limits.get(&policy.id).copied().unwrap_or_default();
            let groups = &mut policy.shard_groups;
            for (id, version) in
                Vec::from_iter(groups.iter().filter_map(|it| last_deletes.get_key_value(&it.id)))
            {
                if let Some(group) = groups.get_mut(*id) {
                    group.last_delete = *version;
                }
            }
        }
        meta
    }
}
