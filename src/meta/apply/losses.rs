//! Adds and acknowledges reports of possible data loss.

use std::sync::Arc;

use hashbrown::HashSet;
use tidemark_engine::data::{NodeId, ShardId};

use crate::loss::WRONG_CLOCK_SHARDS_MAX;
use crate::{ClusterMeta, Feature, LossCause, LossReport, LostShard, MetaError, OwnerState};

/// Limit on the shards of all reports together, besides those of wrong clocks. It keeps them at about 1 MiB
/// with names of ordinary length.
const LISTED_SHARDS_MAX: usize = 10_000;

/// Reports those of `shards` that are live and that no report lists for the same node and cause.
pub(super) fn report(meta: &mut ClusterMeta, node: NodeId, cause: LossCause, shards: &[ShardId], now: i64) {
    if cause == LossCause::RolledBack {
        super::type_resets::after_rollback(meta, node);
    }
    add(meta, node, cause, describe(meta, &shards.iter().copied().collect()), now);
}

/// Reports those of `shards` that no report lists for the same node and cause.
pub(super) fn add(
    meta: &mut ClusterMeta,
    node: NodeId,
    cause: LossCause,
    mut shards: Vec<LostShard>,
    now: i64,
) {
    let similar = meta.losses.reports.iter().filter(|report| (report.node, report.cause) == (node, cause));
    // A wrong clock is only a warning, so its reports neither displace real losses nor overflow into one.
    let has_quota = meta.supports(Feature::WrongClockQuota);
    let is_warning = |cause| has_quota && cause == LossCause::WrongClock;
    // Placement needs one report of a lost directory for each node, even if the list is full.
    let is_required = (cause == LossCause::LostDataDirectory && meta.supports(Feature::Operations)
        || is_warning(cause))
        && similar.clone().next().is_none();
    let mut seen: HashSet<ShardId> =
        similar.flat_map(|report| &report.shards).map(|shard| shard.id).collect();
    shards.retain(|shard| seen.insert(shard.id));
    let losses = Arc::make_mut(&mut meta.losses);
    let listed = losses.listed_shards(|other| is_warning(other) == is_warning(cause));
    // A node reports these for most shards, which must leave room for the other causes.
    let listed_max = match cause {
        LossCause::DroppedHints => LISTED_SHARDS_MAX / 2,
        LossCause::WrongClock if has_quota => WRONG_CLOCK_SHARDS_MAX,
        LossCause::WrongClock => LISTED_SHARDS_MAX / 4 * 3,
        _ => LISTED_SHARDS_MAX,
    };
    let room = listed_max.saturating_sub(listed).max(usize::from(is_required));
    if !is_warning(cause) {
        let unlisted = shards.len().saturating_sub(room) as u64;
        losses.unlisted_shards = losses.unlisted_shards.saturating_add(unlisted);
    }
    // Keep the newest shards, which are the most likely to lack writes.
    shards.sort_by_key(|shard| shard.id);
    shards.drain(..shards.len().saturating_sub(room));
    if !shards.is_empty() {
        losses.last_id += 1;
        losses.reports.push(LossReport { id: losses.last_id, node, cause, detected_at: now, shards });
    }
}

/// Reports all shards of `node`. Also reports all others, because it may have had hints for them, and a hint
/// can be the only copy of a write at `any`.
pub(super) fn report_node(meta: &mut ClusterMeta, node: NodeId, cause: LossCause, now: i64) {
    let shards = |is_owned: bool| -> Vec<ShardId> {
        let shards = meta.live_shards().filter(|(_, shard)| shard.has_replica_on(node) == is_owned);
        shards.map(|(_, shard)| shard.id).collect()
    };
    let (owned, others) = (shards(true), shards(false));
    report(meta, node, cause, &owned, now);
    if meta.node(node).is_some_and(|info| info.is_data) {
        report(meta, node, LossCause::DroppedHints, &others, now);
    }
}

