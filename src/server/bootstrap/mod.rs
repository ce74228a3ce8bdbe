//! Startup: opens the directories, establishes the node's identity and joins the cluster.

pub mod identity;
pub mod join;
pub mod offline;
pub mod open;
pub mod resources;
pub mod wal_link;
