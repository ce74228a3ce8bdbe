//! Builds the services of one core and starts its background tasks.
//!
//! [`Services`] is built as soon as the core's store is open. The HTTP API, the other listeners, continuous
//! queries and subscriptions all get the writer and the executor from it.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use futures_lite::future::or;
use tidemark_config::Config;
use tidemark_engine::data::NodeId;
use tidemark_engine::disk::Disk;
use tidemark_meta::MetaStore;
use tidemark_net::budget::Budget;
use tidemark_net::http1::Connections;
use tidemark_net::socket::system::SocketConnector;
use tidemark_runtime::Priority;

use crate::auth::credentials::Credentials;
use crate::cluster::admin::decommission::leader::Decommissioner;
use crate::cluster::admin::single_replica;
use crate::cluster::handoff::{HintContext, HintLimits, HintQueues};
use crate::cluster::health::{self, readiness};
use crate::cluster::meta::membership;
use crate::cluster::repair::{departure, reconcile};
use crate::cluster::{Nodes, Peers, placement};
use crate::cores::{ClusterHealth, Cores};
use crate::http::{HttpDependencies, RequestPools};
use crate::service::continuous_query::{self, Request};
use crate::service::rejects::{RejectBuffer, RejectStore};
use crate::service::subscriber::{self, Subscriber};
use crate::service::{monitor, precreate, retention, series_limit};
use crate::statement::executor::Executor;
use crate::write::replicas::{Combiner, PeerContext, RetryFilter, SendCredits, Streams};
use crate::write::{WriteBackend, Writer};

/// Capacity of the queue of manual continuous query runs. Senders wait when it is full.
const RUN_REQUESTS_MAX: usize = 16;

/// The services that the listeners and background tasks of one core share.
pub(super) struct Services {
    pub cores: Cores,
    pub config: Rc<Config>,
    pub writer: Rc<Writer<WriteBackend>>,
    pub executor: Executor,
    pub credentials: Rc<Credentials>,
    /// The open HTTP connections, including those of the OpenTSDB listeners.
    pub connections: Connections,
    pub pools: RequestPools,
    /// Updated only on core 0.
    pub cluster_health: Rc<RefCell<ClusterHealth>>,
}

impl Services {
    pub(crate) fn new(cores: Cores, config: Rc<Config>, budget: Budget) -> Self {
        let pools = RequestPools::new(&cores, config.coordinator.write_timeout.std());
        let backend = WriteBackend::new(cores.clone(), config.engine.shards_per_node);
        let writer = Writer::with_memory(backend, pools.writes.clone());
        let writer = Rc::new(writer.with_compression(config.nodes.compression));
        let rejects = writer.rejects.run(cores.clone(), writer.backend().clone(), writer.buffers.limits);
        cores.runtime().spawn(Priority::Background, rejects);
        let executor = Executor::new(cores.clone(), &config, Rc::clone(&writer));
        let runtime = cores.runtime().clone();
        let connections = Connections::new(budget, move || runtime.monotonic_ms());
        let (credentials, cluster_health) = Default::default();
        let services =
            Self { cores, config, writer, executor, credentials, connections, pools, cluster_health };
        services.update_initial_watches();
        services
    }

    /// Tracks late points according to the metadata, until the leader first polls this core.
    pub(crate) fn update_initial_watches(&self) {
        if self.config.continuous_queries.enabled {
            self.writer.late_tracker.watch_until_polled(|| {
                continuous_query::initial_watches(
                    &self.cores.view().current(),
                    self.cores.runtime().wall_ns(),
                )
            });
        }
    }

    pub(crate) fn http_dependencies(&self) -> HttpDependencies {
        HttpDependencies {
            cores: self.cores.clone(),
            config: Rc::clone(&self.config),
            writer: Rc::clone(&self.writer),
            executor: self.executor.clone(),
            credentials: Rc::clone(&self.credentials),
            connections: self.connections.clone(),
            pools: self.pools.clone(),
        }
    }

