//! Per-node JSON reports for the web console. The node that receives the console's request collects a report
//! from every node and embeds the JSON in its response unchanged.

use std::time::Duration;

use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};
use tidemark_engine::binary_enum;
use tidemark_engine::data::NodeId;
use tidemark_engine::task::join::join_all;
use tidemark_meta::{ClusterMeta, NodeInfo};

use super::cluster_queries::{NodeRequest, display_address, local_queries};
use super::statistics::{merged, most_expensive};
use crate::cluster::health::faults::{self, Fault};
use crate::cluster::health::names::node_name;
use crate::cluster::{NodeState, RpcMethod};
use crate::cores::{Cores, StatementCost};
use crate::read::remote::Peers;
use crate::stats::{self, history};

/// A node that does not respond within this time is shown as unreachable.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum statements per time range in a node's report. Only the most expensive ones are of interest.
const REPORTED_STATEMENTS_MAX: usize = 200;

/// The kind of report to produce.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReportKind {
    /// Current metrics, and the samples taken after `since_ms` (Unix time).
    Health { since_ms: i64 },
    /// Recent warnings and errors from the log.
    Warnings,
    /// Statement statistics.
    Statements,
    /// Running queries and their memory use.
    Queries,
}

binary_enum!(ReportKind, "unknown report topic", {
    1 => Health { since_ms },
    2 => Warnings,
    3 => Statements,
    4 => Queries,
});

/// Returns this node's report as JSON.
pub(crate) async fn local_report(cores: &Cores, topic: ReportKind) -> String {
    let report = match topic {
        ReportKind::Health { since_ms } => health(cores, since_ms).await,
        ReportKind::Warnings => warnings(cores).await,
        ReportKind::Statements => statements(cores).await,
        ReportKind::Queries => queries(cores).await,
    };
    report.to_string()
}

async fn health(cores: &Cores, since_ms: i64) -> Value {
    let metrics = stats::metrics(&stats::collect_core_stats(cores).await);
    let samples = cores.history(since_ms).await.unwrap_or_default().samples;
    let current_metrics: Map<String, Value> = metrics
        .iter()
        .chain(&stats::process_metrics())
        .map(|metric| (metric.name.clone(), metric.total()))
        .collect();
    // Free disk space is the last column of a sample. Reuse the newest value instead of querying the disk.
    let free_bytes = samples.last().and_then(|(_, numbers)| numbers.last()).copied().unwrap_or_default();
    let current_sample = (cores.runtime().wall_ns() / 1_000_000, history::sample(&metrics, free_bytes));
    // Only the console of a node below feature level 5 reads these.
    let faults = faults::all(cores).await.into_iter().filter(Fault::is_unhealthy);
    json!({
        "version": env!("CARGO_PKG_VERSION"),
        "cores": cores.count(),
        "troubles": Vec::from_iter(faults.map(|fault| fault.cause)),
        "now": current_metrics,
        "columns": history::columns().collect::<Vec<_>>(),
        "samples": samples,
        "sample": current_sample,
    })
}

async fn warnings(cores: &Cores) -> Value {
    let entries = cores.history(i64::MAX).await.unwrap_or_default().warnings;
    let entries = entries.into_iter().map(|warning| {
        let fields: Map<String, Value> =
            warning.fields.into_iter().map(|(name, value)| (name.to_owned(), json!(value))).collect();
        json!({ "time": warning.time_ms, "error": warning.is_error, "text": warning.text, "fields": fields })
    });
    entries.collect()
}

async fn statements(cores: &Cores) -> Value {
    let requests =
        (0..cores.count()).map(|core| async move { cores.statement_stats(core).await.unwrap_or_default() });
    let merged_stats = merged(join_all(requests.collect()).await.into_iter().flatten());
    let entries = most_expensive(merged_stats, REPORTED_STATEMENTS_MAX).into_iter().map(|stats| {
        let mut entry = cost_json(&stats.since_startup);
        entry["hour"] = json!((stats.last_hour.calls > 0).then(|| cost_json(&stats.last_hour)));
        entry["example"] =
            json!(stats.example.map(|one| json!({ "q": one.text, "rp": one.retention_policy })));
        entry["text"] = stats.text.into();
        entry["database"] = stats.database.into();
        entry["last"] = stats.last_ms.into();
        entry
    });
    entries.collect()
}

fn cost_json(cost: &StatementCost) -> Value {
    json!({
        "calls": cost.calls, "errors": cost.errors, "total_ns": cost.total_ns, "longest_ns": cost.longest_ns,
        "memory": cost.memory_bytes,
    })
}

async fn queries(cores: &Cores) -> Value {
    let entries = local_queries(cores).await.unwrap_or_default().into_iter().map(|query| {
        json!({
            "id": query.id, "text": query.text, "database": query.database, "ns": query.duration_ns,
            "killed": query.is_killed, "memory": query.memory_bytes, "user": query.sender.user,
            "token": query.sender.token, "address": query.sender.address, "dashboard": query.sender.dashboard,
        })
    });
    entries.collect()
}

/// Collects reports from all nodes.
pub(crate) struct ReportCollector {
    cores: Cores,
    peers: Peers,
}

impl ReportCollector {
    pub(crate) fn new(cores: Cores, peers: Peers) -> Self {
        Self { cores, peers }
    }

    /// Returns a JSON array with each node's ID, addresses, state and report. The report is `null` if the
    /// node does not respond.
    pub(crate) async fn collect_all(&self, meta: &ClusterMeta, topic: ReportKind) -> String {
        let requests = meta.nodes.iter().map(|node| self.node_entry(meta, node, topic)).collect();
        format!("[{}]", join_all(requests).await.join(","))
    }

    async fn node_entry(&self, meta: &ClusterMeta, node: &NodeInfo, topic: ReportKind) -> String {
        let is_local = node.id == NodeId(self.cores.node());
        let report = if is_local {
            Some(local_report(&self.cores, topic).await)
        } else {
            self.fetch_report(node.id, topic).await
        };
        let state = match self.peers.nodes().map(|nodes| nodes.state(node.id)) {
            _ if report.is_none() => "unreachable",
            Some(NodeState::Slow) if !is_local => "late",
            _ => "up",
        };
        let node_json = json!({
            "id": node.id.0,
            "name": node_name(meta, node.id),
            "host": display_address(node),
            "http": node.http_address,
            "this": is_local,
            "state": state,
        });
        let node_json = node_json.to_string();
        // Replace the closing brace with the `report` field, which is already JSON text.
        format!("{},\"report\":{}}}", &node_json[..node_json.len() - 1], report.as_deref().unwrap_or("null"))
    }

    async fn fetch_report(&self, node: NodeId, topic: ReportKind) -> Option<String> {
        use tidemark_engine::data::binary::encode;
        let request = encode(&NodeRequest::Report(topic));
        let response = self.peers.nodes()?.call(node, RpcMethod::Core, request, RPC_TIMEOUT).await.ok()?;
        let text = String::from_utf8(response).ok()?;
        serde_json::from_str::<IgnoredAny>(&text).is_ok().then_some(text)
    }
}

#[cfg(test)]
mod tests {
    use tidemark_engine::data::binary::{decode_exact, encode};

    use super::*;

    #[test]
    fn topics_round_trip() {
        for topic in [
            ReportKind::Health { since_ms: -5 },
            ReportKind::Warnings,
            ReportKind::Statements,
            ReportKind::Queries,
        ] {
            assert_eq!(decode_exact(&encode(&topic)), Ok(topic));
        }
        assert!(decode_exact::<ReportKind>(&[9]).is_err());
    }
}
