//! The Prometheus metrics: their names, help texts and values.
//!
//! A renamed metric is exported under its old name as well, because dashboards and alerts depend on it.

use std::fmt::Write as _;

use serde_json::Value;
use tidemark_engine::data::NodeId;
use tidemark_engine::stats::Stats as StoreStats;

use super::process;
use crate::cores::CoreStats;

/// One metric and its current values.
pub(crate) struct Metric {
    pub name: String,
    pub(super) help: String,
    pub(super) is_gauge: bool,
    pub(super) labels: Labels,
    /// The raw values. Durations are in nanoseconds here, and are converted to seconds on export.
    pub(super) values: Vec<u64>,
}

/// What distinguishes the values of a metric.
#[derive(Clone)]
pub(super) enum Labels {
    /// There is at most one value.
    None,
    /// There is a value for each core.
    Core,
    /// There is a value for each of these nodes.
    Peer(Vec<NodeId>),
    /// There is a value for each of these kinds of problems, which are paired with their severities.
    Problem(Vec<(&'static str, &'static str)>),
}

impl Metric {
    pub(super) fn new(name: String, help: &str, values: Vec<u64>) -> Self {
        let is_gauge = !name.ends_with("_total");
        Self { name, help: help.to_owned(), is_gauge, labels: Labels::Core, values }
    }

    /// Returns the Prometheus metric type.
    pub(super) fn kind(&self) -> &'static str {
        if self.is_gauge { "gauge" } else { "counter" }
    }

    /// Returns the sum over all cores, in the unit of the metric's name.
    pub(crate) fn total(&self) -> Value {
        self.to_exported_unit(self.values.iter().sum())
    }

    fn to_exported_unit(&self, value: u64) -> Value {
        match self.name.trim_end_matches("_total").ends_with("_seconds") {
            true => Value::from(value as f64 / 1e9),
            false => Value::from(value),
        }
    }

    /// Appends the metric in the Prometheus text format.
    pub(super) fn append(&self, text: &mut String) {
        let name = &self.name;
        let _ = writeln!(text, "# HELP {name} {}\n# TYPE {name} {}", self.help, self.kind());
        for (at, value) in self.values.iter().map(|value| self.to_exported_unit(*value)).enumerate() {
            let _ = match &self.labels {
                Labels::None => writeln!(text, "{name} {value}"),
                Labels::Core => writeln!(text, "{name}{{core=\"{at}\"}} {value}"),
                Labels::Peer(peers) => writeln!(text, "{name}{{peer=\"{}\"}} {value}", peers[at]),
                Labels::Problem(kinds) => {
                    let (kind, severity) = kinds[at];
                    writeln!(text, "{name}{{kind=\"{kind}\",severity=\"{severity}\"}} {value}")
                }
            };
        }
    }

    pub(super) fn is_deprecated(&self) -> bool {
        OLD_NAMES.iter().any(|(old, _)| *old == self.name)
    }

    /// Returns this metric under its old name, if it had one.
    fn deprecated_alias(&self) -> Option<Self> {
        let (old, _) = OLD_NAMES.iter().find(|(_, new)| *new == self.name)?;
        let help = format!("deprecated: use {}", self.name);
        let alias = Self::new((*old).to_owned(), &help, self.values.clone());
        Some(Self { labels: self.labels.clone(), ..alias })
    }
}

/// Renamed metrics, as (old name, current name).
const OLD_NAMES: [(&str, &str); 12] = [
    ("process_cpu_seconds", "process_cpu_seconds_total"),
    ("tidemark_compactions_narrowed_total", "tidemark_compactions_restarted_total"),
    ("tidemark_hints_kept_total", "tidemark_hints_queued_total"),
    ("tidemark_prometheus_samples_left_out_total", "tidemark_prometheus_samples_dropped_total"),
    ("tidemark_query_duration_ns_total", "tidemark_query_duration_seconds_total"),
    ("tidemark_query_requests_ns_total", "tidemark_query_requests_seconds_total"),
    ("tidemark_requests_ns_total", "tidemark_requests_seconds_total"),
    ("tidemark_scans_elsewhere_total", "tidemark_cross_core_scans_total"),
    ("tidemark_scrub_damaged_total", "tidemark_scrub_corruptions_total"),
    ("tidemark_store_points_full_total", "tidemark_store_points_cache_full_total"),
    ("tidemark_wal_damages_total", "tidemark_wal_corruptions_total"),
    ("tidemark_write_requests_ns_total", "tidemark_write_requests_seconds_total"),
];