    /// Opens the rejected-lines log. On failure, the node runs without it.
    pub(crate) async fn open_rejects<D: Disk>(
        &self,
        disk: D,
        pending: Rc<RejectBuffer>,
    ) -> Option<Rc<RejectStore<D>>> {
        let runtime = self.cores.runtime();
        match RejectStore::open(disk, pending, self.cores.view().clone()).await.map(Rc::new) {
            Ok(rejects) => {
                runtime.spawn(Priority::Control, Rc::clone(&rejects).run(self.cores.clone()));
                Some(rejects)
            }
            Err(error) => {
                tracing::warn!(
                    %error,
                    "failed to open the rejected-lines log; rejected lines will not be recorded"
                );
                None
            }
        }
    }

    /// Returns `None` if the subscriber is disabled.
    pub(crate) fn subscriber_settings(
        &self,
        tls: Option<Arc<rustls::ClientConfig>>,
    ) -> Option<subscriber::Settings> {
        let section = &self.config.subscriber;
        if !section.enabled {
            return None;
        }
        let per_core_share = |total: u64| (total as usize).div_ceil(self.cores.count()).max(1);
        Some(subscriber::Settings {
            timeout: section.http_timeout.std(),
            concurrency: per_core_share(section.write_concurrency),
            queue_capacity: per_core_share(section.write_buffer_size),
            queued_bytes_max: self.cores.memory().subscriptions,
            connector: Rc::new(SocketConnector),
            tls,
        })
    }

    /// Starts forwarding this core's writes to plain subscriptions.
    pub(crate) fn start_subscriber(&self, settings: subscriber::Settings) -> Subscriber {
        let subscriber = Subscriber::new(self.cores.clone(), Rc::clone(&self.writer), settings);
        subscriber.sync_with_metadata(&self.cores.view().current());
        subscriber
    }

    /// Runs continuous queries while this node is the leader, so that each interval is computed once.
    /// Returns the queue for manual runs, or `None` if continuous queries are disabled.
    pub(crate) fn start_continuous_queries(&self, meta: MetaStore) -> Option<flume::Sender<Request>> {
        let config = &self.config;
        let section = &config.continuous_queries;
        if !section.enabled {
            return None;
        }
        let stores_statistics = section.query_stats_enabled && config.monitor.store_enabled;
        let settings = continuous_query::Settings {
            run_interval: section.run_interval.std(),
            log_enabled: section.log_enabled,
            statistics_database: stores_statistics.then(|| config.monitor.store_database.clone()),
        };
        let (sender, requests) = flume::bounded(RUN_REQUESTS_MAX);
        let (this, runtime) = (NodeId(self.cores.node()), self.cores.runtime().clone());
        let wait_until_leader_is = move |is_leader: bool| {
            let (meta, runtime) = (meta.clone(), runtime.clone());
            async move {
                while (meta.leader_node(this) == Some(this)) != is_leader {
                    runtime.housekeeping_tick().await;
                }
            }
        };
        let (cores, executor, writer) = (self.cores.clone(), self.executor.clone(), Rc::clone(&self.writer));
        self.cores.runtime().spawn(Priority::Control, async move {
            loop {
                or(wait_until_leader_is(true), continuous_query::reject_requests(requests.clone())).await;
                let (cores, executor, writer) = (cores.clone(), executor.clone(), Rc::clone(&writer));
                // Resume from the progress that the former leader stored in the cluster metadata.
                cores.catch_up().await;
                let service = continuous_query::Service::new(cores, executor, writer, settings.clone());
                or(wait_until_leader_is(false), service.run(requests.clone())).await;
            }
        });
        Some(sender)
    }

