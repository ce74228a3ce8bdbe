//! The latency histograms of `/metrics`. They are summed over the cores, to limit the number of series.

use std::fmt::Write as _;

use crate::cores::CoreStats;
use crate::cores::histogram::{BOUNDS_US, BUCKETS};

pub(super) struct LatencyMetric {
    pub name: &'static str,
    pub help: &'static str,
    /// Returns a core's count for each bucket, and the sum of its values in nanoseconds.
    read: fn(&CoreStats) -> ([u64; BUCKETS], u64),
}

pub(super) const LATENCY_METRICS: [LatencyMetric; 2] = [
    LatencyMetric {
        name: "tidemark_query_latency_seconds",
        help: "duration of the queries that this node coordinated",
        read: |core| (core.counters.query_latency, core.counters.query_duration_ns),
    },
    LatencyMetric {
        name: "tidemark_write_latency_seconds",
        help: "duration of requests to /write, except those rejected before their points were read",
        read: |core| (core.counters.write_latency, core.counters.write_requests_ns),
    },
];

impl LatencyMetric {
    /// Appends the histogram in the Prometheus text format.
    pub(super) fn append(&self, text: &mut String, cores: &[CoreStats]) {
        let Self { name, help, read } = *self;
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} histogram");
        let bounds = BOUNDS_US.iter().map(|bound_us| (*bound_us as f64 / 1e6).to_string());
        let mut count = 0;
        for (bucket, bound) in bounds.chain(["+Inf".to_owned()]).enumerate() {
            count += cores.iter().map(|core| read(core).0[bucket]).sum::<u64>();
            let _ = writeln!(text, "{name}_bucket{{le=\"{bound}\"}} {count}");
        }
        let seconds = cores.iter().map(|core| read(core).1 as f64).sum::<f64>() / 1e9;
        let _ = writeln!(text, "{name}_sum {seconds}\n{name}_count {count}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cores::Counters;

    #[test]
    fn buckets_are_inclusive_cumulative_and_summed_over_cores() {
        let counters = Counters::default();
        for elapsed_ns in [1_000_000, 1_000_001, 100_000_000_000] {
            counters.record_query_duration(elapsed_ns);
        }
        let mut text = String::new();
        LATENCY_METRICS[0]
            .append(&mut text, &[CoreStats { counters: counters.values(), ..CoreStats::default() }; 2]);
        for (bound, count) in [("0.0005", 0), ("0.001", 2), ("0.0025", 4), ("60", 4), ("+Inf", 6)] {
            assert!(text.contains(&format!("_bucket{{le=\"{bound}\"}} {count}\n")), "{bound}:\n{text}");
        }
        assert!(text.contains("_sum 200.004000002\n") && text.ends_with("_count 6\n"), "{text}");
    }
}
