//! Obtains the cluster metadata at startup by bootstrapping, joining or rejoining a cluster.
//!
//! [`observe`] reads the state of the node's directories, [`decision`] maps that state to an action or a
//! refusal, and this module carries the action out. The [`registrar`] registers the process with its cluster.
//! A node without metadata contacts its [`seeds`]. If all are empty, [`formation`] selects one to bootstrap.
//! [`recovery`] and [`retained`] handle a cluster that was recovered from a lost majority, and
//! [`later_shards`] a meta directory that was restored from an older copy, or whose [`last_run`] differs.

mod decision;
mod formation;
pub(super) mod last_run;
mod later_shards;
mod lineage;
mod observe;
mod recovery;
mod registrar;
mod retained;
mod seeds;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tidemark_engine::data::NodeId;
use tidemark_engine::disk::Disk;
use tidemark_meta::known_shards::Record;
use tidemark_meta::store::recover::is_marked_removed;
use tidemark_meta::{
    ClusterMeta, Command, DataDirectory, FEATURE_LEVEL, LossCause, MetaError, MetaStore, NoTransport,
    NodeInfo, RaftTransport, Registration, StartMode,
};
use tidemark_runtime::{PlainError, Priority, Runtime};

use self::decision::{Action, Refusal, Wal, decide};
use self::observe::Observation;
use self::recovery::RecoveryWatcher;
use self::registrar::Registrar;
use self::seeds::{Admission, Seeds};
use super::identity::Identity;
use crate::cluster::Nodes;
use crate::cluster::meta::raft_transport::{MetaService, RpcRaftTransport};
use crate::cores::{losses, shard_record, start};

/// Time limit for joining without progress. The node then exits, so that its supervisor can restart it.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a restarted member waits for a peer to accept or refuse it, before it serves anyway.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_millis(1500);

/// How long a restarted member waits for confirmation that its metadata is up to date.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(1);

/// The addresses, roles and core count that this node advertises.
#[derive(Debug, Clone)]
pub struct NodeDescriptor {
    pub http_address: String,
    /// The RPC address.
    pub tcp_address: String,
    /// Whether `[meta] enabled` is set.
    pub is_meta: bool,
    /// Whether `[data] enabled` is set, so that the node stores shards.
    pub is_data: bool,
    pub cores: u32,
}

/// The cluster connections that core 0 needs during startup.
pub struct BootstrapPeers {
    pub nodes: Rc<dyn Nodes>,
    /// Addresses of current or future members. Empty if the node is not configured to join a cluster.
    pub join: Vec<String>,
    /// The handler for metadata RPCs, set whenever the meta store has been opened.
    pub meta_service: Rc<RefCell<Option<Rc<MetaService>>>>,
    /// Called with an error message if this node was removed while it was down, or its cluster was recovered.
    pub on_removed: Rc<dyn Fn(String)>,
    /// Why the startup is waiting for other nodes, while it does.
    pub waiting_for: Rc<RefCell<Option<String>>>,
}

type Result<T> = std::result::Result<T, PlainError>;

