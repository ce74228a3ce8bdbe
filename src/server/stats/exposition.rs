//! The text format of `/metrics`.

use super::latency::LATENCY_METRICS;
use super::metrics::{metrics, process_metrics};
use super::node::NodeStats;
use crate::cores::CoreStats;

/// Which names of a renamed metric are exported.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MetricNames {
    All,
    Current,
}

/// Formats all metrics in the Prometheus text format.
pub(crate) fn prometheus_text(cores: &[CoreStats], node: &NodeStats, names: MetricNames) -> String {
    let mut text = String::with_capacity(32 << 10);
    for metric in metrics(cores).into_iter().chain(node.metrics()).chain(process_metrics()) {
        if names == MetricNames::All || !metric.is_deprecated() {
            metric.append(&mut text);
        }
    }
    #[cfg(feature = "sim")]
    for metric in super::metrics::heap_metrics() {
        metric.append(&mut text);
    }
    for metric in &LATENCY_METRICS {
        metric.append(&mut text, cores);
    }
    text
}
