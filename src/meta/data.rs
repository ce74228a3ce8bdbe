//! The state itself: plain values, in order of creation, as SHOW statements list them.

use std::sync::Arc;

use tidemark_engine::model::{
    DatabaseId, NodeId, RetentionPolicyId, ShardGroupId, ShardId, TimeRange, Version,
};
use tidemark_engine::scan::request::TagFilter;

/// All that the cluster agrees on. Cloning is cheap where nothing changes: databases are shared.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Data {
    /// That of the last command applied, in the log of all; a reader waits for an index, never for a time.
    pub index: u64,
    /// Random, made with the first command; 0 before it.
    pub cluster_id: u64,
    pub nodes: Vec<NodeInfo>,
    pub databases: Vec<Arc<DatabaseInfo>>,
    pub users: Vec<UserInfo>,
    /// Deletes that not every owner is known to have carried out.
    pub pending_deletes: Vec<PendingDelete>,
    /// What is known of continuous queries that have run; those that never did are not in it.
    pub continuous_query_runs: Vec<ContinuousQueryRun>,
    /// The last id given out, one sequence for all kinds of things.
    pub last_id: u64,
    pub last_shard_group_id: u64,
    pub last_shard_id: u64,
    /// Who the nodes are to the consensus.
    pub members: Vec<MemberInfo>,
}

/// Nodes of a cluster at most: every one of them follows the catalogue's log.
pub const NODES_MAX: usize = 64;

/// What a node said of itself when it joined, and with each start since.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberInfo {
    pub node: NodeId,
    /// Random and kept in the node's data folder: who has it is this node.
    pub token: u64,
    /// Its number in the consensus. Lives in its meta folder, and ends with that.
    pub member: u64,
    /// The release it runs.
    pub version: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeInfo {
    pub id: NodeId,
    /// Where clients reach it over HTTP.
    pub http_address: String,
    /// Where other nodes reach it.
    pub tcp_address: String,
    pub is_meta: bool,
    pub is_data: bool,
    /// Engine cores; the slices of new shard groups follow the largest data node.
    pub cores: u32,
}

