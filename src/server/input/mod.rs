//! Listeners that feed the write path, one module per protocol.

pub(crate) mod batch;
mod closing_error;
pub(crate) mod collectd;
pub(crate) mod graphite;
pub(crate) mod login;
pub(crate) mod opentsdb;
pub(crate) mod reader;
pub(crate) mod shutdown;
pub(crate) mod tcp;
pub(crate) mod udp;
