//! G8: `SHOW LOSS` covers every acknowledged write that is gone, within the documented limits for rollbacks.

use tidemark::write::Consistency::{Any, One};
use tidemark_meta::{LossCause, LossReport, ShardInfo};

use super::Verdict;
use crate::cluster::audit::Audit;
use crate::cluster::faults::Fault;
use crate::cluster::history::{Action, Cause, History, Operation, Written};
use crate::cluster::run::Run;

/// Time allowed for a loss to be reported once the replicas are equal.
const REPORT_TIMEOUT_SECONDS: u32 = 30;

/// Checks the loss reports at the end of the run. G1 covers the writes that no fault destroyed.
pub async fn wait_for_reports(run: &Run) -> Verdict {
    let check_now = || check(run, &run.audit.borrow(), &run.history.borrow());
    for _ in 0..REPORT_TIMEOUT_SECONDS {
        if check_now().is_ok() {
            break;
        }
        run.sleep_ms(1_000).await;
        run.audit_disks();
    }
    check_now()
}

/// Checks that no loss is reported if nothing was damaged, whatever has moved or been decommissioned.
pub fn check_no_false_reports(run: &Run) -> Verdict {
    let may_lose_data = run.world.shape.hint_max_age.is_some()
        || run.scenario.faults.contains(&Fault::DeleteHints)
        || run.timeline.borrow().episodes.iter().any(|episode| episode.fault.destroys_data());
    let has_clock_step = run.timeline.borrow().episodes.iter().any(|it| it.fault == Fault::ClockSteps);
    let (audit, history) = (run.audit.borrow(), run.history.borrow());
    let has_drop = history.operations.iter().any(|it| matches!(it.action, Action::DropDatabase));
    let is_explained = |report: &LossReport| match report.cause {
        // A node suspects its clock if the others have rebooted with another one, or so often that it has
        // missed a generation of theirs and cannot tell. One reboot suffices for that if a new node has
        // started a generation of its own, or if this node has rebooted before a third one saw theirs.
        // It also does if it has rebooted out of their reach, with a changed clock or for a second time.
        LossCause::WrongClock => {
            let (own, others): (Vec<_>, Vec<_>) =
                (0..run.world.shape.nodes).partition(|it| audit.indexes.get(&report.node) == Some(it));
            // A node that has left was switched off for good.
            let has_left = |node| !run.nodes_in_service.borrow().contains(&node);
            let reboots = |node| run.world.power_losses(node).saturating_sub(has_left(node).into());
            let own_reboots: u64 = own.iter().copied().map(reboots).sum();
            let has_ended_unseen = others.len() > 1 && own_reboots > 0;
            let may_differ = has_clock_step || run.world.has_joined_without_clock.get() || has_ended_unseen;
            let may_have_been_alone = own.iter().any(|it| run.timeline.borrow().may_have_started_alone(*it));
            others.into_iter().map(reboots).sum::<u64>() > u64::from(!may_differ)
                || may_have_been_alone && own_reboots > u64::from(!has_clock_step)
        }
        LossCause::MisdirectedWrites => has_drop && is_of_dropped_writes(&audit, &history, report),
        _ => false,
    };
    match audit.meta.losses.reports.iter().find(|it| !is_explained(it)) {
        Some(report) if !may_lose_data => Err(format!("no fault explains {report:?}")),
        _ => Ok(()),
    }
}

/// Returns whether every reported shard group has been dropped, and the node wrote to its time range at a
/// level that needs no lease.
fn is_of_dropped_writes(audit: &Audit, history: &History, report: &LossReport) -> bool {
    report.shards.iter().all(|lost| {
        audit.meta.live_shards().all(|(_, shard)| shard.id != lost.id)
            && history.points().any(|written| {
                matches!(written.write.action, Action::Write { level: Any | One, .. })
                    && audit.id_of(written.write.node).is_none_or(|id| id == report.node)
                    && lost.time.contains(written.point.key.time())
            })
    })
}

fn check(run: &Run, audit: &Audit, history: &History) -> Verdict {
    let losses = &audit.meta.losses;
    for (written, shard) in history.undeleted(&audit.meta) {
        let Some(cause) = written.point.destroyed_by else { continue };
        if survives(audit, history, written, shard) {
            continue;
        }
        let mut reported = losses.reports.iter().flat_map(|report| &report.shards);
        let is_reported = losses.unlisted_shards > 0
            || reported.any(|lost| lost.id == shard.id && lost.time.contains(written.point.key.time()));
        // These faults leave a disk that looks as if the write had never arrived.
        let is_undetectable = matches!(cause, Cause::Rollback | Cause::DeletedHints | Cause::CorruptWalTail)
            && (run.fewest_replicas.get() == 1 && cause != Cause::DeletedHints
                || !has_witness(run, audit, history, written, shard));
        let is_overwritten = matches!(cause, Cause::CorruptBlock | Cause::CorruptWal)
            && was_only_replica_rolled_back(run, written);
        if !is_reported && !is_undetectable && !is_overwritten && cause != Cause::UnpolledRollback {
            return Err(format!("{written} was lost through {cause:?}, but no loss is reported"));
        }
    }
    Ok(())
}

/// Returns whether a shard's only replica was rolled back after a write, which G8 need not detect. The
/// rollback also removes the evidence of any earlier corruption.
fn was_only_replica_rolled_back(run: &Run, written: Written<'_>) -> bool {
    let since_write = written.write.start_ns..=run.now_ns();
    run.fewest_replicas.get() == 1
        && run.timeline.borrow().during(&since_write).any(|episode| episode.fault == Fault::Rollback)
}

fn survives(audit: &Audit, history: &History, written: Written<'_>, shard: &ShardInfo) -> bool {
    audit.serving(shard).any(|node| history.may_contain(&audit.disks[node].contents.values, written))
}

/// Returns whether the write's coordinator is still running, or a later batch of its stream survives.
fn has_witness(run: &Run, audit: &Audit, history: &History, written: Written<'_>, shard: &ShardInfo) -> bool {
    let stream = |write: &Operation| match write.action {
        Action::Write { core, .. } => Some((write.process, core)),
        _ => None,
    };
    let is_later_batch = |later: Written<'_>| {
        stream(later.write) == stream(written.write)
            && later.point.shard == Some(shard.id)
            && written.write.precedes(later.write)
            && audit.serving(shard).any(|node| audit.held_since_ns(node, later).is_some())
    };
    run.world.running(written.write.node).is_some_and(|running| running.process == written.write.process)
        || history.points().any(is_later_batch)
}