#[derive(Debug, Clone, PartialEq)]
pub struct DatabaseInfo {
    pub id: DatabaseId,
    pub name: String,
    /// Name of the default retention policy; empty when there is none.
    pub default_retention_policy: String,
    pub retention_policies: Vec<Arc<RetentionPolicyInfo>>,
    pub continuous_queries: Vec<ContinuousQueryInfo>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct RetentionPolicyInfo {
    pub id: RetentionPolicyId,
    pub name: String,
    /// How long points are kept, in ns; 0 is for ever.
    pub duration: i64,
    /// The span of new shard groups, in ns.
    pub shard_group_duration: i64,
    pub replica_n: u32,
    /// By start time. Deleted groups stay until they are pruned. Shared, so that a change copies one group, not all.
    pub shard_groups: Vec<Arc<ShardGroupInfo>>,
    pub subscriptions: Vec<SubscriptionInfo>,
}

/// All shards of one retention policy for `[start, end)`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardGroupInfo {
    pub id: ShardGroupId,
    pub start: i64,
    pub end: i64,
    /// When it was marked deleted, ns.
    pub deleted_at: Option<i64>,
    /// The data node that decides the types of its fields.
    pub registrar: NodeId,
    pub shards: Vec<ShardInfo>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardInfo {
    pub id: ShardId,
    /// The index of the command that last changed its owners. Who writes or reads by an older list is told so.
    pub epoch: u64,
    /// Data nodes that hold it, by id.
    pub owners: Vec<ShardOwner>,
}

/// A data node's part in a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardOwner {
    pub node: NodeId,
    /// Given when the node becomes an owner and never changed: it decides the node's core.
    pub slot: u64,
    pub state: OwnerState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnerState {
    /// Gets every write, counts for no consistency level, answers nothing: it does not have everything yet.
    Joining,
    Serving,
    /// Another one takes its place. When that has everything, this one only gets the writes of nodes that do not know yet.
    Leaving,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContinuousQueryInfo {
    pub name: String,
    /// The whole CREATE CONTINUOUS QUERY statement, canonical.
    pub query: String,
}

/// How far a continuous query has come.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContinuousQueryRun {
    pub database: DatabaseId,
    pub name: String,
    /// The end of the last window a regular run has computed, ns.
    pub last_run: i64,
    /// What is to be computed again: points came late, or a run failed. Apart, ascending.
    pub due_again: Vec<TimeRange>,
    /// Why the last run failed; empty when it did not.
    pub error: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SubscriptionMode {
    All,
    Any,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubscriptionInfo {
    pub name: String,
    pub mode: SubscriptionMode,
    pub destinations: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserInfo {
    pub name: String,
    /// argon2id, in PHC text form; bcrypt of a user of an InfluxDB that moved in.
    pub hash: String,
    pub admin: bool,
    /// (database, privilege), in order of granting; `None` after a REVOKE.
    pub privileges: Vec<(String, Privilege)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Privilege {
    None,
    Read,
    Write,
    All,
}

/// A delete that some nodes still have to carry out. Carrying it out twice is no harm.
#[derive(Debug, Clone, PartialEq)]
pub struct PendingDelete {
    pub id: u64,
    /// Rows of lesser versions go, whenever it is carried out.
    pub version: Version,
    /// The node that was asked for it.
    pub asked: NodeId,
    pub target: DeleteTarget,
    /// By id.
    pub left: Vec<NodeId>,
    /// Whether the client heard of a success. What is left is then made up for; else it is up to the node that was asked.
    pub is_answered: bool,
}

/// What a delete takes away.
#[derive(Debug, Clone, PartialEq)]
pub struct DeleteTarget {
    pub database: DatabaseId,
    /// `None`: every retention policy.
    pub retention_policy: Option<RetentionPolicyId>,
    /// `None`: every measurement.
    pub measurements: Option<Vec<Vec<u8>>>,
    pub series: Option<TagFilter>,
    pub time: TimeRange,
    /// The measurements themselves go, with their field types.
    pub whole_measurements: bool,
}

impl DeleteTarget {
    /// The `series` of a delete that removes no rows and only frees field types.
    pub const NO_SERIES: Option<TagFilter> = Some(TagFilter::Constant(false));

    /// Returns whether the delete certainly leaves no series of its named measurements in a group that it
    /// overlaps, so that their field types go with it.
    pub fn frees_types_in(&self, group: &ShardGroupInfo) -> bool {
        let range = group.range().intersect(&TimeRange::ALL);
        let is_whole = self.series.is_none() && self.time.intersect(&range) == range;
        self.measurements.is_some() && (self.whole_measurements || is_whole)
    }

    /// Returns the live groups that the delete overlaps, each with its retention policy, in order of time.
    pub fn groups<'a>(
        &self,
        data: &'a Data,
    ) -> impl Iterator<Item = (&'a RetentionPolicyInfo, &'a ShardGroupInfo)> {
        let policies =
            data.database_by_id(self.database).into_iter().flat_map(|database| &database.retention_policies);
        policies
            .filter(|policy| self.retention_policy.is_none_or(|wanted| wanted == policy.id))
            .flat_map(|policy| policy.groups_in(self.time).map(move |group| (&**policy, &**group)))
    }
}

impl Data {
    pub fn database(&self, name: &str) -> Option<&Arc<DatabaseInfo>> {
        self.databases.iter().find(|database| database.name == name)
    }

    pub fn database_by_id(&self, id: DatabaseId) -> Option<&Arc<DatabaseInfo>> {
        self.databases.iter().find(|database| database.id == id)
    }

    /// The policy named, or the default one for an empty name.
    pub fn retention_policy(&self, database: &str, name: &str) -> Option<&Arc<RetentionPolicyInfo>> {
        self.database(database)?.retention_policy(name)
    }

    /// Live shards of this state that a newer one does not have.
    pub fn shards_gone_in(&self, newer: &Self) -> Vec<(ShardGroupId, ShardId)> {
        let live: hashbrown::HashSet<ShardId> = newer.live_shards().map(|(.., shard)| shard.id).collect();
        let gone = self.live_shards().filter(|(.., shard)| !live.contains(&shard.id));
        gone.map(|(group, shard)| (group.id, shard.id)).collect()
    }

    /// Live shards that a node has a part in, and in a newer state none any more.
    pub fn shards_left_in(&self, newer: &Self, node: NodeId) -> Vec<(ShardGroupId, ShardId)> {
        let live: hashbrown::HashMap<ShardId, bool> =
            newer.live_shards().map(|(_, shard)| (shard.id, shard.is_on(node))).collect();
        let left = self.shards_of(node).filter(|(_, shard, _)| live.get(&shard.id) == Some(&false));
        left.map(|(group, shard, _)| (group.id, shard.id)).collect()
    }

    pub fn user(&self, name: &str) -> Option<&UserInfo> {
        self.users.iter().find(|user| user.name == name)
    }

    /// How far a continuous query has come; `None`: it never ran.
    pub fn continuous_query_run(&self, database: DatabaseId, name: &str) -> Option<&ContinuousQueryRun> {
        self.continuous_query_runs.iter().find(|run| run.database == database && run.name == name)
    }

    pub fn has_admin(&self) -> bool {
        self.users.iter().any(|user| user.admin)
    }

    /// Every live shard of the cluster, with its group.
    pub fn live_shards(&self) -> impl Iterator<Item = (&ShardGroupInfo, &ShardInfo)> {
        let policies = self.databases.iter().flat_map(|database| &database.retention_policies);
        let groups = policies.flat_map(|policy| policy.live_groups());
        groups.flat_map(|group| group.shards.iter().map(move |shard| (&**group, shard)))
    }

    /// The live shards that a node holds, each with its group and the node's part in it.
    pub fn shards_of(
        &self,
        node: NodeId,
    ) -> impl Iterator<Item = (&ShardGroupInfo, &ShardInfo, &ShardOwner)> {
        self.live_shards().filter_map(move |(group, shard)| Some((group, shard, shard.owner(node)?)))
    }

    pub fn live_group(&self, id: ShardGroupId) -> Option<&Arc<ShardGroupInfo>> {
        let policies = self.databases.iter().flat_map(|database| &database.retention_policies);
        policies.flat_map(|policy| policy.live_groups()).find(|group| group.id == id)
    }

    /// A delete whose client heard of a success while the node was away, and that it has not made up for yet.
    pub fn missed_delete(&self, node: NodeId) -> Option<&PendingDelete> {
        self.pending_deletes.iter().find(|delete| delete.is_answered && delete.left.contains(&node))
    }

    pub fn node(&self, id: NodeId) -> Option<&NodeInfo> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// Most engine cores of a data node: the slices of a new shard group unless configured.
    pub fn cores_max(&self) -> u32 {
        self.nodes.iter().filter(|node| node.is_data).map(|node| node.cores).max().unwrap_or(1).max(1)
    }
}

impl DatabaseInfo {
    /// The policy named, or the default one for an empty name.
    pub fn retention_policy(&self, name: &str) -> Option<&Arc<RetentionPolicyInfo>> {
        let name = if name.is_empty() { &self.default_retention_policy } else { name };
        self.retention_policies.iter().find(|policy| policy.name == *name)
    }
}

impl RetentionPolicyInfo {
    pub fn live_groups(&self) -> impl Iterator<Item = &Arc<ShardGroupInfo>> {
        self.shard_groups.iter().filter(|group| group.deleted_at.is_none())
    }

    /// The live group that holds `timestamp`.
    pub fn group_at(&self, timestamp: i64) -> Option<&Arc<ShardGroupInfo>> {
        let after = self.shard_groups.partition_point(|group| group.start <= timestamp);
        self.shard_groups[..after]
            .iter()
            .rev()
            .find(|group| group.deleted_at.is_none() && timestamp < group.end)
    }

    /// Live groups that overlap `time`, by start.
    pub fn groups_in(&self, time: TimeRange) -> impl Iterator<Item = &Arc<ShardGroupInfo>> {
        self.live_groups().filter(move |group| group.range().overlaps(&time))
    }

    /// Points before this are beyond the policy; `i64::MIN` when it keeps for ever.
    pub fn oldest_kept(&self, now: i64) -> i64 {
        if self.duration == 0 { i64::MIN } else { now.saturating_sub(self.duration) }
    }
}

impl ShardGroupInfo {
    /// Whether its time has been over for an hour: by then hardly anybody writes to it.
    pub fn is_complete(&self, now: i64) -> bool {
        const HOUR_NS: i64 = 3_600 * 1_000_000_000;
        self.end.saturating_add(HOUR_NS) <= now
    }

    pub fn range(&self) -> TimeRange {
        TimeRange::new(self.start, self.end)
    }

    pub fn shard(&self, id: ShardId) -> Option<&ShardInfo> {
        self.shards.iter().find(|shard| shard.id == id)
    }

    /// The shard of a series by its placement hash.
    pub fn shard_for(&self, hash: u64) -> &ShardInfo {
        &self.shards[shard_position(hash, self.shards.len())]
    }
}

impl ShardInfo {
    /// The node's part in the shard, if it has one.
    pub fn owner(&self, node: NodeId) -> Option<&ShardOwner> {
        self.owners.iter().find(|owner| owner.node == node)
    }

    /// The nodes that have all of it, and answer questions.
    pub fn serving(&self) -> impl Iterator<Item = NodeId> {
        self.owners.iter().filter(|owner| self.serves(owner)).map(|owner| owner.node)
    }

    /// Whether an owner has all of it: one that leaves answers until the one that takes its place does.
    pub fn serves(&self, owner: &ShardOwner) -> bool {
        let is_awaited = || self.owners.iter().any(|owner| owner.state == OwnerState::Joining);
        match owner.state {
            OwnerState::Serving => true,
            OwnerState::Leaving => is_awaited(),
            OwnerState::Joining => false,
        }
    }

    /// Whether owners join or leave.
    pub fn moves(&self) -> bool {
        self.owners.iter().any(|owner| owner.state != OwnerState::Serving)
    }

    pub fn is_on(&self, node: NodeId) -> bool {
        self.owner(node).is_some()
    }
}

/// Which of a group's shards a series belongs to: each has an equal span of hashes, which takes no division (Lemire, Fast
/// Random Integer Generation in an Interval, 2019). Frozen: shards on disk depend on it.
#[inline]
pub fn shard_position(hash: u64, shards: usize) -> usize {
    ((u128::from(hash) * shards as u128) >> 64) as usize
}

impl UserInfo {
    /// What the user may do on a database; `None` where nothing was ever granted.
    pub fn privilege(&self, database: &str) -> Option<Privilege> {
        self.privileges.iter().find(|(name, _)| name == database).map(|(_, privilege)| *privilege)
    }

    pub fn may(&self, wanted: Privilege, database: &str) -> bool {
        self.admin
            || match self.privilege(database) {
                Some(Privilege::All) => true,
                Some(privilege) => privilege == wanted && wanted != Privilege::None,
                None => false,
            }
    }
}

impl Privilege {
    /// As SHOW GRANTS prints it.
    pub fn name(self) -> &'static str {
        match self {
            Self::None => "NO PRIVILEGES",
            Self::Read => "READ",
            Self::Write => "WRITE",
            Self::All => "ALL PRIVILEGES",
        }
    }
}
