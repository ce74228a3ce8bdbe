//! A complete node on simulated I/O: meta store, cores, write path, queries and RPC. Only the client sockets
//! are omitted.

use std::cell::OnceCell;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use tidemark::cluster::replication::remote_write::ReplicaService;
use tidemark::cluster::{Handshaker, Nodes, Peers, RpcAuth, schema_lease};
use tidemark::cores::serve::NodeServices;
use tidemark::cores::start::{Core, CoreSetup, MetadataExchange, ReplayGauges, StoreSetup, startup_barriers};
use tidemark::cores::{
    ClientRequestCount, CoreReply, CoreRequest, CoreStats, Cores, KillOutcome, LatePointsPoll,
    LatePointsReport, MeshEndpoint, NodeHistory, QueryInfo, StatementStats, TaggedStats,
};
use tidemark::node::bootstrap::identity::Identity;
use tidemark::node::bootstrap::join::NodeDescriptor;
use tidemark::node::bootstrap::open::{BARRIER_COUNT, Disks, StartedCore, start};
use tidemark::node::cluster_commands::ClusterCommands;
use tidemark::node::rpc_dispatch::RpcDispatcher;
use tidemark::node::services::attach_to_cluster;
use tidemark::node::{rpc_listener, wals_replayed};
use tidemark::statement::executor::{Executor, RequestContext};
use tidemark::write::{Consistency, WriteBackend, WriteError, WriteRequest, Writer};
use tidemark::{Caller, Client};
use tidemark_config::{Config, EffectiveConfig};
use tidemark_engine::data::NodeId;
use tidemark_engine::disk::Disk;
use tidemark_engine::disk::sim::SimDisk;
use tidemark_influxql::{Parameters, parse_query};
use tidemark_line_protocol::Precision;
use tidemark_meta::ContainerId;
use tidemark_net::mux::handshake::Secret;
use tidemark_net::socket::Peer;
use tidemark_net::socket::sim::Network;
use tidemark_query::Reject;
use tidemark_query::result::{Cell, CollectingSink};
use tidemark_runtime::sim::Simulation;
use tidemark_runtime::{LocalFuture, PlainError, Priority, Runtime};

use crate::oracle::StoredPoints;

/// Memory budget of each core.
const CORE_BYTES: u64 = 64 << 20;
/// The cache size that triggers a snapshot. It is small, so that little data causes snapshots and
/// compactions.
const SNAPSHOT_BYTES: u64 = 48 << 10;
/// The size of a WAL segment. It is small, so that segments are often rolled, reused and deleted.
const SEGMENT_BYTES: u64 = 64 << 10;
const CACHE_COLD_DURATION: Duration = Duration::from_millis(300);
const FULL_COMPACTION_COLD_DURATION: Duration = Duration::from_millis(900);
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(600);

/// A simulated node. Any of its cores can serve requests.
pub struct Node {
    cores: Vec<NodeCore>,
}

struct NodeCore {
    core: Core<SimDisk>,
    writer: Rc<Writer<WriteBackend>>,
    executor: Executor,
    dispatcher: Rc<RpcDispatcher>,
    meta: Option<tidemark_meta::MetaStore>,
}

/// The services of one core: query executor, writer and peer connections.
#[derive(Default)]
struct CoreServices {
    executor: OnceCell<Executor>,
    writer: OnceCell<Rc<Writer<WriteBackend>>>,
    peers: OnceCell<(Cores, Peers)>,
}

impl CoreServices {
    fn update_peers(&self) {
        if let Some((cores, peers)) = self.peers.get() {
            peers.update_membership(NodeId(cores.node()), &cores.view().current());
        }
    }
}

/// How a node is connected to other nodes.
pub enum Topology {
    Standalone,
    /// The node has a preassigned ID and reaches its peers through the given transport.
    Linked(NodeId, Rc<dyn Nodes>),
    /// The node uses the real RPC stack over a simulated network.
    Cluster(MemberConfig),
}

