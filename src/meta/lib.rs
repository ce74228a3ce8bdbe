//! Cluster metadata: nodes, databases, retention policies, shard groups, users, continuous queries,
//! subscriptions and pending deletes.
//!
//! The metadata is a deterministic state machine. [`data::ClusterMeta`] is the state, and it changes only
//! when [`apply::apply`] applies a [`command::Command`]. Times and random numbers are command arguments.
//! [`raft`] makes all nodes apply the same commands in the same order, [`store`] persists them, and each core
//! reads the result through a [`view`].
//!
//! This crate must not know about sockets, messaging between cores, stored points or query execution. It
//! reaches other nodes only through [`RaftTransport`].

pub mod admin;
pub mod apply;
mod backup_point;
mod binding;
mod bucket;
mod bucket_lookup;
mod catch_up;
mod changes;
pub mod codec;
mod command;
mod container_id;
pub mod data;
pub mod directory_kind;
mod durable_subscription;
mod error;
mod feature;
mod former_names;
mod groups;
pub mod identity;
pub mod known_shards;
mod lease;
mod loss;
pub mod raft;
mod recovery;
mod rename;
pub mod repair_report;
mod restored_query;
mod series_limit;
pub mod shard_group;
mod shards;
pub mod store;
mod topology;
mod users;
mod view;
pub mod width;
mod write_limits;
mod write_url;

pub use self::raft::{
    Leader, MetaStore, MetaUpdate, NoTransport, PROPOSAL_TIMEOUT, ProposalResult, RaftRpc, RaftStatus,
    RaftTransport,
};
pub use backup_point::BackupPoint;
pub use bucket::{
    BUCKET_MAPPINGS_MAX, BUCKET_NAME_BYTES_MAX, Bucket, BucketMapping, ImportedBucket, PLAIN_POLICY,
};
pub use bucket_lookup::FoundPolicy;
pub use catch_up::{CatchUp, ExistingResults};
pub use changes::{GroupChange, GroupIndex, ShardChange};
pub use command::{
    Command, DataDirectory, DropTarget, GroupPlan, NewOwner, Outcome, OwnerChange, Registration,
    RetentionPolicyChange, RetentionPolicySpec, RunProgress, ShardMove,
};
pub use container_id::ContainerId;
pub use data::{
    ClusterMeta, ContinuousQueryInfo, ContinuousQueryRun, DatabaseInfo, DeleteTarget, MemberInfo, NodeInfo,
    OwnerState, PendingDelete, Removal, RepositoryPlace, RetentionPolicyInfo, Rewind, ShardGroupInfo,
    ShardInfo, ShardOwner, SubscriptionInfo, SubscriptionMode,
};
pub use durable_subscription::{DurableSubscription, SubscriptionId};
pub use error::MetaError;
pub use feature::{FEATURE_LEVEL, Feature};
pub use former_names::name_hash;
pub use groups::ShardGroups;
pub use loss::{LossCause, LossReport, Losses, LostShard};
pub use recovery::Recovery;
pub use rename::{ContainerName, RenamePlan};
pub use restored_query::RestoredQuery;
pub use series_limit::{STOPS_MAX, SeriesLimit, Stop, StopKind};
pub use store::StartMode;
pub use topology::Topology;
pub use users::{
    Grant, NO_PASSWORD, Privilege, TOKEN_NAME_BYTES_MAX, TOKENS_MAX, TokenHash, TokenInfo, UserInfo, Users,
};
pub use view::View;
pub use write_limits::{WriteLimits, WriteLimitsChange};
pub use write_url::WriteUrl;
