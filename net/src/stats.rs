//! Connection statistics of one core.

/// Counters since startup, except for the gauges `connections_open` and `memory_*`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stats {
    pub connections_accepted: u64,
    pub connections_open: u64,
    pub connections_timed_out: u64,
    pub connections_shed: u64,
    pub memory_used: u64,
    pub memory_limit: u64,
    pub bytes_read: u64,
    pub bytes_written: u64,
}
