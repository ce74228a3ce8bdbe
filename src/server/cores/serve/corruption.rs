//! Acts on the corrupt TSM files that a core's readers find.

use std::collections::BTreeSet;

use tidemark_engine::disk::Disk;
use tidemark_engine::model::NodeId;
use tidemark_engine::store::Store;
use tidemark_meta::LossCause;

use crate::cores::{Cores, counters};

/// Marks replicas as corrupt, so that they are repaired. Without peers, reports the loss instead.
pub(in crate::cores) async fn watch_for_corruption<D: Disk>(store: Store<D>, cores: Cores) {
    let mut reported = BTreeSet::new();
    loop {
        store.wait_for_corruption().await;
        for shard in store.mark_corrupt_replicas().into_iter().map(|shard| shard.shard) {
            counters::add(&cores.counters().shard_corruptions, 1);
            if cores.view().current().nodes.len() > 1 {
                tracing::warn!(shard = shard.0, "shard has a corrupt file; repairing it from other replicas");
            } else if reported.insert(shard) {
                tracing::error!(shard = shard.0, "shard has a corrupt file; restore it from a backup");
                cores.report_loss(NodeId(cores.node()), LossCause::CorruptFile, vec![shard]);
            }
        }
    }
}