/// Network and cluster settings of a node.
#[derive(Clone)]
pub struct MemberConfig {
    pub network: Network,
    pub address: SocketAddr,
    /// The value of the `-join` flag.
    pub join: String,
    /// Maximum age of hints, or `None` for the default.
    pub hint_max_age: Option<Duration>,
    pub zone: String,
    pub shards_per_node: u32,
    /// `[nodes] compression`.
    pub compresses: bool,
    /// The host from which the node opens connections.
    pub source: IpAddr,
    pub is_meta: bool,
    pub is_data: bool,
    /// Called with the reason when the server would exit.
    pub on_exit: Rc<dyn Fn(String)>,
}

impl MemberConfig {
    /// Returns the settings of a node that has both roles and is not expected to exit.
    pub fn new(network: &Network, address: SocketAddr, join: String) -> Self {
        Self {
            network: network.clone(),
            address,
            join,
            hint_max_age: None,
            zone: String::new(),
            shards_per_node: 0,
            compresses: false,
            source: address.ip(),
            is_meta: true,
            is_data: true,
            on_exit: Rc::new(|reason| panic!("{reason}")),
        }
    }
}

/// Per-core memory limit for requests from other nodes.
const REQUEST_BYTES: u64 = 32 << 20;

impl NodeServices for CoreServices {
    fn fill_stats(&self, _: &mut CoreStats) {}

    fn broken_links(&self) -> Vec<(NodeId, String)> {
        self.peers.get().map(|(_, peers)| peers.broken_links()).unwrap_or_default()
    }

    fn revoke_schema_lease(&self, holder: NodeId) -> LocalFuture<bool> {
        schema_lease::revoke(self.executor.get().and_then(Executor::nodes), holder)
    }

    fn queries(&self) -> Vec<QueryInfo> {
        self.executor.get().map_or_else(Vec::new, |executor| executor.tracker().list(0))
    }

    fn kill_query(&self, id: u64) -> KillOutcome {
        self.executor.get().map_or(KillOutcome::Unknown, |executor| executor.tracker().kill(id))
    }

    fn metadata_changed(&self) {
        self.update_peers();
        if let Some(executor) = self.executor.get() {
            executor.meta_changed();
        }
    }

    fn oldest_hints(&self) -> Option<Vec<(NodeId, u64)>> {
        self.writer.get()?.backend().oldest_hints()
    }

    fn exchange_late(&self, _: LatePointsPoll) -> Option<LatePointsReport> {
        None
    }

    fn run_continuous_queries(&self, _: String, _: String, _: i64) -> LocalFuture<Result<(), PlainError>> {
        Box::pin(async { Err("continuous queries are not simulated".into()) })
    }

    fn count_senders(&self, _: bool) -> Vec<ClientRequestCount> {
        Vec::new()
    }

    fn tagged_stats(&self) -> Vec<TaggedStats> {
        Vec::new()
    }

    fn statement_stats(&self) -> Vec<StatementStats> {
        Vec::new()
    }

    fn history(&self, _: i64) -> NodeHistory {
        NodeHistory::default()
    }

    fn store_rejects(&self, _: Vec<(ContainerId, Reject)>) {}

    fn rejects(&self, _: String) -> LocalFuture<tidemark_engine::Result<Vec<Reject>>> {
        Box::pin(async { Ok(Vec::new()) })
    }
}

fn config(member: Option<&MemberConfig>) -> Rc<Config> {
    let zone = member.map_or("", |member| &member.zone);
    let hints = member.and_then(|member| member.hint_max_age).map_or(String::new(), |age| {
        format!("[hinted-handoff]\nmax-age = \"{}ms\"\npurge-interval = \"200ms\"\n", age.as_millis())
    });
    let text = format!("[meta]\ndir = \"meta\"\n[data]\ndir = \"data\"\n[nodes]\nzone = {zone:?}\n{hints}");
    let effective =
        EffectiveConfig::from_text(&text, |_| None).expect("failed to parse the test configuration");
    Rc::new(effective.config().expect("the test configuration is invalid"))
}

/// Returns a fingerprint of a disk, as (number of modifications, number of reads, hash of all files).
pub fn digest(disk: &SimDisk) -> (u64, u64, u64) {
    (disk.changes(), disk.reads(), BuildHasherDefault::<DefaultHasher>::new().hash_one(disk.files()))
}

