//! Code that several commands share.

pub mod admin_client;
pub mod args;
pub mod file_owner;
pub mod offline_server;
pub mod owned_dir;
pub mod progress;
pub mod shard_groups;
pub mod shard_writer;
pub mod work_dir;
