//! What a snapshot records about data that its server may have lost.
//!
//! The record is about the whole cluster, whatever the snapshot's scope. It names no shard, because the
//! server's list is capped, and `DROP LOSS` may empty it before a backup sees it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use tidemark_meta::{LossCause, Losses};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LossRecord {
    /// The counters of the server's [`Losses`] after the last shard was copied.
    last_id: u64,
    unlisted_shards: u64,
    /// The cluster's latest loss. Each snapshot repeats it, so that none is the only evidence. A loss lies
    /// between two snapshots that differ in it.
    pub latest: Option<PossibleLoss>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PossibleLoss {
    /// When a backup noticed it, in Unix nanoseconds. It only tells losses apart, so the clock may be wrong.
    pub noticed_at: i64,
    pub cause: String,
}

impl LossRecord {
    pub(crate) fn new(losses: &Losses, latest: Option<PossibleLoss>) -> Self {
        Self { last_id: losses.last_id, unlisted_shards: losses.unlisted_shards, latest }
    }

    /// Returns the causes of the reports since this record, except those that are known to be harmless.
    pub(crate) fn new_causes(&self, losses: &Losses) -> BTreeSet<&'static str> {
        let new = losses.reports.iter().filter(|it| it.id > self.last_id).map(|it| it.cause);
        let is_all_listed = self.last_id + new.clone().count() as u64 == losses.last_id
            && self.unlisted_shards == losses.unlisted_shards;
        let mut causes = BTreeSet::from_iter(new.filter(|it| affects_files(*it)).map(LossCause::name));
        causes.extend((!is_all_listed).then_some("a report that SHOW LOSS does not list"));
        causes
    }
}

/// Returns whether points in TSM files may be lost. A backup has none that was only in a hint or a WAL.
pub(crate) fn affects_files(cause: LossCause) -> bool {
    !matches!(
        cause,
        LossCause::DroppedHints
            | LossCause::MisdirectedWrites
            | LossCause::WrongClock
            | LossCause::LostWal
            | LossCause::CorruptWal
    )
}

#[cfg(test)]
mod tests {
    use tidemark_engine::data::NodeId;
    use tidemark_meta::LossCause::{CorruptFile, DroppedHints, LostShard};
    use tidemark_meta::LossReport;

    use super::*;

    #[test]
    fn only_new_or_unknown_reports_are_a_loss() {
        let check = |reports: &[(u64, LossCause)], last_id, unlisted_shards, expected: Option<&str>| {
            let report =
                |&(id, cause)| LossReport { id, node: NodeId(1), cause, detected_at: 0, shards: Vec::new() };
            let losses = Losses { reports: reports.iter().map(report).collect(), last_id, unlisted_shards };
            let causes = LossRecord { last_id: 1, ..LossRecord::default() }.new_causes(&losses);
            assert_eq!(causes, BTreeSet::from_iter(expected), "{losses:?}");
            assert!(LossRecord::new(&losses, None).new_causes(&losses).is_empty());
        };
        let unknown = Some("a report that SHOW LOSS does not list");
        check(&[], 1, 0, None);
        check(&[(1, LostShard), (2, DroppedHints)], 2, 0, None);
        check(&[(1, LostShard), (2, CorruptFile)], 2, 0, Some("corrupt file"));
        check(&[(3, DroppedHints)], 3, 0, unknown);
        check(&[(1, LostShard)], 1, 5, unknown);
        check(&[], 0, 0, unknown);
    }
}
