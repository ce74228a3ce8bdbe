//! The Tidemark server, built on the `engine` and `net` crates.
//!
//! Modules are listed by layer, lowest first. A module may import only from lower layers.

// These macros panic on a closed pipe; see `tidemark_cli::print`.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

/// The Git branch and commit of this build, or "unknown" if it was not built from a checkout.
pub const BUILD_BRANCH: &str = env!("TIDEMARK_BRANCH");
pub const BUILD_COMMIT: &str = env!("TIDEMARK_COMMIT");

pub mod auth;
pub mod cluster;
pub mod cores;
pub mod error;
pub mod http;
pub mod input;
pub mod read;
pub mod server;
pub mod service;
pub mod statement;
pub mod stats;
pub mod write;
