//! Listeners that feed the write path, one module per protocol.

pub mod batch;
pub mod collectd;
pub mod graphite;
mod last_word;
pub mod login;
pub mod opentsdb;
pub mod tcp;
pub mod udp;
