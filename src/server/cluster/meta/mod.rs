//! Connects the metadata store to the network: Raft transport, apply barrier, clock synchronization and
//! membership checks.
//!
//! Raft itself is in `tidemark_meta`. This module must not know about shard data, replication or hints.

pub(crate) mod apply_barrier;
pub(crate) mod ceiling;
pub(crate) mod clock_sync;
pub(crate) mod discovery;
pub(crate) mod join;
pub(crate) mod membership;
pub(crate) mod raft_transport;
pub(crate) mod recovery_notice;
