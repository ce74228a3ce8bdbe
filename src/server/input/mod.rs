//! Listeners that feed the write path, one module per protocol.

pub(crate) mod batch;
mod closing_error;
pub(crate) mod collectd;
pub(crate) mod error_count;
pub(crate) mod graphite;
pub(crate) mod login;
pub(crate) mod opentsdb;
pub(crate) mod reader;
pub(crate) mod shutdown;
pub(crate) mod tcp;
pub(crate) mod udp;

/// Passes a line or a datagram to the decoders of the listeners.
#[cfg(feature = "sim")]
pub fn fuzz_listeners(bytes: &[u8]) {
    collectd::fuzz(bytes);
    graphite::fuzz(bytes);
    opentsdb::fuzz(bytes);
}
