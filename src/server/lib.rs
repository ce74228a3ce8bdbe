//! The Tidemark server. It combines the storage engine, the metadata store and the query engine, which are
//! separate crates, into a clustered database with InfluxDB's APIs.
//!
//! Modules are listed by layer, lowest first. A module may import only from lower layers, so modules of the
//! same layer do not use each other. `tests/tidy/layers.rs` enforces this.

// These macros panic on a closed pipe; see `tidemark_cli::print`.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

/// The Git branch and commit of the program, which sets them at startup.
pub static REVISION: std::sync::OnceLock<(&str, &str)> = std::sync::OnceLock::new();

fn revision() -> (&'static str, &'static str) {
    REVISION.get().copied().unwrap_or(("unknown", "unknown"))
}

// The errors that clients receive.
mod error;

// Messaging between the cores of a node.
pub mod cores;

// Users and privileges, communication between nodes, and statistics.
mod auth;
#[cfg(feature = "sim")]
pub use auth::caller::{Caller, Client};
pub mod cluster;
mod stats;

// The read and write coordinators.
mod read;
pub mod write;

// Statement execution.
pub mod statement;

// Background services, such as retention and continuous queries.
mod service;

// Client protocols.
pub mod http;
mod input;
#[cfg(feature = "sim")]
pub use input::fuzz_listeners;

// Startup, shutdown and the wiring of all other modules.
pub mod node;
