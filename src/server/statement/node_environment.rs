//! The production [`Environment`], backed by this node's cores and by RPCs to other nodes.

use std::rc::Rc;
use std::sync::Arc;

use tidemark_config::Config;
use tidemark_engine::data::{NodeId, ShardGroupId, ShardId, Version};
use tidemark_meta::admin::Problem;
use tidemark_meta::apply::unchanged::outcome_if_unchanged;
use tidemark_meta::{ClusterMeta, Command, ContainerName, DeleteTarget, MetaError, Outcome};
use tidemark_query::error::{QueryError, Result};
use tidemark_query::result::{Cell, Series};
use tidemark_query::show::meta::ClusterStatus;

use super::Environment;
use super::cluster_queries::{ClusterQueries, NodeBacklogs, Rejects, RunningQueries};
use super::delete::coordinator::Deletes;
use super::user_usage::UsageReport;
use crate::auth::password;
use crate::cluster::health::problems;
use crate::cores::{CoreRequest, Cores};
use crate::read::remote::Peers;
use crate::stats;

/// A core's [`Environment`].
pub(crate) struct NodeEnvironment {
    cores: Cores,
    deletes: Deletes,
    queries: ClusterQueries,
    peers: Peers,
    config: Rc<Config>,
    pub(super) started_wall_ns: i64,
}

impl NodeEnvironment {
    pub(crate) fn new(cores: Cores, deletes: Deletes, peers: Peers, config: Rc<Config>) -> Self {
        let started_ns = cores.runtime().wall_ns();
        Self {
            deletes,
            queries: ClusterQueries::new(cores.clone(), peers.clone()),
            peers,
            cores,
            config,
            started_wall_ns: started_ns,
        }
    }
}

fn hasher_busy_error() -> QueryError {
    QueryError::statement("too many passwords are being hashed, try again")
}

impl Environment for NodeEnvironment {
    fn meta(&self) -> Arc<ClusterMeta> {
        self.cores.view().current()
    }

    fn retention_autocreate(&self) -> bool {
        self.config.meta.retention_autocreate
    }

    fn next_version(&self) -> Version {
        self.cores.next_version()
    }

    async fn propose(&self, command: Command) -> Result<Outcome, MetaError> {
        // The statement has waited for the commands in flight (`require_current_meta`).
        let meta = self.meta();
        let Some(outcome) = outcome_if_unchanged(&meta, &command) else {
            drop(meta);
            return self.cores.propose(command).await;
        };
        // This may be the retry of a statement that has committed, but that other nodes have yet to apply.
        if outcome.is_ok() && self.cores.cluster_progress().reachable_applied_index < meta.index {
            let waited = self.cores.execute(0, CoreRequest::WaitApplied(meta.index)).await;
            waited.map_err(|error| MetaError::Unavailable(error.to_string()))?;
        }
        outcome
    }

    async fn hash_password(&self, plaintext: String) -> Result<String> {
        let runtime = self.cores.runtime();
        let mut salt = [0; 16];
        salt[..8].copy_from_slice(&runtime.random().to_le_bytes());
        salt[8..].copy_from_slice(&runtime.random().to_le_bytes());
        let hashed = runtime.offload(move || password::hash(&plaintext, salt)).await;
        hashed.ok_or_else(hasher_busy_error)?.map_err(QueryError::statement)
    }

    async fn verify_password(&self, plaintext: String, hash: String) -> Result<bool> {
        self.cores
            .runtime()
            .offload(move || password::verify(&plaintext, &hash))
            .await
            .ok_or_else(hasher_busy_error)
    }

    async fn wait_for_writes(&self) -> Option<NodeId> {
        self.deletes.wait_for_writes().await
    }

    async fn delete(&self, target: DeleteTarget, name: ContainerName) -> Result<()> {
        self.deletes.run(target, name).await
    }

    async fn wait_for_members(&self) -> Vec<NodeId> {
        Box::pin(self.queries.wait_for_members(&self.meta())).await
    }

    fn is_down(&self, node: NodeId) -> bool {
        self.queries.is_down(node)
    }

    /// Does nothing, because the core that committed the command has already notified the owners.
    async fn remove_shards(&self, _: Vec<(ShardGroupId, ShardId)>) -> Result<()> {
        Ok(())
    }

    async fn cluster_status(&self) -> ClusterStatus {
        let (progress, now_ns) = (self.cores.cluster_progress(), self.cores.runtime().monotonic_ns());
        let unreachable =
            progress.unreachable.iter().map(|(node, since_ns)| (*node, now_ns.saturating_sub(*since_ns)));
        let lag_ns = progress.lags_ns(self.cores.next_version().timestamp).collect();
        let meta = self.meta();
        let replicas =
            meta.live_shards().flat_map(|(_, shard)| shard.serving_replicas().map(move |node| (shard, node)));
        let stale = replicas.filter(|(shard, node)| {
            progress.replica_staleness(*node, shard) > 0 || progress.is_corrupt(*node, shard.id)
        });
        let stale_replicas = stale.map(|(shard, node)| (shard.id, node)).collect();
        ClusterStatus {
            stale_replicas,
            lag_ns,
            leader: self.cores.leader().await,
            fenced: self.queries.fenced_nodes(&self.meta()).await,
            lagging: progress.behind.clone(),
            unreachable: unreachable.collect(),
        }
    }

