//! Protects the shards that a node has got since the time of a restored meta directory.
//!
//! Startup would delete the ones that the metadata places elsewhere, and new shard groups would take over the
//! ones whose ids it has yet to allocate. So the shards are [`retained`], and their ids are skipped.

use std::time::Duration;

use tidemark_engine::Result;
use tidemark_engine::data::{NodeId, ShardGroupId};
use tidemark_engine::disk::Disk;
use tidemark_meta::{Command, MetaStore};
use tidemark_runtime::{Priority, Runtime};

use super::observe::Observation;
use super::retained;
use crate::cores::arrivals;

/// Short, because a write that creates a shard group first can take a forgotten id.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Runs before the stores open, once the node has caught up as far as it will. `is_current` is whether the
/// metadata is known to be up to date.
pub(super) async fn protect<D: Disk>(
    runtime: &Runtime,
    store: &MetaStore,
    disk: &D,
    found: &Observation,
    node: NodeId,
    is_current: bool,
) -> Result<()> {
    let meta = store.current();
    if found.later_group.is_some() || retained::is_pending(disk).await? {
        retained::keep_unlisted(disk, &meta, node, found.last_known).await?;
    }
    if is_current && let Err(error) = retained::release_listed(disk, &meta, node).await {
        tracing::warn!(%error, "failed to update the retained shards; the next startup tries again");
    }
    if let Some(group) = found.later_group.filter(|group| group.0 > meta.last_shard_group_id) {
        // Otherwise the node may only be lagging: it stores field types even for groups that it lacks.
        if is_current {
            tracing::error!(
                "the metadata is older than the data directory, so some shards belong to no database: mount \
                 the current meta.dir, or save them with `tidemarkd inspect export -unlisted DATABASE`"
            );
            store.propose(Command::SkipIds { group }).await;
        }
        runtime.spawn(Priority::Control, skip_ids(runtime.clone(), store.clone(), group));
    }
    arrivals::forget_after(disk, meta.index).await
}

/// Tries until the metadata is past `group`. That needs a majority, and the feature level of the command.
async fn skip_ids(runtime: Runtime, store: MetaStore, group: ShardGroupId) {
    while store.current().last_shard_group_id < group.0 && store.fatal_error().is_none() {
        store.propose(Command::SkipIds { group }).await;
        runtime.sleep(RETRY_INTERVAL).await;
    }
}
