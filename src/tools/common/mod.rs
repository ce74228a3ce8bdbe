//! Code that several commands share.

pub mod admin_client;
pub mod backup_dir;
pub mod file_owner;
pub mod influxdb_dir;
pub mod login;
pub mod offline_server;
pub mod owned_dir;
pub mod shard_groups;
pub mod shard_writer;
mod tsm1_files;
pub mod units;
pub mod work_dir;