fn describe(meta: &ClusterMeta, ids: &HashSet<ShardId>) -> Vec<LostShard> {
    let mut shards = Vec::new();
    for database in &meta.databases {
        for policy in &database.retention_policies {
            for group in policy.live_groups() {
                let lost = group.shards.iter().filter(|shard| ids.contains(&shard.id));
                shards.extend(lost.map(|shard| LostShard {
                    id: shard.id,
                    database: database.name.clone(),
                    retention_policy: policy.name.clone(),
                    time: group.range(),
                }));
            }
        }
    }
    shards
}

/// Removes the report with this id, or all reports.
pub(super) fn acknowledge(meta: &mut ClusterMeta, id: Option<u64>) -> Result<(), MetaError> {
    if let Some(id) = id.filter(|id| meta.losses.reports.iter().all(|report| report.id != *id)) {
        return Err(MetaError::LossNotFound(id));
    }
    // Released logs must replay as they ran, which at level 0 was without this check.
    if meta.supports(Feature::Operations)
        && let Some(report) = being_repaired(meta).find(|report| id.is_none_or(|id| id == report.id))
    {
        return Err(MetaError::LossBeingRepaired { id: report.id, node: report.node });
    }
    let losses = Arc::make_mut(&mut meta.losses);
    losses.reports.retain(|report| id.is_some_and(|id| id != report.id));
    if id.is_none() {
        losses.unlisted_shards = 0;
    }
    Ok(())
}

