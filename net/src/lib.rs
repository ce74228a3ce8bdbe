//! The networking of one core: sockets, HTTP/1.1 and the RPC transport between nodes.
//!
//! In reading order:
//!
//! | Module | Job |
//! |---|---|
//! | [`socket`] | stream and listener traits with production and simulated implementations, TLS and UDP |
//! | [`budget`] | per-core memory and descriptors for connections |
//! | [`http1`] | an HTTP/1.1 server and a minimal client over any stream |
//! | [`mux`] | the I/O-free state machine that multiplexes RPCs over one connection |
//! | [`rpc`] | the client and server that drive [`mux`] over any stream |
//!
//! They share [`limits`], [`stats`] and [`error`].
//!
//! This crate knows nothing about points, series, shards, tasks or clocks. The caller supplies the time and
//! spawns tasks.

pub mod budget;
mod error;
pub mod http1;
mod limits;
pub mod mux;
pub mod rpc;
pub mod socket;
pub mod stats;

pub use error::{Error, Result};
