//! Survivor: with one of two nodes down, the other accepts writes at `any` to the shard groups that exist.

use tidemark::write::Consistency;

use super::Verdict;
use crate::cluster::faults::Fault;
use crate::cluster::history::OperationId;
use crate::cluster::run::Run;

/// The peer must have been down for this long, which is when a type authority is replaced.
const OUTAGE_MIN_NS: u64 = 3_000_000_000;

/// The errors for rows of the wrong type. The second comes from a node that has missed a delete.
const CONFLICTS: [&str; 2] = ["type conflict", "applying deletes that it missed"];

/// Checks the result of a write that has just ended. Its points must have their shards as of its start.
pub fn check(run: &Run, id: OperationId, result: &Result<(), String>) -> Verdict {
    let (history, timeline) = (run.history.borrow(), run.timeline.borrow());
    let write = &history.operations[id];
    let is_covered = run.scenario.nodes == 2
        && run.scenario.operations.is_empty()
        && !run.may_lack_database.get()
        && write.has_level(Consistency::Any)
        && write.points().iter().all(|point| point.shard.is_some())
        && !timeline.episodes.iter().any(|episode| episode.fault.destroys_data());
    if !is_covered {
        return Ok(());
    }
    let (peer, window) = (1 - write.node, write.start_ns.saturating_sub(OUTAGE_MIN_NS)..=run.now_ns());
    let is_outage = |fault| matches!(fault, Fault::Kill | Fault::Freeze | Fault::Isolate);
    if timeline.down_since(peer, &window).is_none()
        || !timeline.during(&window).all(|episode| episode.nodes == [peer] && is_outage(episode.fault))
    {
        return Ok(());
    }
    run.count("writes of a survivor", 1);
    match result {
        Err(error) if !CONFLICTS.iter().any(|conflict| error.contains(conflict)) => {
            Err(format!("node {} refused write #{id} while its peer was down: {error}", write.node + 1))
        }
        _ => Ok(()),
    }
}