impl Node {
    /// Starts a standalone node with the given number of cores from the contents of `disk`.
    pub async fn start(simulation: &Simulation, disk: &SimDisk, core_count: usize) -> Result<Self, String> {
        Self::start_with_topology(&simulation.runtime(), disk, core_count, Topology::Standalone).await
    }

    /// Starts a node with the given topology.
    pub async fn start_with_topology(
        runtime: &Runtime,
        disk: &SimDisk,
        core_count: usize,
        topology: Topology,
    ) -> Result<Self, String> {
        if let Topology::Linked(id, _) = &topology
            && *id != NodeId(1)
        {
            let identity = Identity { token: id.0, cluster: 0, node: *id };
            identity.save(disk).await.map_err(|error| error.to_string())?;
        }
        let entries = disk.list("wal").await.map_err(|error| error.to_string())?;
        let wals: Vec<u64> = entries.iter().filter_map(|entry| entry.name.parse().ok()).collect();
        let (barrier_controller, barriers) = startup_barriers(core_count);
        let (senders, receivers): (Vec<_>, Vec<_>) = (0..core_count).map(|_| flume::unbounded()).unzip();
        let (started, start_results) = flume::unbounded();
        let meta_channel = flume::unbounded();
        let member = if let Topology::Cluster(member) = &topology { Some(member) } else { None };
        let listener = member.map(|member| member.network.listen(member.address));
        let secret = Some(Secret::new(b"the secret of all simulated nodes"));
        let auth = RpcAuth { secret, ..RpcAuth::default() };
        let parts = MeshEndpoint::create_all(core_count, CORE_BYTES / 3 * 4)
            .into_iter()
            .zip(barriers)
            .zip(receivers)
            .enumerate();
        for (core, ((endpoint, barrier), receiver)) in parts {
            let setup = CoreSetup {
                endpoint,
                write_timeout: WRITE_TIMEOUT,
                store: StoreSetup {
                    wal_id: core as u64,
                    wal_ids_replayed: wals_replayed(core, core_count, &wals),
                    bytes: CORE_BYTES,
                    cache_bytes_max: CORE_BYTES,
                    cache_snapshot_bytes: SNAPSHOT_BYTES,
                    cache_cold_ns: CACHE_COLD_DURATION.as_nanos() as u64,
                    full_cold_ns: FULL_COMPACTION_COLD_DURATION.as_nanos() as u64,
                    wal_segment_bytes: SEGMENT_BYTES,
                    wal_bytes_max: 16 * SEGMENT_BYTES,
                    cold_codec: false,
                    scrub_interval_ns: 0,
                    // Fewer than the number of files, so that files are closed and reopened.
                    files_open_max: 4,
                },
                metadata: MetadataExchange { senders: senders.clone(), receiver },
                barrier,
                replay_progress: ReplayGauges::new(core_count),
            };
            let disks = Disks { data: disk.clone(), meta: disk.clone() };
            let address = || member.map_or_else(|| "sim".to_owned(), |member| member.address.to_string());
            let descriptor = NodeDescriptor {
                http_address: address(),
                tcp_address: address(),
                is_meta: member.is_none_or(|member| member.is_meta),
                is_data: member.is_none_or(|member| member.is_data),
                cores: core_count as u32,
            };
            let dispatcher = RpcDispatcher::new(&meta_channel);
            let peers = member.map(|member| {
                let connector = Rc::new(member.network.connector(member.source));
                let handshaker = Handshaker::new(runtime.clone(), connector, auth.clone());
                rpc_listener::start(
                    handshaker,
                    listener.clone(),
                    REQUEST_BYTES,
                    core == 0,
                    Rc::clone(&dispatcher),
                )
                .0
            });
            let bootstrap_peers = peers.as_ref().zip(member).filter(|_| core == 0).map(|(peers, member)| {
                let on_removed = Rc::clone(&member.on_exit);
                rpc_listener::bootstrap_peers(
                    runtime,
                    peers,
                    &member.join,
                    meta_channel.1.clone(),
                    on_removed,
                )
            });
            let (started, services) = (started.clone(), Rc::<CoreServices>::default());
            let (report_failure, core_runtime) = (setup.barrier.failure_reporter(), runtime.clone());
            runtime.spawn(Priority::Control, async move {
                let result = start(
                    &core_runtime,
                    disks,
                    setup,
                    &descriptor,
                    bootstrap_peers,
                    Rc::clone(&services) as _,
                )
                .await;
                if let Err(error) = &result {
                    report_failure(&error.to_string());
                }
                let _ = started.send((core, result, services, peers, dispatcher));
            });
        }
        for _ in 0..BARRIER_COUNT {
            barrier_controller.release_all().await?;
        }
        let config = config(member);
        let mut cores: Vec<Option<NodeCore>> = (0..core_count).map(|_| None).collect();
        for _ in 0..core_count {
            let (core_index, result, services, peers, dispatcher) =
                start_results.recv_async().await.map_err(|error| error.to_string())?;
            let StartedCore { core, meta } = result?;
            let width = member.map_or(0, |member| member.shards_per_node);
            let writer = Writer::new(WriteBackend::new(core.cores.clone(), width));
            let writer = Rc::new(writer.with_compression(member.is_some_and(|member| member.compresses)));
            let executor = Executor::new(core.cores.clone(), &config, Rc::clone(&writer));
            let _ = services.writer.set(Rc::clone(&writer));
            let _ = services.executor.set(executor.clone());
            if let Topology::Linked(_, others) = &topology {
                executor.join(Rc::clone(others));
                let replica = ReplicaService::new(core.cores.clone(), Rc::clone(others));
                dispatcher.enable_data_rpcs(core.cores.clone(), replica, executor.clone());
            }
            if let Some(peers) = peers {
                let _ = services.peers.set((core.cores.clone(), peers.clone()));
                services.update_peers();
                let replica = ReplicaService::new(core.cores.clone(), Rc::new(peers.clone()));
                let (backend, disk) = (writer.backend(), disk.clone());
                let joined =
                    attach_to_cluster(&core.cores, &executor, backend, &config, peers, disk, meta.clone());
                joined.await.map_err(|error| error.to_string())?;
                dispatcher.enable_data_rpcs(core.cores.clone(), replica, executor.clone());
            }
            cores[core_index] = Some(NodeCore { core, writer, executor, dispatcher, meta });
        }
        Ok(Self { cores: cores.into_iter().flatten().collect() })
    }

