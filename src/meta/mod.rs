//! What the cluster agrees on: nodes, databases, retention policies, shard groups, users, continuous queries,
//! subscriptions and deletes under way.
//!
//! A deterministic state machine: [`data::Data`] is the state, [`command::Command`] every change to it, and
//! [`apply::apply`] the only way from one state to the next. Time and randomness are arguments of commands.
//! [`raft`] has all nodes apply the same commands in the same order, [`store`] keeps them on this node's disk, and [`view`] is
//! what every core reads.
//!
//! What it does not know: cores, sockets, points, the types of fields.

pub mod apply;
pub mod codec;
pub mod command;
pub mod data;
pub mod error;
pub mod raft;
pub mod shard_group;
pub mod store;
pub mod view;

pub use command::{Command, Outcome, RetentionPolicyChange, RetentionPolicySpec, ShardMove};
pub use data::{
    ContinuousQueryInfo, ContinuousQueryRun, Data, DatabaseInfo, DeleteTarget, MemberInfo, NodeInfo,
    OwnerState, PendingDelete, Privilege, RetentionPolicyInfo, ShardGroupInfo, ShardInfo, ShardOwner,
    SubscriptionInfo, SubscriptionMode, UserInfo,
};
pub use error::MetaError;

pub use self::raft::{Applied, Asked, Decision, Leader, Link, MetaStore, NoLink};
pub use store::Beginning;
pub use view::View;