/// Opens the meta store and returns it with the initial state for all cores.
pub(crate) async fn open_meta<D: Disk>(
    runtime: &Runtime,
    meta_disk: D,
    data_disk: &D,
    descriptor: &NodeDescriptor,
    peers: Option<BootstrapPeers>,
    snapshot_bytes_max: u64,
) -> Result<(MetaStore, start::InitialState)> {
    if is_marked_removed(data_disk).await.map_err(PlainError::new)? {
        return Err(recovery::REMOVED.into());
    }
    let joins = peers.as_ref().is_some_and(|peers| !peers.join.is_empty());
    let transport: Rc<dyn RaftTransport> = match &peers {
        Some(peers) => {
            Rc::new(RpcRaftTransport::new(Rc::clone(&peers.nodes), &peers.meta_service, snapshot_bytes_max))
        }
        None => Rc::new(NoTransport),
    };
    let start_mode = if joins { StartMode::Join } else { StartMode::Bootstrap };
    let opened =
        MetaStore::open(meta_disk.clone(), "journal", start_mode, Rc::clone(&transport), runtime).await;
    let (mut meta, report) = opened.map_err(PlainError::new)?;
    if let Some((file, offset)) = report.torn_tail {
        tracing::warn!(
            file,
            offset,
            "ignoring a torn record at the end of the metadata journal; it was never acknowledged"
        );
    }
    let required = meta.current().feature_level;
    if required > FEATURE_LEVEL {
        return Err(PlainError::new(MetaError::FeatureLevel { supported: FEATURE_LEVEL, required }));
    }
    let observed = observe::directories(runtime, &meta, [&meta_disk, data_disk], joins).await;
    let mut found = observed.map_err(PlainError::new)?;
    let decision = decide(found.state);
    if matches!(decision, Err(Refusal::StandaloneWalMissing | Refusal::OnlyReplicaWalMissing)) {
        observe::record_missing_wal(data_disk, &found.identity).await;
    }
    let action = decision.map_err(|refusal| refusal.message(found.identity.node))?;
    if action == Action::JoinAsNewNode {
        found.identity = Identity { cluster: 0, node: NodeId(0), ..found.identity };
    }
    if matches!(action, Action::JoinAsNewNode | Action::JoinAsSameNode) && meta.is_single_node() {
        // The node was a standalone server, so the cluster's metadata replaces its own.
        meta.close().await.map_err(PlainError::new)?;
        let opened =
            MetaStore::open(meta_disk.clone(), "journal", StartMode::Rejoin, Rc::clone(&transport), runtime)
                .await;
        (meta, _) = opened.map_err(PlainError::new)?;
    }
    let (identity, before) = (found.identity, Arc::clone(&found.metadata));
    let startup = Startup { runtime, meta: &meta, meta_disk: &meta_disk, disk: data_disk, descriptor, found };
    let mut record = Record::default();
    let (node, is_current) = match startup.run(action, peers.as_ref()).await? {
        Progress::Started { node, is_current, known } => {
            record = known;
            (node, is_current)
        }
        Progress::MustRestart => {
            peers.iter().for_each(|peers| drop(peers.meta_service.take()));
            return Box::pin(open_meta(runtime, meta_disk, data_disk, descriptor, peers, snapshot_bytes_max))
                .await;
        }
        Progress::MustBootstrap(peers) => {
            let found = startup.found;
            meta.close().await.map_err(PlainError::new)?;
            let opened =
                MetaStore::open(meta_disk.clone(), "journal", StartMode::Bootstrap, transport, runtime).await;
            (meta, _) = opened.map_err(PlainError::new)?;
            Startup { runtime, meta: &meta, meta_disk: &meta_disk, disk: data_disk, descriptor, found }
                .form_cluster(peers)
                .await?
        }
    };
    if let Some(peers) = peers
        && let Some(watcher) = RecoveryWatcher::new(runtime, &meta, &peers, Identity { node, ..identity })
    {
        let replaced = watcher.run(meta_disk.clone(), data_disk.clone());
        runtime.spawn(Priority::Control, async move { (peers.on_removed)(replaced.await) });
    }
    let retained = retained::load(data_disk).await.map_err(PlainError::new)?;
    let (cluster_meta, has_lost_data) = (meta.current(), action == Action::ReadmitWithoutData);
    let mut later_shards = shard_record::check_at_startup(record, &cluster_meta)?;
    let unconfirmed_groups = retained::unconfirmed_groups(&retained, &before, node, &later_shards);
    let retained_shards =
        Vec::from_iter(later_shards.iter().copied().filter(|it| retained.contains(&it.ids())));
    later_shards.retain(|it| it.shard.0 > cluster_meta.last_shard_id);
    shard_record::save_at_startup(data_disk, &cluster_meta, &later_shards, &retained_shards).await;
    if let Err(error) = last_run::mark([&meta_disk, data_disk], runtime.random()).await {
        tracing::warn!(%error, "failed to mark the meta and data directories; the next startup tries again");
    }
    Ok((
        meta,
        start::InitialState {
            node,
            cluster_meta,
            is_current,
            has_lost_data,
            retained,
            unconfirmed_groups,
            later_shards,
            retained_shards,
        },
    ))
}

