//! `tidemarkd backup` and its subcommands.
//!
//! ```text
//! create.rs       adds a snapshot
//! destination.rs  refuses to start a repository in the wrong place
//! audit.rs        checks what the repository already has
//! download.rs     fetches and verifies the files that it lacks
//! pacing.rs       keeps the download from delaying the server
//! portable.rs     writes InfluxDB's portable format instead
//! list.rs         backup list
//! prune.rs        backup prune
//! keep.rs         decides which snapshots a prune keeps
//! ```

mod audit;
pub(crate) mod create;
mod destination;
mod download;
mod keep;
pub(crate) mod list;
mod pacing;
mod portable;
pub(crate) mod prune;
