//! Listeners that feed the write path, one module per protocol.

pub mod batch;
mod closing_error;
pub mod collectd;
pub mod graphite;
pub mod login;
pub mod opentsdb;
pub mod shutdown;
pub mod tcp;
pub mod udp;
