//! Errors of metadata commands. The messages match InfluxDB's where it has an equivalent.

use std::fmt;

use tidemark_engine::data::{NodeId, ShardId};

use super::admin::{counted, node_name};
use super::bucket::{BUCKET_MAPPINGS_MAX, BUCKET_NAME_BYTES_MAX};
use super::data::{ClusterMeta, NODES_MAX};
use super::users::{TOKEN_NAME_BYTES_MAX, TOKENS_MAX};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MetaError {
    DatabaseNotFound(String),
    DatabaseExists(String),
    RetentionPolicyNotFound(String),
    RetentionPolicyExists,
    RetentionPolicyConflict,
    RetentionPolicyDurationTooLow,
    IncompatibleDurations,
    ReplicationFactorTooLow,
    InvalidName,
    NameTooLong,
    InvalidBucket,
    /// This policy has the bucket's ID, its name or one of its mappings.
    BucketInUse {
        database: String,
        policy: String,
    },
    UserExists,
    UserNotFound,
    UsernameRequired,
    TokenExists,
    TokenNotFound,
    /// Another token has the same secret.
    TokenHashInUse,
    InvalidTokenName,
    TooManyTokens,
    /// Revoking `APPEND` would not keep the user from writing.
    AppendImplied {
        user: String,
        database: String,
    },
    ContinuousQueryExists,
    /// A rename cannot update this query.
    InvalidContinuousQuery {
        database: String,
        name: String,
    },
    SubscriptionExists,
    SubscriptionNotFound,
    SubscriptionNotDurable,
    /// Has the number of destinations that the subscription must keep.
    DestinationCountChanged(usize),
    NodeNotFound,
    LossNotFound(u64),
    /// The report is about a lost data directory, and the node has yet to copy some of its shards.
    LossBeingRepaired {
        id: u64,
        node: NodeId,
    },
    TooManyNodes,
    /// The node cannot be removed because it has the only replica of some shards.
    OnlyReplica {
        node: NodeId,
        shards: usize,
        first_shard: ShardId,
    },
    /// No node with this role would remain after a decommission.
    LastNode {
        node: NodeId,
        role: &'static str,
    },
    /// This node would be the last one, and has yet to apply a delete.
    DeletePending(NodeId),
    /// The node supports only a feature level below the cluster's.
    FeatureLevel {
        supported: u32,
        required: u32,
    },
    /// The command needs a feature level that the cluster has not reached.
    UpgradeIncomplete,
    /// The command was prepared from metadata that has changed since.
    Conflict,
    /// A concurrent statement has changed the meaning of this name of a database or retention policy.
    NameChanged(String),
    /// The meta store could not commit the command. Contains the reason.
    Unavailable(String),
}

impl MetaError {
    /// Returns the node that the message names by its id.
    pub fn node(&self) -> Option<NodeId> {
        match self {
            Self::LossBeingRepaired { node, .. }
            | Self::OnlyReplica { node, .. }
            | Self::LastNode { node, .. }
            | Self::DeletePending(node) => Some(*node),
            _ => None,
        }
    }

    /// Returns the message, with the name of the node that it is about in place of the id.
    pub fn with_node_name(&self, meta: &ClusterMeta) -> String {
        let name = self.node().map(|node| node_name(meta, node)).unwrap_or_default();
        fmt::from_fn(|f| self.write(f, &name)).to_string()
    }

