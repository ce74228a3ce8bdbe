//! One core from its disks to a store that may be written: catalogue, store and its replay.
//!
//! The same for the real doors and for the simulated ones.

use std::rc::Rc;

use tidemark_engine::disk::Disk;

use super::join::{About, Neighbours, begin};
use crate::cluster::clock;
use crate::cores::serve::NodeServices;
use crate::cores::start::{self, Core, CoreSetup};
use crate::meta::MetaStore;
use crate::runtime::{Priority, Runtime};
use crate::statement::deletes;

/// How often the gate is opened during a start: when all stores are open, when all foreign entries are with their
/// owners, when the clock is set and begun deletes are forgotten.
pub const GATES: usize = 3;

/// Where a core keeps what.
pub struct Disks<D> {
    pub data: D,
    pub meta: D,
}

/// A core that may serve.
pub struct Started<D: Disk> {
    pub core: Core<D>,
    /// On core 0.
    pub meta: Option<MetaStore>,
}

/// Answers when every core of the node has come as far. `neighbours`: on core 0, if there may be other nodes.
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
        clock::set(&core.cores, &**nodes, calls, &disks.data).await.map_err(told)?;
        runtime.spawn(Priority::Control, clock::keep_ceiling(core.cores.clone(), disks.data));
    }
    if meta.is_some() {
        core.cores.note_start();
    }
    // With others the catalogue may need them first: then it is done when it can be.
    if meta.as_ref().is_some_and(MetaStore::is_alone)
        && let Err(error) = deletes::settle(&core.cores).await
    {
        tracing::warn!(%error, "begun deletes are not forgotten yet; the next start tries again");
    }
    core.checkpoint.pass(core.cores.this()).await.map_err(told)?;
    Ok(Started { core, meta })
}
