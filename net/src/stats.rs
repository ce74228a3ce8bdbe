//! Connection statistics of one core.

/// Counters since startup, except for the gauge `connections_open`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stats {
    pub connections_accepted: u64,
    pub connections_open: u64,
    pub connections_timed_out: u64,
    pub bytes_read: u64,
    pub bytes_written: u64,
}
