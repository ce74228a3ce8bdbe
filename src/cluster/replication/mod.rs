//! Replicates writes and tracks how far each replica has progressed.
//!
//! It defines the types that `handoff` and `repair` share: a [`gap`] in a replica, and a node's replication
//! [`status`]. It must not know how hints are stored or how missing writes are fetched.

pub mod field_types;
pub mod gap;
pub mod remote_write;
pub mod split;
pub mod status;
pub mod watermark;
