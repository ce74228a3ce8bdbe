//! Commands that change the cluster metadata. Times, random numbers and password hashes are passed as
//! arguments to keep the state machine deterministic.
//!
//! Logs of earlier releases are replayed, so the effect of a released command must never change. Add a new
//! command instead.

use tidemark_engine::data::{DatabaseId, NodeId, ShardGroupId, ShardId, Version};
use tidemark_model::TimeRange;

use super::binding::{Binding, BoundCommand};
use super::bucket::Bucket;
use super::catch_up::CatchUp;
use super::data::{
    ContinuousQueryRun, DeleteTarget, NodeInfo, Privilege, Removal, RepositoryPlace, Rewind, ShardInfo,
    ShardOwner, SubscriptionMode,
};
use super::feature::{FEATURE_LEVEL, Feature};
use super::loss::{LossCause, LostShard};
use super::rename::{ContainerName, RenamePlan};
use super::restored_query::RestoredQuery;
use super::series_limit::Stop;
use super::users::TokenInfo;
use super::write_limits::WriteLimitsChange;

/// The options of a new retention policy. Omitted options get their defaults.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RetentionPolicySpec {
    /// Empty means `autogen`.
    pub name: String,
    /// In nanoseconds; 0 means infinite.
    pub duration: Option<i64>,
    pub replica_n: Option<u32>,
    /// In nanoseconds.
    pub shard_group_duration: Option<i64>,
}