/// The storage engine's metrics, as name, help text and accessor. The suffix `_now` marks a gauge; see
/// [`exported_name`].
const STORE_METRICS: [(&str, &str, fn(&StoreStats) -> u64); 64] = [
    // writes
    ("store_batches", "batches written", |store| store.batches_written),
    ("store_points", "points written", |store| store.points_written),
    ("store_values", "field values written", |store| store.values_written),
    ("store_points_dropped", "points dropped because of field type conflicts", |store| store.points_dropped),
    ("store_writes_refused", "writes rejected by a full memory pool or WAL", |store| store.writes_rejected),
    ("store_points_cache_full", "points in writes that failed because a cache was full", |store| {
        store.points_cache_full
    }),
    ("commit_queue_now", "writes and deletes waiting for the WAL", |store| store.commit_queue_now),
    ("commit_queue_bytes_now", "bytes of writes and deletes waiting for the WAL", |store| {
        store.commit_queue_bytes_now
    }),
    // WAL
    ("wal_writes", "group commits", |store| store.wal_writes),
    ("wal_bytes", "bytes written to the WAL", |store| store.wal_bytes),
    ("wal_live_bytes_now", "bytes of WAL segments in use", |store| store.wal_bytes_now),
    ("wal_live_limit_bytes_now", "size limit of the WAL in bytes", |store| store.wal_bytes_max_now),
    ("wal_segments_now", "WAL segments in use", |store| store.wal_segments_now),
    ("wal_spares_now", "spare WAL segments ready for use", |store| store.wal_spares_now),
    ("wal_records_replayed", "WAL group commits replayed at startup", |store| store.wal_records_replayed),
    ("wal_entries_replayed", "WAL entries (such as writes and deletes) replayed at startup", |store| {
        store.wal_entries_replayed
    }),
    ("wal_corruptions", "corruptions found in the WAL at startup", |store| store.wal_corruptions),
    // The WAL replay backlog. The name is released, so it does not have the `wal_` prefix.
    (
        "backlog_bytes_now",
        "bytes recovered from the WAL at startup and not yet applied to the caches",
        |store| store.backlog_bytes_now,
    ),
    // caches and pools
    ("cache_bytes_now", "bytes used by write caches", |store| store.cache_bytes_now),
    ("cache_rows_now", "rows in write caches", |store| store.cache_rows_now),
    ("series_active_now", "series with rows in write caches", |store| store.series_active_now),
    ("index_bytes_now", "bytes used by in-memory series indexes", |store| store.index_bytes_now),
    ("write_pool_bytes_now", "bytes of the write pool in use", |store| store.write_pool_used_now),
    ("write_pool_limit_bytes_now", "size limit of the write pool in bytes", |store| store.write_pool_max_now),
    ("write_pool_refused", "allocations rejected by the write pool", |store| store.write_pool_rejections),
    ("index_pool_bytes_now", "bytes of the index pool in use", |store| store.index_pool_used_now),
    ("index_pool_limit_bytes_now", "size limit of the index pool in bytes", |store| store.index_pool_max_now),
    ("index_borrowed_bytes_now", "bytes that series indexes have borrowed from the write pool", |store| {
        store.index_borrowed_now
    }),
    ("index_pool_refused", "writes rejected by a full index pool", |store| store.index_pool_rejections),
    ("query_pool_bytes_now", "bytes of the query pool in use", |store| store.query_pool_used_now),
    ("query_pool_limit_bytes_now", "size limit of the query pool in bytes", |store| store.query_pool_max_now),
    ("query_pool_refused", "allocations rejected by the query pool", |store| store.query_pool_rejections),
    ("block_cache_bytes_now", "bytes used by the block cache", |store| store.block_cache_bytes_now),
    ("block_cache_limit_bytes_now", "size limit of the block cache in bytes", |store| {
        store.block_cache_max_now
    }),
    ("block_cache_hits", "TSM data and index reads served from the block cache", |store| {
        store.block_cache_hits
    }),
    ("block_cache_misses", "TSM data and index reads that went to disk", |store| store.block_cache_misses),
    ("tsm_reads", "disk reads of TSM files by queries and background work", |store| store.tsm_reads),
    ("tsm_read_bytes", "bytes transferred by disk reads of TSM files", |store| store.tsm_read_bytes),
    // snapshots and compaction
    ("snapshots", "cache snapshots written to TSM files", |store| store.snapshots),
    ("snapshot_rows", "rows written by cache snapshots", |store| store.snapshot_rows),
    ("snapshot_bytes", "bytes written by cache snapshots", |store| store.snapshot_bytes),
    ("compactions", "compactions completed", |store| store.compactions),
    ("compactions_full", "compactions that reduced a shard to one file", |store| store.compactions_full),
    ("compactions_now", "compactions in progress", |store| store.compactions_now),
    ("compactions_restarted", "compactions restarted with fewer files because memory was low", |store| {
        store.compactions_restarted
    }),
    ("compaction_read_bytes", "bytes read by compactions", |store| store.compaction_bytes_read),
    ("compaction_written_bytes", "bytes written by compactions", |store| store.compaction_bytes_written),
    ("compaction_blocks_copied", "blocks copied unchanged by compactions", |store| {
        store.compaction_blocks_copied
    }),
    ("compaction_blocks_merged", "blocks re-encoded by compactions", |store| store.compaction_blocks_merged),
    ("compaction_errors", "compactions that failed", |store| store.compaction_errors),
    ("compaction_pool_bytes_now", "bytes of the compaction pool in use", |store| {
        store.compaction_pool_used_now
    }),
    ("compaction_pool_limit_bytes_now", "size limit of the compaction pool in bytes", |store| {
        store.compaction_pool_max_now
    }),
    ("compaction_pool_peak_bytes_now", "peak bytes of the compaction pool in use", |store| {
        store.compaction_pool_peak_now
    }),
    // scrub
    ("scrubs", "completed scrub passes over all files", |store| store.scrubs),
    ("scrub_files", "files verified by scrubs", |store| store.scrub_files),
    ("scrub_bytes", "bytes verified by scrubs", |store| store.scrub_bytes),
    ("scrub_corruptions", "corruptions found by scrubs", |store| store.scrub_corruptions),
    // anti-entropy
    ("anti_entropy_differing_ranges", "time ranges in which a replica differed from another", |store| {
        store.differing_ranges
    }),
    // files
    ("shards_now", "shards owned", |store| store.shards_now),
    ("tsm_files_now", "TSM files", |store| store.tsm_files_now),
    ("tsm_bytes_now", "bytes of TSM files", |store| store.tsm_bytes_now),
    ("tombstones_now", "tombstones", |store| store.tombstones_now),
    ("deletes", "deletes applied", |store| store.deletes),
    ("shards_dropped", "shards dropped", |store| store.shards_dropped),
];

