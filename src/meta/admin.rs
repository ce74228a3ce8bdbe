//! The JSON responses of the `/cluster/` routes, which `tidemarkd cluster` reads. Scripts depend on the field
//! names. Times are in nanoseconds since the Unix epoch.

use std::fmt;

use serde::{Deserialize, Serialize};
use tidemark_engine::data::NodeId;
use tidemark_influxql::display::rfc3339;
use tidemark_influxql::quote_ident;

use crate::ClusterMeta;

/// The most shards in one list. It keeps a response near 200 KB.
const LISTED_SHARDS_MAX: usize = 1_000;

/// Occurs in every response of a node that is not a working member yet.
pub const WAITING_FOR_CLUSTER: &str = "is waiting for its cluster";

/// Formats a count with a regular noun, as in "1 shard" and "2 shards".
pub fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Names a node in a message the way an operator names it in commands. A former member has only its id.
pub fn node_name(meta: &ClusterMeta, node: NodeId) -> String {
    meta.node(node).map_or_else(|| node.to_string(), |info| info.name_among(&meta.nodes))
}

/// An entry in the list of what is wrong with a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// A stable name, such as `disk_full`.
    pub kind: String,
    pub severity: Severity,
    /// The affected nodes, by names that the `cluster` commands accept.
    pub nodes: Vec<String>,
    pub ranges: Vec<AffectedRange>,
    /// How many further ranges are affected.
    pub omitted_ranges: u64,
    /// Names no database, because every user may see it.
    pub cause: String,
    pub next_step: String,
}

impl Problem {
    /// Describes each range, and then the omitted ones.
    pub fn range_texts(&self) -> Vec<String> {
        let listed = self.ranges.iter().map(|range| {
            let (database, policy) = (quote_ident(&range.database), quote_ident(&range.retention_policy));
            format!("{database}.{policy} from {} to {}", rfc3339(range.start), rfc3339(range.end))
        });
        listed.chain((self.omitted_ranges > 0).then(|| counted(self.omitted_ranges, "more range"))).collect()
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.cause, self.next_step)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Requests fail, or data may be lost.
    Critical,
    /// The cluster has less redundancy than it should.
    Warning,
}

impl Severity {
    pub fn name(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AffectedRange {
    pub database: String,
    pub retention_policy: String,
    pub start: i64,
    pub end: i64,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Status {
    /// The text of each entry of `problem_list`, except for loss, corruption and the problems of services,
    /// which waiting may not end.
    pub problems: Vec<String>,
    /// Empty if the cluster is healthy. Absent below feature level 5.
    #[serde(default)]
    pub problem_list: Vec<Problem>,
    pub leader: Option<u64>,
    pub feature_level: u32,
    pub nodes: Vec<Node>,
    pub shards: u64,
    /// The shards that are readable, but have fewer current replicas than they should.
    pub under_replicated: ShardList,
    /// The shards that no node serves.
    pub unavailable: ShardList,
    /// The shards with an owner that is joining or leaving.
    pub moving: ShardList,
    pub copies: Vec<RunningCopy>,
    pub single_replica_policies: Vec<Policy>,
    pub loss_reports: u64,
    #[serde(default)]
    pub rebalancing_paused: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Rebalancing {
    pub paused: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Node {
    pub id: u64,
    pub http_address: String,
    pub rpc_address: String,
    /// `up`, `catching up`, `decommissioning`, `draining`, `failing`, `fenced` or `unreachable`.
    pub state: String,
    /// Any of `data`, `meta`, `voter` and `leader`.
    pub roles: Vec<String>,
    pub version: String,
    pub zone: Option<String>,
    pub shards: u64,
    /// The sizes are unknown if the node is unreachable.
    pub used_bytes: Option<u64>,
    pub free_bytes: Option<u64>,
    pub hint_bytes: Option<u64>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ShardList {
    pub count: u64,
    /// The first of them.
    pub shards: Vec<Shard>,
}

impl ShardList {
    /// Counts a shard, and lists it if there is room.
    pub fn add(&mut self, describe: impl FnOnce() -> Shard) {
        self.count += 1;
        if self.shards.len() < LISTED_SHARDS_MAX {
            self.shards.push(describe());
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Shard {
    pub id: u64,
    pub database: String,
    pub retention_policy: String,
    pub start: i64,
    pub end: i64,
    pub owners: Vec<u64>,
    /// The owners whose replicas are current.
    pub current: Vec<u64>,
}

/// A transfer of a shard's files, for a move or a repair.
#[derive(Debug, Serialize, Deserialize)]
pub struct RunningCopy {
    pub shard: u64,
    pub from: u64,
    pub to: u64,
    pub bytes: u64,
    pub bytes_left: u64,
    /// Unknown until the first bytes have arrived.
    pub seconds_left: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Policy {
    pub database: String,
    pub retention_policy: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct StopCheck {
    pub node: u64,
    pub can_stop: bool,
    /// Why the node must keep running.
    pub reasons: Vec<String>,
    /// The effects of stopping it that waiting would not avoid.
    pub notes: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Decommission {
    pub node: u64,
    /// The metadata index of the responding node.
    pub index: u64,
    pub stage: DecommissionStage,
    /// The replicas that the node still has.
    pub shards: u64,
    pub waiting_for: Vec<String>,
    /// The conditions that may delay the decommission until an operator acts.
    pub problems: Vec<String>,
    /// The redundancy that the cluster loses.
    pub notes: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DecommissionStage {
    /// The decommission was canceled, or never started.
    Inactive,
    MovingShards,
    MovingVote,
    Draining,
    Decommissioned,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct NodeRemoval {
    pub node: u64,
    pub removed: bool,
    pub needs_force: bool,
    /// The shards of which the node has the only replica.
    pub lost: ShardList,
    /// The shards of which no other replica is known to have the last writes of the node.
    pub at_risk: ShardList,
    /// The durable subscriptions. Only the node knew whether it had a backlog for them.
    #[serde(default)]
    pub subscriptions: Vec<String>,
}
