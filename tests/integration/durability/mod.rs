//! Crashes, restarts, full disks, and lost or copied directories.

mod copies;
mod directories;
mod full;
pub mod kill;
mod power;
mod restart;
mod shard_groups;