/// The network layer's metrics, as name, help text and accessor.
const NETWORK_METRICS: [(&str, &str, fn(&CoreStats) -> u64); 7] = [
    ("connections", "connections accepted", |core| core.net.connections_accepted),
    ("connections_open_now", "connections open", |core| core.net.connections_open),
    ("connections_timed_out", "connections closed after a timeout", |core| core.net.connections_timed_out),
    ("read_bytes", "bytes read from connections", |core| core.net.bytes_read),
    ("written_bytes", "bytes written to connections", |core| core.net.bytes_written),
    ("body_pool_bytes_now", "bytes of request body buffers in use", |core| core.body_pool_used),
    ("body_pool_limit_bytes_now", "size limit of request body buffers in bytes", |core| core.body_pool_limit),
];

/// Returns the Prometheus name of an internal counter:
/// - `shards_now` is a gauge and becomes `tidemark_shards`;
/// - `requests_ns` is a duration and becomes `tidemark_requests_seconds_total`;
/// - `deletes` becomes `tidemark_deletes_total`.
fn exported_name(counter: &str) -> String {
    match (counter.strip_suffix("_now"), counter.strip_suffix("_ns")) {
        (Some(gauge), _) => format!("tidemark_{gauge}"),
        (_, Some(duration)) => format!("tidemark_{duration}_seconds_total"),
        _ => format!("tidemark_{counter}_total"),
    }
}

fn with_aliases(mut metrics: Vec<Metric>) -> Vec<Metric> {
    let aliases: Vec<_> = metrics.iter().filter_map(Metric::deprecated_alias).collect();
    metrics.extend(aliases);
    metrics
}

/// Returns the metrics that are computed from the statistics of the cores.
pub(crate) fn metrics(cores: &[CoreStats]) -> Vec<Metric> {
    let mut metrics = Vec::new();
    let counters: Vec<_> = cores.iter().map(|core| core.counters.list()).collect();
    for (position, (name, help, _)) in counters.first().into_iter().flatten().enumerate() {
        let values = counters.iter().map(|list| list[position].2).collect();
        metrics.push(Metric::new(exported_name(name), help, values));
    }
    let mut push = |name: &str, help: &str, value: &dyn Fn(&CoreStats) -> u64| {
        metrics.push(Metric::new(exported_name(name), help, cores.iter().map(value).collect()));
    };
    for (name, help, value) in STORE_METRICS {
        push(name, help, &|core| value(&core.store));
    }
    for (name, help, value) in NETWORK_METRICS {
        push(name, help, &value);
    }
    push("connection_pool_bytes_now", "bytes held by connections and listeners", &|core| {
        core.net.memory_used
    });
    push("connection_pool_limit_bytes_now", "size limit of the connection pool in bytes", &|core| {
        core.net.memory_limit
    });
    push("connections_shed", "idle connections closed to make room", &|core| core.net.connections_shed);
    push("batch_pool_bytes_now", "bytes of buffers for parsing writes", &|core| core.batch_pool_used);
    push("batch_pool_limit_bytes_now", "size limit of the batch pool in bytes", &|core| {
        core.batch_pool_limit
    });
    push("rpc_pool_bytes_now", "bytes held by requests from other nodes", &|core| core.rpc_pool_used);
    push("rpc_pool_limit_bytes_now", "size limit of requests from other nodes in bytes", &|core| {
        core.rpc_pool_limit
    });
    push("loss_reports_now", "reports in SHOW LOSS other than wrong clocks, reported by core 0", &|core| {
        core.loss_reports
    });
    push("meta_voters_now", "nodes that vote on metadata changes, reported by core 0", &|core| {
        core.meta_voters
    });
    let last_backup = Metric::new(
        "tidemark_last_backup_timestamp_seconds".to_owned(),
        "Unix time at which the last complete backup of the cluster ended, or 0 if there was none",
        vec![cores.iter().map(|core| core.last_backup_ns).max().unwrap_or(0)],
    );
    metrics.push(Metric { labels: Labels::None, ..last_backup });
    with_aliases(metrics)
}