/// The changes requested by `ALTER RETENTION POLICY`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RetentionPolicyChange {
    pub duration: Option<i64>,
    pub replica_n: Option<u32>,
    pub shard_group_duration: Option<i64>,
    pub make_default: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Command {
    /// Sets the cluster id. This is the first command of a cluster.
    Bootstrap {
        cluster_id: u64,
    },
    /// Adds a node, or updates the one with this id.
    SetNode {
        id: NodeId,
        http_address: String,
        tcp_address: String,
        is_meta: bool,
        is_data: bool,
        cores: u32,
    },
    /// Adds a node to the cluster, or updates its details. `token` is a random value that identifies the
    /// node, `member` is its Raft member id, and `version` is the release that it runs. A node with a known
    /// token keeps its id. A node with an unknown token and id 0 gets a new id. A node that was created
    /// before tokens existed supplies its own id.
    Join {
        node: NodeInfo,
        token: u64,
        member: u64,
        version: String,
    },
    /// Like `Join`, and also records the node's process and the state of its directories.
    Register {
        registration: Registration,
        /// The node's incarnation and Raft member id in the proposer's metadata, or zeros for a new node. If
        /// they have changed to other values than the registration's, the command fails.
        replaces: (u64, u64),
        now: i64,
    },
    /// Raises the cluster's feature level, unless a node does not support `level`.
    RaiseFeatureLevel {
        level: u32,
    },
    /// Creates a database. `spec` comes from the statement's `WITH` clause. Without one, the default
    /// retention policy is created if `autocreate` is set.
    CreateDatabase {
        name: String,
        spec: Option<RetentionPolicySpec>,
        autocreate: bool,
    },
    /// Drops a database, retention policy or shard. `version` is newer than the rows written before the drop.
    Drop {
        version: Version,
        target: DropTarget,
    },
    /// Like `Drop`, but without a version. Logged by release 0.1.1 and earlier, like `DropRetentionPolicy`
    /// and `DropShard`.
    DropDatabase {
        name: String,
    },
    CreateRetentionPolicy {
        database: String,
        spec: RetentionPolicySpec,
        make_default: bool,
    },
    AlterRetentionPolicy {
        database: String,
        name: String,
        change: RetentionPolicyChange,
    },
    /// Like `CreateDatabase`, and sets write limits. Fails if the policy exists with other limits.
    CreateDatabaseWithLimits {
        name: String,
        spec: RetentionPolicySpec,
        limits: WriteLimitsChange,
    },
    /// Like `CreateRetentionPolicy`, and sets write limits. Fails if the policy exists with other limits.
    CreatePolicyWithLimits {
        database: String,
        spec: RetentionPolicySpec,
        make_default: bool,
        limits: WriteLimitsChange,
    },
    /// Like `AlterRetentionPolicy`, and changes write limits.
    AlterPolicyWithLimits {
        database: String,
        name: String,
        change: RetentionPolicyChange,
        limits: WriteLimitsChange,
    },
    /// Renames a database or a retention policy. Fails with `Conflict` if the plan is outdated.
    Rename {
        plan: RenamePlan,
    },
    /// Replaces a policy's bucket. Fails if another policy has its ID, its name or one of its mappings.
    SetBucket {
        database: String,
        policy: String,
        bucket: Bucket,
    },
    DropRetentionPolicy {
        database: String,
        name: String,
    },
    /// Creates the shard group that contains `timestamp`, unless a live one exists. If `shards_per_node` is
    /// 0, the core count of the largest data node is used. Nodes in `unreachable` get no shards if enough
    /// other nodes are available.
    CreateShardGroup {
        database: String,
        retention_policy: String,
        timestamp: i64,
        shards_per_node: u32,
        unreachable: Vec<NodeId>,
    },
    /// Creates a shard group with an explicit time range, to match a group from another server. The range is
    /// clipped where another group begins. If a group already contains its start, that group is returned
    /// instead. If `shards_per_node` is 0, the core count of the largest data node is used.
    CreateShardGroupWithRange {
        database: String,
        retention_policy: String,
        time: TimeRange,
        shards_per_node: u32,
    },
    /// Creates a planned shard group, unless a live one contains `timestamp`. The meta store logs this in
    /// place of the two commands above. `plan` is `None` if the proposer did not know the retention policy.
    PlaceShardGroup {
        database: String,
        retention_policy: String,
        timestamp: i64,
        plan: Option<GroupPlan>,
    },
    /// Makes another owner the group's field type authority (the node that assigns field types) if the
    /// current one is unreachable.
    MoveTypeAuthority {
        group: ShardGroupId,
        unreachable: Vec<NodeId>,
    },
    /// Removes a node from the cluster and from all shards. Fails if it has the only replica of a shard.
    RemoveNode {
        id: NodeId,
    },
    /// Like `RemoveNode`, and reports the loss of the node's replicas.
    RemoveUnreachableNode {
        id: NodeId,
        now: i64,
    },
    /// Like `RemoveUnreachableNode`, but replaces the shards that only this node has with empty ones, which
    /// go to `successors` in turn. Fails if the owners of such a shard have changed after `accepted_index`,
    /// the metadata index at which the operator accepted the loss. `version` is as in `Drop`.
    AbandonNode {
        id: NodeId,
        accepted_index: u64,
        successors: Vec<NodeId>,
        version: Version,
        now: i64,
    },
    /// Adds owners to under-replicated shards. The new owners start in the `Joining` state and copy the
    /// existing data. Nodes in `unreachable` are not chosen.
    AddOwners {
        unreachable: Vec<NodeId>,
    },
    /// Adds planned owners, skipping shards whose owners have changed since. The meta store logs this in
    /// place of `AddOwners`.
    PlaceOwners {
        owners: Vec<NewOwner>,
    },
    /// Records that a joining owner has copied the whole shard.
    FinishCopy {
        group: ShardGroupId,
        shard: ShardId,
        node: NodeId,
    },
    /// Like `FinishCopy`, for many shards. Skips each shard whose epoch differs from the given one.
    FinishCopies {
        node: NodeId,
        shards: Vec<(ShardGroupId, ShardId, u64)>,
    },
    /// Removes an owner, if another has a complete replica. Only the logs of earlier releases contain it.
    DropReplica {
        group: ShardGroupId,
        shard: ShardId,
        node: NodeId,
    },
    /// Makes `to` the only owner of a shard without copying it. `DROP SHARD` uses this for the empty shard
    /// that it creates. Does nothing if the owners have changed since `epoch`.
    ReassignEmptyShard {
        shard: ShardId,
        epoch: u64,
        to: ShardOwner,
    },
    /// Starts moving shards to less loaded nodes. Each old owner leaves after the new one has copied the
    /// shard.
    MoveShards {
        moves: Vec<ShardMove>,
    },
    /// Removes leaving owners that no longer receive writes or queries.
    FinishMoves {
        owners: Vec<(ShardGroupId, ShardId, NodeId)>,
    },
    DeleteShardGroup {
        id: ShardGroupId,
        now: i64,
    },
    /// Drops one shard. Dropping the only shard of a group deletes the group.
    DropShard {
        id: ShardId,
        now: i64,
    },
    /// Removes the records of shard groups that were deleted before `before`.
    PruneShardGroups {
        before: i64,
    },
    CreateUser {
        name: String,
        hash: String,
        admin: bool,
    },
    SetPassword {
        name: String,
        hash: String,
    },
    DropUser {
        name: String,
    },
    SetPrivilege {
        user: String,
        database: String,
        privilege: Privilege,
    },
    /// Removes `privilege` from what the user has when the command is applied.
    RevokePrivilege {
        user: String,
        database: String,
        privilege: Privilege,
    },
    /// Replaces the user's privilege with `APPEND`, or revokes `APPEND`. Revoking fails if the user has
    /// `WRITE`, because the user could still append.
    SetAppend {
        user: String,
        database: String,
        is_granted: bool,
    },
    /// Creates all of the tokens or none. Skips those that the user has with the same name and hash.
    CreateTokens {
        user: String,
        tokens: Vec<TokenInfo>,
    },
    /// Creates a user without a password, together with the tokens. There may be none.
    CreateTokenUser {
        name: String,
        admin: bool,
        tokens: Vec<TokenInfo>,
    },
    DropToken {
        user: String,
        name: String,
    },
    /// A `max` of 0 removes the limit. Removing or raising it ends all stops.
    SetSeriesLimit {
        database: String,
        max: u64,
    },
    /// Adds or updates stops, and ends those without series. An empty list ends all. Does nothing if the
    /// database is gone or its limit is not `max`.
    SetSeriesStops {
        database: DatabaseId,
        max: u64,
        stops: Vec<Stop>,
    },
    SetAdmin {
        user: String,
        admin: bool,
    },
    /// `now` is in Unix nanoseconds. Creating the same query again keeps its creation time.
    CreateContinuousQueryAt {
        database: String,
        name: String,
        query: String,
        now: i64,
    },
    /// Like `CreateContinuousQueryAt`, but the query starts when a leader first sees it.
    CreateContinuousQuery {
        database: String,
        name: String,
        query: String,
    },
    /// Creates the queries of a restore, each with its starting point. Skips those whose names are in use.
    RestoreContinuousQueries {
        queries: Vec<RestoredQuery>,
        now: i64,
    },
    DropContinuousQuery {
        database: String,
        name: String,
    },
    /// Records the progress of continuous queries, ignoring those that no longer exist.
    RecordContinuousQueryStates {
        runs: Vec<(RunProgress, Option<Rewind>, Option<CatchUp>)>,
    },
    /// Like `RecordContinuousQueryStates`, for queries without a [`Rewind`] or a [`CatchUp`].
    RecordContinuousQueryProgress {
        runs: Vec<RunProgress>,
    },
    /// Like `RecordContinuousQueryProgress`, but its encoding omits `replica_ranges`.
    RecordContinuousQueryRuns {
        runs: Vec<ContinuousQueryRun>,
    },
    CreateSubscription {
        database: String,
        retention_policy: String,
        name: String,
        mode: SubscriptionMode,
        destinations: Vec<String>,
    },
    /// The subscription's id is the index of this command.
    CreateDurableSubscription {
        database: String,
        retention_policy: String,
        name: String,
        destinations: Vec<String>,
    },
    /// Replaces the URLs of a durable subscription with as many others.
    AlterSubscription {
        database: String,
        retention_policy: String,
        name: String,
        destinations: Vec<String>,
    },
    /// Drops a subscription of either kind.
    DropSubscription {
        database: String,
        retention_policy: String,
        name: String,
    },
    /// Records a pending delete and the nodes that it may affect. Only rows with a write version below
    /// `version` are deleted. `coordinator` is the node that received the statement. Fails if it was removed.
    StartDelete {
        version: Version,
        coordinator: NodeId,
        target: DeleteTarget,
    },
    /// Like `StartDelete`, but fails unless `name` still refers to the target, because the coordinator may
    /// have missed a rename. Only this command may drop fields, or delete rows in a single retention policy.
    StartNamedDelete {
        version: Version,
        coordinator: NodeId,
        target: DeleteTarget,
        name: ContainerName,
    },
    /// Records removals on a standalone node. Deletes and drops do that themselves only in a cluster.
    RecordRemovals {
        removals: Vec<Removal>,
    },
    /// Remembers where a backup was saved, in place of an earlier entry with the same path.
    RecordRepository {
        place: RepositoryPlace,
    },
    /// `StartDelete` as logged by release 0.1.1 and earlier. It accepts any coordinator, and does not raise
    /// `last_delete`.
    LegacyStartDelete {
        version: Version,
        coordinator: NodeId,
        target: DeleteTarget,
    },
    /// Records that the nodes in `applied_by` have applied the delete and that the client is getting a
    /// success response.
    AcknowledgeDelete {
        id: u64,
        applied_by: Vec<NodeId>,
    },
    /// Removes the pending delete, even if some nodes have not applied it.
    FinishDelete {
        id: u64,
    },
    /// Records that a rolled-back node has checked its field types in `groups`.
    ConfirmTypes {
        node: NodeId,
        groups: Vec<ShardGroupId>,
    },
    /// Reports that `node`'s replicas of `shards` may have lost writes. Ignores dropped shards, and those
    /// that an unacknowledged report lists for the same node and cause.
    ReportLoss {
        node: NodeId,
        cause: LossCause,
        shards: Vec<ShardId>,
        now: i64,
    },
    /// Reports that `node` has written to `shards` under an outdated name. They may have been dropped.
    ReportMisdirectedWrites {
        node: NodeId,
        shards: Vec<LostShard>,
        now: i64,
    },
    /// Removes the loss report with this id, or all of them.
    AcknowledgeLoss {
        id: Option<u64>,
    },
    /// Records that the node that was removed by force at `index` has lost its lease.
    ForgetForcedRemoval {
        index: u64,
    },
    /// Skips far past `group` and `shard`, which a node has seen in use, unless both are allocated.
    SkipIds {
        group: ShardGroupId,
        shard: ShardId,
    },
    /// Records that a complete backup ended at `now`, unless a later one is already recorded.
    RecordBackup {
        now: i64,
    },
    /// Fails if no data node or no meta node would remain.
    StartDecommission {
        node: NodeId,
    },
    CancelDecommission {
        node: NodeId,
    },
    /// Makes a node that is being decommissioned refuse writes and deletes. Fails if it has replicas.
    DrainNode {
        node: NodeId,
    },
    /// Removes a node that has reported that it is drained. Fails if the report is outdated, because the
    /// drain that began at `drain_index` was canceled or another process than `incarnation` is registered.
    FinishDecommission {
        node: NodeId,
        drain_index: u64,
        incarnation: u64,
    },
    /// An empty `zone` removes the node's zone.
    SetZone {
        node: NodeId,
        zone: String,
    },
    PauseRebalancing {
        is_paused: bool,
    },
    /// Replaces the owners of shards. Skips each change that is outdated.
    ChangeOwners {
        changes: Vec<OwnerChange>,
    },
    /// Like [`Self::ChangeOwners`], but does nothing while rebalancing is paused.
    Rebalance {
        changes: Vec<OwnerChange>,
    },
    /// Applies `command`, unless one of `names` has changed its meaning. See [`Self::bind`].
    Bound {
        names: Vec<Binding>,
        command: BoundCommand,
    },
}

