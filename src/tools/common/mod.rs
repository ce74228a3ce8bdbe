//! Code that several commands share.

pub(crate) mod admin_client;
pub(crate) mod delivery;
pub(crate) mod field_types;
pub(crate) mod file_owner;
#[cfg(test)]
pub(crate) mod fixtures;
pub(crate) mod influxdb_dir;
pub(crate) mod login;
pub(crate) mod metadata;
pub(crate) mod offline_server;
pub(crate) mod owned_dir;
pub(crate) mod pinned_names;
pub(crate) mod plan;
pub(crate) mod request_failure;
pub(crate) mod restore_target;
mod same_cluster;
pub(crate) mod server_clock;
pub(crate) mod shard_groups;
pub(crate) mod shard_writer;
pub(crate) mod table;
pub(crate) mod target;
pub(crate) mod temp_dir;
mod tsm1_files;
pub(crate) mod units;
pub(crate) mod work_dir;