    pub fn core_count(&self) -> usize {
        self.cores.len()
    }

    pub fn rpc_client(&self) -> Option<&dyn tidemark::cluster::Nodes> {
        self.cores[0].executor.nodes().map(|nodes| &**nodes)
    }

    pub fn dispatcher(&self, core: usize) -> &RpcDispatcher {
        &self.cores[core].dispatcher
    }

    pub fn cores(&self) -> &Cores {
        &self.cores[0].core.cores
    }

    pub fn cluster_commands(&self, core: usize) -> ClusterCommands {
        ClusterCommands::new(&self.cores[core].core.cores, &self.cores[core].executor)
    }

    pub fn raft_status(&self) -> tidemark_meta::RaftStatus {
        self.cores[0].meta.as_ref().expect("core 0 has no meta store").status(NodeId(self.cores().node()))
    }

    /// Returns the number of Raft voters and the leader, as far as this node knows them.
    pub fn voters_and_leader(&self) -> (usize, Option<NodeId>) {
        let meta = self.cores[0].meta.as_ref().expect("core 0 has no meta store");
        (meta.voters(), meta.leader_node(NodeId(self.cores().node())))
    }

    /// Writes a body as if a client had sent it to this core.
    pub async fn write(&self, core: usize, body: &str) -> Result<(), WriteError> {
        self.write_with_consistency(Consistency::One, core, body).await
    }

    pub async fn write_with_consistency(
        &self,
        consistency: Consistency,
        core: usize,
        body: &str,
    ) -> Result<(), WriteError> {
        let core = &self.cores[core];
        let cores = &core.core.cores;
        if cores.view().current().database("db").is_none() {
            cores.catch_up().await;
        }
        let request = WriteRequest {
            database: "db",
            retention_policy: "",
            destination_id: None,
            precision: Precision::Nanosecond,
            consistency,
            now: core.core.cores.runtime().wall_ns(),
            unsigned: true,
            validate_keys: false,
        };
        core.writer.write_lines(&request, body.as_bytes()).await.map(|_| ())
    }