/// The result of carrying out an [`Action`].
enum Progress<'a> {
    /// `is_current` is whether the node's metadata is known to be up to date, and `known` is its record of
    /// shards.
    Started { node: NodeId, is_current: bool, known: Record },
    /// The node found no cluster to join, and was selected to bootstrap one for these peers.
    MustBootstrap(&'a BootstrapPeers),
    /// The meta directory now belongs to the cluster that was recovered from this node's.
    MustRestart,
}

struct Startup<'a, D> {
    runtime: &'a Runtime,
    meta: &'a MetaStore,
    meta_disk: &'a D,
    disk: &'a D,
    descriptor: &'a NodeDescriptor,
    found: Observation,
}

impl<D: Disk> Startup<'_, D> {
    async fn run<'p>(&self, action: Action, peers: Option<&'p BootstrapPeers>) -> Result<Progress<'p>> {
        let (meta, member) = (self.meta, self.meta.member());
        // The last process adopted a new member ID, and stopped before it had caught up.
        let is_unlisted = !meta.current().members.iter().any(|info| info.member == member);
        let is_member = matches!(action, Action::ResumeMember | Action::ReadmitWithoutData);
        later_shards::save_evidence(self.disk, &self.found).await.map_err(PlainError::new)?;
        if is_member && peers.is_some() {
            meta.restrict_elections(Some(Vec::new()));
            if self.found.is_meta_outdated || self.found.has_later_replica {
                self.report_restored_copy(member).await?;
            }
            meta.set_starting(true);
        }
        // These actions can still be refused, and the disk may then be mounted.
        if !matches!(action, Action::JoinAsSameNode | Action::ReadmitWithoutData) {
            self.prepare_wal().await?;
        }
        if let Some(peers) = peers {
            peers.nodes.set_incarnation(meta.incarnation());
            // The id of a recovered cluster keeps its former members out, even if it has a single node.
            if is_member || !meta.current().recoveries.is_empty() {
                peers.nodes.update_membership(self.found.identity.node, &meta.current());
            }
            if is_member {
                if meta.is_only_voter_behind_peer(FIRST_CONTACT_TIMEOUT).await {
                    self.report_restored_copy(member).await?;
                }
                meta.set_starting(action == Action::ResumeMember);
            }
        }
        let peers = peers.map(|peers| (peers, self.start_service(peers)));
        let watcher = peers
            .as_ref()
            .filter(|_| !matches!(action, Action::Bootstrap | Action::JoinAsNewNode))
            .and_then(|(peers, _)| RecoveryWatcher::new(self.runtime, meta, peers, self.found.identity));
        if let Some(watcher) = &watcher
            && let Some(successor) = watcher.find_successor().await?
        {
            watcher.leave(self.meta_disk, self.disk, successor).await?;
            return Ok(Progress::MustRestart);
        }
        if !is_unlisted {
            self.enter_recovered_cluster().await?;
        }
        watcher.iter().for_each(RecoveryWatcher::confirm);
        let identity = match (action, &peers) {
            (Action::Bootstrap | Action::ResumeStandalone, _) | (_, None) => self.bootstrap().await?,
            (Action::JoinAsNewNode | Action::JoinAsSameNode, Some((peers, service))) => {
                match self.join(action, peers, service).await? {
                    Some(identity) => identity,
                    None => return Ok(Progress::MustBootstrap(peers)),
                }
            }
            (Action::ResumeMember | Action::ReadmitWithoutData, Some(_)) => {
                Identity { cluster: meta.current().cluster_id, ..self.found.identity }
            }
        };
        let waiting_for = peers.as_ref().map(|(peers, _)| Rc::clone(&peers.waiting_for)).unwrap_or_default();
        let registrar = peers.map(|(peers, service)| self.start_registrar(action, identity, peers, service));
        if let Some(registrar) = &registrar {
            match action {
                Action::Bootstrap | Action::ResumeStandalone => {}
                Action::ResumeMember => {
                    registrar.wait_for(FIRST_CONTACT_TIMEOUT, Registrar::has_asked_peers).await?;
                    meta.set_starting(false);
                }
                _ => wait_until_registered(self.runtime, registrar, meta, &waiting_for).await?,
            }
        }
        self.complete_directories(action, identity).await?;
        let mut read_index = meta.read_index(READ_INDEX_TIMEOUT).await;
        if let Some(registrar) = registrar.filter(|_| meta.rollbacks() > 0 || is_member && is_unlisted) {
            // The metadata was rolled back, so it may have users and databases that were dropped long ago. It
            // may also place this node's replicas elsewhere, now or while it catches up, which deletes them.
            wait_until_registered(self.runtime, &registrar, meta, &waiting_for).await?;
            if registrar.is_last_node() {
                self.register().await.map_err(PlainError::new)?;
            }
            read_index = meta.read_index(READ_INDEX_TIMEOUT).await;
        }
        if is_unlisted {
            // A kept node has only now received the recovered metadata.
            self.enter_recovered_cluster().await?;
        }
        let is_current = read_index.is_some_and(|index| index <= meta.current().index);
        let known =
            later_shards::protect(self.runtime, meta, self.disk, &self.found, identity.node, is_current)
                .await
                .map_err(PlainError::new)?;
        Ok(Progress::Started { node: identity.node, is_current, known })
    }

    /// Stops acting as `member`, because the meta directory is an older copy.
    async fn report_restored_copy(&self, member: u64) -> Result<()> {
        // Unless the data directory is known to be newer, it was restored too.
        if !self.found.is_meta_outdated {
            losses::record(self.disk, LossCause::RolledBack).await.map_err(PlainError::new)?;
        }
        self.meta.report_rollback(member).await;
        Ok(())
    }

    /// Bootstraps a cluster and waits for the peers to join it. Returns this node's ID and whether its
    /// metadata is known to be up to date. After a crash before the first join, the node counts as empty.
    async fn form_cluster(&self, peers: &BootstrapPeers) -> Result<(NodeId, bool)> {
        let meta = self.meta;
        if !meta.is_single_node() {
            return Err(
                "cannot bootstrap a cluster, because meta.dir is left from an interrupted join: move \
                 its contents aside and start the node again"
                    .into(),
            );
        }
        // The identity must be durable before a peer is admitted, so the service starts afterwards.
        let identity = self.bootstrap().await?;
        tracing::info!(cluster = identity.cluster, "bootstrapped a cluster: all nodes in join are empty");
        self.complete_directories(Action::Bootstrap, identity).await?;
        peers.nodes.set_incarnation(meta.incarnation());
        peers.nodes.update_membership(identity.node, &meta.current());
        self.start_registrar(Action::Bootstrap, identity, peers, self.start_service(peers));
        let mut seeds = Seeds::new(self.runtime, meta, peers);
        seeds.wait_for_second_member().await;
        seeds.wait_for_running_peers(meta.current().nodes.len()).await;
        let read_index = meta.read_index(READ_INDEX_TIMEOUT).await;
        Ok((identity.node, read_index.is_some_and(|index| index <= meta.current().index)))
    }

    async fn enter_recovered_cluster(&self) -> Result<()> {
        let (meta, identity) = (self.meta.current(), self.found.identity);
        retained::enter_recovered_cluster(self.meta_disk, self.disk, &meta, identity)
            .await
            .map_err(PlainError::new)
    }

    /// Starts serving metadata RPCs.
    fn start_service(&self, peers: &BootstrapPeers) -> Rc<MetaService> {
        let (nodes, address) = (Rc::clone(&peers.nodes), self.descriptor.tcp_address.clone());
        let service = Rc::new(MetaService::new(self.meta.clone(), nodes, self.runtime.clone(), address));
        peers.meta_service.replace(Some(Rc::clone(&service)));
        service
    }

    /// Records what the WAL has lost, and then creates the WAL if there is none.
    async fn prepare_wal(&self) -> Result<()> {
        let Observation { has_lost_wal, is_wal_mismatched, .. } = self.found;
        for (is_found, cause) in
            [(has_lost_wal, LossCause::LostWal), (is_wal_mismatched, LossCause::RolledBack)]
        {
            if is_found {
                tracing::warn!(cause = cause.name(), "this node may have lost writes; see SHOW LOSS");
                losses::record(self.disk, cause).await.map_err(PlainError::new)?;
            }
        }
        if self.found.was_wal_missing {
            self.disk.remove_dir(observe::WAL_WAS_MISSING).await.map_err(PlainError::new)?;
        }
        observe::create_wal(self.disk, self.found.state).await.map_err(PlainError::new)
    }

    /// Makes the changes to the directories that had to wait for the cluster's consent.
    async fn complete_directories(&self, action: Action, identity: Identity) -> Result<()> {
        if action == Action::JoinAsSameNode {
            let has_only_replica =
                self.meta.current().irreplaceable_shards_on(identity.node).next().is_some();
            if has_only_replica && self.found.state.wal == Wal::Missing {
                observe::record_missing_wal(self.disk, &identity).await;
                return Err(Refusal::OnlyReplicaWalMissing.message(identity.node).into());
            }
            self.prepare_wal().await?;
        } else if action == Action::ReadmitWithoutData {
            tracing::warn!("the data directory was empty; this node copies its shards again; see SHOW LOSS");
            self.prepare_wal().await?;
            identity.save(self.disk).await.map_err(PlainError::new)?;
            self.disk.remove_dir(observe::ACCEPT_DATA_LOSS).await.map_err(PlainError::new)?;
        }
        // Only warn, because the server must be able to start on a full disk so that the operator can drop
        // data.
        if let Err(error) = observe::label_wal(self.disk, &identity).await {
            tracing::warn!(%error, "failed to label the WAL directory; the next startup tries again");
        }
        Ok(())
    }

    fn registration(&self, identity: Identity) -> Registration {
        let NodeDescriptor { http_address, tcp_address, is_meta, is_data, cores } = self.descriptor.clone();
        Registration {
            node: NodeInfo { id: identity.node, http_address, tcp_address, is_meta, is_data, cores },
            token: identity.token,
            member: self.meta.member(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            incarnation: self.meta.incarnation(),
            feature_level: FEATURE_LEVEL,
            data: DataDirectory::Present,
            predecessors: self.found.lineage.incarnations.clone(),
        }
    }

    fn start_registrar(
        &self,
        action: Action,
        identity: Identity,
        peers: &BootstrapPeers,
        service: Rc<MetaService>,
    ) -> Rc<Registrar<D>> {
        let data = match action {
            Action::ReadmitWithoutData if self.found.accepts_data_loss => DataDirectory::Abandoned,
            Action::ReadmitWithoutData => DataDirectory::Missing,
            _ => DataDirectory::Present,
        };
        Registrar::start(registrar::Context {
            runtime: self.runtime.clone(),
            meta: self.meta.clone(),
            nodes: Rc::clone(&peers.nodes),
            service,
            disk: self.disk.clone(),
            join: peers.join.clone(),
            on_removed: Rc::clone(&peers.on_removed),
            cluster: identity.cluster,
            registration: Registration { data, ..self.registration(identity) },
            lineage: self.found.lineage.clone(),
            wal_label: observe::label_path(&identity),
        })
    }

    /// Bootstraps a single-node cluster, or resumes one.
    async fn bootstrap(&self) -> Result<Identity> {
        if self.meta.current().cluster_id == 0 {
            let command = Command::Bootstrap { cluster_id: self.runtime.random() | 1 };
            self.meta.propose(command).await.outcome.map_err(PlainError::new)?;
        }
        let node = self.register().await.map_err(PlainError::new)?;
        let identity = Identity { cluster: self.meta.current().cluster_id, node, ..self.found.identity };
        if identity != self.found.identity {
            identity.save(self.disk).await.map_err(PlainError::new)?;
        }
        Ok(identity)
    }

    /// Registers the details of a node without peers if they have changed. It keeps the registered
    /// incarnation, so that an ordinary start writes nothing.
    async fn register(&self) -> std::result::Result<NodeId, MetaError> {
        let (current, mut registration) = (self.meta.current(), self.registration(self.found.identity));
        let registered = current.members.iter().find(|info| info.token == registration.token);
        registration.incarnation = registered.map_or(0, |info| info.incarnation);
        let id = registration.node.id;
        let is_unchanged = current.node(id) == Some(&registration.node)
            && registered.is_some_and(|info| info.member == registration.member);
        let is_upgraded = registered
            .is_some_and(|info| info.feature_level == FEATURE_LEVEL && info.version == registration.version)
            && current.feature_level >= current.supported_feature_level();
        if is_unchanged && is_upgraded {
            return Ok(id);
        }
        let replaces = registered.map_or((0, 0), |info| (info.incarnation, info.member));
        let update = async {
            let command = Command::Register { registration, replaces, now: self.runtime.wall_ns() };
            let node = NodeId(self.meta.propose(command).await.outcome?.id);
            self.meta.propose(Command::RaiseFeatureLevel { level: FEATURE_LEVEL }).await.outcome?;
            Ok(node)
        };
        // The version and feature level can wait, so that an upgraded server starts on a full disk.
        update.await.or_else(|error| if is_unchanged { Ok(id) } else { Err(error) })
    }

    /// Joins a cluster and saves the assigned identity. Returns `None` if this node must bootstrap instead.
    async fn join(
        &self,
        action: Action,
        peers: &BootstrapPeers,
        service: &MetaService,
    ) -> Result<Option<Identity>> {
        let cluster = match self.meta.current().cluster_id {
            // Without metadata, only the saved identity shows which cluster the data belongs to.
            0 => self.found.identity.cluster,
            cluster_id => cluster_id,
        };
        // Save the token first, so that retries are assigned the same node ID.
        self.found.identity.save(self.disk).await.map_err(PlainError::new)?;
        self.found.lineage.begin(self.disk, self.meta.incarnation()).await.map_err(PlainError::new)?;
        let registration = self.registration(self.found.identity);
        let mut seeds = Seeds::new(self.runtime, self.meta, peers);
        tracing::info!(members = peers.join.join(","), "joining the cluster");
        let joined = match action {
            Action::JoinAsNewNode => match seeds.discover(&service.discovery, &registration).await? {
                Admission::Joined(joined) => joined,
                Admission::Bootstrap => return Ok(None),
            },
            _ => seeds.rejoin(cluster, &registration).await?,
        };
        let identity = Identity { cluster: joined.cluster, node: joined.node, ..self.found.identity };
        identity.save(self.disk).await.map_err(PlainError::new)?;
        let initial_meta =
            ClusterMeta { cluster_id: joined.cluster, nodes: joined.nodes, ..ClusterMeta::default() };
        peers.nodes.update_membership(identity.node, &initial_meta);
        tracing::info!(node = identity.node.0, cluster = identity.cluster, "joined the cluster");
        let others = initial_meta.nodes.iter().filter(|node| node.id != identity.node);
        for NodeInfo { id, .. } in others.filter(|node| node.tcp_address == self.descriptor.tcp_address) {
            tracing::warn!(
                "node {id} had this address; if its data is lost, run `tidemarkd cluster remove {id}`"
            );
        }
        seeds.wait_for_running_peers(initial_meta.nodes.len()).await;
        Ok(Some(identity))
    }
}

async fn wait_until_registered<D: Disk>(
    runtime: &Runtime,
    registrar: &Registrar<D>,
    meta: &MetaStore,
    waiting_for: &RefCell<Option<String>>,
) -> Result<()> {
    waiting_for.replace(Some("it needs current metadata from a majority of the voters".to_owned()));
    let mut timeout = JOIN_TIMEOUT;
    while !registrar.wait_for(timeout, Registrar::has_finished).await? {
        let idle = meta.last_transfer_ns().map(|ns| Duration::from_nanos(runtime.monotonic_ns() - ns));
        timeout = idle.map_or(Duration::ZERO, |idle| JOIN_TIMEOUT.saturating_sub(idle));
        if timeout.is_zero() {
            return Err(format!(
                "this node needs current metadata from its cluster, but did not receive it within \
                 {JOIN_TIMEOUT:?}: start the other nodes, and then start this node again. If they are gone \
                 for good, see `tidemarkd cluster recover`"
            )
            .into());
        }
    }
    meta.fatal_error().map_or(Ok(()), |error| Err(PlainError::new(error)))
}

#[cfg(all(test, feature = "sim"))]
mod formation_tests;
#[cfg(all(test, feature = "sim"))]
mod tests;
