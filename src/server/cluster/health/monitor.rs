//! Assesses the cluster in the background, so that a scrape waits for no other node, and logs the problems.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use tidemark_engine::data::NodeId;
use tidemark_meta::admin::{Problem, Severity};

use super::kind::Kind;
use super::majority::OUTAGE_MIN_NS;
use super::problems::{self, Assessment};
use crate::cluster::Nodes;
use crate::cluster::admin::overview::Overview;
use crate::cores::{ClusterHealth, Cores, Readiness};

/// The longest time between assessments. Each costs one RPC per node and one pass over the shards.
const INTERVAL_NS: u64 = 5_000_000_000;

/// Runs on core 0 until shutdown, and keeps `latest` up to date.
pub(crate) async fn run(
    cores: Cores,
    nodes: Option<Rc<dyn Nodes>>,
    monitor_database: String,
    latest: Rc<RefCell<ClusterHealth>>,
) {
    let (runtime, mut log) = (cores.runtime(), ProblemLog::default());
    loop {
        if let Some(problems) = problems::of_fenced_node(&cores) {
            latest.borrow_mut().problems = problems;
            return;
        }
        let (seen, started_ns) = (signals(&cores), runtime.monotonic_ns());
        let overview = Overview::collect_now(&cores, nodes.as_deref()).await;
        let Assessment { problems, shards } = problems::assess(&overview, &monitor_database).await;
        drop(overview);
        log.update(&problems, started_ns).into_iter().for_each(Event::log);
        latest.replace(ClusterHealth {
            problems,
            under_replicated_shards: shards.under_replicated.count + shards.unavailable.count,
            unavailable_shards: shards.unavailable.count,
            unavailable_monitor_shards: shards.unavailable_monitor,
            moving_shards: shards.moving.count,
        });
        runtime.housekeeping_tick().await;
        while signals(&cores) == seen && runtime.monotonic_ns() < started_ns + INTERVAL_NS {
            runtime.housekeeping_tick().await;
        }
    }
}

/// Returns the local state whose change is worth an early assessment.
fn signals(cores: &Cores) -> (Vec<NodeId>, usize, u64, bool, Readiness) {
    let (meta, progress) = (cores.view().current(), cores.cluster_progress());
    let unreachable = progress.unreachable.iter().map(|(node, _)| *node).collect();
    (unreachable, progress.behind.len(), meta.losses.count(), cores.has_lease(), cores.readiness().get())
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Event<'a> {
    Lasted(&'a Problem),
    /// The kind and the nodes of a problem that was logged.
    Ended(String, String),
}

impl Event<'_> {
    fn log(self) {
        match self {
            Self::Lasted(Problem { kind, severity, nodes, cause, next_step, .. }) => {
                let (title, nodes) = (Kind::from_name(kind).map_or("", Kind::title), nodes.join(","));
                match severity {
                    Severity::Critical => tracing::error!(kind, nodes, cause, next_step, "{title}"),
                    Severity::Warning => tracing::warn!(kind, nodes, cause, next_step, "{title}"),
                }
            }
            Self::Ended(kind, nodes) => {
                // Log alerts that were written for release 0.1.2 clear on these texts.
                let title = match Kind::from_name(&kind) {
                    Some(Kind::NodeUnreachable) => ": a node is reachable again",
                    Some(Kind::NoMajority) => ": regained contact with a majority of the voters",
                    _ => "",
                };
                tracing::info!(kind, nodes, "a problem has ended{title}");
            }
        }
    }
}

/// The current problems by kind and nodes, each with the time of its discovery until it has been logged.
#[derive(Default)]
pub(super) struct ProblemLog(BTreeMap<(String, String), Option<u64>>);

impl ProblemLog {
    /// Returns what to log. A problem that ends as soon as an election or a reconnection is not logged.
    pub(super) fn update<'a>(&mut self, problems: &'a [Problem], now_ns: u64) -> Vec<Event<'a>> {
        let (mut previous, mut events) = (std::mem::take(&mut self.0), Vec::new());
        for problem in problems {
            let key = (problem.kind.clone(), problem.nodes.join(","));
            let known = previous.remove(&key).unwrap_or(Some(now_ns));
            let found_ns = self.0.entry(key).or_insert(known);
            if found_ns.take_if(|found_ns| now_ns >= *found_ns + OUTAGE_MIN_NS).is_some() {
                events.push(Event::Lasted(problem));
            }
        }
        let ended = previous.into_iter().filter(|(_, found_ns)| found_ns.is_none());
        events.extend(ended.map(|((kind, nodes), _)| Event::Ended(kind, nodes)));
        events
    }
}
