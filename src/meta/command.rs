//! Every change to the state. Time, random numbers and password hashes are arguments.

use tidemark_engine::model::{NodeId, ShardGroupId, ShardId, TimeRange, Version};

use super::data::{ContinuousQueryRun, DeleteTarget, NodeInfo, Privilege, SubscriptionMode};

/// What CREATE may say of a retention policy; what it leaves out gets its default.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RetentionPolicySpec {
    /// Empty: the name of an automatic policy.
    pub name: String,
    /// ns; 0 is for ever.
    pub duration: Option<i64>,
    pub replica_n: Option<u32>,
    /// ns.
    pub shard_group_duration: Option<i64>,
}

/// What ALTER changes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RetentionPolicyChange {
    pub duration: Option<i64>,
    pub replica_n: Option<u32>,
    pub shard_group_duration: Option<i64>,
    pub make_default: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Command {
    /// The first command of a cluster.
    Found {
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
    /// A node becomes a member, or says what it is now. The one with this token has its id already; who has neither token
    /// nor id yet gets an id. A node from before there were tokens says its id.
    Join {
        node: NodeInfo,
        token: u64,
        member: u64,
        version: String,
    },
    /// `spec`: as given WITH the statement. Without it an automatic policy is made when `autocreate` says so.
    CreateDatabase {
        name: String,
        spec: Option<RetentionPolicySpec>,
        autocreate: bool,
    },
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
    DropRetentionPolicy {
        database: String,
        name: String,
    },
    /// Makes the group that holds `timestamp`, unless there is a live one. `slices`: shards per node position, 0
    /// follows the largest data node. `silent`: nodes that get none of it if enough others are there.
    CreateShardGroup {
        database: String,
        retention_policy: String,
        timestamp: i64,
        slices: u32,
        silent: Vec<NodeId>,
    },
    /// Makes a group for this span, as another server had it; shorter where others begin. One that holds its beginning is
    /// found instead. `slices`: as above.
    CreateShardGroupOver {
        database: String,
        retention_policy: String,
        time: TimeRange,
        slices: u32,
    },
    /// Has another owner decide the types of a group's fields, if the one that does is among the silent.
    MoveRegistrar {
        group: ShardGroupId,
        silent: Vec<NodeId>,
    },
    /// Takes a node out of the cluster, and out of all shards. Refused where it has the only copy.
    RemoveNode {
        id: NodeId,
    },
    /// Gives shards that have fewer copies than their policy wants new owners, which join: they are to fetch what there is.
    /// `silent`: nodes that become none.
    AddOwners {
        silent: Vec<NodeId>,
    },
    /// An owner that joined has all of a shard.
    NoteCopied {
        group: ShardGroupId,
        shard: ShardId,
        node: NodeId,
    },
    /// Takes an owner whose files are damaged out of a shard, if others have everything.
    GiveUpCopy {
        group: ShardGroupId,
        shard: ShardId,
        node: NodeId,
    },
    /// Gives shards to nodes that have fewer: those join, and the former owners leave when they have everything.
    MoveShards {
        moves: Vec<ShardMove>,
    },
    /// Nobody writes to these owners any more, or asks them: they have left.
    NoteLeft {
        left: Vec<(ShardGroupId, ShardId, NodeId)>,
    },
    DeleteShardGroup {
        id: ShardGroupId,
        now: i64,
    },
    /// Takes one shard out of its group; the last one takes the group along.
    DropShard {
        id: ShardId,
        now: i64,
    },
    /// Forgets groups that were deleted before `before`.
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
    SetAdmin {
        user: String,
        admin: bool,
    },
    CreateContinuousQuery {
        database: String,
        name: String,
        query: String,
    },
    DropContinuousQuery {
        database: String,
        name: String,
    },
    /// Takes over how far continuous queries have come; those that are gone are left aside.
    NoteContinuousQueryRuns {
        runs: Vec<ContinuousQueryRun>,
    },
    CreateSubscription {
        database: String,
        retention_policy: String,
        name: String,
        mode: SubscriptionMode,
        destinations: Vec<String>,
    },
    DropSubscription {
        database: String,
        retention_policy: String,
        name: String,
    },
    /// Lists the nodes that have data it may take. `version` and `asked`: see [`super::PendingDelete`].
    StartDelete {
        version: Version,
        asked: NodeId,
        target: DeleteTarget,
    },
    /// These nodes have carried it out, and the client hears of a success.
    NoteDelete {
        id: u64,
        done: Vec<NodeId>,
    },
    /// It is over, whoever has carried it out.
    FinishDelete {
        id: u64,
    },
}

/// A shard that goes from one node to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardMove {
    pub group: ShardGroupId,
    pub shard: ShardId,
    pub from: NodeId,
    pub to: NodeId,
}

/// What a command answers beyond "applied".
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Outcome {
    /// The number of a started delete, or the id of a node, group or database that was made or found.
    pub id: u64,
    /// Shards that are gone: their owners remove them.
    pub dropped_shards: Vec<(ShardGroupId, ShardId)>,
}
