//! Starts one core: opens the meta store and the data store, and replays the WAL.
//!
//! Production and simulation share this code.

use std::rc::Rc;

use tidemark_engine::disk::{Claim, Disk};
use tidemark_meta::MetaStore;
use tidemark_runtime::{PlainError, Priority, Runtime};

use super::join::{BootstrapPeers, NodeDescriptor, open_meta};
use crate::cluster::meta::{ceiling, clock_sync};
use crate::cluster::replication::last_node;
use crate::cores::serve::NodeServices;
use crate::cores::start::{self, Core, CoreSetup};
use crate::cores::{losses, unconfirmed_writes};
use crate::statement::delete::coordinator;

/// Number of points during startup at which the cores wait for each other:
///
/// 1. All stores are open.
/// 2. Replayed WAL entries have reached the cores that own their shards.
/// 3. The node's hybrid logical clock is initialized and interrupted deletes are cleaned up.
pub const BARRIER_COUNT: usize = 3;

/// A core's data and metadata disks.
pub struct Disks<D> {
    pub data: D,
    pub meta: D,
}

/// A core that is ready to serve.
pub struct StartedCore<D: Disk> {
    pub core: Core<D>,
    /// Set only on core 0.
    pub meta: Option<MetaStore>,
}

/// Starts a core and returns once all cores are ready. `peers` is `None` on every core except core 0, and on
/// a node that runs without cluster networking.
pub async fn start<D: Disk>(
    runtime: &Runtime,
    disks: Disks<D>,
    setup: CoreSetup,
    descriptor: &NodeDescriptor,
    peers: Option<BootstrapPeers>,
    services: Rc<dyn NodeServices>,
) -> Result<StartedCore<D>, PlainError> {
    let waiting_for = peers.as_ref().map(|peers| Rc::clone(&peers.waiting_for)).unwrap_or_default();
    let cluster_handles = peers
        .as_ref()
        .map(|cluster_handles| (Rc::clone(&cluster_handles.nodes), Rc::clone(&cluster_handles.meta_service)));
    let meta_disk = disks.meta.with_claim(Some(Claim::Metadata));
    let state_disk = disks.data.with_claim(Some(Claim::NodeState));
    let snapshot_bytes_max = setup.endpoint.meta_snapshot_bytes();
    let bootstrap = match setup.endpoint.core() {
        0 => Some(open_meta(runtime, meta_disk, &state_disk, descriptor, peers, snapshot_bytes_max).await?),
        _ => None,
    };
    waiting_for.take();
    let meta = bootstrap.as_ref().map(|(meta, _)| meta.clone());
    let mut core = start::open(runtime.clone(), disks.data.clone(), setup, bootstrap, services)
        .await
        .map_err(PlainError::new)?;
    if let Some(meta) = &meta {
        losses::report_recorded(&core.cores, &disks.data).await.map_err(PlainError::new)?;
        unconfirmed_writes::start(&core.cores, meta.clone(), &state_disk).await.map_err(PlainError::new)?;
    }
    let cluster_handles =
        cluster_handles.and_then(|(nodes, service)| Some((nodes, service.borrow().clone()?)));
    if let Some((nodes, meta_service)) = &cluster_handles {
        let saved = ceiling::load(&state_disk).await.map_err(PlainError::new)?;
        clock_sync::initialize(&core.cores, &**nodes, meta_service, saved, &waiting_for).await;
        runtime.spawn(Priority::Control, last_node::maintain_marker(core.cores.clone(), state_disk.clone()));
        core.on_close = ceiling::start(&core.cores, state_disk.clone(), saved).await;
    } else if meta.is_some() {
        core.cores.observe_timestamp(runtime.wall_ns().max(0) as u64);
    }
    if meta.is_some() {
        core.cores.record_start();
    }
    // Clean up interrupted deletes. In a cluster this needs a quorum, so a background task does it after
    // startup.
    if meta.as_ref().is_some_and(MetaStore::is_single_node)
        && let Err(error) = coordinator::catch_up(&core.cores).await
    {
        tracing::warn!(%error, "failed to clean up interrupted deletes; will retry at the next startup");
    }
    core.barrier.wait(core.cores.this()).await.map_err(PlainError::new)?;
    Ok(StartedCore { core, meta })
}
