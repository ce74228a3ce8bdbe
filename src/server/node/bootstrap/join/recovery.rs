//! The server's part of `tidemarkd cluster recover`.
//!
//! Nodes exchange [notices](crate::cluster::meta::recovery_notice) at startup, and later with unreachable and
//! removed nodes. A node whose cluster was replaced records that on disk and stops. If it was kept, it
//! starts again as a member of the recovered cluster. Otherwise it refuses to start.
//!
//! The survivor's first start is *provisional* until it has asked the other nodes, in case the command was
//! run on several. It responds before it asks, so of two that can reach each other, one notices the other.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use tidemark_engine::disk::Disk;
use tidemark_engine::task::join::join_all;
use tidemark_meta::store::recover::{REMOVED_MARKER, adopt};
use tidemark_meta::{ClusterMeta, MetaStore};
use tidemark_runtime::{PlainError, Priority, Runtime};

use super::registrar::RETRY_INTERVAL;
use super::{BootstrapPeers, Result};
use crate::cluster::meta::raft_transport::MetaService;
use crate::cluster::{NodeState, Nodes, RpcMethod};
use crate::node::bootstrap::identity::Identity;

/// The handler does no I/O, so this only has to cover a handshake with a busy machine.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a hung peer can delay an ordinary start. A notice that is missed arrives after startup.
const STARTUP_TIMEOUT: Duration = Duration::from_millis(400);

/// The interval between notices to removed nodes is the uptime divided by this, up to the maximum. A former
/// member normally asks by itself, but one that knows no current address depends on them, so they never end.
const UPTIME_PER_REMOVED_INTERVAL: u64 = 60;
const REMOVED_INTERVAL_MAX_MS: u64 = 30_000;

pub(super) const REMOVED: &str = "this node was removed from the cluster by `tidemarkd cluster recover`. Its \
    files are kept, and may hold the only copy of some writes: save those with `tidemarkd inspect export`. \
    To add it again, move the contents of meta.dir, data.dir and data.wal-dir aside, and start with -join";

const KEPT: &str = "the cluster was recovered on another node; start this node again to rejoin it";

/// Exchanges notices with other nodes.
#[derive(Clone)]
pub(super) struct RecoveryWatcher {
    runtime: Runtime,
    meta: MetaStore,
    nodes: Rc<dyn Nodes>,
    service: Rc<MetaService>,
    join: Vec<String>,
    identity: Identity,
}

impl RecoveryWatcher {
    /// Returns `None` until the node serves metadata RPCs.
    pub(super) fn new(
        runtime: &Runtime,
        meta: &MetaStore,
        peers: &BootstrapPeers,
        identity: Identity,
    ) -> Option<Self> {
        let (nodes, service) = (Rc::clone(&peers.nodes), peers.meta_service.borrow().clone()?);
        Some(Self {
            runtime: runtime.clone(),
            meta: meta.clone(),
            nodes,
            service,
            join: peers.join.clone(),
            identity,
        })
    }

    /// Returns the cluster that has replaced this starting node's, if a peer knows of one. Fails if the
    /// command was also run on a better survivor, which is starting at the same time. A provisional start
    /// remains so until [`Self::confirm`].
    pub(super) async fn find_successor(&self) -> Result<Option<ClusterMeta>> {
        let (meta, notices) = (self.meta.current(), &self.service.recovery_notices);
        let recovery = meta.recovery_of(self.identity.cluster);
        let is_provisional =
            recovery.is_some_and(|it| (it.survivor, it.index) == (self.identity.node, meta.index));
        let mut addresses = self.peer_addresses();
        addresses.extend(removed_addresses(&meta).filter(|_| is_provisional));
        notices.data_cluster.set((is_provisional || meta.cluster_id == 0).then_some(self.identity.cluster));
        let rank = |meta: &ClusterMeta| (meta.recoveries.last().map(|it| it.last_entry), meta.cluster_id);
        loop {
            self.exchange(&addresses, if is_provisional { RPC_TIMEOUT } else { STARTUP_TIMEOUT }).await;
            let successor = notices.successor.borrow().clone();
            let Some(rival) = notices.rival.take().filter(|_| is_provisional && successor.is_none()) else {
                return Ok(successor);
            };
            if rank(&rival) > rank(&meta) {
                return Err("`tidemarkd cluster recover` was also run on another node, which takes \
                            precedence; start this node again once that one is running"
                    .into());
            }
            self.runtime.sleep(RETRY_INTERVAL).await;
        }
    }

