//! Tests the client against mock servers and the real server binary.

#![allow(clippy::unwrap_used, reason = "a test that panics has failed")]

mod asynchronous;
mod deprecated;
mod failover;
mod mock;
#[path = "../../../../tests/integration/support/ports.rs"]
mod ports;
mod query;
mod server;
mod write;
mod writer;
