//! Networking for Tidemark.
//!
//! In reading order: [`socket`] (stream and listener traits, with production and simulated implementations),
//! [`pool`] (per-core memory for request bodies), [`http1`] (HTTP/1.1 over any stream), [`mux`] (the I/O-free
//! state machine that multiplexes RPCs over one connection) and [`rpc`] (which drives it over any stream).
//!
//! This crate knows nothing about points, series, shards, tasks or clocks. The caller supplies the time and
//! spawns tasks.

pub mod error;
pub mod http1;
pub mod limits;
pub mod mux;
pub mod pool;
pub mod rpc;
pub mod socket;
pub mod stats;

pub use error::{Error, Result};
