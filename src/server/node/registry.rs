//! Lets the other cores call this core's services, for example to list its queries or read its statistics.
//!
//! Requests can arrive before the services exist, so each one is registered when it starts. Until then,
//! requests for it get an empty result.

use std::cell::OnceCell;
use std::rc::Rc;

use tidemark_engine::data::{NodeId, ShardGroupId, ShardRef};
use tidemark_engine::disk::system::SystemDisk;
use tidemark_memory::Pool;
use tidemark_meta::ContainerId;
use tidemark_query::Reject;
use tidemark_runtime::{LocalFuture, PlainError};

use super::inputs::ListenerStats;
use super::process::recent_logs::RecentWarnings;
use super::services::Services;
use crate::cluster::{Nodes, Peers, schema_lease};
use crate::cores::outbox::DestinationStatus;
use crate::cores::serve::NodeServices;
use crate::cores::serve::observer::WriteObserver;
use crate::cores::{
    ClientRequestCount, ClusterHealth, CoreStats, KillOutcome, LatePointsPoll, LatePointsReport, NodeHistory,
    QueryInfo, StatementStats, TaggedStats, UserUsage,
};
use crate::http::{Http, log_queue};
use crate::service::continuous_query::{Request, RunRequest};
use crate::service::rejects::{RejectBuffer, RejectStore};
use crate::service::subscriber::Subscriber;
use crate::service::subscriber::durable::DurableSubscriptions;
use crate::stats::history::History;

/// This core's services, for use by requests from other cores. Most fields are set only after the core's
/// store is open.
#[derive(Default)]
pub(crate) struct ServiceRegistry {
    pub services: OnceCell<Rc<Services>>,
    pub http: OnceCell<Rc<Http>>,
    /// The other nodes.
    pub peers: OnceCell<Peers>,
    /// The memory pool for inbound RPCs.
    pub rpc_pool: OnceCell<Pool>,
    /// Set on core 0 if continuous queries are enabled.
    pub continuous_queries: OnceCell<flume::Sender<Request>>,
    pub subscriber: OnceCell<Subscriber>,
    pub durable_subscriptions: OnceCell<Rc<DurableSubscriptions<SystemDisk>>>,
    /// Statistics of the UDP, Graphite, OpenTSDB and collectd listeners.
    pub listeners: ListenerStats,
    /// Recent samples of the node's metrics. Used only on core 0.
    pub history: Rc<History>,
    /// Rejected lines waiting to be stored. Used only on core 0.
    pub pending_rejects: Rc<RejectBuffer>,
    /// The on-disk store of rejected lines. Set only on core 0.
    pub rejects: OnceCell<Rc<RejectStore<SystemDisk>>>,
    pub recent_warnings: RecentWarnings,
}

impl ServiceRegistry {
    /// Updates the peer list from the cluster metadata.
    pub(crate) fn update_peers(&self) {
        if let (Some(peers), Some(services)) = (self.peers.get(), self.services.get()) {
            peers.update_membership(NodeId(services.cores.node()), &services.cores.view().current());
        }
    }
}

impl NodeServices for ServiceRegistry {
    fn fill_stats(&self, stats: &mut CoreStats) {
        stats.counters.listener_errors = self.listeners.errors.get();
        stats.counters.listener_losses = self.listeners.errors.losses();
        if let Some(subscriber) = self.subscriber.get() {
            subscriber.add_gauges(&mut stats.counters);
        }
        if let Some(durable) = self.durable_subscriptions.get() {
            durable.add_gauges(&mut stats.counters);
        }
        if let Some(pool) = self.rpc_pool.get() {
            (stats.rpc_pool_used, stats.rpc_pool_limit) = (pool.used(), pool.limit());
        }
        if let Some(services) = self.services.get() {
            if services.cores.this() == 0 {
                stats.counters.audit_lines_lost = log_queue::lost_audit_lines();
            }
            stats.net = services.connections.stats();
            let pools = || services.pools.all().into_iter();
            stats.body_pool_used = pools().map(Pool::used).sum();
            stats.body_pool_limit = pools().map(Pool::limit).sum();
            let batches = &services.writer.buffers.memory;
            (stats.batch_pool_used, stats.batch_pool_limit) = (batches.used(), batches.limit());
            services.writer.backend().add_hint_counters(&mut stats.counters);
        }
    }

    fn broken_links(&self) -> Vec<(NodeId, String)> {
        self.peers.get().map(Peers::broken_links).unwrap_or_default()
    }

    fn cluster_health(&self) -> ClusterHealth {
        self.services.get().map(|services| services.cluster_health.borrow().clone()).unwrap_or_default()
    }

    fn revoke_schema_lease(&self, holder: NodeId) -> LocalFuture<bool> {
        schema_lease::revoke(self.services.get().and_then(|services| services.executor.nodes()), holder)
    }

