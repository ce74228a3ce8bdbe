//! Connects the metadata store to the network: Raft transport, apply barrier and clock synchronization.

pub mod apply_barrier;
pub mod clock_sync;
pub mod raft_transport;
