//! Replicates writes and tracks how far each replica has progressed.
//!
//! This module defines the types that `handoff` and `repair` share: a [`gap`] (a range of writes that a
//! replica is missing), and a node's replication [`status`]. It must not know how hints are stored or how
//! missing writes are fetched.

pub(crate) mod field_types;
pub(crate) mod gap;
pub mod remote_write;
pub(crate) mod split;
pub(crate) mod status;
pub(crate) mod watermark;