/// Returns the operating system's metrics for the whole process.
pub(crate) fn process_metrics() -> Vec<Metric> {
    let metric = |name: &str, help, value| Metric {
        labels: Labels::None,
        ..Metric::new(name.to_owned(), help, vec![value])
    };
    with_aliases(vec![
        metric("process_resident_memory_bytes", "resident memory in bytes", process::resident_bytes()),
        metric("process_cpu_seconds_total", "user and system CPU time in seconds", process::cpu_ns()),
        metric("process_open_fds", "open file descriptors", process::open_files()),
    ])
}

/// Returns the metrics that only test builds have.
#[cfg(feature = "sim")]
pub(super) fn heap_metrics() -> [Metric; 2] {
    use tidemark_runtime::heap;
    [
        ("tidemark_heap_bytes", "bytes allocated and not yet freed", heap::live_bytes()),
        ("tidemark_heap_peak_bytes", "peak bytes allocated and not yet freed", heap::peak_bytes()),
    ]
    .map(|(name, help, value)| Metric {
        labels: Labels::None,
        ..Metric::new(name.to_owned(), help, vec![value])
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stats::{MetricNames, NodeStats, prometheus_text};

    #[test]
    fn renamed_metrics_are_exported_under_both_names() {
        let mut core = CoreStats::default();
        let (counters, store) = (&mut core.counters, &mut core.store);
        (counters.requests_ns, counters.query_requests_ns) = (1_500_000_000, 2_500_000_000);
        (counters.write_requests_ns, counters.query_duration_ns) = (250_000_000, 500_000_000);
        (counters.hints_queued, counters.cross_core_scans, counters.prometheus_samples_dropped) = (1, 2, 3);
        (store.wal_corruptions, store.scrub_corruptions) = (4, 5);
        (store.compactions_restarted, store.points_cache_full) = (6, 7);
        let text = prometheus_text(&[core], &NodeStats::default(), MetricNames::All);
        let check = |lines: String| assert!(text.contains(&lines), "missing:\n{lines}");
        for (old, old_value, new, new_value) in [
            ("requests_ns", "1500000000", "requests_seconds", "1.5"),
            ("query_requests_ns", "2500000000", "query_requests_seconds", "2.5"),
            ("write_requests_ns", "250000000", "write_requests_seconds", "0.25"),
            ("query_duration_ns", "500000000", "query_duration_seconds", "0.5"),
            ("hints_kept", "1", "hints_queued", "1"),
            ("scans_elsewhere", "2", "cross_core_scans", "2"),
            ("prometheus_samples_left_out", "3", "prometheus_samples_dropped", "3"),
            ("wal_damages", "4", "wal_corruptions", "4"),
            ("scrub_damaged", "5", "scrub_corruptions", "5"),
            ("compactions_narrowed", "6", "compactions_restarted", "6"),
            ("store_points_full", "7", "store_points_cache_full", "7"),
        ] {
            let (old, new) = (format!("tidemark_{old}_total"), format!("tidemark_{new}_total"));
            check(format!("# HELP {old} deprecated: use {new}\n"));
            for (name, value) in [(old, old_value), (new, new_value)] {
                check(format!("# TYPE {name} counter\n{name}{{core=\"0\"}} {value}\n"));
            }
        }
        let (old, new) = ("process_cpu_seconds", "process_cpu_seconds_total");
        let seconds = text.lines().find_map(|line| line.strip_prefix(new)).expect("no CPU time metric");
        check(format!("# TYPE {new} counter\n{new}{seconds}\n"));
        check(format!("# HELP {old} deprecated: use {new}\n# TYPE {old} gauge\n{old}{seconds}\n"));
    }
}
