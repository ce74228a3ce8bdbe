//! RPC between nodes: methods, peers, handshake and authentication.

pub mod auth;
pub mod handshake;
pub mod log_limit;
pub mod method;
pub mod peer;
pub mod peers;
pub mod server;
#[cfg(all(test, feature = "sim"))]
mod tests;
