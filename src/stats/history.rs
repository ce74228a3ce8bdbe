//! The last hour of a node in numbers, for people who look at it: a sample every ten seconds. One per node, on core 0; it ends with the
//! process.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::disk::Disk;

use super::Metric;
use crate::cores::Cores;

const INTERVAL: Duration = Duration::from_secs(10);

/// An hour; some 60 KB.
const SAMPLES_MAX: usize = 360;

/// What a sample has of all cores, under the names of `/metrics`.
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

/// What it has of the process and its disk.
const OF_PROCESS: [&str; 3] = ["process_cpu_ms", "process_resident_memory_bytes", "disk_free_bytes"];

/// The names of a sample's numbers.
pub fn columns() -> impl Iterator<Item = &'static str> {
    METRICS.into_iter().chain(OF_PROCESS)
}

/// The numbers of this moment; `metrics` are those of all cores.
pub fn sample(metrics: &[Metric], disk_free_bytes: u64) -> Vec<u64> {
    let sum = |name: &str| {
        let metric = metrics.iter().find(|metric| metric.name == name);
        metric.map_or(0, |metric| metric.values.iter().sum())
    };
    let of_process = [(super::cpu_seconds() * 1e3) as u64, super::resident_bytes(), disk_free_bytes];
    METRICS.into_iter().map(sum).chain(of_process).collect()
}

#[derive(Default)]
pub struct History {
    /// Time in ms, and the numbers.
    samples: RefCell<VecDeque<(i64, Vec<u64>)>>,
}

impl History {
    /// Takes samples for as long as the core runs. `disk` holds the data.
    pub async fn run(self: Rc<Self>, cores: Cores, disk: impl Disk) {
        loop {
            let free_bytes = disk.free_bytes().await.unwrap_or_default();
            let numbers = sample(&super::metrics(&super::of_all_cores(&cores).await), free_bytes);
            self.add(cores.runtime().wall_ns() / 1_000_000, numbers);
            cores.runtime().sleep(INTERVAL).await;
        }
    }

    fn add(&self, time_ms: i64, numbers: Vec<u64>) {
        let mut samples = self.samples.borrow_mut();
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back((time_ms, numbers));
    }

    /// The samples after a time, and at least the newest.
    pub fn since(&self, time_ms: i64) -> Vec<(i64, Vec<u64>)> {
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
    fn every_column_is_a_metric_there_is() {
        let mut core = CoreStats::default();
        core.store.points_written = 3;
        let known = super::super::metrics(&[core, core]);
        for name in METRICS {
            assert!(known.iter().any(|metric| metric.name == name), "{name}");
        }
        let numbers = sample(&known, 7);
        assert_eq!((numbers[0], numbers.last()), (6, Some(&7)));
        assert_eq!(numbers.len(), columns().count());
    }

    #[test]
    fn an_hour_is_kept_and_told_from_a_time_on() {
        let history = History::default();
        assert!(history.since(0).is_empty());
        for time in 0..SAMPLES_MAX as i64 + 2 {
            history.add(time, vec![time as u64]);
        }
        let times = |since| history.since(since).iter().map(|(time, _)| *time).collect::<Vec<_>>();
        assert_eq!((times(-1).len(), times(-1)[0]), (SAMPLES_MAX, 2));
        assert_eq!(times(359), [360, 361]);
        assert_eq!(times(361), [361], "the newest always");
    }
}