    /// Runs a statement as if a client had sent it to this core.
    pub async fn query(&self, core: usize, text: &str) -> Result<CollectingSink, String> {
        self.query_as(None, core, text).await
    }

    pub async fn query_as(
        &self,
        user: Option<&str>,
        core: usize,
        text: &str,
    ) -> Result<CollectingSink, String> {
        let find = |name| self.cores().view().current().users.by_name(name).expect("no such user").clone();
        let client =
            user.map(|name| Client::new(Some(Caller::verified(find(name))), Peer::Simulated(0)).into());
        let query = parse_query(text, &Parameters::new()).map_err(|error| error.to_string())?;
        let context = RequestContext { database: "db".to_owned(), client, ..RequestContext::default() };
        let mut collected = CollectingSink::default();
        for statement in query.statements {
            let statement = context.resolve(statement);
            let run = self.cores[core].executor.execute(&statement, &context, &mut collected);
            run.await.map_err(|error| error.to_string())?;
        }
        Ok(collected)
    }

    /// Returns all rows of the measurement that the oracle checks.
    pub async fn read_all(&self, core: usize) -> Result<StoredPoints, String> {
        let result = self.query(core, "SELECT v, f, s FROM m GROUP BY sid").await?;
        let mut stored = StoredPoints::new();
        for series in &result.series {
            let tag = String::from_utf8_lossy(&series.tags[0].1).into_owned();
            let sid: u64 = tag.parse().map_err(|_| format!("unexpected series {tag:?}"))?;
            for row in 0..series.rows() {
                let cells: Vec<Cell> = series.values.iter().map(|column| column.get(row)).collect();
                let [Cell::Time(time), Cell::Integer(v), Cell::Float(f), Cell::String(s)] = &cells[..] else {
                    return Err(format!("unexpected row {cells:?}"));
                };
                stored.insert((sid, *time as u64), (*v, *f, String::from_utf8_lossy(s).into_owned()));
            }
        }
        Ok(stored)
    }

    /// Returns the number of batches queued as hints since startup.
    pub fn hints_queued(&self) -> u64 {
        let mut counters = Default::default();
        self.cores.iter().for_each(|core| core.writer.backend().add_hint_counters(&mut counters));
        counters.hints_queued
    }

    pub fn hint_bytes(&self) -> u64 {
        let mut counters = Default::default();
        self.cores.iter().for_each(|core| core.writer.backend().add_hint_counters(&mut counters));
        counters.hint_bytes_now
    }

    /// Returns the error of each core that currently rejects writes.
    pub async fn write_errors(&self) -> Vec<String> {
        let mut errors = Vec::new();
        let cores = &self.cores[0].core.cores;
        for core in 0..self.core_count() {
            if let Err(error) = cores.execute(core, CoreRequest::CheckWritable).await {
                errors.push(error.to_string());
            }
        }
        errors
    }

    /// Checks that the peak memory of compactions and snapshots stayed within three times their pool.
    /// The smallest merge proceeds even if it exceeds the pool.
    pub async fn check_memory_pool_peaks(&self) -> Result<(), String> {
        let cores = &self.cores[0].core.cores;
        for core in 0..self.core_count() {
            let Ok(CoreReply::Stats(stats)) = cores.call(core, CoreRequest::Stats).await else {
                return Err(format!("core {core} did not return its statistics"));
            };
            let (peak, max) = (stats.store.compaction_pool_peak_now, stats.store.compaction_pool_max_now);
            if peak > 3 * max {
                return Err(format!("core {core}: compactions and snapshots used {peak} bytes, limit {max}"));
            }
        }
        Ok(())
    }

    /// Shuts the node down cleanly.
    pub async fn close(self) -> Result<(), String> {
        let to_message = |error: tidemark_engine::Error| error.to_string();
        for NodeCore { core, meta, .. } in self.cores {
            core.close(CLOSE_TIMEOUT).await.map_err(to_message)?;
            if let Some(meta) = meta {
                meta.close().await.map_err(to_message)?;
            }
        }
        Ok(())
    }
}
