//! Replicates writes and tracks what each replica holds.
//!
//! This module must not know how hints are stored or how missing writes are fetched.

mod clocks;
pub(crate) mod field_types;
pub(crate) mod last_node;
pub mod remote_write;
pub(crate) mod split;
pub(crate) mod status;
pub(crate) mod tracker;
pub(crate) mod type_agreement;
pub(crate) mod type_recheck;
