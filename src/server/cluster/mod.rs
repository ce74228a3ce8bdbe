//! Communication between nodes, and the replication protocols built on it.
//!
//! | Module | Job | Uses |
//! |---|---|---|
//! | [`rpc`] | Carries requests and responses between nodes | |
//! | [`error_text`] | Classifies the errors that other servers send as text | |
//! | [`meta`] | Connects the metadata store to the network | `rpc` |
//! | [`replication`] | Applies remote writes and tracks each replica's progress | `rpc` |
//! | [`schema_lease`] | Obtains and revokes the leases that let queries skip nodes | `rpc` |
//! | [`repair`] | Copies shard files between replicas | `rpc`, `replication` |
//! | [`placement`] | Chooses the owners of shards | `rpc`, `repair` |
//! | [`handoff`] | Stores and replays the writes that a replica missed | `rpc`, `replication`, `repair` |
//! | [`admin`] | Implements the operator's commands | `rpc`, `placement`, `health` |
//! | [`health`] | Derives the list of problems, for health checks, metrics and the log | `rpc`, `admin` |
//!
//! This layer must not know about statements, client protocols or the write and read coordinators. It
//! provides RPC handlers, but `node::rpc_dispatch` decides which one serves each method.

pub(crate) mod admin;
pub(crate) mod error_text;
pub(crate) mod handoff;
pub(crate) mod health;
pub(crate) mod meta;
pub(crate) mod placement;
pub(crate) mod repair;
pub mod replication;
mod request_size;
pub(crate) mod rpc;
pub mod schema_lease;

pub use repair::anti_entropy::on_demand as repair_command;
pub use rpc::admission::Admission;
pub use rpc::auth::{NodeTls, RpcAuth};
pub use rpc::client::{NodeState, Nodes, ResponseStream};
pub use rpc::error::RpcError;
pub use rpc::handshake::Handshaker;
pub use rpc::method::RpcMethod;
pub use rpc::peers::Peers;
pub use rpc::server::Server;
pub use rpc::service::Responder;
pub(crate) use rpc::service::Service;
