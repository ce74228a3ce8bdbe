//! Startup: opens the directories, establishes the node's identity and joins the cluster.

pub mod identity;
pub mod join;
pub(crate) mod offline;
pub mod open;
pub(crate) mod resources;
pub(crate) mod wal_link;
