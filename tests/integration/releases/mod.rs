//! Compatibility with the files of earlier releases.

mod released;
pub mod released_backup;
mod released_cluster;
mod released_import;
mod released_meta;
mod released_repository;
mod released_shard_record;