impl Command {
    /// Returns whether this request can create shards, which includes replacing one by an empty one.
    pub(crate) fn allocates_shard_ids(&self, meta: &crate::ClusterMeta) -> bool {
        match self {
            Self::CreateShardGroup { .. }
            | Self::CreateShardGroupWithRange { .. }
            | Self::Drop { target: DropTarget::Shard { .. }, .. }
            | Self::DropShard { .. } => true,
            Self::AbandonNode { id, .. } => meta.only_replicas_on(*id).next().is_some(),
            _ => false,
        }
    }

    /// Returns the feature level that the cluster must have before this command is logged. It follows from
    /// the command's number, so that a new command cannot reach a released node.
    pub(crate) fn feature_level(&self) -> u32 {
        let of_number = match self.number() {
            ..=64 => 0,
            65..=73 => Feature::Operations.level(),
            74..=79 => Feature::SchemaChanges.level(),
            80 | 81 => Feature::Rewinds.level(),
            82 => Feature::RepositoryPlaces.level(),
            83 => Feature::CatchUps.level(),
            84 => Feature::RevokeCommand.level(),
            85 => Feature::MisdirectedWriteReports.level(),
            86 => Feature::BoundCommands.level(),
            87 | 88 | 95 => Feature::Tokens.level(),
            89 => Feature::AppendGrants.level(),
            90 | 91 => Feature::SeriesLimits.level(),
            92 | 93 => Feature::DurableSubscriptions.level(),
            94 => Feature::Buckets.level(),
            96 => Feature::ForcedRemovals.level(),
            97 => Feature::SkippedIds.level(),
            // The safe default for a command that has no line above yet.
            98.. => FEATURE_LEVEL,
        };
        let of_arguments = match self {
            Self::StartNamedDelete { target: DeleteTarget { pattern: Some(_), .. }, .. } => {
                Feature::DeletePatterns.level()
            }
            Self::Bound { command, .. } => command.feature_level(),
            _ => 0,
        };
        of_number.max(of_arguments)
    }
}