    /// Ends a provisional start. Other nodes act on this node's notices from now on.
    pub(super) fn confirm(&self) {
        self.service.recovery_notices.data_cluster.set(None);
    }

    /// Leaves the former cluster for good. Fails unless this node was kept.
    pub(super) async fn leave<D: Disk>(
        &self,
        meta_disk: &D,
        data_disk: &D,
        successor: ClusterMeta,
    ) -> Result<()> {
        // The journal is not used again, so it does not matter whether it has failed.
        let _ = self.meta.close().await;
        if successor.members.iter().any(|info| info.token == self.identity.token) {
            tracing::warn!(cluster = successor.cluster_id, "the cluster was recovered; this node rejoins it");
            return adopt(meta_disk, successor, self.runtime.random()).await.map_err(PlainError::new);
        }
        if let Err(error) = data_disk.create_dir_all(REMOVED_MARKER).await {
            tracing::error!(%error, "failed to record the removal of this node; do not start it again");
        }
        // The recovered cluster may not know the members that joined last.
        self.exchange(&self.peer_addresses(), STARTUP_TIMEOUT).await;
        Err(REMOVED.into())
    }

    /// Runs until this node's cluster is replaced, and returns the reason to exit. A process that stayed
    /// would keep new nodes from joining, because their `join` list would lead to two clusters.
    pub(super) async fn run<D: Disk>(self, meta_disk: D, data_disk: D) -> String {
        let (notices, mut has_logged_rival) = (&self.service.recovery_notices, false);
        let (started_ms, mut removed_due_ms) = (self.runtime.monotonic_ms(), 0);
        loop {
            self.runtime.housekeeping_tick().await;
            let Some(cores) = self.service.cores() else { continue };
            let successor = notices.successor.borrow().clone();
            if let Some(successor) = successor {
                cores.fence("the cluster was recovered on another node; send requests there".to_owned());
                return self
                    .leave(&meta_disk, &data_disk, successor)
                    .await
                    .err()
                    .map_or_else(|| KEPT.to_owned(), String::from);
            }
            if let Some(rival) = notices.rival.take()
                && !std::mem::replace(&mut has_logged_rival, true)
            {
                tracing::error!(
                    other_nodes = Vec::from_iter(rival.nodes.iter().map(|node| &*node.tcp_address)).join(","),
                    "the cluster was recovered twice, and now runs as two separate clusters; back up one of \
                     them, stop it, and restore the backup into the other"
                );
            }
            let meta = self.meta.current();
            let peers = meta.nodes.iter().filter(|node| node.id != self.nodes.local_id());
            let unreachable = peers.filter(|node| self.nodes.state(node.id) == NodeState::Unreachable);
            let mut addresses = BTreeSet::from_iter(unreachable.map(|node| node.tcp_address.clone()));
            let uptime_ms = self.runtime.monotonic_ms() - started_ms;
            if uptime_ms >= removed_due_ms {
                addresses.extend(removed_addresses(&meta));
                removed_due_ms =
                    uptime_ms + REMOVED_INTERVAL_MAX_MS.min(uptime_ms / UPTIME_PER_REMOVED_INTERVAL);
            }
            if !addresses.is_empty() {
                let watcher = self.clone();
                self.runtime
                    .spawn(Priority::Control, async move { watcher.exchange(&addresses, RPC_TIMEOUT).await });
            }
        }
    }

    fn peer_addresses(&self) -> BTreeSet<String> {
        let meta = self.meta.current();
        let peers = meta.nodes.iter().filter(|node| node.id != self.identity.node);
        peers.map(|node| &node.tcp_address).chain(&self.join).cloned().collect()
    }

    async fn exchange(&self, addresses: &BTreeSet<String>, timeout: Duration) {
        let notices = &self.service.recovery_notices;
        let request = notices.encode(&self.service.meta_with_current_addresses());
        let calls = addresses.iter().map(async |address| {
            let call =
                self.nodes.call_at(address.clone(), RpcMethod::RecoveryNotice, request.clone(), timeout);
            if let Some(Ok(response)) = self.runtime.timeout(timeout, call).await {
                notices.receive(&self.meta.current(), &response);
            }
        });
        join_all(calls.collect()).await;
    }
}

/// Returns the addresses of the nodes that recoveries have removed, except those that members have now.
fn removed_addresses(meta: &ClusterMeta) -> impl Iterator<Item = String> {
    let addresses = meta.recoveries.iter().flat_map(|it| &it.removed).map(|node| &node.tcp_address);
    addresses.filter(|address| meta.nodes.iter().all(|node| node.tcp_address != **address)).cloned()
}
