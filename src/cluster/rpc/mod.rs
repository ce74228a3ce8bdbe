//! RPC between nodes: methods, connections, handshake and authentication.
//!
//! An RPC consists of a method and a body, whose encoding is specified in the module that handles the method.
//! Application errors are part of the response. An [`error::RpcError`] means that there was no response.
//!
//! [`client::Nodes`] is a core's interface for sending RPCs, and [`peers::Peers`] implements it.
//! [`server::Server`] passes inbound RPCs to a [`service::Service`]. Both sides build on `tidemark_net::rpc`
//! and authenticate with [`auth::RpcAuth`]. Each core has its own connections.
//!
//! This module must not know what a body contains, and uses no other part of `cluster`.

pub mod auth;
pub mod client;
pub mod error;
pub mod handshake;
pub mod log_limit;
pub mod method;
pub mod peer;
pub mod peers;
pub mod server;
pub mod service;
#[cfg(all(test, feature = "sim"))]
mod tests;
