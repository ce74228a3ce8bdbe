//! The directories of the queues, and the evidence on which one is deleted.

use std::collections::BTreeSet;

use tidemark_engine::Result;
use tidemark_engine::disk::{Disk, remove_engine_files};
use tidemark_engine::journal::remove_journal;
use tidemark_meta::{ClusterMeta, SubscriptionId};

use super::saved_state::SavedState;
use crate::cores::outbox::QueueId;

const DIR: &str = "subscriptions";

/// The states are kept apart from the records, so that they can tell what a deleted queue held.
const STATE_DIR: &str = "subscription-state";

/// The journal in a queue's directory.
pub(super) const RECORDS: &str = "queue";

/// What the metadata says about a queue on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    Current,
    /// The metadata has yet to reach the subscription's creation.
    Unknown,
    /// The subscription has not been seen since a recovery, which may have undone its creation.
    Undone,
    Dropped,
}

/// A subscription was dropped only if one history of the metadata has listed it, and later does not. A
/// recovery starts another history: even its indexes before the recovery may have held other commands.
pub(super) async fn standing<D: Disk>(disk: &D, meta: &ClusterMeta, id: QueueId) -> Result<Standing> {
    if meta.durable_subscription(id.subscription).is_some() {
        return Ok(Standing::Current);
    }
    if meta.index < id.subscription.0 {
        return Ok(Standing::Unknown);
    }
    let Some(recovery) = meta.recoveries.last().filter(|recovery| id.subscription.0 <= recovery.index) else {
        return Ok(Standing::Dropped);
    };
    let saved = SavedState::open(disk.clone(), state_path(id)).await?;
    saved.close().await?;
    let was_listed_since = saved.get().is_some_and(|state| state.opened_at_index >= recovery.index);
    Ok(if was_listed_since { Standing::Dropped } else { Standing::Undone })
}

pub(super) fn path(id: QueueId) -> String {
    format!("{DIR}/{}-{}", id.subscription, id.destination)
}

pub(super) fn state_path(id: QueueId) -> String {
    format!("{STATE_DIR}/{}-{}", id.subscription, id.destination)
}

/// Returns the queues that have records or a state on disk. Other entries are ignored.
pub(super) async fn list<D: Disk>(disk: &D) -> Result<BTreeSet<QueueId>> {
    let parse = |name: &str| {
        let (subscription, destination) = name.split_once('-')?;
        let subscription = SubscriptionId(subscription.parse().ok()?);
        let id = QueueId { subscription, destination: destination.parse().ok()? };
        (path(id) == format!("{DIR}/{name}")).then_some(id)
    };
    let entries = [disk.list(DIR).await?, disk.list(STATE_DIR).await?].concat();
    Ok(entries.iter().filter(|entry| entry.is_dir).filter_map(|entry| parse(&entry.name)).collect())
}

/// Removes a closed queue. Foreign files are left in place.
pub(super) async fn remove<D: Disk>(disk: &D, id: QueueId) -> Result<()> {
    remove_journal(disk, &format!("{}/{RECORDS}", path(id))).await?;
    remove_engine_files(disk, &path(id), |_| false).await?;
    remove_journal(disk, &state_path(id)).await.map(drop)
}