/// The new owners of one shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnerChange {
    pub group: ShardGroupId,
    /// The shard as the proposer saw it. The change is outdated if it differs.
    pub before: ShardInfo,
    pub owners: Vec<ShardOwner>,
}

/// The object that [`Command::Drop`] drops.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DropTarget {
    Database { name: String },
    RetentionPolicy { database: String, name: String },
    Shard { id: ShardId, now: i64 },
}

/// A run that is encoded with its `replica_ranges`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunProgress(pub ContinuousQueryRun);

/// What a process tells the cluster about itself. See [`MemberInfo`](crate::MemberInfo) for the fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Registration {
    /// The node id is 0 until the cluster assigns one.
    pub node: NodeInfo,
    pub token: u64,
    pub member: u64,
    pub version: String,
    pub incarnation: u64,
    pub feature_level: u32,
    pub data: DataDirectory,
    /// The recent incarnations that ran on the data directory. If the registered one is not among them, the
    /// directory was rolled back.
    pub predecessors: Vec<u64>,
}

/// The state in which a process found its data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DataDirectory {
    Present,
    /// Lost or not mounted. The registration fails if the node has the only replica of a shard.
    Missing,
    /// Lost, as the operator has confirmed.
    Abandoned,
}

/// The placement of a new shard group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupPlan {
    /// The data nodes, replication factor and shard group duration that the plan assumes.
    pub basis: (Vec<NodeId>, u32, i64),
    /// The group's range, before it is clipped to the gap between existing groups.
    pub time: TimeRange,
    /// The owners of each shard.
    pub shards: Vec<Vec<ShardOwner>>,
    pub type_authority: NodeId,
}