    fn queries(&self) -> Vec<QueryInfo> {
        self.services.get().map_or_else(Vec::new, |services| {
            services.executor.tracker().list(services.cores.runtime().monotonic_ns())
        })
    }

    fn has_late_points(&self) -> bool {
        self.services.get().is_some_and(|services| services.writer.late_tracker.has_late_points())
    }

    fn exchange_late(&self, request: LatePointsPoll) -> Option<LatePointsReport> {
        let services = self.services.get()?;
        let report = services.writer.late_tracker.exchange(request, services.cores.next_version());
        services.writer.late_tracker.resolve_missing_sources(&services.cores.view().current());
        report
    }

    fn observe_write(&self, group: ShardGroupId, time: i64) -> Option<Box<dyn WriteObserver + '_>> {
        let services = self.services.get().filter(|services| !services.writer.late_tracker.is_empty())?;
        let recorder =
            services.writer.late_tracker.replica_recorder(&services.cores.view().current(), group, time)?;
        Some(Box::new(recorder))
    }

    fn run_continuous_queries(
        &self,
        database: String,
        name: String,
        time: i64,
    ) -> LocalFuture<Result<(), PlainError>> {
        let service = self.continuous_queries.get().cloned();
        Box::pin(async move {
            let not_running = || "continuous queries are not running on this node".to_owned();
            let (reply, result) = flume::bounded(1);
            let request = Request::Run(RunRequest { database, name, time, reply });
            service.ok_or_else(not_running)?.send_async(request).await.map_err(|_| not_running())?;
            result.recv_async().await.map_err(|_| not_running())?
        })
    }

    fn oldest_hints(&self) -> Option<Vec<(NodeId, u64)>> {
        self.services.get()?.writer.backend().oldest_hints()
    }

    fn count_senders(&self, begin: bool) -> Vec<ClientRequestCount> {
        self.http.get().map_or_else(Vec::new, |http| http.request_tracker.begin_or_end_session(begin))
    }

    fn tagged_stats(&self) -> Vec<TaggedStats> {
        let mut stats = self.listeners.statistics();
        stats.extend(self.subscriber.get().into_iter().flat_map(Subscriber::statistics));
        stats.extend(self.durable_subscriptions.get().into_iter().flat_map(|durable| durable.statistics()));
        stats.extend(
            self.services.get().into_iter().flat_map(|services| services.writer.backend().statistics()),
        );
        stats
    }

    fn statement_stats(&self) -> Vec<StatementStats> {
        self.services.get().map_or_else(Vec::new, |services| services.executor.statistics())
    }

    fn user_usage(&self) -> Vec<(String, UserUsage)> {
        self.services.get().map_or_else(Vec::new, |services| services.executor.usage().list())
    }

    fn subscription_backlogs(&self) -> Vec<DestinationStatus> {
        self.durable_subscriptions.get().map_or_else(Vec::new, |durable| durable.backlogs())
    }

    fn history(&self, since_ms: i64) -> NodeHistory {
        NodeHistory { samples: self.history.since(since_ms), warnings: self.recent_warnings.list() }
    }

    fn watch_rejects(&self, database: &str) {
        if let Some(http) = self.http.get() {
            http.watch_rejects(database);
        }
    }

    fn store_rejects(&self, rejects: Vec<(ContainerId, Reject)>) {
        self.pending_rejects.add(rejects);
    }

    fn rejects(&self, database: String) -> LocalFuture<tidemark_engine::Result<Vec<Reject>>> {
        let store = self.rejects.get().cloned().zip(self.services.get().cloned());
        Box::pin(async move {
            match store {
                Some((store, services)) => {
                    store.list(&database, services.cores.now().possible.earliest).await
                }
                None => Ok(Vec::new()),
            }
        })
    }

    fn forget_shards(&self, shards: &[ShardRef]) {
        let Some(services) = self.services.get() else { return };
        services.executor.fan_out().clear_schema_cache();
        services.writer.buffers.clear();
        shards.iter().for_each(|it| services.writer.backend().forget_shard(it.shard));
    }

    fn metadata_changed(&self) {
        self.update_peers();
        let Some(services) = self.services.get() else { return };
        services.executor.meta_changed();
        services.update_initial_watches();
        services.writer.late_tracker.resolve_missing_sources(&services.cores.view().current());
        if let Some(subscriber) = self.subscriber.get() {
            subscriber.sync_with_metadata(&services.cores.view().current());
        }
        if let Some(durable) = self.durable_subscriptions.get() {
            durable.sync_with_metadata();
        }
    }

    fn kill_query(&self, id: u64) -> KillOutcome {
        self.services.get().map_or(KillOutcome::Unknown, |services| services.executor.tracker().kill(id))
    }
}
