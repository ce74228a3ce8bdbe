//! Startup: opens the directories, establishes the node's identity and joins the cluster.

pub(crate) mod io_backend;
pub mod join;
pub(crate) mod offline;
pub mod open;
pub(crate) mod resources;
pub(crate) mod wal_link;

pub use tidemark_meta::identity;
