//! The Tidemark server, built on the `engine` and `net` crates.
//!
//! Modules are listed by layer, lowest first. A module may import only from lower layers.

// These macros panic on a closed pipe; see the `print` module.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

/// The Git branch and commit of this build, or "unknown" if it was not built from a checkout.
pub const BUILD_BRANCH: &str = env!("TIDEMARK_BRANCH");
pub const BUILD_COMMIT: &str = env!("TIDEMARK_COMMIT");

#[macro_use]
pub mod print;
pub mod cluster;
pub mod config;
pub mod cores;
pub mod error;
pub mod http;
pub mod influxdb;
pub mod influxql;
pub mod input;
pub mod line_protocol;
pub mod meta;
pub mod moving;
pub mod query;
pub mod runtime;
pub mod server;
pub mod service;
pub mod shell;
pub mod statement;
pub mod stats;
pub mod time_zone;
pub mod write;