    /// Starts retention enforcement, series limits, shard precreation and monitoring. Called only on core 0.
    pub(crate) fn start_periodic_tasks(&self) {
        let (cores, config) = (&self.cores, &self.config);
        let runtime = cores.runtime();
        if config.retention.enabled {
            runtime.spawn(
                Priority::Control,
                retention::run(cores.clone(), config.retention.check_interval.std()),
            );
        }
        runtime.spawn(Priority::Control, series_limit::run(cores.clone(), self.executor.fan_out().clone()));
        runtime.spawn(Priority::Background, single_replica::log_warnings(cores.view().clone()));
        let (nodes, database) = (self.executor.nodes().cloned(), config.monitor.store_database.clone());
        let assessments =
            health::monitor::run(cores.clone(), nodes, database, Rc::clone(&self.cluster_health));
        runtime.spawn(Priority::Control, assessments);
        if config.shard_precreation.enabled {
            let precreation = &config.shard_precreation;
            let (interval, advance) = (precreation.check_interval.std(), precreation.advance_period.std());
            let backend = self.writer.backend().clone();
            runtime.spawn(Priority::Control, precreate::run(cores.clone(), backend, interval, advance));
        }
        if config.monitor.store_enabled {
            let monitor_task = monitor::run(cores.clone(), Rc::clone(&self.writer), Rc::clone(config));
            runtime.spawn(Priority::Control, monitor_task);
        }
    }
}

/// Connects this core's write and query paths to the cluster, and returns its hinted handoff queues. `meta`
/// is set only on core 0, which also starts shard placement, repair and anti-entropy.
pub async fn attach_to_cluster<D: Disk>(
    cores: &Cores,
    executor: &Executor,
    backend: &WriteBackend,
    config: &Config,
    peers: Peers,
    hints_disk: D,
    meta: Option<MetaStore>,
) -> tidemark_engine::Result<HintQueues<D>> {
    let nodes: Rc<dyn Nodes> = Rc::new(peers);
    let (write_timeout, hinted_handoff) = (config.coordinator.write_timeout.std(), &config.hinted_handoff);
    let limits = HintLimits::per_core(hinted_handoff, write_timeout, cores.count(), cores.memory());
    let hints = HintQueues::open(hints_disk, HintContext::new(cores, Rc::clone(&nodes)), limits).await?;
    executor.join(Rc::clone(&nodes));
    backend.join(PeerContext {
        nodes: Rc::clone(&nodes),
        hints: Rc::new(hints.clone()),
        runtime: cores.runtime().clone(),
        write_timeout,
        send_credits: SendCredits::new(cores.memory().deliveries),
        combiner: Combiner::default(),
        retry_filter: RetryFilter::new(cores.memory().retry_hashes),
        streams: Streams::new(cores.runtime().random()),
    });
    if let Some(meta) = meta {
        let runtime = cores.runtime();
        runtime.spawn(Priority::Control, departure::run(cores.clone(), Rc::clone(&nodes), meta.clone()));
        let zone = placement::publish_zone(cores.clone(), config.nodes.zone.clone());
        runtime.spawn(Priority::Control, zone);
        let placement = placement::run(cores.clone(), Rc::clone(&nodes), meta.clone());
        runtime.spawn(Priority::Control, placement);
        let narrow_groups = placement::narrow_groups::run(cores.clone(), config.engine.shards_per_node != 0);
        runtime.spawn(Priority::Control, narrow_groups);
        runtime.spawn(Priority::Control, cores.clone().maintain_lease(meta.clone()));
        runtime.spawn(Priority::Control, membership::run(cores.clone(), Rc::clone(&nodes), meta.clone()));
        runtime.spawn(Priority::Control, membership::settle_forced_removals(cores.clone(), meta.clone()));
        runtime.spawn(Priority::Control, readiness::run(cores.clone(), Rc::clone(&nodes)));
        let decommissioner = Decommissioner {
            cores: cores.clone(),
            nodes: Rc::clone(&nodes),
            meta_store: meta.clone(),
            runs_continuous_queries: config.continuous_queries.enabled,
        };
        runtime.spawn(Priority::Control, decommissioner.run());
        runtime.spawn(Priority::Control, reconcile::run(cores.clone(), nodes, config.nodes.move_rate.0));
        executor.meta_changed();
    }
    Ok(hints)
}