    async fn problems(&self) -> Vec<Problem> {
        let nodes = self.peers.nodes().map(|nodes| &**nodes);
        Box::pin(problems::collect(&self.cores, nodes, &self.config.monitor.store_database)).await
    }

    async fn running_queries(&self) -> Result<RunningQueries> {
        self.queries.list(&self.meta()).await
    }

    async fn user_usage(&self) -> Result<(UsageReport, Vec<String>)> {
        self.queries.user_usage(&self.meta(), self.started_wall_ns).await
    }

    async fn subscription_backlogs(&self) -> Vec<NodeBacklogs> {
        Box::pin(self.queries.subscription_backlogs(&self.meta())).await
    }

    async fn rejects(&self, database: &str) -> Result<Rejects> {
        self.queries.rejects(&self.meta(), database).await
    }

    async fn kill_query(&self, id: u64, host: Option<&str>) -> Result<()> {
        let local_names =
            [self.config.http.bind_address.as_str(), self.config.hostname.as_str(), "localhost"];
        self.queries.kill(&self.meta(), &local_names, id, host).await
    }

    async fn statistics(&self, module: Option<&str>) -> Result<Vec<Series>> {
        let cores = stats::collect_core_stats(&self.cores).await;
        let mut statistics = stats::statistics(&cores, &self.config);
        statistics.extend(stats::collect_tagged(&self.cores).await);
        if module.is_none_or(|module| stats::shards::NAMES.contains(&module)) {
            statistics.extend(stats::shards::statistics(&self.cores, &self.config).await);
        }
        statistics.retain(|statistic| module.is_none_or(|module| statistic.name == module));
        statistics.sort_by(|a, b| a.name.cmp(b.name));
        let series = statistics.into_iter().map(|statistic| {
            let mut values = statistic.values;
            values.sort_unstable();
            let columns: Vec<&str> = values.iter().map(|(name, _)| *name).collect();
            let row = values.iter().map(|(_, value)| Cell::Integer(*value)).collect();
            let mut series = Series::from_rows(statistic.name.as_bytes(), &columns, vec![row]);
            series.tags = statistic
                .tags
                .into_iter()
                .map(|(name, value)| (name.as_bytes().to_vec(), value.into_bytes()))
                .collect();
            series
        });
        Ok(series.collect())
    }

    async fn diagnostics(&self, module: Option<&str>) -> Result<Vec<Series>> {
        let now_ns = self.cores.runtime().wall_ns();
        let text = |text: &str| Cell::text(text);
        let hostname = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let modules = [
            (
                "build",
                vec![
                    ("Branch", text(crate::revision().0)),
                    ("Commit", text(crate::revision().1)),
                    ("Version", text(env!("CARGO_PKG_VERSION"))),
                ],
            ),
            ("engine", vec![("cores", Cell::Integer(self.cores.count() as i64))]),
            ("network", vec![("hostname", text(hostname.trim()))]),
            (
                "system",
                vec![
                    ("PID", Cell::Integer(i64::from(std::process::id()))),
                    ("currentTime", Cell::Time(now_ns)),
                    ("started", Cell::Time(self.started_wall_ns)),
                    (
                        "uptime",
                        text(&tidemark_influxql::duration::format_duration_go(now_ns - self.started_wall_ns)),
                    ),
                ],
            ),
        ];
        let meta = self.meta();
        let selected = modules.into_iter().filter(|(name, _)| module.is_none_or(|module| module == *name));
        let series = selected.map(|(name, values)| {
            let columns: Vec<&str> = values.iter().map(|(column, _)| *column).collect();
            let row = values.iter().map(|(_, cell)| cell.clone()).collect();
            Series::from_rows(name.as_bytes(), &columns, vec![row])
        });
        let mut series: Vec<Series> = series.collect();
        if module.is_none_or(|module| module == CONTINUOUS_QUERIES) && !meta.continuous_query_runs.is_empty()
        {
            series.insert(series.len().min(1), continuous_queries(&meta));
        }
        Ok(series)
    }
}

/// The SHOW DIAGNOSTICS module that reports the progress of continuous queries.
const CONTINUOUS_QUERIES: &str = "continuous_queries";

fn continuous_queries(meta: &ClusterMeta) -> Series {
    let rows = meta.continuous_query_runs.iter().map(|run| {
        let database = meta.database_by_id(run.database).map_or("", |database| &database.name);
        vec![
            Cell::text(database),
            Cell::text(run.name.as_str()),
            if run.last_run == i64::MIN { Cell::Null } else { Cell::Time(run.last_run) },
            Cell::Integer((run.recompute.len() + run.replica_ranges.len()) as i64),
            Cell::text(run.error.as_str()),
        ]
    });
    let columns = ["database", "name", "lastRun", "rangesDueAgain", "error"];
    Series::from_rows(CONTINUOUS_QUERIES.as_bytes(), &columns, rows.collect())
}
