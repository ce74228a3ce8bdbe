//! Connects the metadata store to the network: Raft transport, apply barrier and clock synchronization.
//!
//! Raft itself is in `tidemark_meta`. This module must not know about shard data, replication or hints.

pub mod apply_barrier;
pub mod clock_sync;
pub mod raft_transport;
