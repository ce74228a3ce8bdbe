//! An in-memory history of a node's key metrics, sampled every ten seconds for the last hour. It lives on
//! core 0 and is lost on restart.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::disk::Disk;

use super::{Metric, process};
use crate::cores::Cores;

const INTERVAL: Duration = Duration::from_secs(10);

/// One hour of samples, about 60 KB.
const SAMPLES_MAX: usize = 360;

/// The sampled metrics, named as in `/metrics` and summed over all cores. Durations use the deprecated `_ns`
/// metrics instead of the `_seconds` ones, because samples are integers.
const METRICS: [&str; 15] = [
    "tidemark_store_points_total",
    "tidemark_write_requests_total",
    "tidemark_write_requests_ns_total",
    "tidemark_queries_finished_total",
    "tidemark_query_duration_ns_total",
    "tidemark_client_errors_total",
    "tidemark_server_errors_total",
    "tidemark_points_written_dropped_total",
    "tidemark_write_pool_bytes",
    "tidemark_index_pool_bytes",
    "tidemark_query_pool_bytes",
    "tidemark_wal_live_bytes",
    "tidemark_tsm_bytes",
    "tidemark_hint_bytes",
    "tidemark_connections_open",
];

/// The sampled process and disk values.
const PROCESS_COLUMNS: [&str; 3] = ["process_cpu_ms", "process_resident_memory_bytes", "disk_free_bytes"];

/// Returns the names of a sample's values, in order.
pub(crate) fn columns() -> impl Iterator<Item = &'static str> {
    METRICS.into_iter().chain(PROCESS_COLUMNS)
}

/// Builds a sample from the current per-core `metrics` and process state.
pub(crate) fn sample(metrics: &[Metric], disk_free_bytes: u64) -> Vec<u64> {
    let sum = |name: &str| {
        let metric = metrics.iter().find(|metric| metric.name == name);
        metric.map_or(0, |metric| metric.values.iter().sum())
    };
    let process_values = [process::cpu_ns() / 1_000_000, process::resident_bytes(), disk_free_bytes];
    METRICS.into_iter().map(sum).chain(process_values).collect()
}

#[derive(Default)]
pub(crate) struct History {
    /// Each sample's Unix time in milliseconds and its values.
    samples: RefCell<VecDeque<(i64, Vec<u64>)>>,
}

impl History {
    /// Takes samples until the core stops. `disk` is the data disk.
    pub(crate) async fn run(self: Rc<Self>, cores: Cores, disk: impl Disk) {
        loop {
            let free_bytes = disk.free_bytes().await.unwrap_or_default();
            let values = sample(&super::metrics(&super::collect_core_stats(&cores).await), free_bytes);
            self.add(cores.runtime().wall_ns() / 1_000_000, values);
            cores.runtime().sleep(INTERVAL).await;
        }
    }

    fn add(&self, time_ms: i64, values: Vec<u64>) {
        let mut samples = self.samples.borrow_mut();
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back((time_ms, values));
    }

    /// Returns the samples after `time_ms`. The newest sample is always included.
    pub(crate) fn since(&self, time_ms: i64) -> Vec<(i64, Vec<u64>)> {
        let samples = self.samples.borrow();
        let first = samples.partition_point(|(time, _)| *time <= time_ms);
        samples.iter().skip(first.min(samples.len().saturating_sub(1))).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cores::CoreStats;

    #[test]
    fn every_column_is_an_existing_metric() {
        let mut core = CoreStats::default();
        core.store.points_written = 3;
        let metrics = super::super::metrics(&[core, core]);
        for name in METRICS {
            assert!(metrics.iter().any(|metric| metric.name == name), "{name}");
        }
        let values = sample(&metrics, 7);
        assert_eq!((values[0], values.last()), (6, Some(&7)));
        assert_eq!(values.len(), columns().count());
    }

    #[test]
    fn history_retains_an_hour_and_filters_by_time() {
        let history = History::default();
        assert!(history.since(0).is_empty());
        for time in 0..SAMPLES_MAX as i64 + 2 {
            history.add(time, vec![time as u64]);
        }
        let times = |since| history.since(since).iter().map(|(time, _)| *time).collect::<Vec<_>>();
        assert_eq!((times(-1).len(), times(-1)[0]), (SAMPLES_MAX, 2));
        assert_eq!(times(359), [360, 361]);
        assert_eq!(times(361), [361], "the newest sample is always returned");
    }
}
