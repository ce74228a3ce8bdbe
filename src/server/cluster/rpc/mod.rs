//! RPC between nodes: methods, connections, handshake and authentication.
//!
//! An RPC consists of a method and a body, whose encoding is specified in the module that handles the method.
//! Application errors are part of the response. An [`error::RpcError`] means that there was no response.
//!
//! [`client::Nodes`] is a core's interface for sending RPCs, and [`peers::Peers`] implements it.
//! [`server::Server`] passes inbound RPCs to a [`service::Service`]. Both sides build on `tidemark_net::rpc`
//! and authenticate with [`auth::RpcAuth`]. Each core has its own connections, and the bulk
//! connections to a peer share one of the [`send_windows`].
//!
//! This module must not know what a body contains, and uses no other part of `cluster`.

pub(crate) mod admission;
pub(crate) mod auth;
pub(crate) mod client;
pub(crate) mod error;
pub(crate) mod handshake;
pub(crate) mod hint_arrivals;
pub(crate) mod log_limit;
pub(crate) mod method;
pub(crate) mod peer;
pub(crate) mod peers;
pub(crate) mod send_windows;
pub(crate) mod server;
pub(crate) mod service;
#[cfg(all(test, feature = "sim"))]
mod tests;
