//! The client with servers: prepared answers, and the real binary.

#![allow(clippy::unwrap_used, reason = "a test that panics has failed")]

mod asynchronous;
mod mock;
#[path = "../../../../tests/integration/support/ports.rs"]
mod ports;
mod query;
mod server;
mod write;
mod writer;