/// A joining owner to add to a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewOwner {
    pub shard: ShardId,
    /// The shard's epoch when the owner was chosen.
    pub epoch: u64,
    pub node: NodeId,
    pub slot: u64,
}

/// A move of one shard replica to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardMove {
    pub group: ShardGroupId,
    pub shard: ShardId,
    pub from: NodeId,
    pub to: NodeId,
}

/// The result of a successful command.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Outcome {
    /// The id of the delete, node, shard group or database that the command created or found.
    pub id: u64,
    /// Shards that were dropped. Their owners delete the files.
    pub dropped_shards: Vec<(ShardGroupId, ShardId)>,
}

#[cfg(test)]
mod tests {
    use tidemark_engine::data::TagFilter;
    use tidemark_engine::data::binary::{Malformed, decode_prefix};

    use super::*;

    /// Decodes `numbers`, followed by arguments that are all zero or empty.
    fn decode(numbers: &[u8]) -> Result<Command, Malformed> {
        decode_prefix(&[numbers, &[0; 64]].concat())
    }

    /// The levels are literals, because a released command must work throughout every later upgrade.
    #[test]
    fn every_command_keeps_its_level_and_needs_it_when_bound() {
        for number in 0..=u8::MAX {
            let level: u32 = match number {
                1..=35 | 40..=48 | 60..=64 => 0,
                65..=73 => 2,
                74..=79 => 4,
                80..=85 => 5,
                86 => continue,
                87..=97 => 6,
                _ => {
                    assert_eq!(decode(&[number]), Err(Malformed("unknown command")), "list {number} above");
                    continue;
                }
            };
            let level_of = |numbers: &[u8]| decode(numbers).map(|command| command.feature_level());
            assert_eq!(level_of(&[number]), Ok(level), "command {number}");
            assert_eq!(level_of(&[86, 0, number]), Ok(level.max(5)), "bound command {number}");
        }
    }

    #[test]
    fn delete_with_a_pattern_needs_level_5() {
        let mut command = decode(&[78]).expect("failed to decode the command");
        let Command::StartNamedDelete { target, .. } = &mut command else { panic!("not a delete") };
        target.pattern = Some(TagFilter::Constant(true));
        assert_eq!(command.feature_level(), 5);
    }
}
