//! Starts one core: opens the meta store and the data store, and replays the WAL.
//!
//! Production and simulation share this code.

use std::rc::Rc;

use tidemark_engine::disk::Disk;
use tidemark_meta::MetaStore;
use tidemark_runtime::{Priority, Runtime};

use super::join::{About, Neighbours, begin};
use crate::cluster::meta::clock_sync;
use crate::cores::serve::NodeServices;
use crate::cores::start::{self, Core, CoreSetup};
use crate::statement::delete::coordinator;

/// Number of startup barriers: after all stores are open, after replayed WAL entries have reached the cores
/// that own them, and after the clock is set and interrupted deletes are resolved.
pub const GATES: usize = 3;

/// A core's data and metadata disks.
pub struct Disks<D> {
    pub data: D,
    pub meta: D,
}

/// A core that is ready to serve.
pub struct Started<D: Disk> {
    pub core: Core<D>,
    /// Set only on core 0.
    pub meta: Option<MetaStore>,
}

/// Starts a core and returns once all cores are ready. `peers` is set on core 0 if there may be other nodes.
pub async fn start<D: Disk>(
    runtime: &Runtime,
    disks: Disks<D>,
    setup: CoreSetup,
    about: &About,
    neighbours: Option<Neighbours>,
    services: Rc<dyn NodeServices>,
) -> Result<Started<D>, String> {
    let told = |error: tidemark_engine::Error| error.to_string();
    let others = neighbours.as_ref().map(|others| (Rc::clone(&others.nodes), Rc::clone(&others.calls)));
    let first = match setup.end.core() {
        0 => Some(begin(runtime, disks.meta, &disks.data, about, neighbours).await?),
        _ => None,
    };
    let meta = first.as_ref().map(|(meta, _)| meta.clone());
    let core =
        start::open(runtime.clone(), disks.data.clone(), setup, first, services).await.map_err(told)?;
    if let Some((nodes, calls)) = &others
        && let Some(calls) = calls.get()
    {
        clock_sync::set(&core.cores, &**nodes, calls, &disks.data).await.map_err(told)?;
        runtime.spawn(Priority::Control, clock_sync::keep_ceiling(core.cores.clone(), disks.data));
    }
    if meta.is_some() {
        core.cores.note_start();
    }
    // In a cluster this needs a quorum, so it is deferred.
    if meta.as_ref().is_some_and(MetaStore::is_alone)
        && let Err(error) = coordinator::settle(&core.cores).await
    {
        tracing::warn!(%error, "failed to clean up interrupted deletes; will retry at the next startup");
    }
    core.checkpoint.pass(core.cores.this()).await.map_err(told)?;
    Ok(Started { core, meta })
}
