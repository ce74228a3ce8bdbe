//! Per-core counters, in addition to those of the store and the network layer. They are not atomic; other
//! cores request a snapshot.

use std::cell::Cell;

use tidemark_engine::stats::Stats as StoreStats;
use tidemark_net::stats::Stats as NetStats;

use super::histogram::{BUCKETS, Histogram};

macro_rules! counters {
    ($($name:ident: $help:literal,)*) => {
        /// One core's counters. Names ending in `_now` are gauges; all others only increase. Names ending in
        /// `_ns` or `_seconds_now` hold nanoseconds and are exported in seconds.
        #[derive(Default)]
        pub struct Counters {
            $(#[doc = $help] pub $name: Cell<u64>,)*
            write_latency: Histogram,
            query_latency: Histogram,
        }

        /// A snapshot of [`Counters`].
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
        pub struct CounterValues {
            $(#[doc = $help] pub $name: u64,)*
            /// The distribution of the durations that add up to `write_requests_ns`.
            pub write_latency: [u64; BUCKETS],
            /// The distribution of the durations that add up to `query_duration_ns`.
            pub query_latency: [u64; BUCKETS],
        }

        impl Counters {
            pub fn values(&self) -> CounterValues {
                CounterValues {
                    $($name: self.$name.get(),)*
                    write_latency: self.write_latency.counts(),
                    query_latency: self.query_latency.counts(),
                }
            }
        }

        impl CounterValues {
            /// Returns the name, help text and value of each counter.
            pub fn list(&self) -> Vec<(&'static str, &'static str, u64)> {
                vec![$((stringify!($name), $help, self.$name),)*]
            }
        }
    };
}

counters! {
    requests: "HTTP requests",
    requests_active_now: "HTTP requests in progress",
    requests_ns: "time spent on HTTP requests",
    query_requests: "requests to /query",
    query_requests_ns: "time spent on requests to /query",
    query_response_bytes: "response bytes sent by /query",
    write_requests: "requests to /write",
    write_requests_active_now: "requests to /write in progress",
    write_requests_ns: "time spent on requests to /write",
    write_requests_rejected: "HTTP writes answered with a 4xx status, including partial writes",
    write_request_bytes: "request body bytes received by /write, before decompression",
    ping_requests: "requests to /ping",
    status_requests: "requests to /status",
    client_errors: "responses with a 4xx status",
    server_errors: "responses with a 5xx status",
    auth_failures: "requests that failed authentication or authorization",
    audit_lines_lost: "audit lines that were lost because the log was blocked or could not be written",
    points_written_ok: "points accepted by /write",
    points_written_dropped: "points rejected in partial writes to /write",
    points_written_fail: "write requests (not points) that failed entirely, excluding timeouts",
    series_limit_dropped_points: "points of new series that were dropped because of a series limit",
    writes_throttled: "writes rejected because too many were queued",
    bodies_refused: "requests rejected because the pool for request bodies was full",
    write_timeouts: "writes that timed out waiting for a shard owner",
    queries_active_now: "queries in progress",
    queries_queued_now: "queries waiting for memory",
    queries_refused: "queries that failed because other queries held the memory",
    query_waits: "times that a query had to wait for memory",
    queries_executed: "queries started",
    queries_finished: "queries finished",
    query_duration_ns: "time spent on queries",
    query_memory_bytes: "sum of the peak memory use of all queries",
    mailbox_requests: "requests sent to other cores",
    cross_core_scans: "scans sent to other cores",
    mailbox_full: "requests rejected because another core's request queue was full",
    continuous_queries_ok: "successful continuous query runs",
    continuous_queries_failed: "failed continuous query runs",
    continuous_query_points: "points written by continuous queries",
    prometheus_writes: "Prometheus remote write requests",
    prometheus_samples_dropped:
        "Prometheus samples dropped: native histograms, and NaN and infinity below feature level 6",
    prometheus_reads: "Prometheus remote read requests",
    shard_corruptions: "times that a query or any other reader found a shard to be corrupt",
    hints_queued: "hints stored for replicas that did not accept a write",
    hint_points_sent: "points delivered by hinted handoff",
    hints_dropped: "hints dropped for exceeding max-size or max-age, or for being oversized or malformed",
    hint_bytes_now: "bytes of queued hints",
    listener_errors: "times that a TCP, UDP, Graphite, collectd or OpenTSDB listener failed to store input",
    listener_losses: "times that a listener or its socket dropped input that may have been valid",
    subscription_points_dropped: "points that subscriptions did not deliver",
    subscription_points_rejected: "dropped points that the destination of a durable subscription cannot take",
    subscription_backlog_points_now: "points that durable subscriptions have yet to deliver",
    subscription_backlog_age_seconds_now: "age of the oldest point in the queues of durable subscriptions",
    subscription_queue_fill_percent_now: "size of the fullest durable queue, in percent of its limit",
    subscription_queue_bytes_now: "bytes that subscriptions have yet to deliver",
    subscription_queues_retrying_now: "subscription queues whose destinations are all failing",
    tcp_points: "points received over TCP",
    udp_points: "points received over UDP",
}

impl Counters {
    pub(crate) fn record_write_duration(&self, elapsed_ns: u64) {
        add(&self.write_requests_ns, elapsed_ns);
        self.write_latency.record(elapsed_ns);
    }

    pub(crate) fn record_query_duration(&self, elapsed_ns: u64) {
        add(&self.query_duration_ns, elapsed_ns);
        self.query_latency.record(elapsed_ns);
    }
}

pub(crate) fn add(counter: &Cell<u64>, amount: u64) {
    counter.set(counter.get().wrapping_add(amount));
}

/// Increments a gauge, and decrements it on drop.
pub(crate) struct GaugeGuard<'a>(&'a Cell<u64>);

impl<'a> GaugeGuard<'a> {
    pub(crate) fn new(counter: &'a Cell<u64>) -> Self {
        add(counter, 1);
        Self(counter)
    }
}

impl Drop for GaugeGuard<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get().saturating_sub(1));
    }
}

/// A snapshot of one core's statistics.
#[derive(Debug, Clone, Copy, Default)]
pub struct CoreStats {
    pub counters: CounterValues,
    pub store: StoreStats,
    pub net: NetStats,
    /// Bytes reserved for request bodies, out of `body_pool_limit`.
    pub body_pool_used: u64,
    pub body_pool_limit: u64,
    /// Bytes of the writer's parser caches and batches, out of `batch_pool_limit`.
    pub batch_pool_used: u64,
    pub batch_pool_limit: u64,
    /// The number of Raft voters. Zero except on core 0, which runs the meta store.
    pub meta_voters: u64,
    /// Bytes reserved for inbound RPCs, out of `rpc_pool_limit`.
    pub rpc_pool_used: u64,
    pub rpc_pool_limit: u64,
    /// The number of unacknowledged loss reports. Zero except on core 0.
    pub loss_reports: u64,
    /// When the last complete backup of the cluster ended, in nanoseconds, or 0 if there was none.
    pub last_backup_ns: u64,
}