/// Returns the reports that protect an unfinished copy. See [`crate::Losses::of_data_directory`].
fn being_repaired(meta: &ClusterMeta) -> impl Iterator<Item = &LossReport> {
    meta.live_shards().flat_map(move |(_, shard)| {
        let joining = shard.owners.iter().filter(|owner| owner.state == OwnerState::Joining);
        joining.flat_map(move |owner| meta.losses.of_data_directory(owner.node, shard.id))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;
    use crate::apply::apply;
    use crate::apply::owners::restart_copies;
    use crate::apply::owners::tests::cluster;

    fn listed(meta: &ClusterMeta) -> Vec<(u64, Vec<u64>)> {
        let shards = |report: &LossReport| report.shards.iter().map(|shard| shard.id.0).collect();
        meta.losses.reports.iter().map(|report| (report.id, shards(report))).collect()
    }

    #[test]
    fn shard_is_reported_once_until_it_is_acknowledged() {
        let mut meta = cluster(3);
        for shards in [&[1, 2][..], &[2, 1], &[2, 3], &[99]] {
            let shards: Vec<ShardId> = shards.iter().copied().map(ShardId).collect();
            report(&mut meta, NodeId(1), LossCause::CorruptFile, &shards, 5);
        }
        assert_eq!(listed(&meta), [(1, vec![1, 2]), (2, vec![3])]);
        assert!(acknowledge(&mut meta, Some(1)).is_ok());
        report(&mut meta, NodeId(1), LossCause::CorruptFile, &[ShardId(1)], 6);
        apply(&mut meta, &Command::DropDatabase { name: "db".to_owned() }).expect("failed to drop");
        assert_eq!(listed(&meta), [(2, vec![3]), (3, vec![1])]);
    }

    #[test]
    fn wrong_clock_is_not_counted_as_critical() {
        let mut meta = cluster(3);
        for (cause, expected) in [(LossCause::WrongClock, (1, 0)), (LossCause::CorruptFile, (2, 1))] {
            report(&mut meta, NodeId(1), cause, &[ShardId(1)], 5);
            assert_eq!((meta.losses.count(), meta.losses.count_critical()), expected);
        }
    }

    #[test]
    fn lost_data_directory_stays_listed_while_its_node_copies() {
        for earlier_reports in [0, 2_000] {
            let (mut meta, node) = (cluster(3), NodeId(1));
            meta.feature_level = Feature::Operations.level();
            let shards: Vec<ShardId> = meta.live_shards().map(|(_, shard)| shard.id).collect();
            for other in 0..earlier_reports {
                report(&mut meta, NodeId(other), LossCause::CorruptFile, &shards, 5);
            }
            let id = meta.losses.last_id + 1;
            report_node(&mut meta, node, LossCause::LostDataDirectory, 5);
            assert!(acknowledge(&mut meta.clone(), Some(id)).is_ok());
            restart_copies(&mut meta, node);
            for selection in [Some(id), None] {
                let error = acknowledge(&mut meta, selection).err();
                assert_eq!(error, Some(MetaError::LossBeingRepaired { id, node }));
            }
            let other = if id == 1 { 2 } else { 1 };
            assert!(acknowledge(&mut meta, Some(other)).is_ok());
        }
    }

    #[test]
    fn removed_node_may_have_had_hints_for_every_other_shard() {
        let mut meta = cluster(3);
        apply(&mut meta, &Command::RemoveUnreachableNode { id: NodeId(3), now: 5 })
            .expect("failed to remove");
        let reports = meta.losses.reports.iter().map(|report| (report.cause, report.shards.len()));
        assert_eq!(Vec::from_iter(reports), [(LossCause::RemovedNode, 4), (LossCause::DroppedHints, 2)]);
    }

    #[test]
    fn hints_dropped_before_a_removal_remain_a_known_loss() {
        let (mut meta, id) = (cluster(3), NodeId(3));
        let shards = Vec::from_iter(meta.shards_on(id).map(|(_, shard, _)| shard.id));
        report(&mut meta, id, LossCause::DroppedHints, &shards, 4);
        apply(&mut meta, &Command::RemoveUnreachableNode { id, now: 5 }).expect("failed to remove");
        let reports = &meta.losses.reports;
        assert_eq!(
            Vec::from_iter(reports.iter().map(|it| meta.is_of_unknown_hints(it))),
            [false, false, true]
        );
        assert_eq!(meta.loss_rows(&reports[0]).len(), shards.len());
    }

    #[test]
    fn shards_beyond_the_limit_are_counted() {
        let mut meta = cluster(3);
        let shards: Vec<ShardId> = meta.live_shards().map(|(_, shard)| shard.id).collect();
        for node in 0..2_000 {
            report(&mut meta, NodeId(node), LossCause::DroppedHints, &shards, 5);
        }
        assert_eq!(meta.losses.unlisted_shards, 7_000);
        for node in 0..1_000 {
            report(&mut meta, NodeId(node), LossCause::CorruptFile, &shards, 5);
        }
        let listed: usize = listed(&meta).iter().map(|(_, shards)| shards.len()).sum();
        assert_eq!((listed, meta.losses.unlisted_shards), (LISTED_SHARDS_MAX, 8_000));
        assert!(acknowledge(&mut meta, None).is_ok());
        assert_eq!(meta.losses.count(), 0);
    }

    #[test]
    fn wrong_clocks_have_their_own_limit_and_overflow_into_no_loss() {
        // Returns the shards that are listed for wrong clocks and for hints, and the unlisted ones.
        let outcome = |feature_level| {
            let mut meta = ClusterMeta { feature_level, ..cluster(3) };
            let shard = describe(&meta, &[ShardId(1)].into_iter().collect()).remove(0);
            let shards =
                |count| (0..count).map(|id| LostShard { id: ShardId(id), ..shard.clone() }).collect();
            add(&mut meta, NodeId(1), LossCause::WrongClock, shards(8_000), 5);
            add(&mut meta, NodeId(2), LossCause::WrongClock, shards(8_000), 5);
            add(&mut meta, NodeId(3), LossCause::DroppedHints, shards(100), 5);
            assert!(meta.losses.may_omit_wrong_clocks());
            let listed = |cause| meta.losses.listed_shards(|other| other == cause);
            (listed(LossCause::WrongClock), listed(LossCause::DroppedHints), meta.losses.unlisted_shards)
        };
        assert_eq!(outcome(Feature::WrongClockReports.level()), (7_500, 0, 8_600));
        assert_eq!(outcome(Feature::WrongClockQuota.level()), (2_501, 100, 0));
    }
}