    /// Writes the message, in which `node` stands for [`Self::node`].
    fn write(&self, f: &mut fmt::Formatter<'_>, node: &str) -> fmt::Result {
        match self {
            Self::DatabaseNotFound(name) => write!(f, "database not found: {name}"),
            Self::DatabaseExists(name) => write!(f, "database already exists: {name}"),
            Self::RetentionPolicyNotFound(name) => write!(f, "retention policy not found: {name}"),
            Self::RetentionPolicyExists => f.write_str("retention policy already exists"),
            Self::RetentionPolicyConflict => {
                f.write_str("retention policy conflicts with an existing policy")
            }
            Self::RetentionPolicyDurationTooLow => {
                f.write_str("retention policy duration must be at least 1h0m0s")
            }
            Self::IncompatibleDurations => {
                f.write_str("retention policy duration must be greater than the shard duration")
            }
            Self::ReplicationFactorTooLow => f.write_str("replication factor must be greater than 0"),
            Self::InvalidName => f.write_str("invalid name"),
            Self::NameTooLong => f.write_str("name too long"),
            Self::InvalidBucket => write!(
                f,
                "invalid bucket: names must have 1 to {BUCKET_NAME_BYTES_MAX} bytes, and there can be \
                 {BUCKET_MAPPINGS_MAX} mappings"
            ),
            Self::BucketInUse { database, policy } => {
                write!(f, "that name or ID is mapped to {database}.{policy}; choose another")
            }
            Self::UserExists => f.write_str("user already exists"),
            Self::UserNotFound => f.write_str("user not found"),
            Self::UsernameRequired => f.write_str("username required"),
            Self::TokenExists => f.write_str("token already exists: drop it to get a new secret"),
            Self::TokenNotFound => f.write_str("token not found"),
            Self::TokenHashInUse => f.write_str("another token has the same secret"),
            Self::InvalidTokenName => write!(
                f,
                "invalid token name: it must have 1 to {TOKEN_NAME_BYTES_MAX} bytes and no control characters"
            ),
            Self::TooManyTokens => {
                write!(f, "too many tokens: a cluster can have {TOKENS_MAX}; drop unused or expired ones")
            }
            Self::AppendImplied { user, database } => {
                write!(f, "{user} has WRITE on {database}: revoke that instead")
            }
            Self::ContinuousQueryExists => f.write_str("continuous query already exists"),
            Self::InvalidContinuousQuery { database, name } => {
                write!(f, "continuous query {name} on {database} cannot be parsed; drop it first")
            }
            Self::SubscriptionExists => f.write_str("subscription already exists"),
            Self::SubscriptionNotFound => f.write_str("subscription not found"),
            Self::SubscriptionNotDurable => {
                f.write_str("only a durable subscription can be altered; drop this one and create it again")
            }
            Self::DestinationCountChanged(count) => write!(
                f,
                "the subscription has {}, and ALTER needs a URL for each; create another one to add more",
                counted(*count as u64, "destination")
            ),
            Self::NodeNotFound => f.write_str("node not found"),
            Self::LossNotFound(id) => write!(f, "loss report not found: {id}"),
            Self::LossBeingRepaired { id, .. } => write!(
                f,
                "node {node} is still copying the shards of loss report {id}; try again when it has \
                 finished, or has been removed"
            ),
            Self::TooManyNodes => write!(f, "a cluster cannot have more than {NODES_MAX} nodes"),
            Self::OnlyReplica { shards, first_shard: first, .. } => write!(
                f,
                "node {node} has the only replica of {shards} shards, including shard {first}; list \
                 them with SHOW SHARDS. Start the node and move them with `tidemarkd cluster decommission`, \
                 or discard their data with DROP SHARD or `tidemarkd cluster remove`"
            ),
            Self::LastNode { role, .. } => write!(
                f,
                "node {node} is the last {role} node that is not being decommissioned; add another one first"
            ),
            Self::DeletePending(_) => {
                write!(f, "node {node} is still applying a delete that it missed; try again shortly")
            }
            Self::FeatureLevel { supported, required } => write!(
                f,
                "the cluster uses feature level {required}, but this node's release supports only level \
                 {supported}; upgrade the node"
            ),
            Self::UpgradeIncomplete => {
                f.write_str("some nodes run a release that does not support this; upgrade them first")
            }
            Self::Conflict => f.write_str("the cluster metadata changed concurrently; try again"),
            Self::NameChanged(name) => {
                write!(
                    f,
                    "{name} was renamed, dropped or replaced during the statement, which has changed nothing"
                )
            }
            Self::Unavailable(reason) => write!(f, "meta store unavailable: {reason}"),
        }
    }
}

impl fmt::Display for MetaError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write(f, &self.node().map(|node| node.to_string()).unwrap_or_default())
    }
}

impl std::error::Error for MetaError {}
